"""Handles `DescribeStreams` by asking all servers, because only a leader knows its offsets and its problems.

Invariant: a response lists at most `MAX_LISTED` partition problems.

Tests: tests/cli/clusters/test_cli_health.py.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.broker.cluster.live_servers import RESPONSE_TIMEOUT, ask_members
from liftbridge.broker.cluster.partition_sizes import DESCRIBE
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partition_health import metadata_problem
from liftbridge.broker.partitions.maintenance.service import MaintenanceService
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_info.description import add_follower, add_partition, merge_followers
from liftbridge.broker.stream_info.problems import MAX_LISTED, blocked_elections, partition_problem
from liftbridge.broker.stream_info.settings import settings_in_effect
from liftbridge.broker.time_slices import in_slices
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.conditions import StatusCondition


class StreamDescriber:
    """Both sides of the request: it describes the partitions of this server, and collects those of all."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._broker = services.data.server_id
        self._state = services[ClusterService].controller.state
        self._cluster = services[ClusterService].cluster
        self._confirmer = services[PartitionService].confirmer
        self._eraser = services[MaintenanceService].eraser
        self._replicas = services[PartitionService].replicas
        self._cluster.requests.serve(DESCRIBE, self._describe_own)

    async def describe(
        self, request: cluster_pb2.DescribeStreamsRequest
    ) -> cluster_pb2.DescribeStreamsResponse:
        """Describe the partitions of the requested streams by querying all their leaders."""
        request.streams[:] = list(dict.fromkeys(request.streams))
        response = cluster_pb2.DescribeStreamsResponse()
        answers, silent = await ask_members(self._cluster, DESCRIBE, request)
        for each in answers.values():
            response.MergeFrom(each)
        merge_followers(response)
        described = {(each.stream, number) for each in response.streams for number in each.partitions}
        causes = {(each.stream, each.partition): each.problem.cause for each in response.problems}
        listed = {name for name, _ in (*described, *causes)}
        for name in request.streams or list(self._state.streams):
            if (stream := self._state.streams.get(name)) is None:
                continue
            async for metadata in in_slices(stream.partitions):
                if len(response.problems) >= MAX_LISTED and name in listed:
                    break  # a stream without any entry would seem not to exist
                listed.add(name)
                key, leader = (name, metadata.id), metadata.leader
                if causes.get(key) == StatusCondition.ELECTION_WAITS.label:
                    continue
                if not leader and (problem := metadata_problem(stream, metadata)) is not None:
                    response.problems.append(partition_problem(name, metadata.id, problem, self._broker))
                elif reason := silent.get(leader):
                    reason = f"its leader {leader} does not answer {self._broker}: {reason}"
                    _add_unknown_offsets(response, name, metadata.id, reason, self._broker)
                elif key not in described and key not in causes:
                    reason = "no server leads it yet"
                    _add_unknown_offsets(response, name, metadata.id, reason, self._broker)
        return response

    async def _describe_own(
        self, request: cluster_pb2.DescribeStreamsRequest
    ) -> cluster_pb2.DescribeStreamsResponse:
        response = cluster_pb2.DescribeStreamsResponse()
        names = request.streams or list(self._state.streams)
        response.problems.extend(blocked_elections(self._cluster, self._broker, set(names)))
        doubtful = await self._unconfirmed(names)
        for name in names:
            stream = self._state.streams.get(name)
            if stream is None:
                continue
            entry = cluster_pb2.StreamDescription(stream=name, stream_id=str(stream.stream_id))
            async for metadata in in_slices(stream.partitions):
                partition = self._replicas.partition(name, metadata.id)
                if partition is None:
                    continue
                if metadata.leader != self._broker:
                    add_follower(response, partition)
                    continue
                if partition in doubtful:
                    if len(response.problems) < MAX_LISTED:
                        reason = f"{self._broker} cannot confirm that it still leads the partition"
                        _add_unknown_offsets(response, name, metadata.id, reason, self._broker)
                    continue
                if not entry.partitions:
                    entry.settings.CopyFrom(settings_in_effect(stream, partition.settings))
                # Read the oldest message only if the request names its streams. Doing so for every partition
                # on the server would take too long.
                await add_partition(
                    entry,
                    partition,
                    reads=bool(request.streams) and not request.omit_oldest_time,
                    is_erasing=self._eraser.is_pending(partition),
                )
                if (problem := partition.worst_problem) is not None and len(response.problems) < MAX_LISTED:
                    response.problems.append(partition_problem(name, metadata.id, problem, self._broker))
            if entry.partitions:
                response.streams.append(entry)
        return response

    async def _unconfirmed(self, names: Iterable[str]) -> set[PartitionReplica]:
        """Return the partitions of some streams that this server leads, but that may have a successor."""
        led = [each for name in names for each in self._replicas.of_stream(name) if each.serves_as_leader]
        logs = [each.replica_log for each in led if not each.cut_off]
        # Without followers or a controller, no proof arrives, but the asking server needs an answer.
        confirmed = set(await self._confirmer.confirm(logs, at_most=RESPONSE_TIMEOUT / 2))
        return {each for each in led if each.replica_log not in confirmed}


def _add_unknown_offsets(
    response: cluster_pb2.DescribeStreamsResponse, stream: str, partition_id: int, reason: str, broker: str
) -> None:
    """Report that the offsets of a partition are unknown."""
    problem = cluster_pb2.Problem(cause=StatusCondition.SILENT.label, reason=reason, broker=broker)
    response.problems.add(stream=stream, partition=partition_id, problem=problem)
