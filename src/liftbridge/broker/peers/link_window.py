"""Limits what a server has in flight on a link to another one, by the rule of `protocol/adaptive_window.py`.

The sender puts *marks* between its messages, and the other server echoes each one as soon as it reads it. An
echo confirms everything that was sent before its mark, and serves as the window's probe. It does not wait for
a disk, so it measures only the link. Servers of all supported releases echo marks.

A follower from before 0.9.0 gets large batches whole, so no mark can be sent inside one. On a narrow link,
the measured round trip then includes the time of a batch, which the window must not count twice.

Invariant: if a sender marks whenever it has sent `step` bytes since the last mark, an echo is on its way
whenever the window is full.

Tests: tests/virtual/test_virtual_distant_replicas.py.
"""

from __future__ import annotations

from collections import deque

from liftbridge.protocol.adaptive_window import AdaptiveWindow

from . import link_limits

# The time that a link needs for the bytes between two marks. The window reopens in these steps, so a new
# message waits about this long for its turn. Shorter steps would cost processor time on a local network.
_STEP_SECONDS = 0.00625
_MIN_STEP_BYTES = 4096
# Older marks are forgotten, because the echo of a later one confirms their bytes too.
_MAX_MARKS = 1024
# The horizon has two round trips, and so counts the batch within a round trip twice. One is enough. Half a
# batch more is left out, because the sender starts a whole batch as long as any credit remains.
_SURPLUS_BATCHES = 1.5
# This lets a second batch start, which keeps the link busy while the first one is being confirmed.
_MIN_BATCHES = 1.5


class LinkWindow:
    """The window of one direction of a link. Positions count the bytes sent since the link was opened."""

    def __init__(self, maximum: int = link_limits.MAX_WINDOW, *, whole_batches: bool = False) -> None:
        self._rule = AdaptiveWindow(link_limits.INITIAL_WINDOW, maximum)
        self._marks: deque[tuple[float, int]] = deque(maxlen=_MAX_MARKS)  # with their positions
        self._confirmed = 0
        self._probe: float | None = None
        self._whole_batches = whole_batches
        self._timed_batch = 0  # the size of the batch whose time is part of the round trip

    @property
    def size(self) -> int:
        size, batch = self._rule.size, self._timed_batch
        return min(size, int(max(size - _SURPLUS_BATCHES * batch, _MIN_BATCHES * batch)))

    @property
    def limit(self) -> int:
        """The position up to which the sender may send."""
        return self._confirmed + self.size

    @property
    def step(self) -> int:
        """The number of bytes after which the next mark is due."""
        return max(int(self._rule.size * _STEP_SECONDS / self._rule.horizon), _MIN_STEP_BYTES)

    @property
    def round_trip(self) -> float:
        """The seconds that an echo needs on the empty link, or 0 before the first one."""
        return self._rule.round_trip

    @property
    def in_transit(self) -> int:
        """The part of the window that is due to the distance. It is close to 0 on a local network."""
        return int(self._rule.size * 2 * self._rule.round_trip / self._rule.horizon)

    def on_mark(self, mark: float, position: int, now: float) -> None:
        """Record that a mark was sent at `position`. Each mark must be greater than the previous one."""
        # A mark on an empty link is always timed, so that a change of the route is known before data flows.
        if self._probe is None and (not self._marks or self._rule.wants_probe(now)):
            self._probe = mark
            self._rule.begin_probe(now)
        self._marks.append((mark, position))

    def on_echo(self, mark: float, now: float) -> None:
        """Record that the other server has received a mark, and so all earlier ones."""
        position = self._confirmed
        while self._marks and self._marks[0][0] <= mark:
            position = self._marks.popleft()[1]
        delivered = position - self._confirmed
        self._rule.on_delivered(delivered, now)
        self._confirmed = position
        if self._probe is not None and self._probe <= mark:
            self._probe = None
            before = self._rule.round_trip
            self._rule.end_probe(now)
            if self._whole_batches and self._rule.round_trip != before:
                self._timed_batch = delivered
