"""Queries the partition leaders for offset ranges, and for offsets by time.

Tests: tests/system/server/test_server_group_admin.py, tests/system/clustering/test_group_admin.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.pausing import PartitionPauseManager
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.requests import LeaderResponses, NoResponse, PeerRequest, RequestRouter
from liftbridge.broker.stream_info.describer import StreamDescriber
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.core.metadata.validation import shown
from liftbridge.log import LogError
from liftbridge.proto import cluster_pb2, internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.concurrency import visit_all

FIND_TIME = PeerRequest("partitions.find-time", internal_pb2.OffsetQuery, internal_pb2.OffsetAnswer)


@dataclass(frozen=True)
class OffsetRange:
    """The range of committed messages in a partition: the oldest offset, and the next one to be committed."""

    first: int
    next: int


class PartitionOffsetLookup:
    """Cluster-wide queries for offset ranges and offsets by time."""

    def __init__(
        self,
        controller: MetadataController,
        replicas: ReplicaManager,
        pausing: PartitionPauseManager,
        describer: StreamDescriber,
        requests: RequestRouter,
    ) -> None:
        self._state = controller.state
        self._replicas = replicas
        self._pausing = pausing
        self._describer = describer
        self._requests = requests
        requests.serve(FIND_TIME, self._find_own)

    async def bounds(self, streams: Iterable[str]) -> dict[StreamPartition, OffsetRange]:
        """Return the offset ranges of all partitions of the given streams whose leaders respond."""
        names = sorted(streams)
        if not names:
            return {}
        response = await self._describer.describe(
            cluster_pb2.DescribeStreamsRequest(streams=names, omit_oldest_time=True)
        )
        ranges = {}
        async for described in in_slices(response.streams):
            for partition, first, committed in zip(
                described.partitions, described.first, described.high_watermark, strict=True
            ):
                if first >= 0:
                    ranges[described.stream, partition] = OffsetRange(first, committed + 1)
        return ranges

    async def bounds_of(self, places: Collection[StreamPartition]) -> dict[StreamPartition, OffsetRange]:
        """Return offset ranges as `bounds` does, resuming paused partitions where necessary."""
        names = {stream for stream, _ in places}
        ranges = await self.bounds(names)
        paused = [where for where in places if where not in ranges and self._state.partition(*where).paused]

        async def resume(where: StreamPartition) -> None:
            # If the partition cannot be resumed, its offsets stay unknown.
            with suppress(MetadataError):
                await self._pausing.resumed(*where)

        await visit_all(resume, paused)
        return await self.bounds(names) if paused else ranges

    def local_high_watermark(self, where: StreamPartition) -> int | None:
        """Return the high watermark of this server's replica, even if it is paused."""
        partition = self._replicas.partition(*where)
        return None if partition is None else partition.replica_log.high_watermark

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
                "time: it cannot be reached; give an offset instead"
            )
            raise MetadataError(Reason.FAILED_PRECONDITION, text)
        if answer.refusal:
            raise MetadataError(Reason.INTERNAL, answer.refusal)
        return answer.offset

    async def _find_own(self, query: internal_pb2.OffsetQuery) -> internal_pb2.OffsetAnswer:
        partition = self._replicas.replica((decode_stream_id(query.stream_id), query.partition))
        if partition is None:
            return internal_pb2.OffsetAnswer(refusal="the leader of the partition has changed; try again")
        try:
            log = partition.log
            offset = await trio.to_thread.run_sync(log.reader.offset_at_or_after, query.time)
        except (OSError, LogError) as error:
            return internal_pb2.OffsetAnswer(refusal=f"{partition} cannot be searched by time: {error}")
        return internal_pb2.OffsetAnswer(offset=offset)


def leader_unavailable(outcome: str, stream: str, responses: LeaderResponses[Any]) -> MetadataError:
    """Return the error for a request that failed because a partition has no responding leader."""
    number, cause = responses.obstacle()
    where = f"partition {number} of stream {stream!r}"
    text = f"{outcome}: {where} cannot be asked, because {cause}; see `liftbridge cluster status`"
    return MetadataError(Reason.FAILED_PRECONDITION, text)
