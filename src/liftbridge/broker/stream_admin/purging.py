"""Purges the oldest messages of a stream.

An operator can call any server. That server first asks the partition leaders up to which offset messages can
be removed. It then commits one metadata operation with these offsets, which every replica applies, including
replicas that were down at the time.

Invariants:
- A purge removes only messages that were committed when it was requested.
- A purge never splits an append.
- Either all partitions of a request are purged or none.
- When a call returns, no replica delivers the messages any more (`partitions/reading/erasure_guard.py`),
  unless the response has a warning about its leader.

Tests: tests/system/server/test_server_stream_changes.py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.reading.key_reads import start_of_append
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_admin.editing import LEADER_TIMEOUT
from liftbridge.broker.stream_info.offsets import leader_unavailable
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.core.metadata.pausing import chosen_partitions
from liftbridge.core.metadata.stream_operations import PartitionPurgePoint, PurgeStreamOperation
from liftbridge.core.metadata.validation import check_purge_stream
from liftbridge.log import LogClosedError, LogError
from liftbridge.proto import cluster_pb2, internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason
from liftbridge.util.quantities import INT64_MAX

PLAN_PURGE = PeerRequest("streams.plan_purge", internal_pb2.PurgeQuestion, internal_pb2.PurgeAnswer)


@dataclass(frozen=True, slots=True)
class _PurgeLimits:
    """The exclusive upper bound of a purge in each partition: an offset or, with `by_time`, a timestamp."""

    by_partition: Mapping[int, int]
    by_time: bool


class StreamPurger:
    """The handler of `PurgeStream`. It raises MetadataError, with the code INTERNAL without a controller."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._controller = services[ClusterService].controller
        self._requests = services[ClusterService].cluster.requests
        self._replicas = services[PartitionService].replicas
        self._pausing = services[PartitionService].pausing
        self._guard = services[PartitionService].erasure_guard
        self._requests.serve(PLAN_PURGE, self._answer_plan)

    async def purge(self, request: cluster_pb2.PurgeStreamRequest) -> cluster_pb2.PurgeStreamResponse:
        """Remove the oldest messages of partitions, and return the result for each partition."""
        check_purge_stream(request.stream)
        await self._controller.refresh()
        state = self._controller.state
        stream = state.stream(request.stream)
        limits = _limits_of(request, chosen_partitions(stream, request.partitions))
        positions = await self._plan(stream, limits)
        for position in positions:
            if position.error:
                where = f"partition {position.partition} of stream {stream.name!r}"
                raise MetadataError(
                    Reason.INTERNAL,
                    f"nothing was removed: {where} cannot be searched: {position.error}",
                )
        purges = tuple(
            PartitionPurgePoint(position.partition, position.before, position.leader_epoch)
            for position in positions
            if position.before > position.first
        )
        response = cluster_pb2.PurgeStreamResponse()
        if purges and not request.dry_run:
            changed = await self._controller.propose(
                PurgeStreamOperation(stream.name, stream.stream_id, purges)
            )
            assert isinstance(changed, StreamRecord), changed
            numbers = [purge.partition for purge in purges]
            response.warnings.extend(await self._guard.wait_hidden(changed, numbers))
        for position in positions:
            response.partitions.add(
                partition=position.partition, first=position.before, removed=position.before - position.first
            )
        return response

    async def _plan(self, stream: StreamRecord, limits: _PurgeLimits) -> Sequence[internal_pb2.PurgePosition]:
        """Ask the leaders up to which offset each partition can be purged. Paused partitions are resumed."""
        state = self._controller.state
        responses = await self._requests.ask_leaders(
            stream.name,
            limits.by_partition,
            PLAN_PURGE,
            lambda numbers: internal_pb2.PurgeQuestion(
                stream_id=stream.stream_id.bytes,
                partitions=numbers,
                limits=[limits.by_partition[number] for number in numbers],
                by_time=limits.by_time,
                applied=state.applied_index,
            ),
            LEADER_TIMEOUT,
            is_final=lambda numbers, answer: len(answer.partitions) == len(numbers),
            prepare=partial(self._pausing.resume_paused, stream.name),
        )
        if responses.pending:
            raise leader_unavailable("nothing was removed", stream.name, responses)
        positions = (position for answer in responses.answers for position in answer.partitions)
        return sorted(positions, key=lambda position: position.partition)

    async def _answer_plan(self, question: internal_pb2.PurgeQuestion) -> internal_pb2.PurgeAnswer:
        """Report the purge limits of locally led partitions."""
        await self._controller.consensus.wait_applied(question.applied)
        stream_id = decode_stream_id(question.stream_id)
        answer = internal_pb2.PurgeAnswer()
        for partition_id, limit in zip(question.partitions, question.limits, strict=True):
            partition = await self._replicas.ready_leader(stream_id, partition_id)
            if partition is None or partition.state is not ReplicaState.LEADING or not partition.established:
                continue  # the sender retries
            epoch = partition.metadata.leader_epoch
            committed = partition.replica_log.high_watermark + 1
            try:
                if question.by_time:
                    limit = await trio.to_thread.run_sync(partition.log.reader.offset_at_or_after, limit)
                first = partition.replica_log.start_offset
                if partition.settings.log.keyed and first < limit < committed:
                    limit = await trio.to_thread.run_sync(start_of_append, partition.log, limit, first)
            except LogClosedError:
                continue
            except (OSError, LogError) as error:
                answer.partitions.add(partition=partition_id, error=str(error))
                continue
            before = max(first, min(limit, committed))
            answer.partitions.add(partition=partition_id, first=first, before=before, leader_epoch=epoch)
        return answer


def _limits_of(request: cluster_pb2.PurgeStreamRequest, partition_ids: Sequence[int]) -> _PurgeLimits:
    """Return the limits that a purge request specifies. Raises MetadataError INVALID_ARGUMENT."""
    kind = request.WhichOneof("until")
    if bool(kind) == bool(request.before_offsets) or (kind == "everything" and not request.everything):
        raise invalid("specify exactly one of before_offset, before_time, everything and before_offsets")
    if request.before_offsets:
        if len(request.before_offsets) != len(request.partitions):
            raise invalid(
                f"there are {len(request.before_offsets)} offsets for {len(request.partitions)} partitions; "
                "name one for each"
            )
        limits = dict(zip(request.partitions, request.before_offsets, strict=True))
        if len(limits) != len(request.partitions):
            raise invalid("a partition is named twice")
    else:
        limit = {"before_offset": request.before_offset, "before_time": request.before_time}
        limits = dict.fromkeys(partition_ids, limit.get(kind or "", INT64_MAX))
    if kind != "before_time" and min(limits.values()) < 0:
        raise invalid(f"an offset cannot be negative, got {min(limits.values())}")
    return _PurgeLimits(limits, by_time=kind == "before_time")
