"""Flow control on a link: how much the leader may still send, and which partition sends next.

A link connects a follower's broker to a leader's broker and carries all their partitions. The follower grants
one window of credit in bytes and renews it as it processes data. The data in flight, and with it the
follower's memory, is therefore limited to the window plus one batch. Partitions are scheduled by deficit
round robin: each may send one quantum per turn, and any excess is deducted from its next turns.

Invariants:
- As long as there is any credit, one batch is sent, however large it is. Otherwise a large batch would block
  its partition forever.
- A partition with data waits for at most one turn of each other partition, unless it has exceeded its quantum
  in earlier turns.
- A partition that is offered during its own turn gets another one, because the offer may be for newer data.
- Sent bytes reduce the credit, even if the partition was removed before they are reported.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Generic, TypeVar

Key = TypeVar("Key", bound=Hashable)


class CreditScheduler(Generic[Key]):
    """The leader's side of flow control: tracks the credit of a link and schedules its partitions.

    Arguments:
        window: maximum number of bytes that were sent but not yet processed by the follower.
        quantum: number of bytes that a partition may send in one turn.
    """

    def __init__(self, window: int, quantum: int) -> None:
        assert window > 0, window
        assert quantum > 0, quantum
        self._credit = window
        self._quantum = quantum
        self._turns: OrderedDict[Key, None] = OrderedDict()  # partitions that have data, the next one first
        self._turn: Key | None = None  # the partition chosen by `next()`, until `sent()` is called
        self._offered_in_turn = False  # whether that partition was offered again since
        self._balance: dict[Key, int] = {}

    @property
    def credit(self) -> int:
        """Number of bytes that may be sent; negative after a batch that exceeded it."""
        return self._credit

    @property
    def waits(self) -> bool:
        """Whether a partition has data to send."""
        return bool(self._turns)

    def grant(self, size: int) -> None:
        """Add the credit that the follower has returned for `size` processed bytes."""
        self._credit += size

    def take(self, size: int) -> bool:
        """Spend credit immediately if there is some and no partition is queued. Returns whether it did."""
        if self._credit <= 0 or self._turns:
            return False
        self._credit -= size
        return True

    def offer(self, key: Key) -> None:
        """Queue a partition that has data to send."""
        self._turns.setdefault(key)
        self._offered_in_turn |= key == self._turn

    def remove(self, key: Key) -> None:
        """Remove a partition from the schedule."""
        self._balance.pop(key, None)
        if key == self._turn:
            self._turn = None
        self._turns.pop(key, None)

    def next(self) -> tuple[Key, int] | None:
        """Return the next partition that may send, and the number of bytes; None if none may.

        One batch is sent even if it is larger. Call `sent` before the next turn.
        """
        if self._credit <= 0 or not self._turns:
            return None
        paid = False
        while True:
            key = next(iter(self._turns))
            balance = self._balance.get(key, 0) + self._quantum
            if balance > 0:
                self._turn, self._offered_in_turn = key, False
                return key, min(balance, self._credit)
            if not paid:
                self._pay_debts()
                paid = True
                continue
            self._balance[key] = balance
            self._turns.move_to_end(key)

    def _pay_debts(self) -> None:
        """Skip ahead over the rounds in which every partition would still be repaying an oversized batch."""
        rounds = min(-self._balance.get(key, 0) // self._quantum for key in self._turns)
        if rounds > 0:
            for key in self._turns:
                self._balance[key] += rounds * self._quantum

    def sent(self, key: Key, size: int, *, more: bool) -> None:
        """End the current turn, in which `size` bytes were sent, and requeue the partition if it has `more`.

        If the partition was removed in the meantime, only the credit is reduced.
        """
        self._credit -= size
        if self._turn is None:
            return
        assert self._turn == key == next(iter(self._turns)), key
        self._turn = None
        del self._turns[key]
        # Unused quantum is forfeited, but bytes sent beyond the quantum are deducted from later turns.
        self._balance[key] = min(0, self._balance.get(key, 0) + self._quantum - size)
        if more or self._offered_in_turn:
            self.offer(key)
        elif self._balance[key] == 0:
            del self._balance[key]


class FlowCreditReturner:
    """The follower's side of flow control: returns credit to the leader a quarter of `window` at a time."""

    def __init__(self, window: int) -> None:
        self._step = max(1, window // 4)
        self._processed = 0

    def dealt_with(self, size: int) -> bool:
        """Count bytes that were appended or dropped. Returns whether credit is due to be returned."""
        self._processed += size
        return self._processed >= self._step

    def grant(self, *, idle: bool = False) -> int:
        """Return the credit to send to the leader now, or 0. If the link is `idle`, return all of it."""
        if not idle and self._processed < self._step:
            return 0
        grant, self._processed = self._processed, 0
        return grant
