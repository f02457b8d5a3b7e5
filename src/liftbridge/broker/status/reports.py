"""Collects the problems of all servers and partitions, so that any server can report them.

Every server knows the leaders and ISRs from the metadata. But only a leader knows why it cannot store
messages, only the controller knows what an election waits for, and only a server itself knows which peers it
cannot reach, so this information is requested over the control links.

Invariant: a response lists at most `MAX_LISTED` partition problems, the worst first. The count of failing
partitions is exact regardless.

Tests: tests/cli/clusters/test_cli_health.py.
"""

from __future__ import annotations

import time

from liftbridge import __version__
from liftbridge.broker.cluster.bootstrap import is_in_use, missing_peers
from liftbridge.broker.cluster.live_servers import ask_members
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.groups.stuck import StuckGroupDetector
from liftbridge.broker.partitions.leadership.service import LeadershipService
from liftbridge.broker.partitions.maintenance.service import MaintenanceService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.requests import NOTHING, PeerRequest
from liftbridge.broker.services import ServerProblem, ServiceRegistry
from liftbridge.broker.status.unattended import UnattendedWorkCollector
from liftbridge.broker.stream_info.problems import MAX_LISTED, blocked_elections, partition_problem
from liftbridge.broker.time_slices import in_slices
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.conditions import StatusCondition

HEALTH = PeerRequest("server.health", NOTHING, cluster_pb2.BrokerHealth)

# Problems that the requesting server can derive from its own copy of the metadata.
_OF_METADATA = (StatusCondition.NO_LEADER, StatusCondition.TOO_FEW_IN_SYNC)


class HealthReportCollector:
    """The collector of the problems of this server and all others."""

    def __init__(
        self, services: ServiceRegistry, stuck_groups: StuckGroupDetector, unattended: UnattendedWorkCollector
    ) -> None:
        self.unattended = unattended
        self._stuck_groups = stuck_groups
        self._services = services
        self._broker = services.data.server_id
        self._state = services[ClusterService].controller.state
        self._cluster = services[ClusterService].cluster
        self._requests = self._cluster.requests
        self._replicas = services[PartitionService].replicas
        self._readiness = services[PartitionService].readiness
        self._standbys = services[LeadershipService].standbys
        self._scrubber = services[MaintenanceService].scrubber
        self._requests.serve(HEALTH, self._own_health)

    # -- this server

    async def _own_health(self, _: None) -> cluster_pb2.BrokerHealth:
        health = cluster_pb2.BrokerHealth(
            version=__version__,
            disk=self._services[StorageService].space.describe(),
        )
        health.notices.extend(self._readiness.subject_notices(self._state.streams.values()))
        health.notices.extend(self._services[ConnectionService].notices())
        health.notices.extend(self._cluster.notices())
        health.notices.extend(self._standbys.notices())
        health.quotas.extend(self._services[QuotaService].reached())
        health.stuck_groups.extend(self._stuck_groups.describe())
        progress = self._scrubber.progress
        health.stored_bytes = progress.stored
        health.checked_bytes = progress.checked
        for each in self._services.problems():
            health.problems.append(self._encode(each))
        peers = self._services.config.clustering.raft_bootstrap_peers
        for each in missing_peers(peers, self._state.brokers, self._services.data.cluster_id):
            if is_in_use(self._state.streams.values(), time.time_ns()):
                health.notices.append(str(each))
            else:
                health.problems.append(self._encode(each))
        if kept := self._replicas.remover.problem():
            health.problems.append(self._encode(kept, works=True))
        found = []
        async for partition in in_slices(self._replicas):
            problem = partition.worst_problem
            if problem is not None and problem.cause is StatusCondition.TOO_FEW_IN_SYNC:
                # A hole in the leader's log may be what keeps the followers out of sync.
                problem = partition.replica_log.problems.flaw
            if problem is not None and problem.cause not in _OF_METADATA:
                works = problem.stores and problem.reads
                failing = partition.metadata.leader == self._broker and not works
                health.failing += failing
                found.append((not failing, partition, problem))
        found.sort(key=lambda each: each[0])
        health.partitions.extend(blocked_elections(self._cluster, self._broker, self._state.streams))
        for _rank, partition, problem in found[: MAX_LISTED - len(health.partitions)]:
            health.partitions.append(
                partition_problem(partition.stream.name, partition.metadata.id, problem, self._broker)
            )
        return health

    def _encode(self, problem: ServerProblem, *, works: bool = False) -> cluster_pb2.Problem:
        fields = vars(problem) | {"cause": problem.cause.label}
        return cluster_pb2.Problem(**fields, broker=self._broker, stores=works, reads=works)

    # -- all servers

    async def of_all(self) -> tuple[dict[str, cluster_pb2.BrokerHealth], dict[str, str]]:
        """Return the health reports by server id, and the reason for each server that did not respond.

        A server that is down but still connected is asked too, because only it knows why it takes no part.
        Its metadata may be stale, so its reports about partitions are left out.
        """
        alive = self._state.registry.alive
        down = [each for each in self._requests.linked() if each in self._state.brokers and not alive(each)]
        reports, silent = await ask_members(self._cluster, HEALTH, None, down)
        for broker in reports.keys() & down:
            reports[broker].ClearField("partitions")
            reports[broker].ClearField("failing")
            reports[broker].ClearField("stuck_groups")
        return reports, silent
