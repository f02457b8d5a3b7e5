cdef enum:
    MARK_PARTITION = 20
    MARK_BYTES = 43  # with tag and length
    MARKED_START = 31  # the prefix shared by a partition's copies: envelope header, tag, length, stream, partition

cdef packed struct CopyMark:
    uint8_t start[31]  # the result of `copy_mark`
    uint64_t producer
    uint64_t number
    uint32_t unconfirmed

# Return the id under which a log keeps one of several sequences of a producer. `stream` and `source` tell the sequences
# apart. Logs contain these ids, so neither this function nor what its callers pass may change.
cdef uint64_t derived_producer(uint64_t producer, uint64_t stream, uint64_t source) noexcept nogil
# Read the producer number from the mark of a NATS copy that another stream sent, so that a resent copy is deduplicated.
cdef void number_copy(const uint8_t* mark, ProducerNumber* numbered) noexcept nogil
# Likewise for a message without a mark that names another stream or none. Its subject stands for its partition.
cdef void number_by_subject(Envelope* envelope, const uint8_t* subject, size_t subject_length) noexcept nogil
# Like `find_number`, for a message that was published to another stream. This may replace `producer` with the id under
# which the message is stored or has to be stored, or with 0 if it cannot have one.
cdef int64_t find_copy(DeduplicationState known, uint64_t* producer, uint64_t number) noexcept nogil


cdef class NatsRepublishQueueBase:
    cdef ReadCycle read_cycle
    cdef SendBuffer upstream
    cdef NatsPacerBase pacer
    cdef object flush  # `send_due`, bound once, so that a read cycle schedules it only once
    cdef ByteBuffer data
    cdef size_t sent
    cdef uint64_t late_from  # the value of `total` before the oldest copy that a lost connection may still deliver
    cdef int64_t late_until  # ns since the epoch
    cdef bint due  # whether `flush` will be called
    cdef public dict waiters  # as keys, the objects whose `on_confirmation` the subclass has to call
    cdef public bint is_urgent  # whether a confirmation is needed now
    cdef object clock
    cdef public double overdue_at  # from when NATS counts as slow to confirm, on `clock`
    cdef readonly uint64_t generation  # incremented when the NATS connection is lost
    cdef readonly uint32_t count  # how many copies wait for their confirmation
    # The numbers of all copies, of resent copies, and of copies dropped as too large for NATS.
    cdef readonly uint64_t total, repeated, dropped

    cdef inline bint is_full(self) noexcept
    cdef inline bint is_overdue(self) except -1
    # How many of the latest copies NATS may deliver again.
    cdef inline uint32_t repeatable(self, int64_t now) noexcept
    cdef int notify_confirmation(self, waiter) except -1
    # Count copies that the caller has appended to `data`.
    cdef int added(self, uint32_t count) except -1
    cdef int send_soon(self) except -1
    cpdef int send(self) except -1

    # Internal to this part:
    cdef int hurry(self) except -1
    cdef void drop_larger(self, size_t limit) noexcept
