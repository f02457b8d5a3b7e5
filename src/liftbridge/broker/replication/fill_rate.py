"""Limits how fast this server sends messages to replicas that are not in sync.

A server with an empty disk fetches everything from all leaders at once. Without a limit, that would leave no
disk or network bandwidth for clients. In-sync replicas are never throttled, because acks wait for them.

Invariant: a batch is always sent whole. If it exceeds the rate, the next batch is delayed accordingly.
"""

from __future__ import annotations

# After an idle period, this many seconds' worth of bytes may be sent in one burst.
_BURST_SECONDS = 0.1


class CatchUpThrottle:
    """A token bucket for catch-up replication, shared by all links of this server. Rate 0 is unlimited."""

    def __init__(self, bytes_per_second: int) -> None:
        self._rate = bytes_per_second
        self._free_at = float("-inf")  # the earliest time at which more may be sent

    def sent(self, size: int, now: float) -> None:
        """Count bytes that were sent."""
        if self._rate:
            self._free_at = max(self._free_at, now - _BURST_SECONDS) + size / self._rate

    def delay(self, now: float) -> float:
        """Return the seconds to wait before sending more; 0 or less if sending is allowed now."""
        return self._free_at - now
