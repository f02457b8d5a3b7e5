"""The table source that reads from running servers.

Each partition's range is resolved to offsets when the table is created. A scan then uses its own thread,
event loop and connections, because the library that reads the table blocks, and may be blocking the client's
own event loop.

Invariants:
- A table contains only committed messages, so leader changes do not affect its rows.
- After a failure, a partition resumes at the next offset, retrying for up to `Options.retry_timeout`. The
  server's position reports advance that offset past filtered messages.
- A scan reads ahead at most three HTTP/2 windows for each of up to `MAX_CONCURRENT_PARTITIONS` partitions.
  Small partitions cost mostly round trips, so it reads up to `MAX_CONCURRENT_VISITS` if the others are small.
- A scan fails if the stream was recreated or its log truncated since the table was created. Otherwise it
  would wait forever for offsets that no longer exist.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Container, Generator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TypeAlias

import anyio
import anyio.from_thread
import anyio.to_thread
from anyio.streams.memory import MemoryObjectReceiveStream, MemoryObjectSendStream

from liftbridge.client._connections.call import GrpcClientCall
from liftbridge.client._connections.compression import UNCOMPRESSED
from liftbridge.client._connections.retries import RetryBudget
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._subscribe.coverage import fetch_inventories
from liftbridge.client._subscribe.subscription import (
    END_REASONS,
    REPORT_GAPS,
    Subscription,
    SubscriptionSpec,
    leader_info,
    logger,
    may_resubscribe,
)
from liftbridge.client._sync.loop import BackgroundEventLoop, BlockingContextAdapter
from liftbridge.client._tables.current_values import CurrentValuesSource
from liftbridge.client.arrow.compiled import PartitionScanCursor
from liftbridge.client.arrow.query import TableQuery
from liftbridge.client.arrow.table import BATCH_SECONDS, MessageChunk, SourceItem, Table, TableError
from liftbridge.client.errors import (
    DeadlineExceededError,
    InvalidArgumentError,
    LogTruncatedError,
    NotFoundError,
    PartitionPausedError,
    Reason,
    RpcError,
    StreamDeletedError,
    TlsError,
    UnavailableError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import Gap, StreamInfo
from liftbridge.proto import api_pb2
from liftbridge.protocol.coverage import EARLIEST, Cause, UncoveredPeriod, find_uncovered
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.util.concurrency import MAX_CONCURRENT_VISITS, visit_all

MAX_CONCURRENT_PARTITIONS = 32
_SMALL_PARTITION_OFFSETS = 1000
_CHUNK_BYTES = 512 << 10
_MAX_QUEUED_CHUNKS = 4
_COMMIT_TIMEOUT = 2.0
_COMMIT_POLL_DELAY = 0.002

_Item: TypeAlias = MessageChunk | Gap | Exception
_Deliver: TypeAlias = Callable[[bytearray | range], Awaitable[None]]


async def table_of_servers(router: RpcRouter, options: Options, query: TableQuery, *, resume: bool) -> Table:
    """Create a table, resolving its offset ranges and its columns."""
    router.forget(query.stream)
    info = await router.stream(query.stream)
    numbers = sorted({*query.chosen(info.partitions)} & {*info.partitions_with(query.filter.keys)})
    source: _ServerTableSource | CurrentValuesSource
    if query.latest_per_key:
        source = CurrentValuesSource(router, options, query, resume, len(info.partitions))
        await visit_all(source.load, numbers)
    else:
        source = _ServerTableSource(
            router, options, query, resume, info.creation_timestamp, len(info.partitions)
        )
        await visit_all(source.fix_range, numbers)
        await source.check_coverage(numbers)
    return await anyio.to_thread.run_sync(
        Table, query, source, anyio.from_thread.check_cancelled, abandon_on_cancel=True
    )


@dataclass
class _ServerTableSource:
    """The `TableRowSource` that reads a stream from the servers.

    Attributes:
        router: The client's router. Scans use only its addresses and credentials.
        created: The stream's creation time, for detecting that it was recreated.
        ranges: The offsets of each partition that has rows.
        uncommitted: The first offset that is left out because it is not committed, for partitions with one.
    """

    router: RpcRouter
    options: Options
    query: TableQuery
    resume: bool
    created: int
    partition_count: int
    ranges: dict[int, range] = field(default_factory=dict)
    uncommitted: dict[int, int] = field(default_factory=dict)
    uncovered: list[UncoveredPeriod] = field(default_factory=list)

    async def fix_range(self, number: int) -> None:
        """Find the first and the last offset of a partition."""
        query = self.query
        if (await self.same_stream(self.router, number)).partitions[number].paused:
            async with Subscription(
                self.router, SubscriptionSpec(query.stream, number, resume=True), self.options
            ):
                pass
        first = query.first
        last = min(query.last, await self._committed(number))
        if first is None:
            span = PartitionScanCursor(0, last, query.since, query.until, self.options.max_message_bytes)
            await _PartitionReader(self, self.router, number, span, None).run()
            first = span.first_taken
        if 0 <= first <= last:
            self.ranges[number] = range(first, last + 1)

    async def check_coverage(self, numbers: Collection[int]) -> None:
        """Find the parts of the period that the partitions lack, once their ranges are fixed."""
        query = self.query
        timeout = self.options.timeout
        for inventory in await fetch_inventories(self.router, query.stream, numbers, query.period, timeout):
            if inventory.partition in self.uncommitted:
                inventory.end = self.uncommitted[inventory.partition]
                inventory.beyond_end = Cause.UNCOMMITTED
            self.uncovered += find_uncovered(inventory, query.period, query.offsets)

    async def _committed(self, number: int) -> int:
        """Return a partition's last committed offset, after briefly waiting for pending commits."""
        stream = self.query.stream
        timeout = self.options.timeout
        info = await leader_info(self.router, stream, number, timeout)
        stored = min(info.newest_offset, self.query.last)
        retries = RetryBudget(_COMMIT_TIMEOUT, _COMMIT_POLL_DELAY)
        while info.high_watermark < stored:
            if not await retries.wait():
                logger.warning(
                    "the table of stream %r ends before offsets %d to %d of partition %d, because they are "
                    "not committed; `liftbridge cluster status` shows whether replicas are missing",
                    *(stream, info.high_watermark + 1, stored, number),
                )
                self.uncommitted[number] = info.high_watermark + 1
                break
            info = await leader_info(self.router, stream, number, timeout)
        return min(info.high_watermark, stored)

    async def same_stream(self, router: RpcRouter, number: int | None = None) -> StreamInfo:
        """Return the stream's metadata.

        Raises if the stream was deleted or recreated, or if partition `number` is paused and `resume` is off.
        """
        name = self.query.stream
        info = None
        with suppress(NotFoundError):
            info = await router.stream(name)
        if info is None or info.creation_timestamp != self.created:
            raise StreamDeletedError.of(Reason.STREAM_DELETED, f"stream {name!r} was deleted")
        if number is not None and info.partitions[number].paused and not self.resume:
            text = f"partition {number} of stream {name!r} is paused"
            raise PartitionPausedError.of(Reason.PARTITION_PAUSED, text)
        return info

    def read(self, enough: Container[int] | None = None) -> Generator[SourceItem, None, None]:
        yield from self.uncovered
        if not self.ranges:
            return
        loop = BackgroundEventLoop()
        try:
            items = BlockingContextAdapter(loop, self._reading(enough)).open()
            done = 0.0
            while (arrived := loop.run(_arrived, items)) is not None:
                for item in arrived or [MessageChunk(0, b"", done)]:
                    if isinstance(item, Exception):
                        raise item
                    if isinstance(item, MessageChunk):
                        done = item.done
                    yield item
        finally:
            loop.stop()

    @asynccontextmanager
    async def _reading(
        self, enough: Container[int] | None
    ) -> AsyncIterator[MemoryObjectReceiveStream[_Item]]:
        sending, items = anyio.create_memory_object_stream[_Item](_MAX_QUEUED_CHUNKS)
        with sending, items:
            async with self.router.another() as router, anyio.create_task_group() as tasks:
                tasks.start_soon(self._read_all, router, sending, enough)
                yield items

    async def _read_all(
        self, router: RpcRouter, sending: MemoryObjectSendStream[_Item], enough: Container[int] | None
    ) -> None:
        query = self.query
        total = sum(map(len, self.ranges.values()))
        done = 0
        numbers = sorted(self.ranges)
        # A sample must not depend on which partition answers first, so each waits for the one before it.
        turns = {} if enough is None else {number: anyio.Event() for number in numbers[1:]}
        successors = dict(pairwise(numbers))

        async def wait_turn(number: int) -> None:
            if number in turns:
                await turns[number].wait()

        async def read(number: int) -> None:
            counted = self.ranges[number][0]
            last = self.ranges[number][-1]
            span = PartitionScanCursor(counted, last, EARLIEST, query.until, self.options.max_message_bytes)

            async def deliver(piece: bytearray | range) -> None:
                nonlocal counted, done
                await wait_turn(number)
                done = done + span.next_offset - counted
                counted = span.next_offset
                if isinstance(piece, range):
                    await sending.send(Gap(query.stream, number, piece.start, piece.stop))
                else:
                    await sending.send(MessageChunk(number, piece, done / total))

            await _PartitionReader(
                self, router, number, span, deliver, () if enough is None else enough
            ).run()
            if turns and number in successors:
                await wait_turn(number)
                turns[successors[number]].set()

        large = sum(len(each) > _SMALL_PARTITION_OFFSETS for each in self.ranges.values())
        limit = MAX_CONCURRENT_PARTITIONS if large > MAX_CONCURRENT_PARTITIONS else MAX_CONCURRENT_VISITS
        with sending:
            try:
                await self.same_stream(router)
                await visit_all(read, numbers, limit)
                router.forget(query.stream)
                await self.same_stream(router)  # the stream may have been recreated during the scan
            except Exception as error:  # re-raised in the thread that reads the table
                await sending.send(error)


async def _arrived(items: MemoryObjectReceiveStream[_Item]) -> list[_Item] | None:
    """Return all queued items at once, because each call costs a thread switch.

    Returns an empty list after `BATCH_SECONDS` without an item, and None at the end.
    """
    arrived = []
    try:
        with anyio.move_on_after(BATCH_SECONDS), suppress(anyio.WouldBlock):
            arrived.append(await items.receive())
            while len(arrived) < _MAX_QUEUED_CHUNKS:
                arrived.append(items.receive_nowait())
    except anyio.EndOfStream:
        return arrived or None
    return arrived


@dataclass
class _PartitionReader:
    """A reader of one partition's offset range, which resumes after failures.

    Attributes:
        deliver: Receives messages and ranges of removed offsets. If it is None, the reader only finds the
            first message of the range.
        enough: The partitions that need no more sample rows. The reader stops once its partition is added.
    """

    source: _ServerTableSource
    router: RpcRouter
    number: int
    span: PartitionScanCursor
    deliver: _Deliver | None
    enough: Container[int] = ()

    @property
    def _name(self) -> str:
        return f"partition {self.number} of stream {self.source.query.stream!r}"

    @property
    def _done(self) -> bool:
        has_first_message = self.deliver is None and self.span.first_taken >= 0
        return has_first_message or self.span.done or self.number in self.enough

    def _request(self) -> api_pb2.SubscribeRequest:
        """Build the request for the rest of the range.

        A reader that only looks for the first offset of the range sends no filter. With one, the server would
        keep scanning until a message matched.
        """
        source = self.source
        span = self.span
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
            request.startPosition = api_pb2.OFFSET
            request.startOffset = span.next_offset
        else:
            request.startPosition = api_pb2.TIMESTAMP
            request.startTimestamp = span.since
        return request

    async def run(self) -> None:
        options = self.source.options
        retries = None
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
                if retries is None or self.span.next_offset > before:
                    retries = RetryBudget(options.retry_timeout, options.retry_pause)
                if not may_resubscribe(error) or not await retries.wait():
                    error.message = f"{self._name} at offset {self.span.next_offset}: {error.message}"
                    raise

    async def _read_call(self) -> None:
        source = self.source
        span = self.span
        await source.same_stream(self.router, self.number)
        connection = await self.router.leader(source.query.stream, self.number, lasting=True)
        with await connection.call("Subscribe", metadata={**REPORT_GAPS, **UNCOMPRESSED}) as call:
            try:
                received = await self._open(call)
            except InvalidArgumentError as error:
                if error.reason != Reason.EMPTY_RANGE:
                    raise
                # All remaining offsets of the range have been removed from the log, so report them as a gap.
                if (gone := span.skip_to(span.last + 1)) and self.deliver is not None:
                    await self.deliver(gone)
                return
            info = await leader_info(self.router, source.query.stream, self.number, source.options.timeout)
            if info.newest_offset < span.last:
                raise LogTruncatedError(
                    source.query.stream, self.number, span.last + 1, info.newest_offset + 1
                )
            await self._take_all(call, received)

    async def _open(self, call: GrpcClientCall) -> bytearray:
        """Send the request, and return the bytes that arrived after the empty handshake message."""
        received = bytearray()
        confirmation = message_frame(b"")
        with anyio.move_on_after(self.source.options.timeout):
            await call.send(message_frame(self._request().SerializeToString()), last=True)
            while len(received) < len(confirmation):
                received += await _receive(call)
            if not received.startswith(confirmation):
                raise RpcError.of(Reason.INTERNAL, "the subscription does not begin with an empty message")
            self.span.restart()
            return received[len(confirmation) :]
        raise DeadlineExceededError.of(Reason.DEADLINE_EXCEEDED, "the leader does not answer in time")

    async def _take_all(self, call: GrpcClientCall, received: bytearray) -> None:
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
                # Handing a chunk to the reader costs a task switch and a thread switch. While data arrives
                # quickly, wait for a large chunk.
                received += await _receive(call, _CHUNK_BYTES if used >= _CHUNK_BYTES // 8 else 1)
            except RpcError as error:
                if error.reason not in END_REASONS:
                    raise
                span.skip_to(span.last + 1)  # the last messages have expired, or compaction has removed them
                return


async def _receive(call: GrpcClientCall, least: int = 1) -> bytearray:
    if received := await call.receive_bytes(least):
        return received
    raise UnavailableError.of(Reason.UNAVAILABLE, "the server has ended the subscription")
