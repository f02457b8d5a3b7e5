"""Limits the disk bandwidth of retention and compaction: a token bucket that all workers share.

A worker takes tokens after it has used the disk, and waits while the bucket is in debt. A unit of work can
therefore exceed the bucket size and need not know its cost in advance, while all workers together still keep
to the rate.

Invariant: no worker waits here after `stop`, so shutdown waits only for each worker's current unit of work.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from liftbridge.log.errors import CleaningStoppedError

_BURST_SECONDS = 0.1  # the size of the bucket, in seconds at the full rate


class DiskBandwidthThrottle:
    """A thread-safe rate limiter for disk I/O. A rate of 0 means no limit.

    Tests replace `clock`, a monotonic time in seconds, and `wait`, which sleeps until a timeout or until the
    throttle is stopped. Raises ValueError if the rate is negative.
    """

    def __init__(
        self,
        bytes_per_second: float = 0,
        *,
        clock: Callable[[], float] = time.monotonic,
        wait: Callable[[float], object] | None = None,
    ) -> None:
        if bytes_per_second < 0:
            raise ValueError(f"{bytes_per_second} bytes per second is not a valid rate; 0 means no limit")
        self.bytes_per_second = bytes_per_second
        self._clock = clock
        self._stopped = threading.Event()
        self._wait = self._stopped.wait if wait is None else wait
        self._lock = threading.Lock()
        self._tokens = bytes_per_second * _BURST_SECONDS  # bytes; negative is debt
        self._filled_at = clock()

    def take(self, count: int) -> None:
        """Count bytes that were read or written, and block until the rate allows more.

        Raises CleaningStoppedError after `stop`, also if that is called meanwhile.
        """
        delay = self._debit(count) if self.bytes_per_second else 0.0
        if delay > 0:
            self._wait(delay)
        if self._stopped.is_set():
            raise CleaningStoppedError("cleaning was stopped; the next run will redo the unfinished work")

    def _debit(self, count: int) -> float:
        with self._lock:
            now = self._clock()
            self._tokens += (now - self._filled_at) * self.bytes_per_second
            self._tokens = min(self._tokens, self.bytes_per_second * _BURST_SECONDS) - count
            self._filled_at = now
            return -self._tokens / self.bytes_per_second

    def stop(self) -> None:
        """Make every current and future `take` raise CleaningStoppedError."""
        self._stopped.set()
