# Flow control on a link: how much the leader may still send, and which partition sends next.
#
# A link connects a follower's broker to a leader's broker and carries all their partitions. The follower grants one
# window of credit in bytes and renews it as it processes data. The data in flight is therefore limited to the window
# plus one batch. Partitions are scheduled by deficit round robin: each may send one quantum per turn, and any excess is
# deducted from its next turns.
#
# Invariants:
# - As long as there is any credit, one batch is sent, however large it is. Otherwise a large batch would block its
#   partition forever.
# - A partition with data waits for at most one turn of each other partition, unless it has exceeded its quantum in
#   earlier turns.
# - A partition that is offered during its own turn gets another one, because the offer may be for newer data.
# - Sent bytes reduce the credit, even if the partition was removed before they are reported.


@cython.final
cdef class CreditScheduler:
    """The leader's side of flow control: tracks the credit of a link and schedules its partitions.

    Arguments:
        window: maximum number of bytes that were sent but not yet processed by the follower.
        quantum: number of bytes that a partition may send in one turn.

    Attributes:
        credit: number of bytes that may be sent; negative after a batch that exceeded it.
    """

    cdef readonly int64_t credit
    cdef int64_t quantum
    cdef OrderedKeys turns  # the partitions that have data, the next one first
    cdef object turn  # the partition chosen by `next`, until `sent` is called
    cdef bint offered_in_turn  # whether that partition was offered again since
    cdef dict balances  # only negative ones

    def __init__(self, int64_t window, int64_t quantum):
        assert window > 0 and quantum > 0, (window, quantum)
        self.credit = window
        self.quantum = quantum
        self.turns = OrderedDict()
        self.balances = {}

    cpdef bint is_ready(self) except -1:
        """Return whether a partition has data, and there is credit for it."""
        return self.credit > 0 and len(self.turns) > 0

    cpdef int grant(self, int64_t size) except -1:
        """Add the credit that the follower has returned for `size` processed bytes."""
        self.credit += size
        return 0

    cpdef int offer(self, key) except -1:
        """Queue a partition that has data to send."""
        self.turns[key] = None
        if self.turn is not None and key == self.turn:
            self.offered_in_turn = True
        return 0

    cpdef int remove(self, key) except -1:
        """Remove a partition from the schedule."""
        self.balances.pop(key, None)
        if key == self.turn:
            self.turn = None
        self.turns.pop(key, None)
        return 0

    cpdef tuple next(self):
        """Return the next partition that may send, and the number of bytes; None if none may.

        One batch is sent even if it is larger. Call `sent` afterwards, or the partition keeps its turn.
        """
        cdef int64_t balance
        cdef bint has_paid = False
        while self.is_ready():
            key = next(iter(self.turns))
            balance = self.balances.get(key, 0) + self.quantum
            if balance > 0:
                self.turn = key
                self.offered_in_turn = False
                return key, min(balance, self.credit)
            if has_paid:
                self.balances[key] = balance
                self.turns.move_to_end(key)
            else:
                self.pay_debts()
                has_paid = True
        return None

    cdef int pay_debts(self) except -1:
        """Skip ahead over the rounds in which every partition would still be repaying an oversized batch."""
        cdef int64_t rounds = min([-self.balances.get(key, 0) for key in self.turns]) // self.quantum
        if rounds > 0:
            for key in self.turns:
                self.balances[key] += rounds * self.quantum
        return 0

    cpdef int sent(self, key, int64_t size, bint more) except -1:
        """End the current turn, in which `size` bytes were sent, and requeue the partition if it has `more`.

        If the partition was removed in the meantime, only the credit is reduced.
        """
        cdef int64_t balance
        self.credit -= size
        if self.turn is None:
            return 0
        assert self.turn == key, key
        self.turn = None
        del self.turns[key]
        # Unused quantum is forfeited, but bytes sent beyond the quantum are deducted from later turns.
        balance = self.balances.pop(key, 0) + self.quantum - size
        if balance < 0:
            self.balances[key] = balance
        if more or self.offered_in_turn:
            self.offer(key)
        return 0


@cython.final
cdef class FlowCreditReturner:
    """The follower's side of flow control: returns credit to the leader a quarter of `window` at a time."""

    cdef int64_t step, processed

    def __init__(self, int64_t window):
        self.step = max(1, window // 4)

    cpdef bint dealt_with(self, int64_t size) noexcept:
        """Count bytes that were appended or dropped. Returns whether credit is due to be returned."""
        self.processed += size
        return self.processed >= self.step

    cpdef int64_t grant(self) noexcept:
        """Return the credit for all bytes that were counted since the last call."""
        cdef int64_t grant = self.processed
        self.processed = 0
        return grant
