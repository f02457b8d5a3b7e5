"""Limits what a connection has sent without knowing that it has arrived.

A write proves little, because sockets and TCP proxies buffer megabytes, and whatever is written next waits
behind them. A sender therefore puts probes between its data, which the other end answers at once and in
order. An answer confirms everything before its probe, and `adaptive_window.py` decides how much may be
unconfirmed. The rest waits in the sender, where urgent data can still pass it (`util/fair_queue.py`).

Invariant: if there is no room, a probe is due or unanswered, so a working connection never stays full.

Tests: tests/protocol/test_send_window.py.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass

from liftbridge.protocol.adaptive_window import AdaptiveWindow

# With fewer, each answer would confirm so much at once that the window would overestimate the rate.
_PROBES_PER_WINDOW = 8
_MIN_SPACING = 4096  # so that even a link with 10 KB/s shows its progress twice a second
_MIN_BYTES = 16 << 10
_MAX_BYTES = 64 << 20
# A new connection sends this much without waiting. It is not the window's initial size, because probes may
# only be far apart on a link that has proved to be fast.
_FIRST_BYTES = 256 << 10
# A link counts as local once it has answered a probe within this many seconds.
_LOCAL_ROUND_TRIP = 0.003
# It stops counting as local when an answer takes this long. Shorter delays may only mean a busy server.
_NARROW_ROUND_TRIP = 0.5


@dataclass(slots=True)
class Probe:
    """A probe that was written `size` bytes after the previous one."""

    size: int
    written_at: float
    is_timed: bool = False  # whether the window adapts to its duration
    answered_at: float = math.inf


class SendWindow:
    """The unconfirmed bytes of one connection.

    Args:
        opposite: The window of what the connection receives, if it has one.
        local_bytes: The smallest window on a local network. The rate of a link that is little used says
            nothing about its capacity, and a window of that size would cut each burst into many pieces.

    Attributes:
        room: How many more bytes may be sent. It is negative if the window has been exceeded or has shrunk.
        spacing: The bytes from one probe to the next.
        bytes_until_probe: A probe is due when this is no longer positive.
    """

    def __init__(self, opposite: AdaptiveWindow | None = None, local_bytes: int = 0) -> None:
        self._local_bytes = local_bytes
        self._is_local = False
        self._window = AdaptiveWindow(_MIN_BYTES, _MAX_BYTES, _MIN_BYTES, opposite)
        self.room = self._limit = _FIRST_BYTES
        self.spacing = self.bytes_until_probe = _MIN_SPACING
        self._confirmed = 0
        self._unanswered: deque[Probe] = deque()
        # When the last answered probes were written, and how much had been sent before them.
        self._answered: deque[tuple[float, int]] = deque(maxlen=_PROBES_PER_WINDOW)

    @property
    def awaits_answer(self) -> bool:
        return bool(self._unanswered)

    @property
    def max_rate(self) -> float:
        """The bytes per second for which the window is sized."""
        return self._size / self._window.horizon

    @property
    def _size(self) -> int:
        return max(self._window.size, self._local_bytes if self._is_local else 0)

    def on_sent(self, size: int) -> None:
        self.room -= size
        self.bytes_until_probe -= size

    def add_probe(self, now: float) -> Probe:
        """Record a probe that is written behind all that has been sent."""
        probe = Probe(self.spacing - self.bytes_until_probe, now, self._window.wants_probe(now))
        if probe.is_timed:
            self._window.begin_probe(now)
        self._unanswered.append(probe)
        self.bytes_until_probe = self.spacing
        return probe

    def on_answer(self, now: float) -> None:
        """Confirm the bytes before the oldest probe. An answer without a probe is ignored."""
        if not self._unanswered:
            return
        probe = self._unanswered.popleft()
        probe.answered_at = now
        self._confirmed += probe.size
        window = self._window
        seconds = now - probe.written_at
        self._is_local = seconds < (_NARROW_ROUND_TRIP if self._is_local else _LOCAL_ROUND_TRIP)
        window.on_idle_round_trip(seconds)
        window.on_delivered(probe.size, now)
        if probe.is_timed:
            window.end_probe(now)
        for written_at, position in self._answered:
            window.on_burst(self._confirmed - position, now - written_at)
        self._answered.append((probe.written_at, self._confirmed))
        size = self._size
        unprobed = self.spacing - self.bytes_until_probe
        # The next probe lies ahead and within the limit, even if the window has just shrunk.
        self.spacing = max(size // _PROBES_PER_WINDOW, _MIN_SPACING, unprobed + 1)
        self.bytes_until_probe = self.spacing - unprobed
        limit = max(size, self.spacing, _FIRST_BYTES - self._confirmed)
        self.room += probe.size + limit - self._limit
        self._limit = limit
