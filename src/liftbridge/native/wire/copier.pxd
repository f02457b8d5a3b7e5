cdef class InterestWatcherBase:
    cdef readonly dict holding  # as keys, the copiers that hold parts
    cdef readonly int64_t size  # of those parts
    cdef readonly uint64_t saved  # how many copies were dropped
    cdef public RequestBudgetBase budget

    cpdef bint is_urgent(self) noexcept
    cpdef on_busy(self, PartitionCopier copier)
    cpdef wake(self)

    # Internal to this part:
    cdef inline int64_t max_size(self) noexcept
    cdef int charge(self, int64_t size) except -1


# How far the copies of a part have been queued.
cdef struct CopyPosition:
    uint32_t index  # of the next entry
    size_t offset  # of that entry, from the first one


cdef class PartitionCopier:
    cdef NatsRepublishQueueBase copies
    cdef InterestWatcherBase watcher
    cdef CopyMark mark
    cdef readonly StreamRoute route
    cdef readonly int partition
    cdef bytes subject
    # What NATS is known to accept:
    cdef uint64_t accepted_generation
    cdef size_t accepted_size
    cdef int64_t copied_at
    # Holding:
    cdef list held
    cdef readonly uint64_t held_end  # how many parts were ever held
    cdef public bint may_hold
    cdef public double next_trace, trace_delay  # for the watcher
    cdef int64_t traffic, period_start
    cdef int quiet_periods

    cdef int use_route(self, StreamRoute route) except -1
    # Note the arrival of a part. Call this before the other methods.
    cdef int record_traffic(self, const PartHeader* header, int64_t now) except -1
    # Return whether NATS keeps up, and has just accepted a copy that is as large as any of this part.
    cdef bint is_accepted(self, const PartHeader* header, const uint8_t* body) except -1
    # Record that NATS has a part's copies, and refuse those for which it has lowered its limit meanwhile.
    cdef int record_accepted(self, ReceivedPart part) except -1
    # Hold the copies of a part, or return False if they have to be sent. `owner`, if any, keeps `body` alive.
    cdef bint hold_until_traced(self, const PartHeader* header, const uint8_t* body, owner) except -1
    cdef int send(self, ReceivedPart part, const uint8_t* body) except -1
    cpdef int send_held(self) except -1
    # Queue the copies from `position` on, until they reach `max_bytes`, and advance it. `part` is None if it is too
    # late to refuse a message.
    cdef int queue_from(
        self, const PartHeader* header, const uint8_t* body, ReceivedPart part, CopyPosition* position,
        size_t max_bytes,
    ) except -1

    # Internal to this part:
    cdef list take_held(self, Py_ssize_t count)
    cdef int queue(self, const PartHeader* header, const uint8_t* body, ReceivedPart part) except -1
