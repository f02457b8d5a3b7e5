cdef enum MessageSource:
    SOURCE_GRPC  # a client has published it to this stream or to one of its subjects
    SOURCE_NATS
    SOURCE_OTHER_STREAM  # the NATS copy of a message that a gRPC client has published to another stream
    SOURCE_COUNT


cdef class ReceiveCounters:
    cdef readonly uint64_t messages_received
    cdef readonly uint64_t bytes_received
    cdef readonly uint64_t bytes_from_nats  # the part of `bytes_received` published directly to NATS
    cdef readonly uint64_t messages_direct  # those that came through a lane
    cdef readonly uint64_t messages_refused  # too large, wrong offset, readonly, not UTF-8 ...
    cdef readonly uint64_t headers_dropped  # messages stored without their NATS headers
    cdef readonly uint64_t duplicates  # resent messages that were not stored a second time
    cdef readonly uint64_t copies_dropped  # copies of messages that a leader had stored directly
    cdef uint64_t unmetered[SOURCE_COUNT]  # the messages since `update_rates`, by source
    cdef TrafficMeter from_grpc, from_nats, from_other_streams
    cdef readonly ReceiveCounters total
    cdef readonly JobDelayTracker delays
    cdef readonly bint has_delays  # whether any counted partition has stored a delayed message

    cdef void delayed(self, JobDelay found, int64_t offset, int64_t now) noexcept nogil
    cdef void received(self, uint32_t publishes, size_t length, MessageSource source, uint32_t messages) noexcept nogil
    cdef void update_rates(self, double now) noexcept
    cdef void refused(self, uint64_t count) noexcept nogil
    cdef void direct(self, uint64_t count) noexcept nogil
    cdef void duplicate(self) noexcept nogil
    cdef void dropped_copy(self) noexcept nogil
    cdef void dropped_headers(self) noexcept nogil
