cdef class PublisherTraffic:
    cdef readonly TrafficMeter meter
    cdef readonly int64_t since  # its first message, in ns since the epoch
    cdef readonly double active_at  # its last one, on the monotonic clock


cdef class PublisherTable:
    cdef readonly dict streams  # by stream id, a dict of `PublisherTraffic` by name
    cdef readonly size_t count
    cdef size_t max_count, max_per_name

    # Internal to this part:
    cdef PublisherTraffic find(self, bytes stream_id, tuple names, double now)


cdef class PublisherCounter:
    cdef PublisherTable table
    cdef tuple names
    cdef bytes stream_id  # of the last message since `end_batch`, or None
    cdef PublisherTraffic traffic  # in that stream
    cdef double now  # of the first message since `end_batch`

    cpdef int add(self, bytes stream_id, int64_t messages, int64_t size) except -1
    cpdef void end_batch(self) noexcept
