# A latency histogram with the bucket layout of HdrHistogram.
#
# With three significant digits, there are 2,048 buckets of 1 ns and then 1,024 for each doubling, so no bucket is wider
# than a thousandth of its values. Recording a value takes only a shift and an addition, and a percentile is one loop
# over the counts. The tests compare the results with those of the hdrhistogram package.

cdef enum:
    HALF_BITS = 10
    HALF = 1 << HALF_BITS
    # The range ends at 2^42 ns (73 minutes). Longer times go into the last bucket, but `max` stays exact.
    DOUBLINGS = 32
    BUCKETS = (DOUBLINGS + 1) * HALF


cdef class LatencyHistogram:
    """A histogram of latencies in ns, with three significant digits."""

    cdef int64_t* counts
    cdef readonly int64_t total  # the number of recorded values
    cdef readonly int64_t max  # the exact maximum, or 0 if the histogram is empty

    def __cinit__(self):
        self.counts = <int64_t*> calloc(BUCKETS, sizeof(int64_t))
        if self.counts == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.counts)

    cdef void add(self, int64_t value) noexcept nogil:
        cdef int doubling
        cdef int64_t index
        if value < 0:
            value = 0
        doubling = max(0, bits_of(<uint64_t> value) - HALF_BITS - 1)
        index = (<int64_t> doubling << HALF_BITS) + (value >> doubling)
        self.counts[min(index, <int64_t> BUCKETS - 1)] += 1
        self.total += 1
        self.max = max(self.max, value)

    def record(self, int64_t value):
        """Count a time in ns."""
        self.add(value)

    def merge(self, LatencyHistogram other not None):
        cdef int i
        for i in range(BUCKETS):
            self.counts[i] += other.counts[i]
        self.total += other.total
        self.max = max(self.max, other.max)

    def percentile(self, double percent):
        """Return a percentile in ns, rounded up to the end of its bucket, or 0 if the histogram is empty."""
        cdef int64_t rank = max(1, <int64_t> (percent * <double> self.total / 100.0 + 0.5))
        cdef int64_t seen = 0
        cdef int i
        for i in range(BUCKETS):
            seen += self.counts[i]
            if seen >= rank:
                return min(highest(i), self.max)
        return self.max

    def buckets(self):
        """Return the nonempty buckets in ascending order, as (upper bound in ns, count)."""
        return [(min(highest(i), self.max), self.counts[i]) for i in range(BUCKETS) if self.counts[i]]


cdef int64_t highest(int64_t index) noexcept:
    """Return the upper bound of bucket `index`."""
    cdef int64_t doubling = max(<int64_t> 0, (index >> HALF_BITS) - 1)
    return ((index - (doubling << HALF_BITS) + 1) << doubling) - 1
