"""The service that maintains the logs of this server's replicas in the background.

It stops before the replicas do, so that closing a log does not have to wait for a long compaction.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

import trio

from liftbridge.broker.cluster.health.down_servers import PeerWatchService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.partitions.maintenance.deletion_agreement import DeletionCoordinator
from liftbridge.broker.partitions.maintenance.file_guard import LogFileGuard
from liftbridge.broker.partitions.maintenance.scrubber import LogScrubber
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.periodic import next_check
from liftbridge.broker.replication.service import ReplicationService
from liftbridge.broker.replication.value_comparison import CurrentValueComparator
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.log import DiskBandwidthThrottle
from liftbridge.log.deduplication import limit_producers
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.containment import retrying, run_contained
from liftbridge.util.prometheus import MetricFamilies

# How often the producer tables are fitted into their budget.
PRODUCERS_INTERVAL = 5.0
# How often to check whether logs must be synced so that their files can be closed.
OPEN_FILES_POLL_INTERVAL = 1.0


class MaintenanceService(BaseServerService):
    """The service for retention, compaction, expiry, erasure and the scrub."""

    def __init__(self, services: ServiceRegistry) -> None:
        config = services.config.streams
        jobs = services[PartitionService].jobs
        self.cleaner = jobs.cleaner
        self.eraser = jobs.eraser
        self._expirer = jobs.expirer
        self._replicas = replicas = services[PartitionService].replicas
        self._storage = services[StorageService]
        self._cluster = services[ClusterService].cluster
        self._clocks = services[PeerWatchService].clocks
        self._producers_max_bytes = config.producers_max_bytes
        self._deletions = DeletionCoordinator(
            services[ClusterService].controller,
            self._cluster.requests,
            replicas.replica,
            self.cleaner.compact_below,
            self._storage.clock.now,
            self._clocks,
        )
        self._scrub_rate = DiskBandwidthThrottle(config.scrub_rate)
        self.scrubber = LogScrubber(
            replicas,
            services[ReplicationService].use(replicas.replica, self._scrub_rate.take),
            CurrentValueComparator(self._cluster.requests, replicas.replica),
            self._scrub_rate,
            interval=config.scrub_interval / 1e9,
        )

    async def start(self) -> None:
        with self._storage.flusher.progress.counting():  # a flush waits while these sync the same log
            await self.tasks.start(self.cleaner.run, self._replicas.runner, self._deletions)
            self.tasks.start_soon(retrying, "erasure", self.eraser.run)
        self.tasks.start_soon(retrying, "open_files", self._maintain_open_files)
        self.tasks.start_soon(retrying, "expiry", self._expirer.run)
        self.tasks.start_soon(retrying, "expiry", self._limit_producers)
        self.tasks.start_soon(retrying, "clocks", self._compare_clocks_early)

    def finish_startup(self) -> None:
        """Begin to verify the stored messages, which waits until this server is active."""
        self.tasks.start_soon(run_contained, "scrub", self.scrubber.run)

    async def stop(self) -> None:
        self.cleaner.stop()
        self._scrub_rate.stop()

    async def _maintain_open_files(self) -> None:
        """Periodically restore unlinked segments, and sync logs while too many files are open.

        A log can close its file only after a sync, which some sync policies never request.
        """
        guard = LogFileGuard(self._replicas)
        open_files = self._storage.log_resources.open_files
        while True:
            await trio.sleep_until(next_check(OPEN_FILES_POLL_INTERVAL))
            await guard.step()
            if len(open_files) > open_files.capacity:
                await trio.to_thread.run_sync(open_files.sync_waiting)

    async def _limit_producers(self) -> None:
        while True:
            await trio.sleep_until(next_check(PRODUCERS_INTERVAL))
            tables = [
                partition.log.deduplication for partition in self._replicas if partition.replica_log.is_open
            ]
            limit_producers(tables, self._producers_max_bytes, time.monotonic_ns())

    async def _compare_clocks_early(self) -> None:
        """Compare the clocks as soon as there is a link, because keys do not expire before that."""
        while not self._clocks.slowest_other():
            self.tasks.start_soon(retrying, "clocks", self._clocks.wait_checked)
            await self._cluster.peers.wait_links_changed()

    def problems(self) -> Iterable[ServerProblem]:
        if hindrance := self.eraser.hindrance:
            yield ServerProblem(StatusCondition.NOT_ERASED, hindrance)
        if problem := self._deletions.problem():
            yield problem

    def add_metrics(self, metrics: MetricFamilies) -> None:
        scrubber = self.scrubber
        text = "Bytes of stored messages that were read and checked in the background."
        metrics.counter("scrub_bytes_total", text, scrubber.checked_bytes)
        metrics.gauge("scrub_stored_bytes", "Bytes in complete segments.", scrubber.progress.stored)
        text = "Bytes in complete segments that were checked within streams.scrub.interval."
        metrics.gauge("scrub_checked_bytes", text, scrubber.progress.checked)
        text = "Offsets at which replicas were found to have different messages."
        metrics.gauge("scrub_differing_offsets", text, scrubber.differing_offsets)
