"""Limits what a server has in flight on a link to another one, by the rule of `protocol/adaptive_window.py`.

The sender puts *marks* between its messages, and the other server echoes each one as soon as it reads it. An
echo confirms everything that was sent before its mark, and serves as the window's probe. It does not wait for
a disk, so it measures only the link.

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


class LinkWindow:
    """The window of one direction of a link. Positions count the bytes sent since the link was opened."""

    def __init__(self) -> None:
        self._rule = AdaptiveWindow(link_limits.INITIAL_WINDOW, link_limits.MAX_WINDOW)
        self._marks: deque[tuple[float, int]] = deque(maxlen=_MAX_MARKS)  # with their positions
        self._confirmed = 0
        self._probe: float | None = None

    @property
    def size(self) -> int:
        return self._rule.size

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
        self._rule.on_delivered(position - self._confirmed, now)
        self._confirmed = position
        if self._probe is not None and self._probe <= mark:
            self._probe = None
            self._rule.end_probe(now)
