"""A subscription as an async iterator. After a fault it continues without gaps and without duplicates.

This works because every position becomes an offset first. "new", "latest" and a stop at the newest message
would have another meaning after a fault. So the client asks the leader for the offset, and subscribes by
number. After a fault, it subscribes again at the offset after the last received message.

Invariants: messages are returned in the order of their offsets, each once. Received messages are returned
before an error is raised. A fault that lasts longer than `Options.retry_timeout` raises an error and never
blocks.

Retention or a purge may remove messages before a slow reader gets them. The server then continues at the
oldest one. A client that sends the metadata `liftbridge-gaps` is told so: an empty message, and a message
that has only the offset where it continues. Other messages are never empty.

With a filter, the server also reports its position in this way, and the subscription continues there after a
fault. A server that does not confirm the filter sends all messages, and the client checks them. Each attempt
decides that anew, because the servers of a cluster may have different versions.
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

from liftbridge.client._connections.connection import Call
from liftbridge.client._connections.routing import Pauses, Router
from liftbridge.client._subscribe.filters import CONFIRMED, Filter
from liftbridge.client._tracing.tracing import receiving
from liftbridge.client._util.turns import Turns
from liftbridge.client.errors import (
    ClientClosedError,
    ConsumerReplacedError,
    DeadlineExceededError,
    InvalidArgumentError,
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
)
from liftbridge.client.options import Options
from liftbridge.client.values import (
    Gap,
    Message,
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
from liftbridge.protocol.grpc_messages import message_frame

if TYPE_CHECKING:
    from liftbridge.client._tracing.spans import Reading

_LEADER_ATTEMPTS = 5
_STEADY = 5.0  # seconds of a live subscription after which a fault counts as a new one
RENEWAL = 30.0  # seconds for an agent that writes a new token when the old one has expired already
TRANSIENT = (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED)
"""Statuses after which the same call may succeed."""
_PASSING = (
    *TRANSIENT,
    StatusCode.INTERNAL,
    StatusCode.FAILED_PRECONDITION,
    StatusCode.RESOURCE_EXHAUSTED,  # the server has no room for the call now
)
_TELL_GAPS = {"liftbridge-gaps": "1"}

logger = logging.getLogger("liftbridge.client")

OnGap = Callable[[Gap], None]
"""Is called when messages were removed before they were read."""


@dataclass(frozen=True)
class Member:
    """The member of a consumer group that a subscription belongs to."""

    group: str
    consumer: str
    epoch: int


@dataclass(frozen=True)
class Wanted:
    """What a subscription is to deliver."""

    stream: str
    partition: int = 0
    start: StartPosition = "new"
    stop: StopPosition = None
    reverse: bool = False
    resume: bool = False
    read_replica: bool = False
    member: Member | None = None
    filter: Filter | None = None
    newest_only: bool = False
    keep_paused: bool = False

    def __post_init__(self) -> None:
        exact = (int, datetime, Timestamp)  # a float, as from time.time(), is neither an offset nor a time
        if not isinstance(self.start, exact) and self.start not in ("new", "earliest", "latest", None):
            raise ValueError(f'start is "new", "earliest", "latest", an offset or a time, not {self.start!r}')
        if not isinstance(self.stop, exact) and self.stop not in ("latest", None):
            raise ValueError(f'stop is None, "latest", an offset or a time, not {self.stop!r}')
        for time in (self.start, self.stop):
            if isinstance(time, datetime):
                nanoseconds_of(time)
        if isinstance(self.stop, (datetime, Timestamp)):
            now = datetime.now(timezone.utc)
            if nanoseconds_of(self.stop) > nanoseconds_of(now):
                raise ValueError(
                    "the time to stop at lies in the future: messages up to it are still to come"
                )


class Subscription:
    """Messages of one partition; made by `Client.subscribe`.

    Use it as `async with client.subscribe(...) as messages: async for message in messages: ...`. Entering
    waits until
    the subscription is live. One task at a time may iterate it.

    Iteration ends when the stop position is reached, and in reverse at the oldest message. Otherwise it
    raises:

    - `StreamDeletedError`: the stream was deleted.
    - `PartitionPausedError`: the partition was paused, and the subscription is not one that resumes it.
    - `PartitionReadonlyError`: the partition is read-only and was read to its end.
    - `LogTruncatedError`: the partition does not go on where it was left.
    - `ConsumerReplacedError`: another member of the group reads the partition.
    - `UnavailableError` and other `RpcError`s: a fault lasted longer than `Options.retry_timeout`, or cannot
      be
      helped; `DATA_LOSS` in `code` means that the log is damaged there, the text tells where it goes on.
    """

    def __init__(
        self,
        router: Router,
        wanted: Wanted,
        options: Options,
        on_gap: OnGap | None = None,
        *,
        asked: bool = False,
    ) -> None:
        """`asked`: somebody has just asked for the metadata of the stream."""
        self._router = router
        self._asked = asked
        self._wanted = wanted
        self._options = options
        self._on_gap = on_gap
        self._turns = Turns()
        self._spans: Reading | None = None  # only if a program that traces reads it itself
        self._name = f"partition {wanted.partition} of stream {wanted.stream!r}"
        self._request = api_pb2.SubscribeRequest()
        self._call: Call | None = None
        self._arrived: Iterator[Message] = iter(())
        self._handshake: list[bytes] = []  # what came with it
        self._last: int | None = None  # offset of the last message that has arrived or was left out
        self._filter = wanted.filter or None
        self._confirmed = False  # the server of the current call applies the filter
        self._reached = Progress(wanted.partition, [], -1, 0)  # with a filter: the latest, without messages
        self._gap_follows = False  # an empty message has come, which announces a gap or a position
        self._gap_end = 0  # where the last gap ended; a later one begins there or behind it
        self._lost: RpcError | None = None  # why it has to be opened again, until it is
        self._at_once = False  # whether the first attempt to do so needs no pause before it
        self._faulty: Pauses | None = None
        self._live_since = 0.0
        self._check_next = False
        self._ended = False
        self.faults = 0
        """How often the subscription had to be opened again."""
        self.missing = 0
        """How many messages were removed before they could be read, by retention or a purge."""
        self.begin = -1
        """The first offset that was asked for, -1 if that was a time or a word."""

    async def __aenter__(self) -> Subscription:
        self._request = await self._resolve()
        if self._request.startPosition == api_pb2.OFFSET:
            self.begin = self._request.startOffset
        if not self._ended:
            await self._open_first()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._spans is not None:
            self._spans.finish(error)
        self.close()

    @property
    def live(self) -> bool:
        """Whether a server serves it now. False while it is opened again after a fault, and at its end."""
        return self._call is not None

    def close(self) -> None:
        """End the subscription: the server is told to stop. What has arrived and was not read is dropped."""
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
        if self._turns.due() and length_hint(self._arrived):
            await self._turns.end()
        for message in self._arrived:
            return message if spans is None else spans.begin(message)
        self._arrived = iter(await self._batch())
        for message in self._arrived:
            return message if spans is None else spans.begin(message)
        raise StopAsyncIteration

    async def batch(self) -> list[Message]:
        """Return the messages that have arrived, at least one; an empty list at the end.

        Raises:
            LiftbridgeError: as iteration does.
        """
        received = receiving(self._spans)
        return received(list(self._arrived) or await self._batch())

    async def progress(self) -> Progress | None:
        """As `batch`, but it also returns when a filter has only left out messages. None at the end.

        So a program can store a cursor, or show how far a search is, while no message passes.
        """
        if self._filter is not None and not length_hint(self._arrived):
            received, raw = receiving(self._spans), await self._next_encoded()
            return (
                None if raw is None else replace(self._reached, messages=received(list(map(message_of, raw))))
            )
        messages = await self.batch()
        if not messages:
            return None
        last = messages[-1]
        return Progress(last.partition, messages, last.offset, last.timestamp)

    async def encoded_batch(self) -> list[bytes]:
        """As `batch`, but each message is an encoded `Message` of proto/api.proto.

        Programs that copy streams save time by it. Do not use it beside `batch` or iteration.
        """
        raw = await self._receive()
        if raw and self._filter is None:
            self._note(message_of(raw[0]), message_of(raw[-1]))
        return raw

    async def _next_encoded(self) -> list[bytes] | None:
        """As `encoded_batch`, but empty if only `_reached` has moved, and None at the end."""
        if self._filter is None:
            return await self.encoded_batch() or None
        raw = await self._receive(positions=True)
        return None if self._ended else raw

    async def _batch(self) -> list[Message]:
        raw = await self._receive()
        if not raw:
            return []
        self._turns.begin()
        messages = [message_of(item) for item in raw]
        if self._filter is None:
            self._note(messages[0], messages[-1])
        return messages

    async def _receive(self, *, positions: bool = False) -> list[bytes]:
        """The messages that arrive next; none at the end. With `positions`, also none if only `_reached` has
        moved."""
        while True:
            # Here, as a cancellation behind `receive` would lose what it has returned.
            await anyio.lowlevel.checkpoint()
            if self._ended:
                return []
            if self._lost is not None:  # a read was cancelled before it was opened again
                await self._go_on(self._lost)
                continue
            call = self._call
            if call is None:
                raise ClientClosedError("a subscription is read inside of its `async with` block")
            try:
                raw = self._handshake or await call.receive()
                self._handshake = []
                if not raw:
                    self._on_clean_end()
            except RpcError as error:
                await self._on_end(call, error)
                continue
            if self._filter is not None:
                raw = self._take_filtered(raw, self._filter)
                if not raw and not (positions and self._reached.skipped):
                    continue
            elif b"" in raw or self._gap_follows:
                raw = self._take_gaps(raw)
                if not raw:
                    continue
            return raw

    def _take_filtered(self, raw: list[bytes], wanted: Filter) -> list[bytes]:
        """Return the messages that pass, report gaps, and set `_reached`."""
        kept: list[bytes] = []
        last, skipped = None, 0
        for is_message, items in groupby(raw, bool):
            run = list(items)
            if not is_message:
                self._gap_follows = True
                continue
            if self._gap_follows:
                self._gap_follows = False
                left_out = api_pb2.Message.FromString(run[0]).skipped
                notice = message_of(run.pop(0))
                if left_out:
                    last, skipped = notice, skipped + left_out
                    self._note(notice, notice)
                else:
                    self._report_gap([], notice.offset)
            if run:
                last = message_of(run[-1])
                self._note(message_of(run[0]), last)
                passed = run if self._confirmed else [item for item in run if wanted.passes(message_of(item))]
                skipped += len(run) - len(passed)
                kept += passed
        offset, timestamp = (-1, 0) if last is None else (last.offset, last.timestamp)
        self._reached = Progress(self._wanted.partition, [], offset, timestamp, skipped)
        return kept

    def _take_gaps(self, raw: list[bytes]) -> list[bytes]:
        """Report the gaps that the server announces, and return the messages."""
        kept: list[bytes] = []
        for item in raw:
            if self._gap_follows:
                self._gap_follows = False
                self._report_gap(kept, message_of(item).offset)
            elif item:
                kept.append(item)
            else:
                self._gap_follows = True
        return kept

    def _report_gap(self, arrived: list[bytes], following: int) -> None:
        last = message_of(arrived[-1]).offset if arrived else self._last
        first = max(self.begin if last is None else last + 1, self._gap_end)
        gap = Gap(self._wanted.stream, self._wanted.partition, first, following)
        if gap.count <= 0:
            return
        self.missing += gap.count
        self._gap_end = following
        if not arrived:
            self._last = following - 1
        logger.warning(
            "%s: %d messages from offset %d on were removed by retention or a purge before they were read; "
            "reading goes on at offset %d. If nobody has purged the stream, read faster or let it keep more",
            self._name,
            gap.count,
            gap.first,
            gap.next,
        )
        if self._on_gap is not None:
            self._on_gap(gap)

    def _note(self, first: Message, last: Message) -> None:
        """Remember how far the received messages go."""
        if self._check_next:
            self._check_next = False
            wanted = self._wanted
            if self._last is not None and not wanted.reverse and first.offset <= self._last:
                self.close()
                raise LogTruncatedError(wanted.stream, wanted.partition, self._last + 1, first.offset)
        self._last = max(last.offset, self._gap_end - 1)
        self._faulty = None

    # Positions.

    async def _resolve(self) -> api_pb2.SubscribeRequest:
        """Make the request, with words for positions replaced by offsets."""
        wanted = self._wanted
        request = api_pb2.SubscribeRequest(
            stream=wanted.stream,
            partition=wanted.partition,
            readISRReplica=wanted.read_replica,
            resume=wanted.resume,
            reverse=wanted.reverse,
            newestOnly=wanted.newest_only,
            keepPaused=wanted.keep_paused,
        )
        if wanted.member is not None:
            request.consumer.groupId = wanted.member.group
            request.consumer.consumerId = wanted.member.consumer
            request.consumer.groupEpoch = wanted.member.epoch
        if self._filter is not None:
            self._filter.fill(request)
            request.reportSkipped = True
        relative = wanted.stop == "latest" or (wanted.start in ("new", "latest") and not wanted.reverse)
        newest = await self._newest() if relative else None
        if wanted.stop == "latest" and newest == -1:
            self._ended = True  # there is nothing; the server says so with an error
        self._set_start(request, newest)
        self._set_stop(request, newest)
        return request

    async def _newest(self) -> int | None:
        """The newest offset; None if the position must be left to the server."""
        wanted, options = self._wanted, self._options
        if not self._asked:
            self._router.forget(wanted.stream)
        info = await self._router.partition(wanted.stream, wanted.partition)
        if info.paused:
            # The leader of a paused partition does not answer for it, and nothing is added to it.
            return info.newest_offset if info.newest_offset >= 0 else None
        if info.readonly and wanted.start == "new" and not (await self._router.stream(wanted.stream)).mirror:
            return None  # beyond the end of what has ended there is no offset to ask for
        return (
            await leader_info(self._router, wanted.stream, wanted.partition, options.timeout)
        ).newest_offset

    def _set_start(self, request: api_pb2.SubscribeRequest, newest: int | None) -> None:
        start = self._wanted.start
        if isinstance(start, (datetime, Timestamp)):
            request.startPosition, request.startTimestamp = api_pb2.TIMESTAMP, nanoseconds_of(start)
        elif isinstance(start, int):
            request.startPosition, request.startOffset = api_pb2.OFFSET, start
        elif start == "earliest":
            request.startPosition = api_pb2.EARLIEST
        elif newest is None or self._wanted.reverse:
            request.startPosition = api_pb2.NEW_ONLY if start == "new" else api_pb2.LATEST
        else:
            request.startPosition = api_pb2.OFFSET
            request.startOffset = newest + 1 if start == "new" else max(newest, 0)

    def _set_stop(self, request: api_pb2.SubscribeRequest, newest: int | None) -> None:
        stop = self._wanted.stop
        if stop is None:
            return
        if isinstance(stop, (datetime, Timestamp)):
            request.stopPosition, request.stopTimestamp = api_pb2.STOP_TIMESTAMP, nanoseconds_of(stop)
        elif isinstance(stop, int):
            request.stopPosition, request.stopOffset = api_pb2.STOP_OFFSET, stop
        elif newest is None:
            request.stopPosition = api_pb2.STOP_LATEST
        else:
            request.stopPosition, request.stopOffset = api_pb2.STOP_OFFSET, newest

    # Opening.

    async def _open_first(self) -> None:
        pauses = Pauses(self._options.timeout, 0.01)
        refused = 0
        while True:
            try:
                await self._open(pauses)
            except TlsError:
                raise
            except RpcError as error:
                refused += error.code is StatusCode.FAILED_PRECONDITION
                again = error.code is StatusCode.UNAVAILABLE or refused
                if not again or refused >= _LEADER_ATTEMPTS or not await pauses.wait():
                    raise
            else:
                return

    async def _open(self, pauses: Pauses) -> None:
        """One attempt: find the leader, ask, wait for the handshake."""
        wanted = self._wanted
        call: Call | None = None
        try:
            with anyio.fail_after(pauses.left):
                connection = await self._router.leader(
                    wanted.stream, wanted.partition, replica=wanted.read_replica, lasting=True
                )
                call = await connection.call("Subscribe", metadata=_TELL_GAPS)
                await call.send(message_frame(self._request.SerializeToString()), last=True)
                first = await call.receive()
            _check_handshake(first)
        except BaseException as error:
            if call is not None:
                call.cancel()
            self._router.forget(wanted.stream)
            if isinstance(error, TimeoutError) and not isinstance(error, RpcError):
                text = f"{self._name} cannot be read: no answer in time"
                raise DeadlineExceededError(StatusCode.DEADLINE_EXCEEDED, text) from None
            raise
        self._call = call
        self._lost = None
        self._handshake = first[1:]
        self._confirmed = CONFIRMED in call.leading
        self._gap_follows = False
        self._check_next = True
        self._live_since = anyio.current_time()

    # Ends and faults.

    def _on_clean_end(self) -> None:
        if self._wanted.member is not None:
            self.close()
            raise ConsumerReplacedError(
                f"another member of group {self._wanted.member.group!r} reads partition "
                f"{self._wanted.partition} of stream {self._wanted.stream!r} now"
            )
        raise UnavailableError(StatusCode.UNAVAILABLE, "the server has ended the subscription")

    async def _on_end(self, call: Call, error: RpcError) -> None:
        """Decide what the end of the call means: go on, be done, or raise.

        Servers end subscriptions with RESOURCE_EXHAUSTED. A call that was reset has no trailing metadata.
        """
        wanted = self._wanted
        if isinstance(error, ResponseTooLargeError):
            self.close()
            where = "at its beginning" if self._last is None else f"behind offset {self._last}"
            text = f"{self._name} {where}: {error.message}"
            raise ResponseTooLargeError(error.code, text, may_have_run=True) from error
        if error.code is StatusCode.RESOURCE_EXHAUSTED and call.trailing:
            self.close()
            if wanted.stop is None and not wanted.reverse:
                text = f"{self._name} is read-only and was read to its end"
                raise PartitionReadonlyError(error.code, text) from error
            return
        if error.code is StatusCode.NOT_FOUND:
            self.close()
            raise StreamDeletedError(error.code, f"stream {wanted.stream!r} was deleted") from error
        if _tells_pause(error) and not wanted.resume:
            self.close()
            raise self._paused(error) from error
        if error.code not in _PASSING:
            self.close()
            raise error
        self.faults += 1
        self._call = None
        self._lost = error
        self._at_once = self._faulty is None or anyio.current_time() - self._live_since > _STEADY
        if self._at_once:
            self._faulty = Pauses(self._options.retry_timeout, self._options.retry_pause)
        await self._go_on(error)

    def _paused(self, error: RpcError) -> PartitionPausedError:
        text = f"{self._name} is paused: publish to it, or subscribe with resume=True"
        return PartitionPausedError(error.code, text)

    async def _go_on(self, fault: RpcError) -> None:
        """Open the subscription again, where it was left; when this is cancelled, the next read does it."""
        if self._done():
            self.close()
            return
        self._continue_at_last()
        pauses, reason = self._faulty, fault
        assert pauses is not None
        renewed_by = anyio.current_time() + RENEWAL
        at_once, self._at_once = self._at_once, False
        if not at_once and not await pauses.wait():  # it came up, delivered nothing and broke again
            self.close()
            raise self._paused(fault) if _tells_pause(fault) else fault
        while True:
            try:
                await self._open(pauses)
            except TlsError:
                self.close()
                raise
            except RpcError as error:
                if not isinstance(error, DeadlineExceededError):
                    reason = error  # says more than that the time is over
                again = error.code in _PASSING or (
                    isinstance(error, UnauthenticatedError)
                    and self._router.renews_token
                    and anyio.current_time() < renewed_by
                )
                if again and await pauses.wait():
                    continue
                self.close()
                await self._on_failed_return(reason)
                return
            else:
                return

    async def _on_failed_return(self, error: RpcError) -> None:
        """The subscription was live once and cannot be opened any more."""
        wanted = self._wanted
        if isinstance(error, NotFoundError):
            raise StreamDeletedError(error.code, f"stream {wanted.stream!r} was deleted") from error
        if isinstance(error, InvalidArgumentError):
            # Nothing is left between where it goes on and where it ends.
            if self._request.stopPosition == api_pb2.STOP_TIMESTAMP:
                return
            info: PartitionInfo = await self._router.partition(wanted.stream, wanted.partition)
            if info.readonly:
                text = f"{self._name} is read-only and was read to its end"
                raise PartitionReadonlyError(error.code, text) from error
        raise error

    def _done(self) -> bool:
        """Whether everything has arrived, so that only the word of it was lost."""
        if self._last is None:
            return False
        stop = self._request.stopOffset if self._request.stopPosition == api_pb2.STOP_OFFSET else None
        if self._wanted.reverse:
            return self._last <= (0 if stop is None else stop)
        return stop is not None and self._last >= stop

    def _continue_at_last(self) -> None:
        if self._last is not None:
            self._request.startPosition = api_pb2.OFFSET
            self._request.startOffset = self._last - 1 if self._wanted.reverse else self._last + 1


def _tells_pause(error: RpcError) -> bool:
    """Whether a subscription ended because its partition was paused. Some released servers use the same
    status when leadership moves, and only the reason differs."""
    return error.code is StatusCode.FAILED_PRECONDITION and error.reason != Reason.NOT_LEADER


def _check_handshake(first: list[bytes]) -> None:
    """Every subscription begins with an empty message, which says that it is live."""
    if not first or first[0]:
        raise RpcError(StatusCode.INTERNAL, "the subscription does not begin with an empty message")


def is_empty_range(error: LiftbridgeError, stop: StopPosition) -> bool:
    """Whether a subscription failed because it ends at a time, or at the newest message, and nothing is in
    its range. Servers refuse such a request."""
    refused = isinstance(error, InvalidArgumentError) or (
        isinstance(error, RpcError) and error.reason == Reason.EMPTY_RANGE
    )
    return refused and (stop == "latest" or isinstance(stop, (datetime, Timestamp)))


async def leader_info(router: Router, stream: str, partition: int, timeout: float) -> PartitionInfo:
    """What the leader of a partition says about it.

    Raises:
        NotFoundError: there is no such partition.
        RpcError: the leader does not answer, or the partition is paused.
    """
    request = api_pb2.FetchPartitionMetadataRequest(stream=stream, partition=partition)
    raw = await router.call_leader(
        "FetchPartitionMetadata", request.SerializeToString(), stream, partition, timeout
    )
    return partition_of(api_pb2.FetchPartitionMetadataResponse.FromString(raw).metadata)
