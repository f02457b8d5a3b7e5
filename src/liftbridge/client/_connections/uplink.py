"""Whether requests are still moving towards the server, so that a slow link is not mistaken for a dead one.

A write proves little, because sockets and TCP proxies buffer megabytes. The connection therefore puts PINGs
between its DATA frames, and the answer to such a probe shows that everything before it has arrived. HTTP/2
proxies get no probes. Their flow control windows are usually small, so there the writes show the progress.

Invariant: data that was written after an upload never counts as its progress, so every wait is finite.

Tests: tests/virtual/test_virtual_publisher.py.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass

PROBE_PING = b"liftsent"

_MIN_SPACING = 4096  # bytes between probes, until the link has proved to be faster
_PERIOD = 1.0  # seconds over which the link's rate is measured
_PROBES_PER_PERIOD = 8


@dataclass(slots=True)
class _Probe:
    size: int  # the bytes since the previous probe
    written_at: float
    answered_at: float = math.inf


class UplinkMonitor:
    """The probes of one connection. Their spacing follows the link's rate, so a fast link pays for few."""

    def __init__(self) -> None:
        self.bytes_until_probe = _MIN_SPACING
        self.last_probe = _Probe(0, -math.inf, -math.inf)
        self.answered_at = -math.inf
        self._spacing = _MIN_SPACING
        self._next_size = _MIN_SPACING
        self._unanswered: deque[_Probe] = deque()
        self._period_end = -math.inf
        self._period_bytes = 0

    def add_probe(self, now: float) -> None:
        """Record the probe that is written when `bytes_until_probe` has reached 0."""
        self.last_probe = _Probe(self._next_size, now)
        self._unanswered.append(self.last_probe)
        self.bytes_until_probe = self._next_size = self._spacing

    def on_answer(self, now: float) -> None:
        if not self._unanswered:
            return
        probe = self._unanswered.popleft()
        if now - max(probe.written_at, self.answered_at) > _PERIOD:  # the link has become slower
            self._spacing = _MIN_SPACING
        probe.answered_at = self.answered_at = now
        if now >= self._period_end:
            self._period_end = now + _PERIOD
            self._period_bytes = 0
        else:
            self._period_bytes += probe.size
            self._spacing = max(self._spacing, self._period_bytes // _PROBES_PER_PERIOD)


class Upload:
    """Requests that are sent together, on one or more connections."""

    __slots__ = ("_probes", "moved_at")

    def __init__(self, now: float) -> None:
        self.moved_at = now
        """When a part was last written. The owner sets this too if it sees other progress."""
        self._probes: dict[UplinkMonitor, _Probe] = {}

    def extend(self, uplink: UplinkMonitor, now: float) -> None:
        """Record that the upload has to wait for all that a connection has written so far."""
        self.moved_at = now
        self._probes[uplink] = uplink.last_probe

    def last_progress(self) -> float:
        """Return when these requests, or the data ahead of them, last moved."""
        latest = self.moved_at
        for uplink, probe in self._probes.items():
            latest = max(latest, min(probe.answered_at, uplink.answered_at))
        return latest
