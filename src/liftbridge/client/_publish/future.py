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

from liftbridge.client._connections.uplink import Upload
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

    __slots__ = ("_committed", "_duplicates", "_received", "_stream", "_subject", "offsets")

    def __init__(self, response: api_pb2.PublishBatchResponse) -> None:
        last = response.ack
        self._stream = last.stream
        self._subject = last.msgSubject
        self._committed = last.commitTimestamp
        # Slices are lists, which are much faster to read than repeated fields.
        self.offsets = response.offsets[:]
        self._received = list(accumulate(response.timestampDeltas[:]))
        self._duplicates = response.duplicates[:]

    def ack(self, index: int, future: PublishFuture) -> Ack:
        return Ack(
            self._stream,
            future.partition,
            self.offsets[index],
            self._subject,
            future.correlation_id,
            self._received[index],
            self._committed,
            index in self._duplicates,
        )


class PublishFuture:
    """The pending result of `Publisher.send`. Await it for the ack, or for None with `AckPolicy.NONE`.

    Awaiting raises the errors of `Client.publish`. Any number of tasks may await it, any number of times.
    """

    __slots__ = (
        "_ack",
        "_error",
        "_event",
        "_index",
        "bytes",
        "correlation_id",
        "deadline",
        "frame",
        "give_up",
        "may_be_stored",
        "number",
        "partition",
        "refused",
        "seen",
        "sent",
        "upload",
    )

    def __init__(self, correlation_id: str, frame: bytes, partition: int) -> None:
        self.correlation_id = correlation_id
        self.frame = frame  # a serialized BatchMessage
        self.bytes = len(frame)
        self.partition = partition
        self.deadline = math.inf
        self.give_up = math.inf
        self.number = -1  # sequence number, or -1 until it is assigned
        self.sent: float | None = None  # when the message was first sent with a sequence number
        self.refused = False  # the server rejected the message, and it will be resent
        self.may_be_stored = False  # an earlier attempt may have stored the message
        self.seen = False
        self.upload: Upload | None = None  # of the latest attempt
        self._ack: Ack | BatchAcks | None = None
        self._error: LiftbridgeError | None = None
        # The event that waiters block on; replaced by True once the future has a result.
        self._event: anyio.Event | None | bool = None

    @property
    def done(self) -> bool:
        """Whether the message was acknowledged or has failed."""
        return self._event is True

    def __await__(self) -> Generator[Any, Any, Result]:
        return self._wait().__await__()

    async def _wait(self) -> Ack | None:
        if self._event is not True:
            if self._event is None:
                self._event = anyio.Event()
            assert isinstance(self._event, anyio.Event)
            await self._event.wait()
        self.seen = True
        if self._error is not None:
            raise self._error
        return self._built_ack()

    def _built_ack(self) -> Ack | None:
        if isinstance(self._ack, BatchAcks):
            self._ack = self._ack.ack(self._index, self)
        return self._ack

    @property
    def error(self) -> LiftbridgeError | None:
        """The error of a failed message, or None if it succeeded or is still pending."""
        return self._error

    def settle(
        self, ack: Ack | BatchAcks | None, error: LiftbridgeError | None = None, index: int = 0
    ) -> None:
        """Set the result and wake the waiting tasks. Only the publisher calls this."""
        event = self._event
        self._event = True
        self._ack = ack
        self._index: int = index  # in the batch
        self._error = error
        self.frame = b""
        self.upload = None
        if event is not None and isinstance(event, anyio.Event):
            event.set()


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
