"""Deadlines for work that has no task of its own: inline calls, and frames that a connection sends later.

One heap and one task serve the whole server, because a task for each deadline would cost more than the work.
"""

import heapq
import math
from collections.abc import Callable
from typing import Protocol

import trio

from liftbridge.util.containment import contained


class Expiring(Protocol):
    """Something with a deadline. `expire` may be called even if it has ended."""

    ended: bool

    @property
    def expire(self) -> Callable[[], object]: ...


class DeadlineScheduler:
    """A heap of deadlines, and the task that enforces them.

    Ended items are removed in bulk when they make up about half of the heap, so ending one costs nothing.
    """

    _MIN_CLEANUP_SIZE = 256

    def __init__(self) -> None:
        self._queue: list[tuple[float, int, Expiring]] = []
        self._added = 0
        self._clean_at = self._MIN_CLEANUP_SIZE
        self._scope = trio.CancelScope()

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, deadline: float, item: Expiring) -> None:
        """Call `item.expire` at `deadline`, on Trio's clock."""
        self._added += 1
        heapq.heappush(self._queue, (deadline, self._added, item))
        if deadline < self._scope.deadline:
            self._scope.deadline = deadline
        if len(self._queue) >= self._clean_at:
            self._queue = [entry for entry in self._queue if not entry[2].ended]
            heapq.heapify(self._queue)
            self._clean_at = 2 * len(self._queue) + self._MIN_CLEANUP_SIZE

    async def run(self) -> None:
        """Enforce the deadlines until cancelled."""
        while True:
            with trio.CancelScope(deadline=self._queue[0][0] if self._queue else math.inf) as self._scope:
                await trio.sleep_forever()
            now = trio.current_time()
            while self._queue and self._queue[0][0] <= now:
                with contained("deadlines"):
                    heapq.heappop(self._queue)[2].expire()
