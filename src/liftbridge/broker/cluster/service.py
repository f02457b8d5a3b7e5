"""The service that loads the cluster's metadata and makes this server a member.

Startup has two steps. `start` loads the metadata, which the server needs to open its partitions, and
returns only when the minimum feature level is in effect (`minimum_level.py`). `join` makes the server a
member later, once it is able to respond to the other servers.

Tests: tests/system/clustering/test_cluster.py, tests/virtual/test_virtual_leadership_transfer.py.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.cluster.health.nats_paths import NatsRouteMonitor
from liftbridge.broker.cluster.local_partitions import LocalPartitions
from liftbridge.broker.cluster.nats_spread import NatsSpreader
from liftbridge.broker.cluster.stop_wait import SafeShutdownWaiter
from liftbridge.broker.cluster.upgrade import UpgradeManager
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.peers import HandshakeError
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.core.metadata.health import HealthEvent
from liftbridge.core.metadata.partition_problems import PartitionProblem, count_problems
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.containment import retrying
from liftbridge.util.prometheus import MetricFamilies


class ClusterService(BaseServerService):
    """The service that owns the cluster membership and the metadata controller.

    Attributes:
        cluster: this server's membership.
        stop_wait: delays a shutdown until the cluster can tolerate it.
        upgrade: finishes or holds an upgrade.
    """

    controller: MetadataController
    stop_wait: SafeShutdownWaiter
    upgrade: UpgradeManager
    _is_open = False

    def __init__(self, services: ServiceRegistry) -> None:
        self._config = services.config
        self._data = services.data
        connections = services[ConnectionService]
        self.cluster = cluster = ClusterMember(services)
        connections.rpc.add([cluster.peers.service], starting=True)
        self.nats_paths = NatsRouteMonitor(
            cluster.requests,
            connections.publishes,
            connections.streams,
            connections.streams.inboxes,
            connections.gaps,
            cluster.timeouts.transfer_response,
        )
        self._spreader = NatsSpreader(cluster, (connections.streams, connections.acks, connections.publishes))

    async def start(self) -> None:
        """Find the cluster of this server, or create one, and open its metadata. Waits without a time limit.

        Raises BootstrapError, ControllerStartError.
        """
        cluster = self.cluster
        self.controller = await cluster.open()
        self.stop_wait = SafeShutdownWaiter(cluster, self.controller)
        delay = self._config.clustering.upgrade_finish_delay / 1e9
        self.upgrade = UpgradeManager(self.controller, self._data, cluster.requests, delay)
        self._is_open = True
        await self.upgrade.open()
        await cluster.wait_minimum_level()

    async def join(self, partitions: LocalPartitions, storage: StorageService) -> None:
        """Start participating in the cluster. Returns when the other servers can connect to this one."""
        if storage.space.low:
            self.cluster.health.transition(HealthEvent.BECOME_UNFIT)
        await self.tasks.start(partial(self.cluster.run, partitions, power_lost=storage.power_lost))
        self.tasks.start_soon(self.nats_paths.run)
        self.tasks.start_soon(retrying, "nats", self._spreader.run)
        self.tasks.start_soon(self._run_upgrade)

    async def _run_upgrade(self) -> None:
        await (
            self.cluster.heartbeats.wait_active()
        )  # the metadata may be outdated until this server is active
        await self.upgrade.run()

    async def stop(self) -> None:
        await self.cluster.issue_last_revision()

    async def close(self) -> None:
        if self._is_open:
            await self.controller.close()

    @property
    def wait(self) -> str:
        reason = self.cluster.wait_reason
        return f"waiting for the cluster: {reason}" if reason else ""

    def problems(self) -> Iterable[ServerProblem]:
        for reason in self.nats_paths.broken.values():
            text = f"{reason}, so messages that programs publish there are lost"
            yield ServerProblem(StatusCondition.NATS_PATH, text)
        mismatches = self.cluster.mismatches
        for broker, mismatch in mismatches.items():
            text = f"there is no link to {broker}: {mismatch}"
            yield ServerProblem(StatusCondition.LINK_REFUSED, text, peer=broker)
        for broker, failure in self.cluster.unreachable.items():
            if broker in mismatches:
                continue
            text = f"{broker} cannot be reached: {failure}"
            advice = (
                f"set `host` and `port` of {broker} to an address that other servers can connect to; if only "
                "clients can, also set `clustering.host`"
            )
            if isinstance(failure, HandshakeError) and failure.is_mismatch:
                advice = ""  # the address works, and the error has the remedy
            elif (relay := self.cluster.detours.relay_for(broker)) is not None:
                advice = (
                    f"check the network between this server and {broker}, which {relay} does reach; until "
                    f"then calls go through {relay}, but replication does not"
                )
            yield ServerProblem(StatusCondition.UNREACHABLE, text, advice, peer=broker)

    def add_metrics(self, metrics: MetricFamilies) -> None:
        if not self._is_open:
            return
        controller = self.controller
        state = self.controller.state
        for name, text, value in (
            ("metadata_applied_index", "Index of the newest operation applied.", state.applied_index),
            ("metadata_term", "Current Raft term.", controller.consensus.core.term),
            ("metadata_leader", "1 when this server is the controller.", controller.is_leader),
            ("metadata_failed", "1 when no metadata can be changed.", bool(controller.failure)),
            ("streams", "Streams.", len(state.streams)),
            ("consumer_groups", "Consumer groups.", len(state.groups)),
        ):
            metrics.gauge(name, text, value)
        text = "Partitions of the cluster that have problems or are being moved, by kind."
        by_problem = metrics.gauge("cluster_partitions", text)
        counted = count_problems(state.streams.values())
        for problem in PartitionProblem:
            by_problem.add(counted[problem], trouble=problem.name.lower())
        text = "Partitions that got a leader which may lack committed messages."
        unclean = self.cluster.sessions.unclean_elections if self.cluster.is_running else 0
        metrics.counter("unclean_elections_total", text, unclean)
        text = "Servers whose NATS server does not deliver to this server's NATS server."
        metrics.gauge("nats_broken_paths", text, len(self.nats_paths.broken))
