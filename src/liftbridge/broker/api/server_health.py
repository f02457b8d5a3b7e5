"""Collects the problems of all servers and partitions, so that any server can report them.

Every server knows the leaders and ISRs from the metadata. But only a leader knows its offsets and why
it cannot store messages, only the controller knows what an election waits for, and only a server itself knows
which peers it cannot reach, so this information is requested over the control links. Servers of version 0.1
do not support these requests, and their state stays unknown.

Invariant: a response lists at most `MAX_LISTED` partition problems, the worst first. The count of failing
partitions is exact regardless.

Tests: tests/cli/clusters/test_cli_health.py.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import asdict

from liftbridge import __version__
from liftbridge.broker.api.blocked_elections import ELECTION_WAITS, blocked_elections
from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCause, metadata_problem
from liftbridge.broker.partitions.leadership.service import LeadershipService
from liftbridge.broker.partitions.maintenance.service import MaintenanceService
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.requests import NOTHING, Answer, NoResponse, PeerRequest, Question, answered
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_info.description import add_follower, add_partition, merge_followers
from liftbridge.broker.stream_info.settings import settings_in_effect
from liftbridge.broker.time_slices import in_slices
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.names import SILENT_CAUSE

HEALTH = PeerRequest("server.health", NOTHING, cluster_pb2.BrokerHealth)
DESCRIBE = PeerRequest(
    "streams.describe", cluster_pb2.DescribeStreamsRequest, cluster_pb2.DescribeStreamsResponse
)
# The maximum number of partition problems in a response.
MAX_LISTED = 1000
# How long other servers may take to respond.
RESPONSE_TIMEOUT = 2.0

# Problems that the requesting server can derive from its own copy of the metadata.
_OF_METADATA = (PartitionProblemCause.NO_LEADER, PartitionProblemCause.TOO_FEW_IN_SYNC)
# From this feature level on, servers know the requests that name no other level.
_REQUESTS_LEVEL = 4
_TOO_OLD = NoResponse("its version is too old", declined=True)


def write_problem(entry: cluster_pb2.Problem, problem: PartitionHealthProblem) -> None:
    entry.cause = problem.cause.value
    entry.reason = problem.reason
    entry.advice = problem.advice
    entry.stores = problem.stores
    entry.reads = problem.reads
    entry.since = problem.since_ns


def _add_unknown_offsets(
    response: cluster_pb2.DescribeStreamsResponse, stream: str, partition_id: int, reason: str, broker: str
) -> None:
    """Report that the offsets of a partition are unknown."""
    if len(response.problems) < MAX_LISTED:
        problem = cluster_pb2.Problem(cause=SILENT_CAUSE, reason=reason, broker=broker)
        response.problems.add(stream=stream, partition=partition_id, problem=problem)


class ClusterHealthCollector:
    """The collector of problems and partition descriptions from this server and all others."""

    def __init__(
        self, services: ServiceRegistry, stuck_groups: Callable[[], Iterable[cluster_pb2.StuckGroup]]
    ) -> None:
        self._stuck_groups = stuck_groups
        self._services = services
        self._access = services[AccessControlService]
        self._broker = services.data.server_id
        self._state = services[ClusterService].controller.state
        self._cluster = services[ClusterService].cluster
        self._requests = self._cluster.requests
        self._confirmer = services[PartitionService].confirmer
        self._replicas = services[PartitionService].replicas
        self._readiness = services[PartitionService].readiness
        self._standbys = services[LeadershipService].standbys
        self._eraser = services[MaintenanceService].eraser
        self._scrubber = services[MaintenanceService].scrubber
        self._requests.serve(HEALTH, self._own_health)
        self._requests.serve(DESCRIBE, self._describe_own)

    # -- this server

    async def _own_health(self, _: None) -> cluster_pb2.BrokerHealth:
        health = cluster_pb2.BrokerHealth(
            version=__version__,
            durability=self._services.config.streams.durability,
            notices=self._access.notices(),
            disk=self._services[StorageService].space.describe(),
        )
        health.notices.extend(self._readiness.zero_subject_warnings(self._state.streams.values()))
        health.notices.extend(self._standbys.notices())
        health.quotas.extend(self._services[QuotaService].reached())
        health.stuck_groups.extend(self._stuck_groups())
        progress = self._scrubber.progress
        health.stored_bytes = progress.stored
        health.checked_bytes = progress.checked
        for each in self._services.problems():
            health.problems.add(**asdict(each), broker=self._broker)
        if kept := self._replicas.remover.problem():
            health.problems.add(**asdict(kept), broker=self._broker, stores=True, reads=True)
        found = []
        async for partition in in_slices(self._replicas):
            problem = partition.worst_problem
            if problem is not None and problem.cause is PartitionProblemCause.TOO_FEW_IN_SYNC:
                # A hole in the leader's log may be what keeps the followers out of sync.
                problem = partition.replica_log.problems.flaw
            if problem is not None and problem.cause not in _OF_METADATA:
                works = problem.stores and problem.reads
                failing = partition.metadata.leader == self._broker and not works
                health.failing += failing
                found.append((not failing, partition, problem))
        found.sort(key=lambda each: each[0])
        health.partitions.extend(
            blocked_elections(self._cluster, self._broker, self._state.streams, MAX_LISTED)
        )
        for _rank, partition, problem in found[: MAX_LISTED - len(health.partitions)]:
            self._add_problem(health.partitions.add(), partition.stream.name, partition.metadata.id, problem)
        return health

    def _add_problem(
        self,
        entry: cluster_pb2.PartitionProblem,
        stream: str,
        partition_id: int,
        problem: PartitionHealthProblem,
    ) -> None:
        entry.stream = stream
        entry.partition = partition_id
        write_problem(entry.problem, problem)
        entry.problem.broker = self._broker

    async def _describe_own(
        self, request: cluster_pb2.DescribeStreamsRequest
    ) -> cluster_pb2.DescribeStreamsResponse:
        response = cluster_pb2.DescribeStreamsResponse()
        names = request.streams or list(self._state.streams)
        response.problems.extend(blocked_elections(self._cluster, self._broker, set(names), MAX_LISTED))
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
                    self._add_problem(response.problems.add(), name, metadata.id, problem)
            if entry.partitions:
                response.streams.append(entry)
        return response

    async def _unconfirmed(self, names: Iterable[str]) -> set[PartitionReplica]:
        """Return the partitions of some streams that this server leads, but that may have a successor."""
        led = [each for name in names for each in self._replicas.of_stream(name) if each.serves_as_leader]
        confirmed = set(await self._confirmer.confirm([each.replica_log for each in led if not each.cut_off]))
        return {each for each in led if each.replica_log not in confirmed}

    # -- all servers

    async def of_all(self) -> tuple[dict[str, cluster_pb2.BrokerHealth], dict[str, str]]:
        """Return the health reports by server id, and the reason for each server that did not respond.

        A fenced server that is still running is asked too, because only it knows why it takes no part. Its
        metadata may be stale, so its reports about partitions are left out.
        """
        alive = self._state.registry.alive
        fenced = [each for each in self._requests.linked() if each in self._state.brokers and not alive(each)]
        reports, silent = await self._ask_members(HEALTH, None, fenced)
        for broker in reports.keys() & fenced:
            reports[broker].ClearField("partitions")
            reports[broker].ClearField("failing")
            reports[broker].ClearField("stuck_groups")
        return reports, silent

    async def describe(
        self, request: cluster_pb2.DescribeStreamsRequest
    ) -> cluster_pb2.DescribeStreamsResponse:
        """Describe the partitions of the requested streams by querying all their leaders."""
        response = cluster_pb2.DescribeStreamsResponse()
        answers, silent = await self._ask_members(DESCRIBE, request)
        for each in answers.values():
            response.MergeFrom(each)
        merge_followers(response)
        explained = {
            (each.stream, each.partition)
            for each in response.problems
            if each.problem.cause == ELECTION_WAITS
        }
        for name in request.streams or list(self._state.streams):
            stream = self._state.streams.get(name)
            async for metadata in in_slices(() if stream is None else stream.partitions):
                if len(response.problems) >= MAX_LISTED or stream is None:
                    break
                if (name, metadata.id) in explained:
                    continue
                if not metadata.leader and (problem := metadata_problem(stream, metadata)) is not None:
                    self._add_problem(response.problems.add(), name, metadata.id, problem)
                elif reason := silent.get(metadata.leader):
                    reason = f"its leader {metadata.leader} does not answer {self._broker}: {reason}"
                    _add_unknown_offsets(response, name, metadata.id, reason, self._broker)
        return response

    async def _ask_members(
        self, kind: PeerRequest[Question, Answer], question: Question, fenced: Collection[str] = ()
    ) -> tuple[dict[str, Answer], dict[str, str]]:
        """Return the answers of this server, the live ones and `fenced`, and why some have not responded.

        A server whose version does not support the request appears in neither.
        """
        live = filter(self._state.registry.alive, self._state.brokers)
        responses = await self._ask(dict.fromkeys([self._broker, *live, *fenced]), kind, question)
        return answered(responses), {
            broker: each.reason
            for broker, each in responses.items()
            if isinstance(each, NoResponse) and each is not _TOO_OLD
        }

    async def ask_live(
        self,
        servers: Collection[str],
        kind: PeerRequest[Question, Answer],
        question: Question,
        level: int = _REQUESTS_LEVEL,
    ) -> dict[str, Answer | NoResponse]:
        """Ask those of `servers` that are alive, and return a response or a reason for every one.

        `level` is the feature level from which servers know the request.
        """
        live = [each for each in servers if each == self._broker or self._state.registry.alive(each)]
        responses = await self._ask(live, kind, question, level)
        return {each: responses.get(each, NoResponse("it sends no heartbeats")) for each in servers}

    async def _ask(
        self,
        servers: Collection[str],
        kind: PeerRequest[Question, Answer],
        question: Question,
        level: int = _REQUESTS_LEVEL,
    ) -> dict[str, Answer | NoResponse]:
        responses: dict[str, Answer | NoResponse] = {}
        for broker, each in (await self._requests.ask_all(servers, kind, question, RESPONSE_TIMEOUT)).items():
            # A server that knows the request declines only while it is starting or overloaded.
            record = self._state.brokers.get(broker)
            declined = isinstance(each, NoResponse) and each.declined
            is_old = declined and record is not None and record.feature_level < level
            responses[broker] = _TOO_OLD if is_old else each
        return responses
