# The arithmetic of quotas, and their step in the publish pipeline. Included by _wire.pyx. broker/quotas/buckets.py
# explains the buckets, and has everything that waits. Times are seconds on the clock of that module.

cdef enum:
    MAX_QUOTAS = 3  # of one call

# For how long unused quota counts.
cdef double BURST = 1.0
BURST_SECONDS = BURST


@cython.final
cdef class Bucket:
    """The quota of one client or stream is spent until `spent_until`. `waiting` calls wait for their turn."""

    cdef readonly double spent_until
    cdef public int waiting


cdef class Buckets:
    """A rate per second that holds for each of many owners.

    Attributes:
        counts_messages: whether the rate is one of messages, and not of bytes.
        of_streams: whether the owners are streams, and not clients.
        slice: how much a call may take when it has its turn.
    """

    cdef readonly int64_t rate
    cdef public int64_t slice
    cdef readonly bint counts_messages
    cdef readonly bint of_streams
    cdef readonly dict buckets

    def __init__(self, int64_t rate, bint counts_messages, bint of_streams):
        self.rate = rate
        self.counts_messages = counts_messages
        self.of_streams = of_streams
        self.buckets = {}

    cpdef double available_at(self, str owner, double now) except? -2:
        """Return how much an owner has left. Below 0, calls have to wait."""
        cdef Bucket bucket = self.buckets.get(owner)
        if bucket is None:
            return self.rate * BURST
        return -1 if bucket.waiting else min(now - bucket.spent_until, BURST) * self.rate

    cpdef int charge_at(self, str owner, int64_t amount, double now) except -1:
        """Count what a call has taken."""
        cdef Bucket bucket = self.buckets.get(owner)
        if bucket is None:
            bucket = self.buckets[owner] = Bucket()
            bucket.spent_until = now - BURST
        bucket.spent_until = max(bucket.spent_until, now - BURST) + <double> amount / self.rate
        return 0


@cython.final
cdef class Meter:
    """Charges the messages of one publish call to the quotas of its client and of their streams.

    If a quota is spent, `due` is that quota, the owner and the amount. The task of the call waits for its turn, takes
    the amount, and calls `note_paid`. The rest of the batch may then take a slice without waiting for other calls, so
    that a task is not woken for each message.
    """

    cdef tuple quotas
    cdef str client
    cdef object clock
    cdef double now  # of the current batch, if `timed`
    cdef bint timed
    cdef unsigned paid  # a bit for each quota from which the next message has been taken
    cdef int64_t allowance[MAX_QUOTAS]
    cdef readonly tuple due

    def __init__(self, tuple quotas not None, str client not None, clock):
        assert len(quotas) <= MAX_QUOTAS
        self.quotas = quotas
        self.client = client
        self.clock = clock

    def note_paid(self) -> None:
        """What was `due` has been taken."""
        self.paid |= 1 << self.quotas.index(self.due[0])

    cdef bint charge(self, str stream, int64_t size) except -1:
        """Take a message from all quotas. Returns False, and takes nothing, if one of them is spent."""
        cdef Buckets quota
        cdef int64_t amount
        cdef str owner
        cdef Py_ssize_t i
        if not self.timed:
            self.now, self.timed = self.clock(), True
        for i in range(len(self.quotas)):
            quota = self.quotas[i]
            owner, amount = stream if quota.of_streams else self.client, 1 if quota.counts_messages else size
            if not self.paid >> i & 1 and self.allowance[i] < amount and quota.available_at(owner, self.now) < 0:
                self.due = (quota, owner, amount)
                return False
        for i in range(len(self.quotas)):
            quota = self.quotas[i]
            owner, amount = stream if quota.of_streams else self.client, 1 if quota.counts_messages else size
            if self.paid >> i & 1:
                self.allowance[i] = quota.slice
            else:
                quota.charge_at(owner, amount, self.now)
            self.allowance[i] -= amount
        self.paid = 0
        return True

    cdef void end_batch(self) noexcept:
        self.timed = False
        memset(self.allowance, 0, sizeof(self.allowance))
