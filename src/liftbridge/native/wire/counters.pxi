# Counts the messages that a partition receives, for metrics, quotas and the report of their sources.
#
# Uses: delays, progress

@cython.final
cdef class ReceiveCounters:
    """The counters of the messages that a partition has received. Each increment also goes to `total`.

    A partition gets a new sink whenever it starts receiving, but keeps its counters, so they never decrease.
    """

    def __init__(self, ReceiveCounters total=None):
        self.total = total
        self.delays = JobDelayTracker()
        now = time.monotonic()
        self.from_grpc = TrafficMeter(now)
        self.from_nats = TrafficMeter(now)
        self.from_other_streams = TrafficMeter(now)

    cdef void delayed(self, JobDelay found, int64_t offset, int64_t now) noexcept nogil:
        self.delays.record(found, offset, now)
        self.has_delays = True
        if self.total is not None:
            self.total.has_delays = True

    cdef void received(self, uint32_t publishes, size_t length, MessageSource source, uint32_t messages) noexcept nogil:
        """Count publishes. An append is one publish with several `messages`."""
        self.messages_received += publishes
        self.bytes_received += length
        if source == SOURCE_NATS:
            self.bytes_from_nats += length
        self.unmetered[<int> source] += messages
        if self.total is not None:
            self.total.received(publishes, length, source, messages)

    cdef void update_rates(self, double now) noexcept:
        """Move the latest counts to the meters. All meters are updated together, so that they cover the same period."""
        self.from_grpc.add(self.unmetered[<int> SOURCE_GRPC], 0, now)
        self.from_nats.add(self.unmetered[<int> SOURCE_NATS], 0, now)
        self.from_other_streams.add(self.unmetered[<int> SOURCE_OTHER_STREAM], 0, now)
        memset(self.unmetered, 0, sizeof(self.unmetered))

    def rates_by_source(self, double now) -> tuple[float, float, float]:
        """Return the messages per second from gRPC clients, from NATS clients, and from other streams."""
        self.update_rates(now)
        return self.from_grpc.rates(now)[0], self.from_nats.rates(now)[0], self.from_other_streams.rates(now)[0]

    cdef void refused(self, uint64_t count) noexcept nogil:
        self.messages_refused += count
        if self.total is not None:
            self.total.refused(count)

    cdef void direct(self, uint64_t count) noexcept nogil:
        self.messages_direct += count
        if self.total is not None:
            self.total.direct(count)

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
