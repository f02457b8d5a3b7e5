"""A subscription to one partition, which resumes after failures without gaps or duplicates.

The positions "new" and "latest" move as messages arrive, so the client asks the leader for their offsets
before it subscribes. After a failure, it resubscribes at the offset after the last received message.

Retention or a purge may remove messages before a slow reader gets them, and the server then continues at the
oldest one. Because the client sends the header `liftbridge-gaps`, the server announces such a gap with an
empty gRPC message, followed by one that contains only the next offset. Ordinary messages are never empty.

With a filter, the server reports its position in the same way, so that the subscription can resume there. The
original Liftbridge server does not confirm the filter and sends all messages, so the client filters them.

With "latest_per_key", a third kind of report says that the current values were sent, and at which offset the
changes continue. Until then, the client resubscribes with the same start position and its next offset.

The call is `SubscribeBatches`, or `Subscribe` if the original server or a proxy turns that down.

Invariants:
- Messages are returned once each, in offset order.
- Received messages are returned before an error is raised.
- Iteration ends without an error only if the whole range was delivered or reported as a gap.
- A failure that lasts longer than `Options.retry_timeout` raises an error.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, replace
from datetime import datetime, timezone
from itertools import groupby
from operator import length_hint
from types import TracebackType
from typing import TYPE_CHECKING

import anyio
import anyio.lowlevel

from liftbridge.client._connections.call import GrpcClientCall
from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._connections.retries import TOKEN_RENEWAL_TIMEOUT, RetryBudget, is_temporary
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._subscribe.coverage import offsets_between, period_between, report_uncovered
from liftbridge.client._subscribe.responses import ReceivedBatch, Response, decoded, encoded, record_at
from liftbridge.client._tracing.tracing import receiving
from liftbridge.client._util.hooks import report
from liftbridge.client._util.time_slice import TimeSliceTimer
from liftbridge.client.errors import (
    ClientClosedError,
    DeadlineExceededError,
    DeletionsMissedError,
    LiftbridgeError,
    LogTruncatedError,
    NotFoundError,
    PartitionPausedError,
    PartitionReadonlyError,
    Reason,
    ResponseTooLargeError,
    RpcError,
    StatusCode,
    StreamDeletedError,
    TlsError,
    UnauthenticatedError,
    UnavailableError,
    UnsupportedError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import (
    Gap,
    Message,
    OnGap,
    PartitionInfo,
    Progress,
    StartPosition,
    StopPosition,
    Timestamp,
    message_of,
    nanoseconds_of,
    partition_of,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.coverage import Period, UncoveredPeriod
from liftbridge.protocol.filters import FILTER_CONFIRMED_HEADER, SubscriptionFilter
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.names import GAPS_HEADER
from liftbridge.protocol.reader_state import DELETIONS_REMOVED_HEADER, MOVED_START_HEADER, STATE_HEADER
from liftbridge.protocol.record_batches import RECORDS_TAG

if TYPE_CHECKING:
    from liftbridge.client._tracing.spans import SubscriberSpanTracker

_MAX_LEADER_ATTEMPTS = 5
_STABLE_UPTIME = 5.0  # if a call fails after this many seconds, the retry timeout and backoff start afresh
END_REASONS = (Reason.STOP_REACHED, Reason.END_OF_READONLY, Reason.EMPTY_RANGE)
"""The reasons with which a server says that a subscription has nothing more to deliver."""
REPORT_GAPS = {GAPS_HEADER: "1"}

logger = logging.getLogger("liftbridge.client")


@dataclass(frozen=True)
class SubscriptionSpec:
    """The parameters of a subscription: which partition and range to read, and how."""

    stream: str
    partition: int = 0
    start: StartPosition = "new"
    stop: StopPosition = None
    reverse: bool = False
    resume: bool = False
    read_replica: bool = False
    filter: SubscriptionFilter | None = None
    newest_only: bool = False
    keep_paused: bool = False
    for_copy: bool = False
    reader_state: str = ""
    batch_bytes: int = 64 * 1024  # decoding more at a time would keep other tasks waiting

    def __post_init__(self) -> None:
        exact = (int, datetime, Timestamp)  # a float, as from time.time(), is neither an offset nor a time
        if self.start == "latest_per_key":
            if self.reverse or self.read_replica or self.stop not in ("latest", None):
                raise ValueError(
                    'start="latest_per_key" allows no reverse, no read_replica, and no stop but "latest"'
                )
        elif not isinstance(self.start, exact) and self.start not in ("new", "earliest", "latest", None):
            raise ValueError(
                f'start must be "new", "earliest", "latest", "latest_per_key", an offset or a time, '
                f"not {self.start!r}"
            )
        if not isinstance(self.stop, exact) and self.stop not in ("latest", None):
            raise ValueError(f'stop must be None, "latest", an offset or a time, not {self.stop!r}')
        for time in (self.start, self.stop):
            if isinstance(time, datetime):
                nanoseconds_of(time)
        if isinstance(self.stop, (datetime, Timestamp)):
            now = datetime.now(timezone.utc)
            if nanoseconds_of(self.stop) > nanoseconds_of(now):
                raise ValueError("the stop time lies in the future, so the last message is not known yet")

    @property
    def keys(self) -> frozenset[bytes]:
        """The keys of the filter, if there are any."""
        return self.filter.keys if self.filter else frozenset()

    @property
    def period(self) -> Period:
        """The range of times, without the positions that are not times."""
        return (
            period_between(self.stop, self.start) if self.reverse else period_between(self.start, self.stop)
        )

    @property
    def offsets(self) -> range:
        """The range of offsets, without the positions that are not offsets."""
        return (
            offsets_between(self.stop, self.start) if self.reverse else offsets_between(self.start, self.stop)
        )

    @property
    def is_endless(self) -> bool:
        """Whether the subscription waits for new messages indefinitely."""
        return self.stop is None and not self.reverse

    @property
    def is_inverted(self) -> bool:
        """Whether the positions are two offsets in the wrong order."""
        if not isinstance(self.start, int) or not isinstance(self.stop, int):
            return False
        return self.stop > self.start if self.reverse else self.stop < self.start


class Subscription:
    """An iterator over the messages of a stream, created by `Client.subscribe`.

    Use it as `async with client.subscribe(...) as messages`, and iterate with `async for`. Entering the block
    waits until the subscription is established. Only one task may iterate at a time. Iteration ends at the
    stop position or, in reverse, at the oldest message. A range without messages yields nothing.

    Raises:
        InvalidArgumentError: `start` and `stop` are offsets in the wrong order, or an offset is given for
            several partitions.
        StreamDeletedError: The stream was deleted.
        PartitionPausedError: The partition was paused, and `resume` is False.
        PartitionReadonlyError: The partition is read-only and was read to its end.
        LogTruncatedError: The partition no longer contains messages that were already delivered.
        DeletionsMissedError: Compaction has removed deletions before they were delivered.
        RpcError: A failure is permanent or lasted longer than `Options.retry_timeout`. The code DATA_LOSS
            means that the log is damaged, and the message says at which offset it continues.
    """

    def __init__(
        self,
        router: RpcRouter,
        wanted: SubscriptionSpec,
        options: Options,
        on_gap: OnGap | None = None,
        *,
        asked: bool = False,
    ) -> None:
        self._router = router
        self._metadata_is_fresh = asked
        spec = wanted  # the name of the parameter is part of the released API
        self._spec = spec
        # A reader of several partitions clears this, and checks them all with one request.
        self._checks_period = True
        self._options = options
        self._on_gap = on_gap
        self._time_slice = TimeSliceTimer()
        # None if tracing is off, or if a wrapper such as the synchronous client creates the spans.
        self._spans: SubscriberSpanTracker | None = None
        self._request = api_pb2.SubscribeRequest()
        self._call: GrpcClientCall | None = None
        self._arrived: Iterator[Message] = iter(())
        self._handshake: list[bytes] = []  # messages that arrived together with the handshake
        # A copy takes the messages as `Subscribe` encodes them, so batches would only add work.
        self._wants_batches = not spec.for_copy
        self._last: int | None = None  # the last offset that was received or filtered out
        self._filter = spec.filter or None
        self._confirmed = False  # the server of the current call applies the filter
        # The read position, including filtered-out messages.
        self._reached = Progress(spec.partition, [], -1, 0)
        # The previous gRPC message was empty, so the next one reports a gap or the server's read position.
        self._gap_follows = False
        self._gap_end = 0  # the end of the last reported gap, so that none is reported twice
        self._catching_up = spec.start == "latest_per_key"  # current values have yet to be received
        self._on_caught_up: Callable[[], object] | None = None  # cleared when it is called
        # The error that ended the last call; cleared once resubscribing succeeds.
        self._lost: RpcError | None = None
        self._skip_backoff = False  # whether to resubscribe without an initial backoff
        self._retries: RetryBudget | None = None
        self._live_since = 0.0
        self._previous_fault: tuple[str, int | None] | None = None  # its message, and `_last` at that time
        self._check_truncation = False
        self._ended = False
        self._failure: LiftbridgeError | None = None  # raised by every further read
        self.faults = 0
        """The number of times that the subscription had to reconnect."""
        self.missing = 0
        """The number of messages that retention or a purge removed before they could be read."""
        self.uncovered: list[UncoveredPeriod] = []
        """If `start` or `stop` is a time, the parts of that period in which messages may be missing. They are
        also logged."""
        self.deletions_removed = False
        """Whether compaction had removed deletions after the offset in `start`. A program that has kept
        values from before that offset should then discard them, and read the stream again."""
        self.begin = -1
        """The offset at which the subscription started, or -1 if the server resolved the start position."""

    async def __aenter__(self) -> Subscription:
        self._request = await self._resolve()
        if self._request.startPosition == api_pb2.OFFSET:
            self.begin = self._request.startOffset
        if not self._ended:
            await self._open_first()
        if self.deletions_removed and self._spec.is_endless:
            log_removed_deletions(self._spec.stream, self._spec.partition, self.begin)
        try:
            if self._checks_period:
                await self._check_period([self._spec.partition])
        except BaseException:
            self.close()
            raise
        return self

    async def _check_period(self, partitions: list[int]) -> None:
        spec = self._spec
        self.uncovered = await report_uncovered(
            self._router, spec.stream, partitions, spec.period, self._options.timeout, spec.offsets
        )

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._spans is not None:
            self._spans.finish(error)
        self.close()

    @property
    def _name(self) -> str:
        return f"partition {self._spec.partition} of stream {self._spec.stream!r}"

    @property
    def _rest(self) -> SubscriptionSpec:
        """The parameters of a forward subscription that continues where this one has ended."""
        if self._last is not None:
            return replace(self._spec, start=self._last + 1, reader_state=self._request.readerState)
        return self._spec if self.begin < 0 else replace(self._spec, start=self.begin)

    @property
    def live(self) -> bool:
        """Whether the subscription is connected. It is False while reconnecting and after the end."""
        return self._call is not None

    def close(self) -> None:
        """Cancel the subscription and drop any unread messages."""
        if self._call is not None:
            self._call.cancel()
            self._call = None
        self._ended = True
        self._arrived = iter(())

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        spans = self._spans
        if spans is not None:
            spans.finish()
        if self._time_slice.expired() and length_hint(self._arrived):
            await self._time_slice.checkpoint()
        for message in self._arrived:
            return message if spans is None else spans.begin(message)
        self._arrived = iter(await self._batch())
        for message in self._arrived:
            return message if spans is None else spans.begin(message)
        raise StopAsyncIteration

    async def batch(self) -> list[Message]:
        """Wait for at least one message and return all that have arrived, or an empty list at the end.

        Raises:
            LiftbridgeError: The same errors as iteration.
        """
        received = receiving(self._spans)
        return received(list(self._arrived) or await self._batch())

    async def progress(self) -> Progress | None:
        """Return the next messages together with the read position, or None at the end.

        Unlike `batch`, this also returns when a filter has only skipped messages. A program can therefore
        store a cursor or show the progress of a search while nothing matches.
        """
        if self._filter is not None and not length_hint(self._arrived):
            received = receiving(self._spans)
            raw = await self._next_responses()
            return None if raw is None else replace(self._reached, messages=received(decoded(raw)))
        messages = await self.batch()
        if not messages:
            return None
        last = messages[-1]
        return Progress(last.partition, messages, last.offset, last.timestamp)

    async def encoded_batch(self) -> list[bytes]:
        """Return the next messages like `batch`, but as serialized `Message`s of proto/api.proto.

        This saves decoding when copying a stream, most of all with `for_copy=True`. Do not mix it with
        `batch` or iteration.
        """
        self._wants_batches = False
        return encoded(await self._receive())

    async def _next_responses(self) -> list[Response] | None:
        """Return the next responses with messages, or None at the end.

        The list is empty if a filter skipped all messages and only the read position advanced.
        """
        raw = await self._receive(positions=True)
        return None if self._ended else raw

    async def _batch(self) -> list[Message]:
        raw = await self._receive()
        if not raw:
            return []
        self._time_slice.begin()
        return decoded(raw)

    async def _receive(self, *, positions: bool = False) -> list[Response]:
        """Return the next responses with messages, or an empty list at the end.

        If `positions` is true, an empty list is also returned when the filter skipped all new messages, so
        that only the read position (`_reached`) advanced.
        """
        while True:
            # Checkpoint first, because a cancellation after `receive` would lose its messages.
            await anyio.lowlevel.checkpoint()
            self._announce_caught_up()
            if self._ended:
                if self._failure is not None:
                    raise self._failure
                return []
            if self._lost is not None:  # an earlier read was cancelled while resubscribing
                await self._resubscribe(self._lost)
                continue
            call = self._call
            if call is None:
                raise ClientClosedError("a subscription must be read inside its `async with` block")
            try:
                received = self._handshake or await call.receive()
                self._handshake = []
                if not received:
                    raise UnavailableError.of(Reason.UNAVAILABLE, "the server has ended the subscription")
            except RpcError as error:
                await self._on_end(error)
                continue
            raw = list[Response](received) if call.method == "Subscribe" else self._parse_batches(received)
            if self._filter is not None:
                raw = self._take_filtered(raw, self._filter)
                if raw or (positions and self._reached.skipped):
                    return raw
                continue
            if b"" in received or self._gap_follows:
                raw = self._take_gaps(raw)
            if raw:
                self._advance_last(raw[0], record_at(raw[-1], -1).offset)
                return raw

    def _parse_batches(self, received: list[bytes]) -> list[Response]:
        stream = self._spec.stream
        partition = self._spec.partition
        return [
            ReceivedBatch(response, stream, partition) if response[:1] == RECORDS_TAG else response
            for response in received
        ]

    def _announce_caught_up(self) -> None:
        """Call `on_caught_up` if that is due. The reader must have taken all messages received so far."""
        if self._on_caught_up is not None and not self._catching_up:
            callback = self._on_caught_up
            self._on_caught_up = None
            callback()

    def _take_filtered(self, raw: list[Response], only: SubscriptionFilter) -> list[Response]:
        """Return the messages that match the filter, report gaps, and update `_reached`."""
        kept: list[Response] = []
        last: api_pb2.Message | api_pb2.Record | None = None
        skipped = 0
        for is_message, items in groupby(raw, bool):
            run = list(items)
            if not is_message:
                self._gap_follows = True
                continue
            if self._gap_follows and isinstance(first := run[0], bytes):
                self._gap_follows = False
                report = api_pb2.Message.FromString(first)
                run = run[1:]
                if report.skipped and not report.caughtUp:
                    last = report
                    skipped = skipped + report.skipped
                    self._advance_last(first, report.offset)
                else:
                    self._take_report([], report)
            if run:
                last = record_at(run[-1], -1)
                self._advance_last(run[0], last.offset)
                if not self._confirmed:
                    messages = encoded(run)
                    run = [message for message in messages if only.passes(message_of(message))]
                    skipped += len(messages) - len(run)
                kept += run
        offset, timestamp = (-1, 0) if last is None else (last.offset, last.timestamp)
        self._reached = Progress(self._spec.partition, [], offset, timestamp, skipped)
        return kept

    def _take_gaps(self, raw: list[Response]) -> list[Response]:
        """Report the gaps that the server announces, and return the messages."""
        kept: list[Response] = []
        for item in raw:
            if self._gap_follows and isinstance(item, bytes):
                self._gap_follows = False
                self._take_report(kept, api_pb2.Message.FromString(item))
            elif item:
                kept.append(item)
            else:
                self._gap_follows = True
        return kept

    def _take_report(self, arrived: list[Response], report: api_pb2.Message) -> None:
        """Handle the report of a gap, or of the end of the current values. It follows `arrived`."""
        if report.caughtUp:
            self._catching_up = False
            self._skip_to(arrived, report.offset)
        else:
            self._report_gap(arrived, report.offset)

    def _skip_to(self, arrived: list[Response], next_offset: int) -> None:
        self._gap_end = next_offset
        if not arrived:  # otherwise `_advance_last` does this
            self._last = next_offset - 1

    def _report_gap(self, arrived: list[Response], next_offset: int) -> None:
        last = record_at(arrived[-1], -1).offset if arrived else self._last
        first = max(self.begin if last is None else last + 1, self._gap_end)
        gap = Gap(self._spec.stream, self._spec.partition, first, next_offset)
        if gap.count <= 0:
            return
        self.missing += gap.count
        self._skip_to(arrived, next_offset)
        log_gap(gap)
        if self._on_gap is not None:
            self._on_gap(gap)

    def _advance_last(self, first: Response, last_offset: int) -> None:
        """Record the last received offset, and detect a truncated log after resubscribing."""
        if self._check_truncation:
            self._check_truncation = False
            spec = self._spec
            offset = record_at(first, 0).offset
            if self._last is not None and not spec.reverse and offset <= self._last:
                raise self._fail(LogTruncatedError(spec.stream, spec.partition, self._last + 1, offset))
        self._last = max(last_offset, self._gap_end - 1)
        self._retries = None

    # Positions.

    async def _resolve(self) -> api_pb2.SubscribeRequest:
        """Build the request, resolving the positions "new" and "latest" to offsets."""
        spec = self._spec
        request = api_pb2.SubscribeRequest(
            stream=spec.stream,
            partition=spec.partition,
            readISRReplica=spec.read_replica,
            resume=spec.resume,
            reverse=spec.reverse,
            newestOnly=spec.newest_only,
            keepPaused=spec.keep_paused,
            forCopy=spec.for_copy,
            readerState=spec.reader_state,
            maxBatchBytes=min(spec.batch_bytes, self._options.max_message_bytes),
        )
        if self._filter is not None:
            self._filter.fill(request)
            request.reportSkipped = True
        relative = spec.stop == "latest" or (spec.start in ("new", "latest") and not spec.reverse)
        newest = await self._newest() if relative and not self._catching_up else None
        if spec.stop == "latest" and newest == -1:
            self._ended = True  # nothing to read; the server would reject this subscription with an error
        self._set_start(request, newest)
        self._set_stop(request, newest)
        return request

    async def _newest(self) -> int | None:
        """Return the partition's newest offset, or None if the server must resolve the position."""
        spec = self._spec
        options = self._options
        if not self._metadata_is_fresh:
            self._router.forget(spec.stream)
        info = await self._router.partition(spec.stream, spec.partition)
        if info.paused:
            # A paused partition has no leader to ask, but it does not grow, so the metadata is accurate.
            return info.newest_offset if info.newest_offset >= 0 else None
        return (await leader_info(self._router, spec.stream, spec.partition, options.timeout)).newest_offset

    def _set_start(self, request: api_pb2.SubscribeRequest, newest: int | None) -> None:
        start = self._spec.start
        if isinstance(start, (datetime, Timestamp)):
            request.startPosition, request.startTimestamp = api_pb2.TIMESTAMP, nanoseconds_of(start)
        elif isinstance(start, int):
            request.startPosition = api_pb2.OFFSET
            request.startOffset = start
        elif start == "latest_per_key":
            request.startPosition = api_pb2.LATEST_PER_KEY
        elif start == "earliest":
            request.startPosition = api_pb2.EARLIEST
        elif newest is None or self._spec.reverse:
            request.startPosition = api_pb2.NEW_ONLY if start == "new" else api_pb2.LATEST
        else:
            request.startPosition = api_pb2.OFFSET
            request.startOffset = newest + 1 if start == "new" else max(newest, 0)

    def _set_stop(self, request: api_pb2.SubscribeRequest, newest: int | None) -> None:
        stop = self._spec.stop
        if stop is None:
            return
        if isinstance(stop, (datetime, Timestamp)):
            request.stopPosition, request.stopTimestamp = api_pb2.STOP_TIMESTAMP, nanoseconds_of(stop)
        elif isinstance(stop, int):
            request.stopPosition = api_pb2.STOP_OFFSET
            request.stopOffset = stop
        elif newest is None:
            request.stopPosition = api_pb2.STOP_LATEST
        else:
            request.stopPosition = api_pb2.STOP_OFFSET
            request.stopOffset = newest

    # Opening.

    async def _open_first(self) -> None:
        retries = RetryBudget(self._options.timeout, 0.01)
        refused = 0
        while True:
            try:
                await self._open(retries)
            except TlsError:
                raise
            except RpcError as error:
                if error.reason in END_REASONS and not self._spec.is_inverted:
                    self._finish(error)
                    return
                refused += error.code is StatusCode.FAILED_PRECONDITION
                retry = error.code is StatusCode.UNAVAILABLE or refused
                if not retry or refused >= _MAX_LEADER_ATTEMPTS or not await retries.wait():
                    if error.code is StatusCode.OUT_OF_RANGE:
                        raise self._final_error(error) from None
                    raise
            else:
                return

    async def _open(self, retries: RetryBudget) -> None:
        """Make one attempt to subscribe: find the leader, send the request and wait for the handshake."""
        spec = self._spec
        try:
            with anyio.fail_after(retries.left):
                connection = await self._router.leader(
                    spec.stream, spec.partition, replica=spec.read_replica, lasting=True
                )
                call, arrived = await self._subscribe_on(connection, retries)
        except BaseException as error:
            self._router.forget_after(error, spec.stream)
            if isinstance(error, TimeoutError) and not isinstance(error, RpcError):
                text = f"{self._name} cannot be read: no answer in time"
                raise DeadlineExceededError.of(Reason.DEADLINE_EXCEEDED, text) from None
            raise
        self._call = call
        self._lost = None
        self._handshake = arrived
        self._confirmed = FILTER_CONFIRMED_HEADER in call.leading
        self._request.readerState = call.leading.get(STATE_HEADER, self._request.readerState)
        self.deletions_removed |= DELETIONS_REMOVED_HEADER in call.leading
        if (end := call.leading.get(MOVED_START_HEADER)) and self._last is None:
            text = "%s: the start %d is beyond the end of the log, so reading begins at offset %s"
            logger.warning(text, self._name, self._request.startOffset, end)
            self.begin = self._request.startOffset = int(end)
        self._gap_follows = False
        self._check_truncation = True
        self._live_since = anyio.current_time()

    async def _subscribe_on(
        self, connection: GrpcClientConnection, retries: RetryBudget
    ) -> tuple[GrpcClientCall, list[bytes]]:
        """Return an established call, and the responses that arrived together with its handshake."""
        while True:
            in_batches = self._wants_batches and "SubscribeBatches" not in connection.unsupported
            method = "SubscribeBatches" if in_batches else "Subscribe"
            call = await connection.call(method, metadata=REPORT_GAPS, retries=retries.count)
            try:
                await call.send(message_frame(self._request.SerializeToString()), last=True)
                first = await call.receive()
                _check_handshake(first)
            except BaseException as error:
                call.cancel()
                if not (in_batches and isinstance(error, UnsupportedError)):
                    raise
                connection.unsupported.add(method)
            else:
                return call, first[1:]

    # Termination and failures.

    def _fail(self, error: LiftbridgeError) -> LiftbridgeError:
        """End the subscription with `error`, and return it."""
        self.close()
        self._failure = error
        return error

    async def _on_end(self, error: RpcError) -> None:
        """Handle the end of the call: resubscribe, finish the iteration, or raise an error."""
        spec = self._spec
        if error.reason in END_REASONS:
            self._finish(error)
            return
        if isinstance(error, ResponseTooLargeError):
            where = "at its beginning" if self._last is None else f"after offset {self._last}"
            error.message = f"{self._name} {where}: {error.message}"
            raise self._fail(error)
        if not may_resubscribe(error) or (_is_pause(error) and not spec.resume):
            raise self._fail(self._final_error(error))
        self.faults += 1
        report(self._options.on_retry, "subscription", error)
        self._router.forget_after(error, spec.stream)
        self._call = None
        self._lost = error
        self._skip_backoff = self._retries is None or anyio.current_time() - self._live_since > _STABLE_UPTIME
        if self._skip_backoff:
            self._retries = RetryBudget(self._options.retry_timeout, self._options.retry_pause)
            if self._previous_fault == (error.message, self._last):
                logger.warning("%s delivers nothing, subscribing again: %s", self._name, error.message)
            self._previous_fault = error.message, self._last
        await self._resubscribe(error)

    def _finish(self, end: RpcError) -> None:
        """End the subscription for one of the `END_REASONS`. Raises RpcError unless the read is complete."""
        self.close()
        self._catching_up = False
        request = self._request
        self._announce_caught_up()
        if self._spec.is_endless:
            text = f"{self._name} is read-only and was read to its end"
            raise PartitionReadonlyError.of(Reason.END_OF_READONLY, text) from end
        if end.reason != Reason.EMPTY_RANGE or request.reverse or request.startPosition != api_pb2.OFFSET:
            return
        if request.stopPosition == api_pb2.STOP_OFFSET:
            self._report_gap([], request.stopOffset + 1)  # the log may now begin after the range
        elif end.code is StatusCode.INTERNAL and self._last is not None:
            # The log now begins after the stop time, so an unknown number of messages is missing.
            raise self._fail(end)

    def _final_error(self, error: RpcError) -> LiftbridgeError:
        """Return the exception for a failure after which an established subscription does not continue."""
        if error.reason == Reason.DELETIONS_MISSED:
            return error.reworded(DeletionsMissedError)
        if error.reason == Reason.OFFSETS_REUSED and error.damaged_offsets is not None:
            first, last = error.damaged_offsets
            return LogTruncatedError(self._spec.stream, self._spec.partition, last + 1, first)
        if isinstance(error, NotFoundError):
            text = f"stream {self._spec.stream!r} was deleted"
            return StreamDeletedError.of(Reason.STREAM_DELETED, text)
        if _is_pause(error):
            text = f"{self._name} is paused"
            return PartitionPausedError.of(Reason.PARTITION_PAUSED, text)
        return error

    async def _resubscribe(self, fault: RpcError) -> None:
        """Resubscribe after the last received offset. If this is cancelled, the next read continues it."""
        if self._done():
            self.close()
            return
        self._continue_at_last()
        retries = self._retries
        cause = fault
        assert retries is not None
        renewed_by = anyio.current_time() + TOKEN_RENEWAL_TIMEOUT
        skip_backoff = self._skip_backoff
        self._skip_backoff = False
        # Back off if the last call failed without delivering anything.
        if not skip_backoff and not await retries.wait():
            raise self._fail(self._final_error(fault))
        while True:
            try:
                await self._open(retries)
            except TlsError as error:
                raise self._fail(error) from None
            except RpcError as error:
                if error.reason in END_REASONS:
                    self._finish(error)
                    return
                if not isinstance(error, DeadlineExceededError):
                    cause = error  # more informative than a later timeout
                retry = may_resubscribe(error) or (
                    isinstance(error, UnauthenticatedError)
                    and self._router.renews_token
                    and anyio.current_time() < renewed_by
                )
                if retry and await retries.wait():
                    continue
                # Here FAILED_PRECONDITION is a refusal to subscribe, and not a pause.
                raise self._fail(cause if _is_pause(cause) else self._final_error(cause)) from None
            else:
                return

    def _done(self) -> bool:
        """Return whether the last requested message has arrived, so that resubscribing is unnecessary."""
        if self._last is None:
            return False
        if self._spec.start == "latest_per_key":
            return self._spec.stop is not None and not self._catching_up
        stop = self._request.stopOffset if self._request.stopPosition == api_pb2.STOP_OFFSET else None
        if self._spec.reverse:
            return self._last <= (0 if stop is None else stop)
        # Only the server knows whether the range of a copy has grown.
        return stop is not None and self._last >= stop and not self._spec.for_copy

    def _continue_at_last(self) -> None:
        if self._last is not None:
            self._request.startPosition = api_pb2.LATEST_PER_KEY if self._catching_up else api_pb2.OFFSET
            self._request.startOffset = self._last - 1 if self._spec.reverse else self._last + 1


def log_gap(gap: Gap) -> None:
    logger.warning(
        "partition %d of stream %r: %d messages from offset %d on were removed by retention or a purge "
        "before they were read; reading continues at offset %d. Unless the stream was purged, read faster or "
        "raise its retention",
        gap.partition,
        gap.stream,
        gap.count,
        gap.first,
        gap.next,
    )


def log_removed_deletions(stream: str, partition: int, offset: int) -> None:
    text = (
        "partition %d of stream %r: compaction has removed deletions after offset %d; reload any values from "
        "before it"
    )
    logger.warning(text, partition, stream, offset)


def may_resubscribe(error: RpcError) -> bool:
    """Return whether a new call may succeed. It can resume a paused partition, or find another leader."""
    return is_temporary(error) or error.code is StatusCode.FAILED_PRECONDITION


def _is_pause(error: RpcError) -> bool:
    """Return whether a subscription ended because its partition was paused.

    The original server sends only the code FAILED_PRECONDITION.
    """
    return error.reason in (Reason.PARTITION_PAUSED, Reason.FAILED_PRECONDITION)


def _check_handshake(first: list[bytes]) -> None:
    """Check that the subscription starts with the empty message that confirms it."""
    if not first or first[0]:
        raise RpcError.of(Reason.INTERNAL, "the subscription does not begin with an empty message")


async def leader_info(router: RpcRouter, stream: str, partition: int, timeout: float) -> PartitionInfo:
    """Fetch a partition's metadata from its leader.

    Raises:
        NotFoundError: The partition does not exist.
        RpcError: The leader does not respond, or the partition is paused.
    """
    request = api_pb2.FetchPartitionMetadataRequest(stream=stream, partition=partition)
    raw = await router.call_leader(
        "FetchPartitionMetadata", request.SerializeToString(), stream, partition, timeout
    )
    return partition_of(api_pb2.FetchPartitionMetadataResponse.FromString(raw).metadata)
