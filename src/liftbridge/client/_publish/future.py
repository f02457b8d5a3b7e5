"""The future for the ack of one pipelined message, and the failures of futures that nobody awaits.

Invariants:
- Such a failure is logged, unless `flush` raises first. Logging does not keep `flush` from raising.
- The first one is logged at once, and later ones as a count per `_WARNING_INTERVAL` and at the end.
- `UnawaitedFailures` does nothing while messages succeed.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Generator
from itertools import accumulate
from typing import Any, TypeAlias

import anyio

from liftbridge.client._publish.per_message import PendingMessage
from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.values import Ack
from liftbridge.proto import api_pb2
from liftbridge.util.wakeup import Wakeup

Result: TypeAlias = "Ack | Any"
"""An `Ack`, or None with `AckPolicy.NONE`. The alias uses `Any` instead of None, so that type checkers accept
both `ack.offset` and `ack is None`."""
_MAX_KEPT_FAILURES = 1000  # failed futures that `flush` may still have to report
_TIME_TO_AWAIT = 0.1  # seconds in which a program can await a failed future without causing a warning
_WARNING_INTERVAL = 10.0

logger = logging.getLogger("liftbridge.client")


class BatchAcks:
    """The acks in the response to a batch. Most programs read few of them, so each is built on demand."""

    __slots__ = ("_committed", "_deltas", "_received", "_stream", "_subject", "duplicates", "offsets")

    def __init__(self, response: api_pb2.PublishBatchResponse) -> None:
        last = response.ack
        self._stream = last.stream
        self._subject = last.msgSubject
        self._committed = last.commitTimestamp
        # Slices are lists, which are much faster to read than repeated fields.
        self.offsets = response.offsets[:]
        self._deltas = response.timestampDeltas
        self._received: list[int] = []
        self.duplicates = response.duplicates[:]

    def ack(self, index: int, future: PublishFuture) -> Ack:
        if not self._received:
            self._received = list(accumulate(self._deltas[:]))
        return Ack(
            self._stream,
            future.partition,
            self.offsets[index],
            self._subject,
            future.correlation_id,
            self._received[index],
            self._committed,
            index in self.duplicates,
        )


class PublishFuture(PendingMessage):
    """The pending result of `Publisher.send`. Await it for the ack, or for None with `AckPolicy.NONE`.

    Awaiting raises the errors of `Client.publish`. Any number of tasks may await it, any number of times.
    """

    __slots__ = ()

    @property
    def done(self) -> bool:
        """Whether the message was acknowledged or has failed."""
        return self._is_done

    def __await__(self) -> Generator[Any, Any, Result]:
        return self._wait().__await__()

    async def _wait(self) -> Ack | None:
        if not self._is_done:
            if self._event is None:
                self._event = anyio.Event()
            await self._event.wait()
        return self._outcome()

    def _outcome(self) -> Ack | None:
        """Return the ack of a future that is done, or raise its error."""
        self.seen = True
        if self._error is not None:
            raise self._error
        return self._built_ack()

    def _is_newly_stored(self) -> bool:
        """Return True if a batch has stored the message, as no duplicate. This is cheaper than its ack."""
        return isinstance(self._ack, BatchAcks) and not self._ack.duplicates

    def _built_ack(self) -> Ack | None:
        ack = self._ack
        if ack is not None and not isinstance(ack, Ack):
            ack = self._ack = ack.ack(self._index, self)
        return ack

    @property
    def error(self) -> LiftbridgeError | None:
        """The error of a failed message, or None if it succeeded or is still pending."""
        return self._error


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
