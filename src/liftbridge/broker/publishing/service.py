"""The service that supervises this server's lanes. A graceful shutdown gives them a moment to drain.

Tests: tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.admission import AdmissionQueue
from liftbridge.broker.publishing.producers import ProducerLookup
from liftbridge.broker.publishing.supervisor import LaneSupervisor
from liftbridge.broker.services import BaseServerService, ServiceRegistry
from liftbridge.util.containment import retrying
from liftbridge.util.prometheus import MetricFamilies

DRAIN_TIMEOUT = 1.0


class PublishService(BaseServerService):
    """The service behind the publish RPCs."""

    supervisor: LaneSupervisor

    def __init__(self, services: ServiceRegistry) -> None:
        cluster = services[ClusterService].cluster
        partitions = services[PartitionService]
        self._services = services
        self._lanes = partitions.publisher.router.lanes
        self._lanes.batches_linger = services.config.batch.max_time > 0
        self.timeout = cluster.timeouts.publish_response
        self.admission = AdmissionQueue(self._lanes.shares, services.config.limits.inflight_max_bytes)
        state = services[ClusterService].controller.state
        self.producers = ProducerLookup(state, partitions, cluster.requests, self.timeout)

    async def start(self) -> None:
        self._lanes.budget = self._services[ConnectionService].rpc.budget
        self.supervisor = LaneSupervisor(self._services, self.tasks)
        self.tasks.start_soon(retrying, "publish", self.supervisor.run)

    async def stop(self) -> None:
        await self.supervisor.drain(DRAIN_TIMEOUT)

    def add_metrics(self, metrics: MetricFamilies) -> None:
        text = "Publish calls that wait because a partition has as many messages in flight as it can ack."
        metrics.gauge("publish_calls_waiting", text, self.admission.waiting_calls)
        text = "Messages that this server has resent because their leader or the link to it has failed."
        metrics.counter("messages_resent_total", text, self._lanes.resent)
