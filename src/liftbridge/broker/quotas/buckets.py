"""Token buckets: one for each client or stream that a quota applies to.

A bucket stores a single number: the time until which its quota is spent. A call may proceed once
that time has passed, and then advances it in proportion to the amount taken. No message is
therefore too large for a quota; it only delays the next call. Unused time accumulates up to
`BURST_SECONDS`. Buckets need no refilling, so an idle one costs no CPU time. The arithmetic is in
native/wire/quota.pxi, which the publish pipeline shares.

Invariants:
- Over any period, a bucket grants at most its rate times (the period + `BURST_SECONDS`), plus the amount
  of one call.
- Calls of one sender pass in the order of their arrival. Different senders take turns.
- A call that is cancelled while it waits has taken nothing.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import trio

from liftbridge.native._wire import BURST_SECONDS, TokenBucketQuotaBase

# A large batch is sent and charged in slices, each as large as the quota allows in this many seconds.
# Concurrent calls then take turns, and messages flow evenly.
SLICE_SECONDS = 0.02
# How long a client or a stream counts as slowed down after its last wait.
RECENT_SECONDS = 10.0
_MAX_WAIT_FRACTION = 0.8


def max_wait(deadline: float) -> float:
    """Return how long a unary call may wait for a quota, so that time is left for its response."""
    return max(0, deadline - trio.current_time()) * _MAX_WAIT_FRACTION


@dataclass(slots=True)
class _SenderQueue:
    """The calls from one sender that are waiting for a quota, in order of arrival."""

    lock: trio.StrictFIFOLock = field(default_factory=trio.StrictFIFOLock)
    calls: int = 0


@dataclass(slots=True)
class _TokenBucketWaitQueue:
    """The calls that are waiting for one token bucket. Senders take turns through the
    FIFO lock `turn`."""

    delayed_at: float
    lines: dict[str, _SenderQueue] = field(default_factory=dict)
    turn: trio.StrictFIFOLock = field(default_factory=trio.StrictFIFOLock)

    def is_slowed(self, now: float) -> bool:
        return bool(self.lines) or now - self.delayed_at < RECENT_SECONDS


class TokenBucketQuota(TokenBucketQuotaBase):
    """A rate limit that applies separately to each owner, which is a client or a stream.

    The base class (`native/wire/quota.pxi`) charges the buckets, and this class lets calls wait for them.
    A quota with rate 0 is disabled and must not be used.

    Attributes:
        key: the configuration key that sets the rate.
        delays, delay_seconds: how many calls have had to wait, and their total waiting time.
    """

    def __init__(
        self, key: str, rate: int, *, counts_messages: bool = False, of_streams: bool = False
    ) -> None:
        super().__init__(rate, counts_messages, of_streams)
        self.key = key
        self.slice = max(1, min(int(rate * SLICE_SECONDS), 1 << 30))
        self.delays = 0
        self.delay_seconds = 0.0
        self._queues: dict[str, _TokenBucketWaitQueue] = {}

    def available(self, owner: str) -> float:
        """Return the tokens that a client or stream has left. Calls must wait while this is negative."""
        return self.available_at(owner, trio.current_time())

    def charge(self, owner: str, amount: int) -> None:
        """Take tokens from the bucket of a client or stream without waiting, even if that overdraws it."""
        self.charge_at(owner, amount, trio.current_time())

    def take_at_once(self, owner: str, amount: int) -> bool:
        """Take `amount` tokens and return True, or return False if the caller would have to wait."""
        free = self.available(owner) >= 0
        if free:
            self.charge(owner, amount)
        return free

    async def take(self, owner: str, amount: int, sender: str) -> None:
        """Take `amount` tokens from the bucket of `owner`, waiting in turn with other senders if needed."""
        if self.take_at_once(owner, amount):
            return
        bucket = self.buckets[owner]
        began = trio.current_time()
        queue = self._queues.setdefault(owner, _TokenBucketWaitQueue(began))
        line = queue.lines.setdefault(sender, _SenderQueue())
        line.calls += 1
        bucket.waiting += 1
        self.delays += 1
        try:
            async with line.lock, queue.turn:
                # Check again after each sleep, because the previous call may have charged more
                # in the meantime.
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

    def explain(self, owner: str) -> str:
        """Return why a call waits."""
        kind = "stream" if self.of_streams else "client"
        return f"{kind} {owner!r} is above its quota of {self.rate} per second ({self.key})"

    def slowed(self) -> list[str]:
        """Return the clients or streams that are being throttled, or were within `RECENT_SECONDS`."""
        now = trio.current_time()
        return [owner for owner, queue in self._queues.items() if queue.is_slowed(now)]

    def forget_idle(self) -> None:
        """Drop the buckets that are full and have no waiting calls."""
        self._queues = {owner: self._queues[owner] for owner in self.slowed()}
        full_since = trio.current_time() - BURST_SECONDS
        for owner, bucket in list(self.buckets.items()):
            if bucket.spent_until <= full_since and not bucket.waiting:
                del self.buckets[owner]
