"""Measures how long the event loop is blocked.

A task repeatedly sleeps for a short time and records how late it wakes up. It is late when another task runs
for long or the process gets no CPU time. As long as it wakes on time, it sleeps longer, so that an idle
server wakes up less often. If the loop is blocked for long, a thread logs the stack of the blocking code,
which could not be determined afterwards.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
import traceback
from bisect import bisect_left

import trio

INTERVAL_SECONDS = 0.05
# The interval grows to this value while no delay exceeds QUIET_DELAY_SECONDS.
QUIET_INTERVAL_SECONDS = 0.2
QUIET_DELAY_SECONDS = 0.005
BOUNDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
# A stall longer than LOGGED_SECONDS is logged with the stack of the blocking code, at most once per
# LOG_INTERVAL_SECONDS.
LOGGED_SECONDS = 0.25
LOG_INTERVAL_SECONDS = 60.0

logger = logging.getLogger("liftbridge.loop")


class LoopStallMonitor:
    """Measures the scheduling delays of the event loop that it runs in.

    Attributes:
        counts: the number of delays per bucket of `BOUNDS`, plus an overflow bucket. Samples skipped during a
            longer sleep count as zero delay, so that busy periods are not overrepresented.
        total, longest: the sum and the maximum of all delays, in seconds.
    """

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS) + 1)
        self.total = 0.0
        self.longest = 0.0
        self._due = 0.0
        self._ended = threading.Event()
        self._logged_at = -LOG_INTERVAL_SECONDS

    def record(self, delay: float) -> None:
        """Record a delay of `delay` seconds."""
        self.counts[bisect_left(BOUNDS, delay)] += 1
        self.total += delay
        self.longest = max(self.longest, delay)

    async def run(self) -> None:
        """Measure until cancelled."""
        watched = threading.get_ident()
        self._due = time.perf_counter() + INTERVAL_SECONDS
        watcher = threading.Thread(target=self._watch, args=(watched,), name="stall watch", daemon=True)
        watcher.start()
        interval = INTERVAL_SECONDS
        try:
            while True:
                self._due = time.perf_counter() + interval
                await trio.sleep(interval)
                delay = max(0.0, time.perf_counter() - self._due)
                self.record(delay)
                self.counts[0] += round(interval / INTERVAL_SECONDS) - 1
                quiet = delay <= QUIET_DELAY_SECONDS
                interval = min(2 * interval, QUIET_INTERVAL_SECONDS) if quiet else INTERVAL_SECONDS
        finally:
            self._ended.set()
            watcher.join()

    def _watch(self, watched: int) -> None:
        """Log the stack of code that blocks the loop for long. Runs in a thread."""
        while not self._ended.wait(LOGGED_SECONDS):
            late = time.perf_counter() - self._due
            if late < LOGGED_SECONDS or time.perf_counter() - self._logged_at < LOG_INTERVAL_SECONDS:
                continue
            frame = sys._current_frames().get(watched)
            if frame is not None:
                self._logged_at = time.perf_counter()
                stack = "".join(traceback.format_stack(frame))
                logger.warning("the event loop has been blocked for %.0f ms at: %s", late * 1000, stack)
