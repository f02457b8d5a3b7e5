# The arithmetic of quotas, and their step in the publish pipeline. broker/quotas/buckets.py explains the token buckets
# and does the waiting. Times are seconds on the clock of that module.
#
# Uses: nothing

# Unused quota accumulates for at most this many seconds.
cdef double BURST = 1.0
BURST_SECONDS = BURST


@cython.final
cdef class QuotaBucket:
    """The token bucket of a client or stream. It is empty until `spent_until`. `waiting` counts the queued calls."""

    cdef readonly double spent_until
    cdef public int waiting


cdef class TokenBucketQuotaBase:
    """A rate limit per second, with a separate token bucket for each owner (a client or a stream).

    This class charges the buckets. `TokenBucketQuota` (broker/quotas/buckets.py) lets calls wait for them.
    """

    cdef readonly int64_t rate
    cdef public int64_t slice  # how many tokens a call may take each time it reaches the front of the queue
    cdef readonly bint counts_messages  # whether the rate is in messages rather than bytes
    cdef readonly bint of_streams  # whether the owners are streams rather than clients
    cdef readonly dict buckets

    def __init__(self, int64_t rate, bint counts_messages, bint of_streams):
        self.rate = rate
        self.counts_messages = counts_messages
        self.of_streams = of_streams
        self.buckets = {}

    cpdef double available_at(self, str owner, double now) except? -2:
        """Return the tokens in an owner's bucket. If the result is negative, calls have to wait."""
        cdef QuotaBucket bucket = self.buckets.get(owner)
        if bucket is None:
            return self.rate * BURST
        return -1 if bucket.waiting else min(now - bucket.spent_until, BURST) * self.rate

    cpdef int charge_at(self, str owner, int64_t amount, double now) except -1:
        cdef QuotaBucket bucket = self.buckets.get(owner)
        if bucket is None:
            bucket = self.buckets[owner] = QuotaBucket()
            bucket.spent_until = now - BURST
        bucket.spent_until = max(bucket.spent_until, now - BURST) + <double> amount / self.rate
        return 0


@cython.final
cdef class QuotaMeter:
    """The quota state of one publish call, which charges each message to the quotas of its client and its stream.

    If a quota is exhausted, `due` holds that quota, the owner and the amount. The call's task then queues for the
    bucket, takes the amount, and resumes the call (`QuotaExceeded`). The rest of the batch may then use up to `slice`
    more tokens without queueing, so that the task is not woken for each message.
    """

    def __init__(self, tuple quotas not None, str client not None, clock):
        assert len(quotas) <= MAX_QUOTAS
        self.quotas = quotas
        self.client = client
        self.clock = clock

    cdef bint charge(self, str stream, int64_t size, int64_t count) except -1:
        cdef TokenBucketQuotaBase quota
        cdef int64_t amount
        cdef str owner
        cdef Py_ssize_t i
        if not self.timed:
            self.now = self.clock()
            self.timed = True
        for i in range(len(self.quotas)):
            quota = self.quotas[i]
            owner = stream if quota.of_streams else self.client
            amount = count if quota.counts_messages else size
            if not self.paid >> i & 1 and self.slice_left[i] < amount and quota.available_at(owner, self.now) < 0:
                self.due = (quota, owner, amount)
                return False
        for i in range(len(self.quotas)):
            quota = self.quotas[i]
            owner = stream if quota.of_streams else self.client
            amount = count if quota.counts_messages else size
            if self.paid >> i & 1:
                self.slice_left[i] = quota.slice
            else:
                quota.charge_at(owner, amount, self.now)
            self.slice_left[i] -= amount
        self.paid = 0
        return True

    cdef void end_batch(self) noexcept:
        self.timed = False
        memset(self.slice_left, 0, sizeof(self.slice_left))
