"""Limits how fast this server sends messages to replicas that are not in sync.

A server with an empty disk fetches everything from all leaders at once. Without a limit, that would leave no
disk or network bandwidth for clients. In-sync replicas are never throttled, because acks wait for them.

The window of each link keeps a backlog from delaying new messages on the network (`peers/link_window.py`).
But old messages also share the follower's syncs with new ones. While this server appends new messages, it
therefore lets only `MAX_UNSTORED_BYTES` of a backlog wait for the follower's disk, in addition to what is in
transit. A slow disk thus slows the catch-up down, and distance does not. A fraction of the rate is exempt
from that limit, for overloaded followers.

Invariants:
- A batch is always sent whole. If it exceeds the rate, the next batch is delayed accordingly.
- Two followers can receive the new messages in addition to that fraction, so that they do catch up.
"""

from __future__ import annotations

from collections import deque
from math import inf

from liftbridge.core.metadata.model import PartitionKey

MAX_UNSTORED_BYTES = 1 << 20
# After an idle period, this many seconds' worth of bytes may be sent in one burst.
_BURST_SECONDS = 0.02
# Beyond MAX_UNSTORED_BYTES, the backlog is sent this many times slower, until _BUSY_SECONDS after the last
# append.
_BUSY_SLOWDOWN = 8
_BUSY_SECONDS = 0.1
# At most this many appended bytes count as new. Older ones are part of the backlog.
_MAX_NEW_BYTES = 8 << 20


class CatchUpWindow:
    """The backlog that was sent on one link and is not confirmed yet. `size` is its number of bytes."""

    def __init__(self) -> None:
        self.size = 0
        self._sent: dict[PartitionKey, deque[tuple[int, int]]] = {}

    def sent(self, key: PartitionKey, next_offset: int, size: int) -> None:
        """Count batches that end before `next_offset`."""
        self._sent.setdefault(key, deque()).append((next_offset, size))
        self.size += size

    def confirm(self, key: PartitionKey, next_offset: int) -> None:
        """Release the batches that the follower has stored."""
        sent = self._sent.get(key)
        while sent and sent[0][0] <= next_offset:
            self.size -= sent.popleft()[1]
        if not sent:
            self._sent.pop(key, None)

    def forget(self, key: PartitionKey) -> None:
        """Release all batches of a fetch session that has ended."""
        self.size -= sum(size for _, size in self._sent.pop(key, ()))


class CatchUpThrottle:
    """A token bucket for catch-up replication, shared by all links of this server. Rate 0 is unlimited."""

    def __init__(self, bytes_per_second: int) -> None:
        self._rate = bytes_per_second
        self._free_at = -inf  # the earliest time at which more may be sent
        self._exempt_at = -inf  # the same for a follower that has too much to store
        self._busy_until = -inf
        self._appends = (0, 0)
        self._new_bytes = 0  # how much may still be sent at the full rate while the server is busy

    def observe(self, led_bytes: int, other_appends: int, now: float) -> None:
        """Record how many bytes this server has appended as a leader, and the count of its other appends."""
        if (led_bytes, other_appends) != self._appends:
            new = self._new_bytes + 2 * (led_bytes - self._appends[0])
            self._new_bytes = min(new, _MAX_NEW_BYTES)
            self._appends = (led_bytes, other_appends)
            self._busy_until = now + _BUSY_SECONDS

    def sent(self, size: int, now: float) -> None:
        """Count bytes that were sent."""
        if self._rate:
            new = min(size, self._new_bytes)
            self._new_bytes -= new
            cost = new + (size - new) * (_BUSY_SLOWDOWN if now < self._busy_until else 1)
            self._free_at = max(self._free_at, now - _BURST_SECONDS) + size / self._rate
            # Bytes that were sent early because the follower kept up do not delay later ones.
            self._exempt_at = max(min(self._exempt_at, now), now - _BURST_SECONDS) + cost / self._rate

    def delay(self, now: float, unstored: int = 0) -> float:
        """Return the seconds to wait for a follower with this many bytes to store; 0 or less to send now."""
        return max(self._free_at, self._exempt_at if unstored >= MAX_UNSTORED_BYTES else -inf) - now
