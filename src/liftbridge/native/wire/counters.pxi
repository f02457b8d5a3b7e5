# Counts the messages that a partition receives, for metrics and quotas.
#
# Uses: delays

@cython.final
cdef class ReceiveCounters:
    """The counters of the messages that a partition has received. Each increment also goes to `total`.

    A partition gets a new sink whenever it starts receiving, but keeps its counters, so they never decrease.
    """

    def __init__(self, ReceiveCounters total=None):
        self.total = total
        self.delays = JobDelayTracker()

    cdef void delayed(self, JobDelay found, int64_t offset, int64_t now) noexcept nogil:
        self.delays.record(found, offset, now)
        self.has_delays = True
        if self.total is not None:
            self.total.has_delays = True

    cdef void received(self, size_t length, size_t from_nats) noexcept nogil:
        self.messages_received += 1
        self.bytes_received += length
        self.bytes_from_nats += from_nats
        if self.total is not None:
            self.total.received(length, from_nats)

    cdef void refused(self, uint64_t count) noexcept nogil:
        self.messages_refused += count
        if self.total is not None:
            self.total.refused(count)

    cdef void duplicate(self) noexcept nogil:
        self.duplicates += 1
        if self.total is not None:
            self.total.duplicate()

    cdef void dropped_copy(self) noexcept nogil:
        self.copies_dropped += 1
        if self.total is not None:
            self.total.dropped_copy()

    cdef void dropped_headers(self) noexcept nogil:
        self.headers_dropped += 1
        if self.total is not None:
            self.total.dropped_headers()
