"""Queries the partition leaders for offset ranges and for the lag of readers.

A difference of offsets overstates the lag, because compaction and expiry leave gaps. The partition leader
therefore counts the messages. It knows the number of messages in each segment, and has to read only segments
that start before the position and have gaps, or that contain expiring messages.

If the leader runs an earlier version that cannot count, the lag is the difference of offsets.

Tests: tests/system/server/test_server_group_admin.py, tests/system/clustering/test_group_admin.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

import trio

from liftbridge.broker.internal_streams.cursor_listing import StreamPartition
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.pausing import PartitionPauseManager
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.streams import ReplicaManager
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.core.metadata.validation import shown
from liftbridge.log import Log, LogError
from liftbridge.log.counting import count_messages
from liftbridge.proto import cluster_pb2, internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

FIND_TIME = PeerRequest("partitions.find-time", internal_pb2.OffsetQuery, internal_pb2.OffsetAnswer)
COUNT = PeerRequest("partitions.count", internal_pb2.CursorPage, internal_pb2.CursorPage)
# How long another server may take to count messages, before the lag falls back to a difference of offsets.
COUNT_TIMEOUT = 3.0
# The maximum number of partitions in one count request.
PARTITIONS_PER_REQUEST = 10_000
# How many partitions are resumed concurrently, so that they share syncs of the metadata journal.
RESUMES_AT_ONCE = 64

Describe = Callable[[cluster_pb2.DescribeStreamsRequest], Awaitable[cluster_pb2.DescribeStreamsResponse]]
# A partition, and the offset of the last message that a reader has handled in it. A negative offset means
# that the reader starts at the oldest message.
ReaderPosition = tuple[StreamPartition, int]


@dataclass(frozen=True)
class OffsetRange:
    """The range of committed messages in a partition: the oldest offset, and the next one to be committed."""

    first: int
    next: int

    def lag(self, position: int) -> int:
        """Return the number of committed offsets after a position."""
        return max(0, self.next - max(self.first, position + 1))


class PartitionOffsetLookup:
    """Cluster-wide queries for offset ranges, message counts and offsets by time.

    `describe` returns the offsets of partitions from their leaders.
    """

    def __init__(
        self,
        controller: MetadataController,
        streams: ReplicaManager,
        pausing: PartitionPauseManager,
        describe: Describe,
        requests: RequestRouter,
    ) -> None:
        self._state = controller.state
        self._streams = streams
        self._pausing = pausing
        self._describe = describe
        self._requests = requests
        requests.serve(COUNT, self._answer_count)
        requests.serve(FIND_TIME, self._find_own)

    async def bounds(self, streams: Iterable[str]) -> dict[StreamPartition, OffsetRange]:
        """Return the offset ranges of all partitions of the given streams whose leaders respond."""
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
                    found[each.stream, partition] = OffsetRange(first, committed + 1)
        return found

    async def bounds_of(self, places: Collection[StreamPartition]) -> dict[StreamPartition, OffsetRange]:
        """Return offset ranges as `bounds` does, resuming paused partitions where necessary."""
        names = {stream for stream, _ in places}
        found = await self.bounds(names)
        paused = [where for where in places if where not in found and self._state.partition(*where).paused]
        limiter = trio.CapacityLimiter(RESUMES_AT_ONCE)

        async def resume(name: str, number: int) -> None:
            async with limiter:
                # If the partition cannot be resumed, its offsets stay unknown.
                with suppress(MetadataError):
                    await self._pausing.resumed(name, number)

        async with trio.open_nursery() as nursery:
            for where in paused:
                nursery.start_soon(resume, *where)
        return await self.bounds(names) if paused else found

    # -- counting messages -------------------------------------------------------------------------------

    async def lags(
        self, positions: Collection[ReaderPosition], bounds: Mapping[StreamPartition, OffsetRange]
    ) -> dict[ReaderPosition, int]:
        """Return the number of messages after each position, for the partitions in `bounds`."""
        found: dict[ReaderPosition, int] = {}
        by_leader: defaultdict[str, list[ReaderPosition]] = defaultdict(list)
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

    async def _ask_count(
        self, leader: str, positions: list[ReaderPosition], found: dict[ReaderPosition, int]
    ) -> None:
        for first in range(0, len(positions), PARTITIONS_PER_REQUEST):
            part = positions[first : first + PARTITIONS_PER_REQUEST]
            query = _page((position, position[1]) for position in part)
            counts = await self._requests.ask(leader, COUNT, query, COUNT_TIMEOUT)
            if isinstance(counts, NoResponse):
                return  # the leader's version cannot count, or it has just died
            for position, each in zip(part, counts.cursors, strict=True):
                if each.offset >= 0:
                    found[position] = each.offset

    async def _answer_count(self, query: internal_pb2.CursorPage) -> internal_pb2.CursorPage:
        """Count the messages after each position, with -1 where the count is unknown."""
        positions = [((each.stream, each.partition), each.offset) for each in query.cursors]
        counts = await self._count(positions)
        return _page((position, counts.get(position, -1)) for position in positions)

    async def _count(self, positions: Iterable[ReaderPosition]) -> dict[ReaderPosition, int]:
        """Count the messages after each position, in the partitions that this server leads."""
        ranges: dict[ReaderPosition, tuple[Log, int, int]] = {}
        async for position in in_slices(positions):
            (stream, number), offset = position
            partition = self._streams.partition(stream, number)
            if partition is not None and (found := _range(partition, offset)) is not None:
                ranges[position] = found
        if not ranges:
            return {}

        def count() -> dict[ReaderPosition, int]:
            return {
                position: found
                for position, log_range in ranges.items()
                if (found := count_messages(*log_range)) is not None
            }

        return await trio.to_thread.run_sync(count)

    # -- finding messages by time ------------------------------------------------------------------------

    async def find_time(self, where: StreamPartition, time: int) -> int:
        """Return the offset of the first message at or after a timestamp. Raises MetadataError."""
        name, number = where
        await self._pausing.resumed(name, number)
        stream = self._state.stream(name)
        leader = stream.partitions[number].leader
        query = internal_pb2.OffsetQuery(stream_id=stream.stream_id.bytes, partition=number, time=time)
        answer = await self._requests.ask(leader, FIND_TIME, query)
        if isinstance(answer, NoResponse):
            text = (
                f"{leader}, which leads partition {number} of stream {shown(name)}, cannot search by "
                "time: it cannot be reached, or its version is too old; give an offset instead"
            )
            raise MetadataError(Reason.FAILED_PRECONDITION, text)
        if answer.refusal:
            raise MetadataError(Reason.INTERNAL, answer.refusal)
        return answer.offset

    async def _find_own(self, query: internal_pb2.OffsetQuery) -> internal_pb2.OffsetAnswer:
        partition = self._streams.replica((decode_stream_id(query.stream_id), query.partition))
        if partition is None:
            return internal_pb2.OffsetAnswer(refusal="the leader of the partition has changed; try again")
        try:
            log = partition.log
            offset = await trio.to_thread.run_sync(log.reader.offset_at_or_after, query.time)
        except (OSError, LogError) as error:
            return internal_pb2.OffsetAnswer(refusal=f"{partition} cannot be searched by time: {error}")
        return internal_pb2.OffsetAnswer(offset=offset)


def _range(partition: PartitionReplica, position: int) -> tuple[Log, int, int] | None:
    """Return the log and the committed offset range after a position, or None if not the leader."""
    if partition.state is not ReplicaState.LEADING or not partition.replica_log.is_open:
        return None
    return (
        partition.log,
        max(partition.replica_log.start_offset, position + 1),
        partition.replica_log.high_watermark + 1,
    )


def _page(positions: Iterable[tuple[ReaderPosition, int]]) -> internal_pb2.CursorPage:
    """Encode a count request or response as a `CursorPage`, with one `Cursor` per position.

    The integer paired with each position is stored in `Cursor.offset`. It is the reader's offset in a
    request, and the message count in a response.
    """
    return internal_pb2.CursorPage(
        cursors=[
            internal_pb2.Cursor(stream=stream, partition=partition, offset=number)
            for ((stream, partition), _), number in positions
        ]
    )
