"""Token buckets: one for each client or stream that a quota applies to.

A bucket has one number, the time until which its quota is spent. A call may go on when that time has come,
and then moves it by what it takes. So a message is never too large for a quota: the next call waits for it.
Unused time counts for up to `BURST_SECONDS`. Nothing refills buckets, so an idle one costs no CPU time. The
arithmetic is in native/wire/quota.pxi, where the publish pipeline uses it.

Invariants:
- In any period, a bucket gives at most its rate for that period and `BURST_SECONDS`, and one more take.
- Calls of one sender pass in the order of their arrival. Different senders take turns.
- A call that is cancelled while it waits has taken nothing.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import trio

from liftbridge.native._wire import BURST_SECONDS, Buckets

# Calls take batches in pieces of this time, so that others get their turns and messages flow evenly.
SLICE_SECONDS = 0.02
# How long a client or a stream counts as slowed down after its last wait.
RECENT_SECONDS = 10.0


@dataclass(slots=True)
class _Line:
    """The waiting calls of one sender."""

    lock: trio.StrictFIFOLock = field(default_factory=trio.StrictFIFOLock)
    calls: int = 0


@dataclass(slots=True)
class _Queue:
    """The calls that wait for one bucket. The first call of each line waits for `turn`."""

    delayed_at: float
    lines: dict[str, _Line] = field(default_factory=dict)
    turn: trio.StrictFIFOLock = field(default_factory=trio.StrictFIFOLock)

    def is_slowed(self, now: float) -> bool:
        return bool(self.lines) or now - self.delayed_at < RECENT_SECONDS


class Quota(Buckets):
    """A rate that holds for each of many owners: clients or streams. One with the rate 0 must not be used.

    Attributes:
        key: of the configuration.
        delays, delay_seconds: how often calls have waited, and how long in all.
    """

    def __init__(
        self, key: str, rate: int, *, counts_messages: bool = False, of_streams: bool = False
    ) -> None:
        super().__init__(rate, counts_messages, of_streams)
        self.key = key
        self.slice = max(1, min(int(rate * SLICE_SECONDS), 1 << 30))
        self.delays = 0
        self.delay_seconds = 0.0
        self._queues: dict[str, _Queue] = {}

    def available(self, owner: str) -> float:
        """Return how much an owner has left now. Below 0, calls have to wait."""
        return self.available_at(owner, trio.current_time())

    def charge(self, owner: str, amount: int) -> None:
        """Count what a call has taken."""
        self.charge_at(owner, amount, trio.current_time())

    def take_at_once(self, owner: str, amount: int) -> bool:
        """Take an amount if that needs no wait."""
        free = self.available(owner) >= 0
        if free:
            self.charge(owner, amount)
        return free

    async def take(self, owner: str, amount: int, sender: str) -> None:
        """Wait for the turn of a sender, and take an amount."""
        if self.take_at_once(owner, amount):
            return
        bucket, began = self.buckets[owner], trio.current_time()
        queue = self._queues.setdefault(owner, _Queue(began))
        line = queue.lines.setdefault(sender, _Line())
        line.calls += 1
        bucket.waiting += 1
        self.delays += 1
        try:
            async with line.lock, queue.turn:
                # The previous call may still take the rest of its slice.
                while trio.current_time() < bucket.spent_until:  # noqa: ASYNC110
                    await trio.sleep_until(bucket.spent_until)
                self.charge(owner, amount)
        finally:
            line.calls -= 1
            bucket.waiting -= 1
            if not line.calls:
                del queue.lines[sender]
            queue.delayed_at = trio.current_time()
            self.delay_seconds += queue.delayed_at - began

    def slowed(self) -> list[str]:
        """Return the owners whose calls wait, or have waited within `RECENT_SECONDS`."""
        now = trio.current_time()
        return [owner for owner, queue in self._queues.items() if queue.is_slowed(now)]

    def forget_idle(self) -> None:
        """Forget the owners whose buckets are like new ones."""
        self._queues = {owner: self._queues[owner] for owner in self.slowed()}
        full_since = trio.current_time() - BURST_SECONDS
        for owner, bucket in list(self.buckets.items()):
            if bucket.spent_until <= full_since and not bucket.waiting:
                del self.buckets[owner]
