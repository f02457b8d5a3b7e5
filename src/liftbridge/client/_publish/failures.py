"""Tells a program of the failed messages whose futures it does not await.

Invariants:
- Such a failure is logged, unless `flush` raises first. Logging does not keep `flush` from raising.
- The first one is logged at once, and later ones as a count per `_WARNING_INTERVAL` and at the end.
- Nothing here runs while messages succeed.
"""

from __future__ import annotations

import logging
import math

import anyio

from liftbridge.client._publish.future import PublishFuture
from liftbridge.client.errors import LiftbridgeError
from liftbridge.util.wakeup import Wakeup

_MAX_KEPT_FAILURES = 1000  # failed futures that `flush` may still have to report
_TIME_TO_AWAIT = 0.1  # seconds in which a program can await a failed future without causing a warning
_WARNING_INTERVAL = 10.0

logger = logging.getLogger("liftbridge.client")


class UnawaitedFailures:
    """The failures of one publisher that its program may not know of."""

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self._since_flush: list[PublishFuture] = []
        self._recent: list[PublishFuture] = []  # not counted yet, because they may still be awaited
        self._added = Wakeup()
        self._unlogged_count = 0
        self._last_error: LiftbridgeError | None = None
        self._is_logging = True

    def add(self, future: PublishFuture) -> None:
        if len(self._since_flush) >= _MAX_KEPT_FAILURES:
            self._since_flush = [failed for failed in self._since_flush if not failed.seen]
        if len(self._since_flush) < _MAX_KEPT_FAILURES:
            self._since_flush.append(future)
        if self._is_logging:
            self._recent.append(future)
            self._added.wake()

    def raise_first(self) -> None:
        """Raise the first error since the last call of a message whose future was not awaited."""
        failed = self._since_flush
        self._since_flush = []
        for future in failed:
            if not future.seen and future.error is not None:
                future.seen = True
                self._recent = []
                raise future.error

    async def log_forever(self) -> None:
        next_warning = -math.inf
        while True:
            while not (self._recent or self._unlogged_count):
                await self._added.wait()
            recent = self._recent
            due = len(recent)
            await anyio.sleep(_TIME_TO_AWAIT)
            if recent is self._recent:  # otherwise `flush` has reported them
                self._count_oldest(due)
            if self._unlogged_count and anyio.current_time() >= next_warning:
                self._warn()
                next_warning = anyio.current_time() + _WARNING_INTERVAL

    def stop_logging(self) -> None:
        """Log the remaining failures. The caller reports any later ones itself."""
        self._is_logging = False
        self._count_oldest(len(self._recent))
        if self._unlogged_count:
            self._warn()

    def _count_oldest(self, count: int) -> None:
        for future in self._recent[:count]:
            if not future.seen:
                self._unlogged_count += 1
                self._last_error = future.error
        del self._recent[:count]

    def _warn(self) -> None:
        logger.warning(
            "publisher of stream %r: %d of its messages failed without being awaited: %s; call `flush`, "
            "which raises the error, before you treat messages as stored",
            self._stream,
            self._unlogged_count,
            self._last_error,
        )
        self._unlogged_count = 0
