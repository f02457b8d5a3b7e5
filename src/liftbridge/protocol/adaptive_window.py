"""Decides how much may be in flight on a link. Every window that crosses the network follows this rule.

A window holds what the link delivers within its *horizon*, which is two round trips and a small allowance.
One round trip fills the link. The second lets the window discover a higher rate, and is the delay that it
adds to whatever shares the link. gRPC and BBR size their windows in a similar way.

- The window grows as soon as more than its size has been delivered within the horizon. A burst on a local
  network proves a higher rate than its average, and the window may then hold that rate for the allowance.
- It shrinks only if a probe, which queues with the data, takes longer than the horizon. A link that is idle
  or little used therefore keeps its window.
- The round trip is that of the fastest probe. A full window keeps a queue on the link, which hides changes of
  the route, so it lets that queue drain every ten seconds, and whenever probes stay late. If they are slow
  even then, the route is longer or others keep a queue on it, and the window accepts the longer round trip.

The two directions of a connection are *paired*, because the probes and confirmations of each wait in the
queues of both. They share their measurements of the round trip, so neither takes the other's queue for
distance. While both are busy, they are *rivals*. They then drain together and tolerate later probes. They
also take turns at giving up their queue, or the first to fill its link would keep the other from growing.

Times are arguments, and amounts can be in any unit.

Invariant: the size stays between the minimum and the maximum.

Tests: tests/protocol/test_adaptive_window.py, tests/protocol/test_paired_windows.py.
"""

from __future__ import annotations

import math
from collections import deque

MIN_BYTES = 32 * 1024
# Added to the horizon for the time that busy processes need to get their turn. On a local network, this is
# nearly all of the horizon. It is also the shortest interval between probes.
_ALLOWANCE_SECONDS = 0.025
_MIN_BURST_BYTES = 64 * 1024  # a traffic shaper may pass less than this at any rate
_MIN_BURST_SECONDS = 0.001
_MARKS_PER_HORIZON = 16
_LATE_RATIO = 1.25  # of the horizon, which is what the probes of a full window take
_DRAIN_INTERVAL = 10.0  # seconds of probes that have met a queue
_DRAINING_DIVISOR = 8
# A longer round trip is accepted only above this fraction of the horizon, where it starts to limit the rate.
# Below it, windows that share a link would take each other's queues for distance, and all grow in turn.
_LIMITING_RATIO = 0.75
# This many probes in a row must agree that the round trip has become longer, because one can be an outlier.
_AGREEING_PROBES = 3
# A window cannot take back what it has granted, so a drain goes on while more than this ratio of the drained
# window is ahead of its probes. Large messages can always exceed it, which is why the probes are limited.
_DRAINED_RATIO = 1.25
_MAX_DRAINING_PROBES = 8

# The following values are for rivals, whose confirmations arrive in bursts. They come from the model in
# tests/protocol/test_paired_windows.py.
_RIVAL_DELAY_RATIO = 1.75  # of the horizon, which is what a probe takes behind the bursts of both directions
_SENDER_FRACTION = 0.7  # of the window, because the bursts make a sender overestimate its rate
_YIELDING_FRACTION = 0.5  # of the window, which leaves no queue
_YIELDING_HORIZONS = 2  # after the queue has drained, and after the last growth of the rival
_HORIZONS_BETWEEN_YIELDS = 40
_GROWTH_RATIO = 1.1  # a smaller growth is noise


class AdaptiveWindow:
    """The window of one direction of a connection, shared by all that it carries.

    Its owner reports what has been delivered, and times a probe whenever `wants_probe` is true. A probe is
    anything that the other end answers at once and that waits in the same queues as the data, such as a PING.
    A window whose `minimum` equals its `maximum` is fixed, and still measures the round trip.

    Args:
        opposite: For a sender's window, that of what the connection receives. This pairs the two.

    Attributes:
        round_trip: The seconds that a probe needs on the empty link, or 0 until the first measurement.
        horizon: The seconds of work that should be in flight. A consumer with a known rate, such as a queue
            worker, multiplies the two.
    """

    def __init__(
        self, initial: int, maximum: int, minimum: int = MIN_BYTES, opposite: AdaptiveWindow | None = None
    ) -> None:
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
        self._opposite = opposite
        if opposite is not None:
            opposite._opposite = self
        self._fraction = 1 if opposite is None else _SENDER_FRACTION  # what it uses beside a rival
        self._opposite_before_probe = 0  # what the opposite window had delivered
        self._rival: AdaptiveWindow | None = None  # the opposite window, if the last probe found it busy
        self._rival_size = 0  # at its last growth
        self._is_yielding = False
        self._turn_ends = -math.inf  # when to begin or stop yielding

    @property
    def size(self) -> int:
        """The amount that may be in flight."""
        if self._is_draining:
            return self._clamp(self._size // _DRAINING_DIVISOR)
        if self._rival is None:
            return self._size
        return self._clamp(int(self._size * (_YIELDING_FRACTION if self._is_yielding else self._fraction)))

    @property
    def has_rival(self) -> bool:
        """Whether the last probe has found the opposite direction busy."""
        return self._rival is not None

    def on_delivered(self, amount: int, now: float) -> None:
        """Count an amount that has arrived, or whose arrival the other end has confirmed."""
        marks = self._marks
        if not marks or now >= marks[-1][0] + self.horizon / _MARKS_PER_HORIZON:
            marks.append((now, self._delivered))
            self._drop_old_marks(now)
        self._delivered += amount
        if (recent := self._delivered - marks[0][1]) > self._size:
            self._size = min(recent, self._maximum)

    def on_burst(self, size: int, seconds: float) -> None:
        """Report that `size` bytes were written and also confirmed within `seconds`."""
        if size >= _MIN_BURST_BYTES:
            rate = size / max(seconds, _MIN_BURST_SECONDS)
            self._size = max(self._size, self._clamp(int(rate * _ALLOWANCE_SECONDS)))

    def on_round(self, size: int, sent: float, began: float, ended: float) -> None:
        """Report `size` bytes that were `sent` between two probes, and when those were answered."""
        self.on_idle_round_trip(began - sent)
        self.begin_probe(began - self.round_trip)
        self.on_delivered(size, began)  # dated at its start, a slow round does not count as recent
        self.end_probe(ended)
        self.on_burst(size, ended - began)

    def on_idle_round_trip(self, seconds: float) -> None:
        """Report a round trip that was measured without a probe, such as that of a handshake."""
        for window in self, self._opposite:
            if window is not None and (not window.round_trip or seconds < window.round_trip):
                window._set_round_trip(seconds)

    def wants_probe(self, now: float) -> bool:
        """Return whether to send a probe, which is the case only while data flows."""
        return (
            not self._is_probing
            and now >= self._probe_began + _ALLOWANCE_SECONDS
            and self._delivered - self._delivered_before_probe >= self._light_amount / 4
        )

    def begin_probe(self, now: float) -> None:
        self._is_probing = True
        self._probe_began = now
        self._delivered_before_probe = self._delivered
        if self._opposite is not None:
            self._opposite_before_probe = self._opposite._delivered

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
        is_crossed = self._observe_opposite(now)
        self._take_turns(seconds, now)
        is_light = ahead <= self._light_amount
        if self._is_draining or (is_light and not is_crossed):
            self._on_unqueued_probe(seconds, is_drained=is_light or ahead <= _DRAINED_RATIO * self.size)
            return
        self._unqueued_probes.clear()
        if is_light:
            return
        expected = self.horizon * (1 if self._rival is None else _RIVAL_DELAY_RATIO)
        if seconds > expected:
            self._shrink(ahead / seconds, now)
            if self._rival is not None and not self._rival._is_yielding:
                self._rival._turn_ends = -math.inf  # the queue may have been the rival's
        if seconds > _LIMITING_RATIO * self.horizon:
            self._queued_seconds += seconds
        self._late_probes = self._late_probes + 1 if seconds > _LATE_RATIO * expected else 0

    @property
    def _light_amount(self) -> int:
        """An amount that is too small to build a queue."""
        return min(self._minimum, MIN_BYTES)

    @property
    def _is_draining(self) -> bool:
        return self._needs_draining or (self._rival is not None and self._rival._needs_draining)

    @property
    def _needs_draining(self) -> bool:
        return self._late_probes >= _AGREEING_PROBES or self._queued_seconds >= _DRAIN_INTERVAL

    def _observe_opposite(self, now: float) -> bool:
        """Find out whether there is a rival, and return whether the probe may have met an opposite queue."""
        if (opposite := self._opposite) is None:
            return False
        crossing = opposite._delivered - self._opposite_before_probe
        self._rival = opposite if max(crossing, opposite._recent(now)) >= opposite.size / 4 else None
        return crossing > opposite._light_amount

    def _take_turns(self, probe_seconds: float, now: float) -> None:
        """Yield to a rival from time to time, and for as long as that lets it grow."""
        rival = self._rival
        if rival is None:
            self._is_yielding = False
            self._turn_ends = -math.inf
            return
        if self._is_yielding:
            is_needed = rival._size > _GROWTH_RATIO * self._rival_size
        else:
            has_queue = probe_seconds > _LIMITING_RATIO * self.horizon
            is_needed = has_queue and now >= self._turn_ends and not rival._is_yielding
        if is_needed:
            self._is_yielding = True
            self._rival_size = rival._size
            self._turn_ends = now + probe_seconds + _YIELDING_HORIZONS * self.horizon
        elif self._is_yielding and now >= self._turn_ends:
            self._is_yielding = False
            self._turn_ends = now + _HORIZONS_BETWEEN_YIELDS * self.horizon

    def _shrink(self, rate: float, now: float) -> None:
        # The probe's average rate is too low while TCP speeds up, and the recent one just after a pause.
        self._size = self._clamp(min(self._size, max(self._recent(now), int(rate * self.horizon))))

    def _recent(self, now: float) -> int:
        """Return what has been delivered within the horizon."""
        self._drop_old_marks(now)
        return self._delivered - self._marks[0][1] if self._marks else 0

    def _on_unqueued_probe(self, seconds: float, *, is_drained: bool) -> None:
        self._unqueued_probes.append(seconds)
        if len(self._unqueued_probes) < (_AGREEING_PROBES if is_drained else _MAX_DRAINING_PROBES):
            return
        fastest = min(self._unqueued_probes)
        for window in filter(None, (self, self._rival)):
            if fastest > _LIMITING_RATIO * window.horizon:
                window._set_round_trip(fastest)
            window._unqueued_probes.clear()
            window._late_probes = 0
            window._queued_seconds = 0.0

    def _set_round_trip(self, seconds: float) -> None:
        self.round_trip = seconds
        self.horizon = 2 * seconds + _ALLOWANCE_SECONDS

    def _drop_old_marks(self, now: float) -> None:
        marks = self._marks
        while marks and marks[0][0] < now - self.horizon:
            marks.popleft()

    def _clamp(self, size: int) -> int:
        return max(self._minimum, min(size, self._maximum))
