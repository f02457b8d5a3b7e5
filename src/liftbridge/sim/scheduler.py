"""Virtual time: a queue of future events.

Times are whole microseconds, because sums of floats depend on their order. Events with the same time happen
in the order in which they were scheduled, so a run has only one order.

Invariant: time never goes back, and advances only in `run` and `step`.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

MILLISECOND = 1_000
SECOND = 1_000_000


class Scheduler:
    """Queue of events, and the time. An event cannot be cancelled. Whoever schedules one has it check whether
    it is still wanted (a generation number is enough), which keeps the queue a plain heap."""

    __slots__ = ("_order", "_queue", "_stopped", "handled", "now")

    def __init__(self) -> None:
        self.now = 0
        """Microseconds since the start of the world."""
        self.handled = 0
        """The number of events that have happened."""
        self._queue: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = 0
        self._stopped = False

    def after(self, delay: int, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action(*arguments)` in `delay` microseconds; with 0, as soon as the events that are due now
        are done.
        """
        if delay < 0:
            raise ValueError(f"an event cannot happen {-delay} us ago")
        self._order += 1
        heappush(self._queue, (self.now + delay, self._order, action, arguments))

    def run(self, until: int) -> None:
        """Handle all events that are due until `until`, an absolute time, and set the time to it.

        An error in an event ends the run there. `stop` ends it after the event that calls it.
        """
        queue = self._queue
        self._stopped = False
        while queue and queue[0][0] <= until:
            self.now, _, action, arguments = heappop(queue)
            self.handled += 1
            action(*arguments)
            if self._stopped:
                return
        self.now = max(self.now, until)

    def stop(self) -> None:
        """End `run` after this event."""
        self._stopped = True

    def __len__(self) -> int:
        return len(self._queue)
