"""Decides how much may be in flight on a link. Every window that crosses the network follows this rule.

A window holds what the link delivers within its *horizon*, which is two round trips and a small allowance.
One round trip fills the link. The second lets the window discover a higher rate, and is the delay that it
adds to whatever shares the link. gRPC and BBR size their windows in a similar way.

- The window grows as soon as more than its size has been delivered within the horizon.
- It shrinks only if a probe, which queues with the data, takes longer than the horizon. A link that is idle
  or little used therefore keeps its window.
- The round trip is that of the fastest probe. A full window keeps a queue on the link, which hides changes of
  the route, so it lets that queue drain every ten seconds, and whenever probes stay late. If they are slow
  even then, the route is longer or others keep a queue on it, and the window accepts the longer round trip.

Times are arguments, and amounts can be in any unit.

Invariant: the size stays between the minimum and the maximum.

Tests: tests/protocol/test_adaptive_window.py.
"""

from __future__ import annotations

import math
from collections import deque

MIN_BYTES = 32 * 1024
# Added to the horizon for the time that busy processes need to get their turn. On a local network, this is
# nearly all of the horizon. It is also the shortest interval between probes.
_ALLOWANCE_SECONDS = 0.025
_MARKS_PER_HORIZON = 16
_LATE_RATIO = 1.25  # of the horizon, which is what the probes of a full window take
_DRAIN_INTERVAL = 10.0  # seconds of probes that have met a queue
_DRAINING_DIVISOR = 8
# A longer round trip is accepted only above this fraction of the horizon, where it starts to limit the rate.
# Below it, windows that share a link would take each other's queues for distance, and all grow in turn.
_LIMITING_RATIO = 0.75
# This many probes in a row must agree that the round trip has become longer, because one can be an outlier.
_AGREEING_PROBES = 3


class AdaptiveWindow:
    """The window of one direction of a connection, shared by all that it carries.

    Its owner reports what has been delivered, and times a probe whenever `wants_probe` is true. A probe is
    anything that the other end answers at once and that waits in the same queues as the data, such as a PING.
    A window whose `minimum` equals its `maximum` is fixed, and still measures the round trip.

    Attributes:
        round_trip: The seconds that a probe needs on the empty link, or 0 until the first measurement.
        horizon: The seconds of work that should be in flight. A consumer with a known rate, such as a queue
            worker, multiplies the two.
    """

    def __init__(self, initial: int, maximum: int, minimum: int = MIN_BYTES) -> None:
        self._maximum = maximum
        self._minimum = min(minimum, maximum)
        self._size = self._clamp(initial)
        self.round_trip = 0.0
        self.horizon = _ALLOWANCE_SECONDS
        self._delivered = 0
        self._marks: deque[tuple[float, int]] = deque()  # times, with what had been delivered before them
        self._is_probing = False
        self._probe_began = -math.inf
        self._delivered_before_probe = 0
        self._late_probes = 0
        self._queued_seconds = 0.0
        self._unqueued_probes: list[float] = []  # the durations of the last ones, if all met no own queue

    @property
    def size(self) -> int:
        """The amount that may be in flight."""
        return self._clamp(self._size // _DRAINING_DIVISOR) if self._is_draining else self._size

    def on_delivered(self, amount: int, now: float) -> None:
        """Count an amount that has arrived, or whose arrival the other end has confirmed."""
        marks = self._marks
        if not marks or now >= marks[-1][0] + self.horizon / _MARKS_PER_HORIZON:
            marks.append((now, self._delivered))
            self._drop_old_marks(now)
        self._delivered += amount
        if (recent := self._delivered - marks[0][1]) > self._size:
            self._size = min(recent, self._maximum)

    def on_idle_round_trip(self, seconds: float) -> None:
        """Report a round trip that was measured without a probe, such as that of a handshake."""
        if not self.round_trip or seconds < self.round_trip:
            self._set_round_trip(seconds)

    def wants_probe(self, now: float) -> bool:
        """Return whether to send a probe, which is the case only while data flows."""
        return (
            not self._is_probing
            and now >= self._probe_began + _ALLOWANCE_SECONDS
            and self._delivered - self._delivered_before_probe >= min(self._minimum, MIN_BYTES) / 4
        )

    def begin_probe(self, now: float) -> None:
        self._is_probing = True
        self._probe_began = now
        self._delivered_before_probe = self._delivered

    def abandon_probe(self) -> None:
        """Forget a probe that will not be answered."""
        self._is_probing = False

    def end_probe(self, now: float) -> None:
        """Adapt to the answer of the probe. Report what was delivered ahead of that answer first."""
        if not self._is_probing:
            return
        self._is_probing = False
        seconds = now - self._probe_began
        ahead = self._delivered - self._delivered_before_probe
        self.on_idle_round_trip(seconds)
        if self._is_draining or ahead <= min(self._minimum, MIN_BYTES):
            self._on_unqueued_probe(seconds)
            return
        self._unqueued_probes.clear()
        if seconds > self.horizon:
            self._shrink(ahead / seconds, now)
        if seconds > _LIMITING_RATIO * self.horizon:
            self._queued_seconds += seconds
        self._late_probes = self._late_probes + 1 if seconds > _LATE_RATIO * self.horizon else 0

    @property
    def _is_draining(self) -> bool:
        return self._late_probes >= _AGREEING_PROBES or self._queued_seconds >= _DRAIN_INTERVAL

    def _shrink(self, rate: float, now: float) -> None:
        # The probe's average rate is too low while TCP speeds up, and the recent one just after a pause.
        self._drop_old_marks(now)
        recent = self._delivered - self._marks[0][1] if self._marks else 0
        self._size = self._clamp(min(self._size, max(recent, int(rate * self.horizon))))

    def _on_unqueued_probe(self, seconds: float) -> None:
        self._unqueued_probes.append(seconds)
        if len(self._unqueued_probes) == _AGREEING_PROBES:
            if (fastest := min(self._unqueued_probes)) > _LIMITING_RATIO * self.horizon:
                self._set_round_trip(fastest)
            self._unqueued_probes.clear()
            self._late_probes = 0
            self._queued_seconds = 0.0

    def _set_round_trip(self, seconds: float) -> None:
        self.round_trip = seconds
        self.horizon = 2 * seconds + _ALLOWANCE_SECONDS

    def _drop_old_marks(self, now: float) -> None:
        marks = self._marks
        while marks and marks[0][0] < now - self.horizon:
            marks.popleft()

    def _clamp(self, size: int) -> int:
        return max(self._minimum, min(size, self._maximum))
