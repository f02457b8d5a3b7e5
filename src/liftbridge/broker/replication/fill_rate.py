"""Limits how fast this server sends messages to replicas that are not in sync.

A server with an empty disk fetches everything from all leaders at once. Without a limit, that would leave no
disk or network bandwidth for clients. In-sync replicas are never throttled, because acks wait for them.

Even within the limit, old messages share syncs, links and processors with new ones and delay their acks.
While this server appends new messages, the backlog therefore gets only a fraction of the rate.

Invariants:
- A batch is always sent whole. If it exceeds the rate, the next batch is delayed accordingly.
- Two followers can receive the new messages in addition to that fraction, so that they do catch up.
"""

from __future__ import annotations

from math import inf

# After an idle period, this many seconds' worth of bytes may be sent in one burst.
_BURST_SECONDS = 0.02
# The backlog is sent this many times slower until _BUSY_SECONDS after the last append.
_BUSY_SLOWDOWN = 8
_BUSY_SECONDS = 0.1
# Bytes that were appended long before a catch-up began are part of its backlog.
_MAX_NEW_BYTES = 8 << 20


class CatchUpThrottle:
    """A token bucket for catch-up replication, shared by all links of this server. Rate 0 is unlimited."""

    def __init__(self, bytes_per_second: int) -> None:
        self._rate = bytes_per_second
        self._free_at = -inf  # the earliest time at which more may be sent
        self._busy_until = -inf
        self._appends = (0, 0)
        self._new_bytes = 0  # how much may still be sent at the full rate while the server is busy

    def observe(self, led_bytes: int, other_appends: int, now: float) -> None:
        """Note how many bytes this server has appended as a leader, and the count of its other appends."""
        if (led_bytes, other_appends) != self._appends:
            new = self._new_bytes + 2 * (led_bytes - self._appends[0])
            self._new_bytes = min(new, _MAX_NEW_BYTES)
            self._appends, self._busy_until = (led_bytes, other_appends), now + _BUSY_SECONDS

    def sent(self, size: int, now: float) -> None:
        """Count bytes that were sent."""
        if self._rate:
            new = min(size, self._new_bytes)
            self._new_bytes -= new
            cost = new + (size - new) * (_BUSY_SLOWDOWN if now < self._busy_until else 1)
            self._free_at = max(self._free_at, now - _BURST_SECONDS) + cost / self._rate

    def delay(self, now: float) -> float:
        """Return the seconds to wait before sending more; 0 or less if sending is allowed now."""
        return self._free_at - now
