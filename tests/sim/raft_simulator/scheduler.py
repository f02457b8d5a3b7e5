"""Virtual time: a queue of future events.

Times are whole microseconds, because floating-point sums depend on the order of addition. Events with the
same time happen in the order in which they were scheduled, so a run has only one order.

Invariant: time never goes back, and advances only in `run`.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

MILLISECOND = 1_000
SECOND = 1_000_000


class EventScheduler:
    """The event queue and the virtual time of a simulation.

    Events cannot be cancelled, which keeps the queue a plain heap. A callback that may become obsolete checks
    that itself, usually with a generation number.
    """

    __slots__ = ("_order", "_queue", "handled", "now")

    def __init__(self) -> None:
        self.now = 0
        """Microseconds since the start of the world."""
        self.handled = 0
        """The number of events that have happened."""
        self._queue: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = 0

    def after(self, delay: int, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action(*arguments)` in `delay` microseconds, after all events already due at that time."""
        if delay < 0:
            raise ValueError(f"the delay is negative: an event cannot happen {-delay} us ago")
        self._order += 1
        heappush(self._queue, (self.now + delay, self._order, action, arguments))

    def run(self, until: int) -> None:
        """Handle all events up to the absolute time `until`, and advance the time to it.

        An exception in an event ends the loop early.
        """
        queue = self._queue
        while queue and queue[0][0] <= until:
            self.now, _, action, arguments = heappop(queue)
            self.handled += 1
            action(*arguments)
        self.now = max(self.now, until)

    def __len__(self) -> int:
        return len(self._queue)
