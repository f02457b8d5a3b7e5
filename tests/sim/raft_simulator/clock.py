"""The clock of a simulated host, which may run too fast or too slow.

Invariant: `monotonic` never goes back, even when its rate changes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raft_simulator.scheduler import EventScheduler


class HostClock:
    """Time as one host sees it, in microseconds."""

    __slots__ = ("_rate", "_scheduler", "_since", "_then")

    def __init__(self, scheduler: EventScheduler, rate: float = 1.0) -> None:
        self._scheduler = scheduler
        self._rate = rate
        self._since = scheduler.now
        self._then = 0

    def set_rate(self, rate: float) -> None:
        """Change the speed of the clock from now on. `rate` must be positive; 1 is real time."""
        self._then = self.monotonic()
        self._since = self._scheduler.now
        self._rate = rate

    def monotonic(self) -> int:
        return self._then + int((self._scheduler.now - self._since) * self._rate)

    def after(self, delay: int, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action` after `delay` microseconds of this clock, measured at its current rate."""
        self._scheduler.after(int(delay / self._rate), action, *arguments)
