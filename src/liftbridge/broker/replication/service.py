"""The service that copies messages between servers: to followers, and to damaged logs.

It starts before the partitions, which register their replicas with it.

Tests: tests/system/clustering/test_cluster.py, tests/broker/obs/test_obs_endpoint.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.replication.producer_transfer import SAVED_PRODUCERS, answer_producers, ask_producers
from liftbridge.broker.replication.range_comparison import ReplicaRangeComparator, Spend
from liftbridge.broker.replication.range_transfer import READ_RANGE, LogRepairRequestHandler
from liftbridge.broker.replication.repairer import FINDERS, DamagedLogRepairer
from liftbridge.broker.replication.replica import PartitionReplica
from liftbridge.broker.replication.replicator import PartitionReplicator
from liftbridge.broker.replication.stalled_leaders import StalledLeaderDetector
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.core.metadata.broker_operations import BrokerOperation
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.state import Outcome
from liftbridge.util.containment import retrying
from liftbridge.util.prometheus import MetricFamilies


class ReplicationService(BaseServerService):
    """The service that owns the replicator, log repair and stalled-leader detection."""

    def __init__(self, services: ServiceRegistry) -> None:
        config = services.config.clustering
        cluster_service = services[ClusterService]
        cluster = cluster_service.cluster
        self._cluster_service = cluster_service
        self.replicator = PartitionReplicator(
            cluster_service.controller,
            cluster.peers,
            cluster.lease,
            cluster.broker_epoch,
            partial(ask_producers, cluster.requests),
            max_lag=config.replica_max_lag_time / 1e9,
            max_unlinked=cluster.timeouts.broken_link,
            max_idle=config.replica_max_idle_wait / 1e9,
            fill_rate=config.replica_fill_max_rate,
        )
        self.repairer = DamagedLogRepairer(cluster.requests, cluster_service.controller)
        self.stalled_leaders = StalledLeaderDetector(
            self.replicator.fetchers,
            self._eligible,
            fetch_timeout=config.replica_fetch_timeout / 1e9,
            leader_timeout=config.replica_max_leader_timeout / 1e9,
        )

    def on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        """Handle a change of a server, after the partitions have been notified of the operation."""
        if isinstance(operation, BrokerOperation):
            self.replicator.update_brokers()
            self.repairer.retry()  # a server that returns may have what a damaged log lacks

    async def start(self) -> None:
        await self.tasks.start(self.repairer.run)
        await self.tasks.start(self.replicator.run)
        self.tasks.start_soon(retrying, "replication", self.stalled_leaders.run)

    def _eligible(self) -> set[PartitionKey] | None:
        cluster = self._cluster_service.cluster
        controller = self._cluster_service.controller
        if not (cluster.is_running and cluster.heartbeats.active):
            return None
        return {
            (stream.stream_id, partition.id)
            for stream in controller.state.streams.values()
            for partition in stream.partitions
            if controller.broker in partition.elr
        }

    def use(
        self, find: Callable[[PartitionKey], PartitionReplica | None], spend: Spend
    ) -> ReplicaRangeComparator:
        """Start serving other servers' requests to read and compare ranges. Returns the comparator.

        Args:
            find: returns the local replica of a partition, or None.
            spend: a rate limiter that is called with the number of bytes read for a comparison, and may
                block.
        """
        requests = self._cluster_service.cluster.requests
        damaged = partial(self.repairer.report, finder="replica")
        requests.serve(READ_RANGE, LogRepairRequestHandler(find, damaged).answer)
        requests.serve(SAVED_PRODUCERS, partial(answer_producers, find))
        return ReplicaRangeComparator(requests, find, spend, damaged)

    def problems(self) -> Iterable[ServerProblem]:
        return self.replicator.truncations.problems()

    def add_metrics(self, metrics: MetricFamilies) -> None:
        self.replicator.truncations.add_metrics(metrics)
        repairer = self.repairer
        text = "Damaged ranges of offsets that were found in logs, by the part that found them."
        damage = metrics.counter("log_damage_found_total", text)
        for finder in FINDERS:
            damage.add(repairer.damage_by_finder[finder], by=finder)
        text = "Damaged ranges that were repaired from other replicas."
        metrics.counter("log_repairs_total", text, repairer.repaired_ranges)
        metrics.counter(
            "log_repaired_offsets_total", "Offsets that were repaired.", repairer.repaired_offsets
        )
        text = "Offsets that are known to be damaged in the logs of this server."
        metrics.gauge("log_damaged_offsets", text, repairer.damaged_offsets)
