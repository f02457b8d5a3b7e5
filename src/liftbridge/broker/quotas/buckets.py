"""Token buckets: one for each client or stream that a quota applies to.

A bucket has one number, the time until which its quota is spent. A call may go on when that time has come,
and then moves it by what it takes. So a message is never too large for a quota: the next call waits for it.
Unused time counts for up to `BURST_SECONDS`. Nothing refills buckets, so an idle one costs no CPU time.

Invariants:
- In any period, a bucket gives at most its rate for that period and `BURST_SECONDS`, and one more take.
- Calls of one sender pass in the order of their arrival. Different senders take turns.
- A call that is cancelled while it waits has taken nothing.

Tests: tests/broker/quotas/test_quota_buckets.py.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import trio

BURST_SECONDS = 1.0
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
class _Bucket:
    """Times are those of Trio's clock. The first call of each line waits for `turn`."""

    spent_until: float = -math.inf
    delayed_at: float = -math.inf
    lines: dict[str, _Line] = field(default_factory=dict)
    turn: trio.StrictFIFOLock = field(default_factory=trio.StrictFIFOLock)

    def is_slowed(self, now: float) -> bool:
        return bool(self.lines) or now - self.delayed_at < RECENT_SECONDS


class Quota:
    """A rate that holds for each of many owners: clients or streams.

    Attributes:
        key: of the configuration.
        rate: per second; 0 for no limit.
        slice: how much a call should take at once.
        delays, delay_seconds: how often calls have waited, and how long in all.
    """

    def __init__(self, key: str, rate: int) -> None:
        self.key = key
        self.rate = rate
        self.slice = max(1, min(int(rate * SLICE_SECONDS), 1 << 30)) if rate else 1 << 30
        self.delays = 0
        self.delay_seconds = 0.0
        self._buckets: dict[str, _Bucket] = {}

    def __len__(self) -> int:
        """The number of owners that are remembered."""
        return len(self._buckets)

    def available(self, owner: str) -> float:
        """Return how much an owner has left now. Below 0, calls have to wait."""
        bucket = self._buckets.get(owner)
        if bucket is None:
            return self.rate * BURST_SECONDS if self.rate else math.inf
        if bucket.lines:
            return -1.0
        return min(trio.current_time() - bucket.spent_until, BURST_SECONDS) * self.rate

    def charge(self, owner: str, amount: int) -> None:
        """Count what a call has taken."""
        if not self.rate:
            return
        bucket = self._buckets.get(owner)
        if bucket is None:
            bucket = self._buckets[owner] = _Bucket()
        since = max(bucket.spent_until, trio.current_time() - BURST_SECONDS)
        bucket.spent_until = since + amount / self.rate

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
        bucket, began = self._buckets[owner], trio.current_time()
        line = bucket.lines.setdefault(sender, _Line())
        line.calls += 1
        self.delays += 1
        try:
            async with line.lock, bucket.turn:
                await trio.sleep_until(bucket.spent_until)
                self.charge(owner, amount)
        finally:
            line.calls -= 1
            if not line.calls:
                del bucket.lines[sender]
            bucket.delayed_at = trio.current_time()
            self.delay_seconds += bucket.delayed_at - began

    def slowed(self) -> list[str]:
        """Return the owners whose calls wait, or have waited within `RECENT_SECONDS`."""
        now = trio.current_time()
        return [owner for owner, bucket in self._buckets.items() if bucket.is_slowed(now)]

    def forget_idle(self) -> None:
        """Forget the owners whose buckets are like new ones."""
        now = trio.current_time()
        self._buckets = {
            owner: bucket
            for owner, bucket in self._buckets.items()
            if bucket.spent_until > now - BURST_SECONDS or bucket.is_slowed(now)
        }
