# Measures delivery latency. A stamp is the first 16 bytes of a value: its scheduled send time and serial number.

cdef class DeliveryTracker:
    """The delivery latencies of a run's stamped messages, with a check that each is delivered only once.

    Args:
        messages: how many messages there are; their serial numbers are below this.
    """

    cdef readonly int64_t total  # the number of distinct stamped messages received
    cdef readonly LatencyHistogram latency
    cdef int64_t messages
    cdef uint8_t* seen

    def __cinit__(self, int64_t messages):
        self.messages = messages
        self.latency = LatencyHistogram()
        self.seen = <uint8_t*> calloc(<size_t> messages // 8 + 1, 1)
        if self.seen == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.seen)

    cdef int take(self, const uint8_t* value, size_t size, int64_t now) noexcept nogil:
        """Record the stamp at the start of a value that was received at `now`."""
        cdef int64_t at_ns
        cdef uint64_t serial
        cdef uint8_t bit
        if size < STAMP_BYTES:
            return BAD_STAMP
        memcpy(&at_ns, value, 8)
        memcpy(&serial, value + 8, 8)
        if serial >= <uint64_t> self.messages:
            return BAD_STAMP
        bit = <uint8_t> (1 << (serial & 7))
        if self.seen[serial >> 3] & bit:
            return DELIVERED_TWICE
        self.seen[serial >> 3] |= bit
        self.total += 1
        self.latency.add(now - at_ns)
        return OK
