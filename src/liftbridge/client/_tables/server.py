"""The servers as the source of a table.

The range of each partition becomes offsets when the table is made. A scan then has a thread, an event loop
and connections of its own, because its reader blocks, perhaps in the event loop of the client.

Invariants:

- A table has committed messages only, so no change of leaders changes its rows.
- After a fault, a partition continues at the next offset, for up to `Options.retry_timeout`. The server's
  reports move that offset over what a filter has left out.
- A scan reads ahead up to three windows of HTTP/2 for each of up to `AT_ONCE` partitions.
- A stream that was created again, or a log that has lost messages, is an error. The server would wait for
  the missing offsets for ever.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Container, Generator, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TypeAlias

import anyio
import anyio.from_thread
import anyio.to_thread
from anyio.streams.memory import MemoryObjectReceiveStream, MemoryObjectSendStream

from liftbridge.client._connections.connection import Call
from liftbridge.client._connections.routing import Pauses, Router
from liftbridge.client._subscribe.subscription import TRANSIENT, Subscription, Wanted, leader_info, logger
from liftbridge.client._sync.loop import EventLoop, Held
from liftbridge.client._tables.core import Span
from liftbridge.client._tables.query import EARLIEST, Query
from liftbridge.client._tables.table import BATCH_SECONDS, Piece, Table, TableError
from liftbridge.client.errors import (
    DeadlineExceededError,
    InvalidArgumentError,
    LogTruncatedError,
    NotFoundError,
    PartitionPausedError,
    Reason,
    RpcError,
    StatusCode,
    StreamDeletedError,
    TlsError,
    UnavailableError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import Gap, StreamInfo
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame

AT_ONCE = 32
_PIECE_BYTES = 512 << 10
_WAITING_PIECES = 4
_COMMIT_SECONDS = 2.0
_COMMIT_PAUSE = 0.002
_PASSING = (*TRANSIENT, StatusCode.INTERNAL, StatusCode.FAILED_PRECONDITION, StatusCode.RESOURCE_EXHAUSTED)
_TELL_GAPS = {"liftbridge-gaps": "1"}

_Item: TypeAlias = Piece | Gap | Exception
_Deliver: TypeAlias = Callable[[bytearray | range], Awaitable[None]]


async def table_of_servers(router: Router, options: Options, query: Query, *, resume: bool) -> Table:
    """Fix the range of a table, and its columns."""
    router.forget(query.stream)
    info = await router.stream(query.stream)
    source = _Servers(router, options, query, resume, info.creation_timestamp, len(info.partitions))
    await _for_each(query.chosen(info.partitions), source.fix_range, AT_ONCE)
    return await anyio.to_thread.run_sync(
        Table, query, source, anyio.from_thread.check_cancelled, abandon_on_cancel=True
    )


async def _for_each(partitions: Iterable[int], work: Callable[[int], Awaitable[None]], at_once: int) -> None:
    """Work on some partitions at a time. The first error ends all, and is raised without a group."""
    waiting, errors = iter(partitions), list[Exception]()

    async def take_turns() -> None:
        try:
            for number in waiting:
                await work(number)
        except Exception as error:
            errors.append(error)
            tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        for _ in range(at_once):
            tasks.start_soon(take_turns)
    if errors:
        raise errors[0]


@dataclass
class _Servers:
    """The `Source` of a table.

    Attributes:
        router: that of the client. Scans take only addresses and credentials from it.
        created: when the stream was created. Another one may get its name.
        ranges: the offsets of each partition that has rows.
    """

    router: Router
    options: Options
    query: Query
    resume: bool
    created: int
    partition_count: int
    ranges: dict[int, range] = field(default_factory=dict)

    async def fix_range(self, number: int) -> None:
        """Find the first and the last offset of a partition."""
        query = self.query
        if (await self.same_stream(self.router, number)).partitions[number].paused:
            async with Subscription(self.router, Wanted(query.stream, number, resume=True), self.options):
                pass
        first, last = query.first, min(query.last, await self._committed(number))
        if first is None:
            span = Span(0, last, query.since, query.until, self.options.max_message_bytes)
            await _PartitionReader(self, self.router, number, span, None).run()
            first = span.first_taken
        if 0 <= first <= last:
            self.ranges[number] = range(first, last + 1)

    async def _committed(self, number: int) -> int:
        """The last committed offset. Acks come before the commit, so wait a moment for what is stored."""
        stream, timeout = self.query.stream, self.options.timeout
        info = await leader_info(self.router, stream, number, timeout)
        stored, pauses = min(info.newest_offset, self.query.last), Pauses(_COMMIT_SECONDS, _COMMIT_PAUSE)
        while info.high_watermark < stored:
            if not await pauses.wait():
                logger.warning(
                    "the table of stream %r ends before offsets %d to %d of partition %d, because they are "
                    "not committed; `liftbridge cluster status` shows whether replicas are missing",
                    *(stream, info.high_watermark + 1, stored, number),
                )
                break
            info = await leader_info(self.router, stream, number, timeout)
        return min(info.high_watermark, stored)

    async def same_stream(self, router: Router, number: int | None = None) -> StreamInfo:
        """What a router knows of the stream. Raises if it is another one, or the partition stays paused."""
        name, info = self.query.stream, None
        with suppress(NotFoundError):
            info = await router.stream(name)
        if info is None or info.creation_timestamp != self.created:
            raise StreamDeletedError(StatusCode.NOT_FOUND, f"stream {name!r} was deleted")
        if number is not None and info.partitions[number].paused and not self.resume:
            text = f"partition {number} of stream {name!r} is paused: publish to it, or give resume=True"
            raise PartitionPausedError(StatusCode.FAILED_PRECONDITION, text)
        return info

    def read(self, enough: Container[int] | None = None) -> Generator[Piece | Gap, None, None]:
        if not self.ranges:
            return
        loop = EventLoop()
        try:
            items = Held(loop, self._reading(enough)).open()
            done = 0.0
            while (arrived := loop.run(_arrived, items)) is not None:
                for item in arrived or [Piece(0, b"", done)]:
                    if isinstance(item, Exception):
                        raise item
                    if isinstance(item, Piece):
                        done = item.done
                    yield item
        finally:
            loop.stop()

    @asynccontextmanager
    async def _reading(
        self, enough: Container[int] | None
    ) -> AsyncIterator[MemoryObjectReceiveStream[_Item]]:
        sending, items = anyio.create_memory_object_stream[_Item](_WAITING_PIECES)
        with sending, items:
            async with self.router.another() as router, anyio.create_task_group() as tasks:
                tasks.start_soon(self._read_all, router, sending, enough)
                yield items

    async def _read_all(
        self, router: Router, sending: MemoryObjectSendStream[_Item], enough: Container[int] | None
    ) -> None:
        query, total, done = self.query, sum(map(len, self.ranges.values())), 0

        async def read(number: int) -> None:
            counted, last = self.ranges[number][0], self.ranges[number][-1]
            span = Span(counted, last, EARLIEST, query.until, self.options.max_message_bytes)

            async def deliver(found: bytearray | range) -> None:
                nonlocal counted, done
                done, counted = done + span.next_offset - counted, span.next_offset
                if isinstance(found, range):
                    await sending.send(Gap(query.stream, number, found.start, found.stop))
                else:
                    await sending.send(Piece(number, found, done / total))

            await _PartitionReader(
                self, router, number, span, deliver, () if enough is None else enough
            ).run()

        with sending:
            try:
                await self.same_stream(router)
                await _for_each(sorted(self.ranges), read, AT_ONCE if enough is None else 1)
                router.forget(query.stream)
                await self.same_stream(router)  # a partition that began late may be of another stream
            except Exception as error:  # the reader of the table raises it
                await sending.send(error)


async def _arrived(items: MemoryObjectReceiveStream[_Item]) -> list[_Item] | None:
    """All that waits, because each call switches threads. Nothing after a while, and None at the end."""
    arrived = []
    try:
        with anyio.move_on_after(BATCH_SECONDS), suppress(anyio.WouldBlock):
            arrived.append(await items.receive())
            while len(arrived) < _WAITING_PIECES:
                arrived.append(items.receive_nowait())
    except anyio.EndOfStream:
        return arrived or None
    return arrived


@dataclass
class _PartitionReader:
    """Reads the span of a partition.

    Attributes:
        deliver: takes messages, and ranges of offsets that are gone. With None, the reader only looks for the
            first message of the span.
        enough: it ends early when its partition is in there.
    """

    source: _Servers
    router: Router
    number: int
    span: Span
    deliver: _Deliver | None
    enough: Container[int] = ()

    @property
    def _name(self) -> str:
        return f"partition {self.number} of stream {self.source.query.stream!r}"

    @property
    def _done(self) -> bool:
        found = self.deliver is None and self.span.first_taken >= 0
        return found or self.span.done or self.number in self.enough

    def _request(self) -> api_pb2.SubscribeRequest:
        """The request for the rest of the span.

        The search for the first message must stay without filters: it would read until one passes.
        """
        source, span = self.source, self.span
        request = api_pb2.SubscribeRequest(
            stream=source.query.stream,
            partition=self.number,
            resume=source.resume,
            stopPosition=api_pb2.STOP_OFFSET,
            stopOffset=span.last,
        )
        if self.deliver is not None and source.query.filter:
            source.query.filter.fill(request)
            request.reportSkipped = True
        if span.since == EARLIEST:
            request.startPosition, request.startOffset = api_pb2.OFFSET, span.next_offset
        else:
            request.startPosition, request.startTimestamp = api_pb2.TIMESTAMP, span.since
        return request

    async def run(self) -> None:
        options, pauses = self.source.options, None
        while not self._done:
            before = self.span.next_offset
            try:
                await self._read_call()
            except (TlsError, PartitionPausedError):
                raise
            except RpcError as error:
                self.router.forget(self.source.query.stream)
                if isinstance(error, NotFoundError):
                    await self.source.same_stream(self.router)
                if pauses is None or self.span.next_offset > before:
                    pauses = Pauses(options.retry_timeout, options.retry_pause)
                if error.code not in _PASSING or not await pauses.wait():
                    error.message = f"{self._name} at offset {self.span.next_offset}: {error.message}"
                    raise

    async def _read_call(self) -> None:
        source, span = self.source, self.span
        await source.same_stream(self.router, self.number)
        connection = await self.router.leader(source.query.stream, self.number, lasting=True)
        with await connection.call("Subscribe", metadata=_TELL_GAPS) as call:
            try:
                received = await self._open(call)
            except InvalidArgumentError as error:
                if error.reason != Reason.EMPTY_RANGE:
                    raise
                # The log begins behind the end of the span.
                if (gone := span.skip_to(span.last + 1)) and self.deliver is not None:
                    await self.deliver(gone)
                return
            info = await leader_info(self.router, source.query.stream, self.number, source.options.timeout)
            if info.newest_offset < span.last:
                raise LogTruncatedError(
                    source.query.stream, self.number, span.last + 1, info.newest_offset + 1
                )
            await self._take_all(call, received)

    async def _open(self, call: Call) -> bytearray:
        """Send the request, and return what has come behind the empty message that confirms it."""
        received, confirmation = bytearray(), message_frame(b"")
        with anyio.move_on_after(self.source.options.timeout):
            await call.send(message_frame(self._request().SerializeToString()), last=True)
            while len(received) < len(confirmation):
                received += await _receive(call)
            if not received.startswith(confirmation):
                raise RpcError(StatusCode.INTERNAL, "the subscription does not begin with an empty message")
            self.span.restart()
            return received[len(confirmation) :]
        raise DeadlineExceededError(StatusCode.DEADLINE_EXCEEDED, "the leader does not answer in time")

    async def _take_all(self, call: Call, received: bytearray) -> None:
        span = self.span
        while True:
            try:
                frames, used, gaps = span.take(received)
            except ValueError as error:
                raise TableError(
                    f"{self._name} cannot be read at offset {span.next_offset}: {error}"
                ) from None
            del received[:used]
            if self.deliver is not None and used:
                for gone in gaps:
                    await self.deliver(gone)
                await self.deliver(frames)
            if self._done:
                return
            try:
                # Each piece costs a switch of tasks and threads, so pieces grow while bytes come quickly.
                received += await _receive(call, _PIECE_BYTES if used >= _PIECE_BYTES // 8 else 1)
            except RpcError as error:
                # Servers end a subscription with this status. A call that was reset has no trailing metadata.
                if error.code is not StatusCode.RESOURCE_EXHAUSTED or not call.trailing:
                    raise
                span.skip_to(span.last + 1)  # the last messages have expired, or compaction has removed them
                return


async def _receive(call: Call, least: int = 1) -> bytearray:
    if received := await call.receive_bytes(least):
        return received
    raise UnavailableError(StatusCode.UNAVAILABLE, "the server has ended the subscription")
