"""The service that moves leaderships to and from this server, and prepares its followers for an election.

Tests: tests/virtual/test_virtual_leadership_transfer.py, tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial

from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.partitions.intake.standby_coordinator import StandbyCoordinator
from liftbridge.broker.partitions.leadership.cut_off import mark_cut_off
from liftbridge.broker.partitions.leadership.leadership_transfer import LeadershipTransfer
from liftbridge.broker.partitions.leadership.successor_choice import SuccessorChooser
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.replication.service import ReplicationService
from liftbridge.broker.services import BaseServerService, ServiceRegistry
from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation
from liftbridge.core.metadata.stalled import LeaderStall
from liftbridge.util.containment import retrying
from liftbridge.util.prometheus import MetricFamilies


class LeadershipService(BaseServerService):
    """The service for changes of the partitions' leaders.

    Attributes:
        standbys: keeps the buffers of standbys aligned with their leaders.
        transfer: moves leaderships to other servers.
    """

    def __init__(self, services: ServiceRegistry) -> None:
        controller = services[ClusterService].controller
        self._replication = replication = services[ReplicationService]
        replicator = replication.replicator
        partitions = services[PartitionService]
        self._cluster = cluster = services[ClusterService].cluster
        self._replicas = replicas = partitions.replicas
        self._health = services[HealthService]
        self.standbys = StandbyCoordinator(
            services[ClusterService],
            services[ConnectionService].streams,
            partitions.held_messages,
            replicas,
            partitions.intakes,
            partitions.restorer,
        )
        self.transfer = LeadershipTransfer(
            controller,
            replicas,
            self.standbys,
            replicator.led,
            partitions.held_messages,
            partitions.publisher,
            partitions.copier,
            services[ConnectionService].streams,
            cluster.requests,
            SuccessorChooser(cluster, replicas, replication.repairer),
        )

    async def start(self) -> None:
        self.tasks.start_soon(retrying, "standby", self.standbys.run)
        self.tasks.start_soon(retrying, "repair", self.transfer.pass_on_incomplete)
        self.tasks.start_soon(
            retrying, "cut_off", partial(mark_cut_off, self._replicas, self._cluster, self._health)
        )

    # -- `LocalPartitions` (`cluster/local_partitions.py`)

    def positions(self, replicas: Collection[PartitionKey]) -> Mapping[PartitionKey, LogEndPosition]:
        return self._replicas.positions(replicas)

    async def change_leaders(self, operation: ChangeLeadersOperation) -> None:
        await self.transfer.change_leaders(operation)

    def stalled_leaders(self) -> Mapping[PartitionKey, LeaderStall]:
        return self._replication.stalled_leaders.stalled

    def are_proven_complete(self) -> bool:
        return self._replicas.proven

    def write_counters(self) -> tuple[int, int]:
        return self._replicas.counts.messages_received, self._replication.replicator.other_appends

    # -- monitoring

    def add_metrics(self, metrics: MetricFamilies) -> None:
        text = "Followers that listen on NATS, and hold all plain messages that their log lacks."
        metrics.gauge("standby_partitions", text, self.standbys.complete_count)
        metrics.gauge("standby_bytes", "Memory in use for those messages.", self.standbys.intakes.memory.used)
