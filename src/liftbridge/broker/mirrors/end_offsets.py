"""Queries the leaders of a mirror's partitions for their end offsets and copying progress.

Tests: tests/system/server/test_server_mirrors.py, tests/system/clustering/test_mirrored_clusters.py.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.ready_request import about_partitions
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.model import PartitionKey, StreamRecord
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.proto import internal_pb2
from liftbridge.protocol.conditions import StatusCondition

ENDS = PeerRequest("mirrors.ends", internal_pb2.AwaitPartitions, internal_pb2.MirrorEnds)
REQUEST_TIMEOUT = 2.0

PartitionEnd: TypeAlias = internal_pb2.MirrorEnds.End


class MirrorEndOffsetFetcher:
    """Both sides of the request for the end offsets of a mirror's partitions.

    `is_copied` returns whether a partition's copier is still running on this server.
    """

    def __init__(self, services: ServiceRegistry, is_copied: Callable[[PartitionKey], bool]) -> None:
        self._controller = services[ClusterService].controller
        self._requests = services[ClusterService].cluster.requests
        self._replicas = services[PartitionService].replicas
        self._is_copied = is_copied
        self._requests.serve(ENDS, self._answer)

    async def of(self, stream: StreamRecord) -> dict[int, PartitionEnd]:
        """Return the end offsets by partition, omitting paused partitions and leaders that do not respond."""
        numbers = range(len(stream.partitions))
        question = partial(about_partitions, self._controller.state, stream)
        responses = await self._requests.ask_leaders(
            stream.name, numbers, ENDS, question, REQUEST_TIMEOUT, retry=False
        )
        return {each.partition: each for answer in responses.answers for each in answer.ends}

    async def _answer(self, question: internal_pb2.AwaitPartitions) -> internal_pb2.MirrorEnds:
        """Return the end offsets of the requested partitions that this server leads and that are ready."""
        await self._controller.consensus.wait_applied(question.applied)
        stream_id = decode_stream_id(question.stream_id)
        answer = internal_pb2.MirrorEnds()
        stream = self._controller.state.stream_by_id(stream_id)
        stopped = stream is not None and stream.mirror is not None and stream.mirror.stopped
        for number in question.partitions:
            partition = self._replicas.replica((stream_id, number))
            if partition is None or partition.state is not ReplicaState.LEADING or not partition.established:
                continue
            progress = None if partition.leader_role is None else partition.leader_role.mirror
            if progress is not None and not (stopped and self._is_copied((stream_id, number))):
                problem = partition.worst_problem
                answer.ends.add(
                    partition=number,
                    leader_epoch=partition.metadata.leader_epoch,
                    next_offset=partition.log.next_offset,
                    committed=partition.replica_log.high_watermark + 1,
                    source_end=progress.source_end,
                    complete_ns=progress.complete_ns,
                    state_ns=progress.state_ns,
                    refused=problem is not None and problem.cause is StatusCondition.MIRROR_REFUSED,
                )
        return answer
