"""Finds out how far partitions go and what a group has still to read, whichever servers lead them.

Offsets alone would count messages that nobody can read any more: compaction and expiry leave gaps. So the
leader of a partition counts. It knows the number of messages in each segment, and reads only segments that
begin in front of the position and have gaps, or whose messages expire.

Servers of earlier versions cannot count. Then the lag is the number of offsets.

Tests: tests/system/server/test_server_group_admin.py, tests/system/clustering/test_group_admin.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

import trio

from liftbridge.broker.internal_streams.cursor_listing import Ask, PartitionOf
from liftbridge.broker.metadata.controller import Controller
from liftbridge.broker.metadata.forwarding import NoAnswerError
from liftbridge.broker.partitions.partition import Partition, State
from liftbridge.broker.partitions.pausing import NoRoomError, PauseManager
from liftbridge.broker.partitions.streams import Streams
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.operation_format import decode_message, decode_stream_id
from liftbridge.core.metadata.validation import shown
from liftbridge.log import Log, LogError
from liftbridge.log.counting import count_messages
from liftbridge.proto import cluster_pb2, internal_pb2
from liftbridge.protocol.metadata_errors import MetadataCode, MetadataError

FIND_TIME = "partitions.find-time"
COUNT = "partitions.count"
# How long another server may take to count. After that, offsets are counted.
COUNT_SECONDS = 3.0
# The maximum number of partitions in a request to count.
PARTITIONS_PER_REQUEST = 10_000
# How many partitions are resumed at a time. They share disk syncs of the metadata.
RESUMES_AT_ONCE = 64

Describe = Callable[[cluster_pb2.DescribeStreamsRequest], Awaitable[cluster_pb2.DescribeStreamsResponse]]
# A partition, and the offset of the last message that a group has handled there. If it is negative, the group
# begins with the oldest message.
Position = tuple[PartitionOf, int]


@dataclass(frozen=True)
class Bounds:
    """The committed messages of a partition: the offset of the oldest one, and the next one to be
    committed."""

    first: int
    next: int

    def lag(self, position: int) -> int:
        """Return how many offsets a group has still to read."""
        return max(0, self.next - max(self.first, position + 1))


class PartitionOffsets:
    """Answers for partitions with their leader here, and asks other servers. `describe` returns the offsets
    of partitions, whichever server leads them."""

    def __init__(
        self, controller: Controller, streams: Streams, pausing: PauseManager, describe: Describe, ask: Ask
    ) -> None:
        self._controller = controller
        self._state = controller.state
        self._streams = streams
        self._pausing = pausing
        self._describe = describe
        self._ask = ask

    async def bounds(self, streams: Iterable[str]) -> dict[PartitionOf, Bounds]:
        """Return the offsets of all partitions of some streams whose leaders answer."""
        names = sorted(streams)
        if not names:
            return {}
        response = await self._describe(cluster_pb2.DescribeStreamsRequest(streams=names))
        found = {}
        async for each in in_slices(response.streams):
            for partition, first, committed in zip(
                each.partitions, each.first, each.high_watermark, strict=True
            ):
                if first >= 0:
                    found[each.stream, partition] = Bounds(first, committed + 1)
        return found

    async def bounds_of(self, places: Collection[PartitionOf]) -> dict[PartitionOf, Bounds]:
        """As `bounds`, for some partitions. Those that are paused and not known are resumed."""
        names = {stream for stream, _ in places}
        found = await self.bounds(names)
        paused = [where for where in places if where not in found and self._state.partition(*where).paused]
        limiter = trio.CapacityLimiter(RESUMES_AT_ONCE)

        async def resume(name: str, number: int) -> None:
            async with limiter:
                with suppress(NoRoomError, MetadataError):  # then its offsets stay unknown
                    await self._pausing.resumed(name, number)

        async with trio.open_nursery() as nursery:
            for where in paused:
                nursery.start_soon(resume, *where)
        return await self.bounds(names) if paused else found

    # -- counting messages -------------------------------------------------------------------------------

    async def lags(
        self, positions: Collection[Position], bounds: Mapping[PartitionOf, Bounds]
    ) -> dict[Position, int]:
        """Return the number of messages behind positions, in the partitions that are in `bounds`."""
        found: dict[Position, int] = {}
        by_leader: defaultdict[str, list[Position]] = defaultdict(list)
        async for position in in_slices(positions):
            where, offset = position
            if where not in bounds:
                continue
            found[position] = bounds[where].lag(offset)
            stream = self._state.streams.get(where[0])
            if found[position] and stream is not None and where[1] < len(stream.partitions):
                by_leader[stream.partitions[where[1]].leader].append(position)
        async with trio.open_nursery() as nursery:
            for leader, asked in by_leader.items():
                if leader:
                    nursery.start_soon(self._ask_count, leader, asked, found)
        return found

    async def _ask_count(self, leader: str, positions: list[Position], found: dict[Position, int]) -> None:
        for first in range(0, len(positions), PARTITIONS_PER_REQUEST):
            part = positions[first : first + PARTITIONS_PER_REQUEST]
            if leader == self._controller.broker:
                found |= await self._count(part)
                continue
            query = _encoded((position, position[1]) for position in part)
            with trio.move_on_after(COUNT_SECONDS) as scope:
                try:
                    raw = await self._ask(leader, COUNT, query)
                except NoAnswerError:
                    return  # its version is too old, or it has just gone
                counts = internal_pb2.CursorPage.FromString(raw).cursors
                for position, each in zip(part, counts, strict=True):
                    if each.offset >= 0:
                        found[position] = each.offset
            if scope.cancelled_caught:
                return

    async def answer_count(self, payload: bytes) -> bytes:
        """Answer another server: replace each position by the number of messages behind it, and by -1 if
        that is not known here. Raises OperationError for an invalid request."""
        query = decode_message(internal_pb2.CursorPage, payload, "a question about positions")
        positions = [((each.stream, each.partition), each.offset) for each in query.cursors]
        counts = await self._count(positions)
        return _encoded((position, counts.get(position, -1)) for position in positions)

    async def _count(self, positions: Iterable[Position]) -> dict[Position, int]:
        """Count the messages behind positions in partitions with their leader here."""
        ranges: dict[Position, tuple[Log, int, int]] = {}
        async for position in in_slices(positions):
            (stream, number), offset = position
            partition = self._streams.partition(stream, number)
            if partition is not None and (found := _range(partition, offset)) is not None:
                ranges[position] = found
        if not ranges:
            return {}

        def count() -> dict[Position, int]:
            return {
                position: found
                for position, wanted in ranges.items()
                if (found := count_messages(*wanted)) is not None
            }

        return await trio.to_thread.run_sync(count)

    # -- finding messages by time ------------------------------------------------------------------------

    async def find_time(self, where: PartitionOf, time: int) -> int:
        """Return the offset of the first message that is not older than a time. Raises MetadataError."""
        name, number = where
        try:
            await self._pausing.resumed(name, number)
        except NoRoomError as error:
            raise MetadataError(MetadataCode.INTERNAL, str(error)) from error
        stream = self._state.stream(name)
        leader = stream.partitions[number].leader
        query = internal_pb2.OffsetQuery(stream_id=stream.stream_id.bytes, partition=number, time=time)
        if leader == self._controller.broker:
            answer = await self._find_own(query)
        else:
            try:
                raw = await self._ask(leader, FIND_TIME, query.SerializeToString())
            except NoAnswerError as error:
                text = (
                    f"{leader}, which leads partition {number} of stream {shown(name)}, cannot search by "
                    "time: it cannot be reached, or its version is too old; give an offset instead"
                )
                raise MetadataError(MetadataCode.FAILED_PRECONDITION, text) from error
            answer = internal_pb2.OffsetAnswer.FromString(raw)
        if answer.refusal:
            raise MetadataError(MetadataCode.INTERNAL, answer.refusal)
        return answer.offset

    async def answer_find_time(self, payload: bytes) -> bytes:
        """Answer another server that searches by time. Raises OperationError for an invalid request."""
        query = decode_message(internal_pb2.OffsetQuery, payload, "a question about a time")
        return (await self._find_own(query)).SerializeToString()

    async def _find_own(self, query: internal_pb2.OffsetQuery) -> internal_pb2.OffsetAnswer:
        partition = self._streams.replica((decode_stream_id(query.stream_id), query.partition))
        if partition is None:
            return internal_pb2.OffsetAnswer(refusal="the leader of the partition has changed; try again")
        try:
            log = partition.data.log
            offset = await trio.to_thread.run_sync(log.reader.offset_at_or_after, query.time)
        except (OSError, LogError) as error:
            return internal_pb2.OffsetAnswer(refusal=f"{partition} cannot be searched by time: {error}")
        return internal_pb2.OffsetAnswer(offset=offset)


def _range(partition: Partition, position: int) -> tuple[Log, int, int] | None:
    """Return the log, and the first offset behind a position and behind the committed messages. None if the
    log is not open here."""
    if partition.state is not State.LEADING or not partition.data.is_open:
        return None
    return (
        partition.data.log,
        max(partition.data.start_offset, position + 1),
        partition.data.high_watermark + 1,
    )


def _encoded(positions: Iterable[tuple[Position, int]]) -> bytes:
    """Encode positions, each with a number."""
    return internal_pb2.CursorPage(
        cursors=[
            internal_pb2.Cursor(stream=stream, partition=partition, offset=number)
            for ((stream, partition), _), number in positions
        ]
    ).SerializeToString()
