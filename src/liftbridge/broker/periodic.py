"""Aligns the periodic checks of a server, so that they run together.

Waking the process costs more than most of these checks. Each check is therefore due at the multiples of its
interval, so that all with intervals of 0.5 or 1 second share two wakeups per second. A task that needs a
minimum pause uses `trio.sleep` instead.

Invariant: missed checks are not made up.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable

import trio

from liftbridge.util.wakeup import Wakeup

# A multiple that is closer than this share of the interval is skipped, so that no check repeats immediately.
_MIN_PAUSE = 0.1


def next_check(interval: float) -> float:
    """Return the time of the next check on Trio's clock, between 0.1 and 1.1 intervals from now."""
    return math.ceil(trio.current_time() / interval + _MIN_PAUSE) * interval


class Ticker:
    """Calls each of many functions every `interval` seconds, which costs far less than waking their tasks.

    Calls are due at multiples of `step`, so that they share wakeups without all running at once.
    """

    def __init__(self, interval: float, step: float) -> None:
        self._interval = interval
        self._step = step
        self._due: OrderedDict[Callable[[], None], float] = OrderedDict()  # the earliest comes first
        self._added = Wakeup()

    def add(self, callback: Callable[[], None]) -> None:
        self._due[callback] = self._next_due()
        self._added.set()

    def remove(self, callback: Callable[[], None]) -> None:
        del self._due[callback]

    def _next_due(self) -> float:
        return (trio.current_time() + self._interval) // self._step * self._step

    async def run(self) -> None:
        while True:
            while not self._due:
                await self._added.wait()
            due_at = next(iter(self._due.values()))
            await trio.sleep_until(due_at)
            next_due = self._next_due()
            while self._due and self._due[callback := next(iter(self._due))] <= due_at:
                self._due[callback] = next_due
                self._due.move_to_end(callback)
                callback()
