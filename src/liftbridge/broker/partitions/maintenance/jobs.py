"""The maintenance in which the replicas themselves take part.

The task of a replica registers it here when its role begins, and waits for its jobs before it closes or
replaces the log. These objects therefore exist before the replicas do. `service.py` runs them.
"""

from __future__ import annotations

from liftbridge.broker.cluster.health.down_servers import PeerWatchService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.partitions.maintenance.cleaner import LogCleaner
from liftbridge.broker.partitions.maintenance.eraser import LogEraser
from liftbridge.broker.partitions.maintenance.key_expiry import KeyExpirer
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.log import DiskBandwidthThrottle


class MaintenanceJobs:
    """The cleaner, the eraser and the expirer of a server. The first two share one rate limit."""

    def __init__(self, services: ServiceRegistry) -> None:
        config = services.config.streams
        storage = services[StorageService]
        self._controller = services[ClusterService].controller
        self._clocks = clocks = services[PeerWatchService].clocks
        throttle = DiskBandwidthThrottle(config.cleaner_max_rate)
        self.eraser = LogEraser(throttle, self._controller.wait_current)
        self.cleaner = LogCleaner(
            workers=config.cleaner_workers,
            compactions=config.compact_max_goroutines,
            throttle=throttle,
            wait_current=self._wait_current,
            clock=storage.clock.now,
            clock_lead=lambda: clocks.lead_ns,
        )
        corrector = storage.log_resources.clock
        self.expirer = KeyExpirer(
            clocks, storage.clock.now, corrector, self.cleaner.clean_soon, self._is_only_server
        )
        corrector.confirmed_time = self.expirer.confirmed_time

    def add(self, partition: PartitionReplica) -> None:
        """Register a replica whose role has begun."""
        self.eraser.add(partition)
        self.expirer.add(partition)
        self.cleaner.add(partition)

    async def _wait_current(self) -> None:
        """Wait until the metadata is current, and this server's clock has been compared with the others."""
        await self._controller.wait_current()
        if not self._clocks.compared:
            await self._clocks.wait_checked()

    def _is_only_server(self) -> bool:
        brokers = list(self._controller.state.brokers.values())  # worker threads call this too
        return sum(broker.state is not BrokerState.REMOVED for broker in brokers) < 2
