# Flow control on a link: how much the leader may still send, and which partition sends next.
#
# A link connects a follower's server to a leader's server and carries all their partitions. Its credit is what remains
# of its window (broker/peers/link_window.py). The window is kept short, so whatever has to wait does so here, where a
# partition with little to send can go first.
#
# Partitions are scheduled by start-time fair queueing. The bytes that a partition sends move its next turn back by as
# much, so one that has sent little is ahead of all that are busy. After a pause, a publisher can make many partitions
# busy at once, with the same start. Among those, the one whose previous turn was the smallest goes first. Half a
# quantum moves no turn back, or a partition's second small message would wait for all of them. The replicas that are
# out of sync have their turns together, as BACKLOG, however many they are.
#
# A batch that is large for the window is sent in pieces, between which other partitions have their turns. Both ends
# hold it in memory meanwhile, so a link splits one batch at a time.
#
# Invariants:
# - As long as there is any credit, one batch or piece is sent, however large it is. Otherwise a large batch would block
#   its partition forever.
# - A partition with data waits for at most one turn of each other partition, unless it has sent more than that one.
# - BACKLOG gets what the others leave, and at least one byte in BACKLOG_SHARE.
# - A partition that is offered during its own turn gets another one, because the offer may be for newer data.
# - Sent bytes reduce the credit, even if the partition was removed before they are reported.

cdef enum:
    BACKLOG_SHARE = 8

cdef object backlog_key = object()
BACKLOG = backlog_key


@cython.final
cdef class CreditScheduler:
    """The leader's side of flow control: tracks the credit of a link and schedules its partitions.

    Attributes:
        credit: number of bytes that may be sent; negative after a batch that exceeded it.
        quantum: number of bytes that a partition may send in one turn.
        splitter: the partition that is sending a batch in pieces, or BACKLOG, or None.
        has_backlog: whether BACKLOG is queued or has its turn.
    """

    cdef readonly int64_t credit
    cdef public int64_t quantum
    cdef public object splitter
    cdef readonly bint has_backlog
    cdef list heap  # of (start, previous size, number of the offer, partition); obsolete unless it is in `queued`
    cdef dict queued  # the entries of `heap`, by partition
    cdef OrderedKeys deferred  # the partitions that wait until there is no `splitter`
    cdef dict ends  # where each partition's latest turn has ended, since the link was last idle
    cdef dict sizes  # the bytes of each partition's latest turn that had any
    cdef int64_t start  # of the latest turn, in bytes
    cdef int64_t offers
    cdef int64_t backlog_claim  # positive if BACKLOG has had less than its share
    cdef object turn  # the partition chosen by `next`, until `sent` is called
    cdef bint offered_in_turn  # whether that partition was offered again since

    def __init__(self, int64_t credit, int64_t quantum):
        assert credit > 0 and quantum > 0, (credit, quantum)
        self.credit = credit
        self.quantum = quantum
        self.heap = []
        self.queued = {}
        self.deferred = OrderedDict()
        self.ends = {}
        self.sizes = {}

    cpdef bint is_ready(self) except -1:
        """Return whether a partition has data, and there is credit for it."""
        return self.credit > 0 and (
            len(self.queued) > 0 or self.turn is not None or self.is_backlog_ready() or self.is_deferred_ready()
        )

    cdef inline bint is_backlog_ready(self) noexcept:
        return self.has_backlog and (self.splitter is None or self.splitter is backlog_key)

    cdef inline bint is_deferred_ready(self) except -1:
        return self.splitter is None and len(self.deferred) > 0

    cpdef int grant(self, int64_t size) except -1:
        """Add credit, or take it away if `size` is negative."""
        self.credit += size
        return 0

    cpdef int offer(self, key) except -1:
        """Queue a partition that has data to send, or BACKLOG."""
        if self.turn is not None and key == self.turn:
            self.offered_in_turn = True
        elif key is backlog_key:
            self.has_backlog = True
        elif key not in self.queued and key not in self.deferred:
            self.offers += 1
            start = max(self.start, <int64_t> self.ends.get(key, 0) - self.quantum // 2)
            self.queued[key] = entry = start, self.sizes.get(key, INT64_MAX), self.offers, key
            heappush(self.heap, entry)
        return 0

    cpdef int remove(self, key) except -1:
        """Remove a partition from the schedule."""
        if key == self.turn:
            self.turn = None
        self.queued.pop(key, None)
        self.deferred.pop(key, None)
        self.ends.pop(key, None)
        self.sizes.pop(key, None)
        if not self.queued:
            self.heap.clear()
        return 0

    cpdef int defer(self, key) except -1:
        """End a partition's turn, and give it the next one when no other partition is splitting a batch."""
        self.remove(key)
        self.deferred[key] = None
        return 0

    cpdef tuple next(self):
        """Return the next partition that may send, and the number of bytes; None if none may.

        One batch is sent even if it is larger. Call `sent` afterwards, or the partition keeps its turn.
        """
        if not self.is_ready():
            return None
        if self.turn is None:
            self.turn = self.take_next()
            self.offered_in_turn = False
        return self.turn, min(self.quantum, self.credit)

    cdef object take_next(self):
        cdef tuple entry
        cdef bint is_deferred_ready = self.is_deferred_ready()
        if self.is_backlog_ready() and (self.backlog_claim > 0 or not (is_deferred_ready or self.queued)):
            self.backlog_claim = max(self.backlog_claim, 0)  # what nobody else wanted is not held against it
            return backlog_key
        if is_deferred_ready:
            return self.deferred.popitem(False)[0]
        while True:
            entry = heappop(self.heap)
            key = entry[3]
            if self.queued.get(key) is entry:
                del self.queued[key]
                self.start = entry[0]
                return key

    cpdef int sent(self, key, int64_t size, bint more) except -1:
        """End the current turn, in which `size` bytes were sent, and requeue the partition if it has `more`.

        If the partition was removed in the meantime, only the credit is reduced.
        """
        self.credit -= size
        if self.turn is None:
            return 0
        assert self.turn == key, key
        self.turn = None
        if key is backlog_key:
            self.has_backlog = False
            self.backlog_claim -= size * (BACKLOG_SHARE - 1)
        else:
            self.ends[key] = max(self.start, <int64_t> self.ends.get(key, 0)) + size
            if size:
                self.sizes[key] = size
            if self.has_backlog:
                self.backlog_claim += size
        if more or self.offered_in_turn:
            self.offer(key)
        elif self.credit > 0 and not self.queued:
            self.ends.clear()  # nobody had to wait for these bytes
        return 0
