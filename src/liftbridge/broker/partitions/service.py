"""The service that stores and delivers the messages of this server's partitions.

`maintenance/service.py` and `leadership/service.py` start after it, and work on its replicas.

A graceful shutdown closes the partitions, and waits until their messages are on disk and NATS has received
the outstanding acks and copies.

Tests: tests/system/server/test_server_streams.py, tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import contextlib
import logging
import resource
import time
from collections.abc import Iterable
from functools import partial

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.datadir.reserve import write_with_reserve
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.partitions.auto_pause import IdlePartitionPauser
from liftbridge.broker.partitions.catch_up import CatchUpProgress
from liftbridge.broker.partitions.copies.copier import LAST_COPIES_TIMEOUT, NatsCopier
from liftbridge.broker.partitions.copies.recorders import RECORDED, answer_recorded
from liftbridge.broker.partitions.intake.acks import NatsAckSender
from liftbridge.broker.partitions.intake.gaps import GapRecorder
from liftbridge.broker.partitions.intake.held_messages import HeldMessageBuffer
from liftbridge.broker.partitions.intake.ingest import IngestConnection
from liftbridge.broker.partitions.intake.nats_intake import IntakeRegistry
from liftbridge.broker.partitions.intake.standby_recovery import StandbyRestorer
from liftbridge.broker.partitions.lifecycle import ReplicaLifecycle
from liftbridge.broker.partitions.maintenance.commit_recorder import CommitRecorder
from liftbridge.broker.partitions.maintenance.jobs import MaintenanceJobs
from liftbridge.broker.partitions.maintenance.long_delays import RetentionMaxAgeCache
from liftbridge.broker.partitions.metrics import ReplicaMetrics
from liftbridge.broker.partitions.nats.nats_ack_streams import NatsAckSubjectLookup
from liftbridge.broker.partitions.nats.publisher import NatsPublisher
from liftbridge.broker.partitions.nats.writable_subjects import WritableSubjects
from liftbridge.broker.partitions.pausing import PartitionPauseManager
from liftbridge.broker.partitions.readiness import LeaderReadinessWaiter
from liftbridge.broker.partitions.reading.erasure_guard import ErasureGuard
from liftbridge.broker.partitions.replica.confirmation import LeaderConfirmer
from liftbridge.broker.partitions.replica.replica_log import ReplicaDependencies
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.partitions.runner import ReplicaNursery
from liftbridge.broker.replication.service import ReplicationService
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.broker.time_slices import BurstLogger
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.containment import retrying
from liftbridge.util.prometheus import MetricFamilies

# How long a shutdown waits for NATS to receive the last acks and republished messages.
LAST_ACKS_TIMEOUT = 2.0
# The fraction of the file descriptor limit that logs may use. The rest is for connections and for reads
# of old segments.
SHARE_OF_FILES = 0.5
MAX_OPEN_LOGS = 32768


class PartitionService(BaseServerService):
    """The service that runs the partition replicas of this server.

    Attributes:
        replicas: starts, stops and looks up the replicas.
        publisher: publishes to partitions, here and on other servers.
        copier: sends NATS the copies of what gRPC clients have published.
        jobs: the maintenance with which replicas register.
        intakes: what the replicas share in order to receive messages from NATS.
        held_messages: keeps those messages for the next leader during a transfer.
        restorer: stores the messages that a leader has missed.
    """

    def __init__(self, services: ServiceRegistry) -> None:
        config = services.config
        connections = services[ConnectionService]
        cluster_service = services[ClusterService]
        cluster = cluster_service.cluster
        replication = services[ReplicationService]
        self._controller = controller = cluster_service.controller
        self._acks = NatsAckSender(connections.acks)
        _configure_logs(services)
        self.jobs = MaintenanceJobs(services)
        self.publisher = NatsPublisher(
            connections.publishes, config.clustering.namespace, services.read_cycle
        )
        self.copier = copier = NatsCopier(
            self.publisher,
            connections.streams,
            controller.state,
            cluster.requests,
            services.read_cycle,
            embeds_nats=config.nats.embedded,
        )
        cluster.requests.serve(
            RECORDED, partial(answer_recorded, copier.readers, cluster_service.nats_paths.wait_received)
        )
        self.retentions = self.publisher.routes.retentions = RetentionMaxAgeCache(config, controller)
        self.confirmer = LeaderConfirmer(controller, cluster.timeouts.session)
        self.intakes = IntakeRegistry(
            config.nats.standby_max_bytes, connections.streams, GapRecorder(controller, connections.gaps)
        )
        self.held_messages = HeldMessageBuffer(
            controller,
            connections.streams,
            cluster.requests,
            cluster.timeouts,
            cluster_service.nats_paths.is_routed_to,
        )
        self.restorer = StandbyRestorer(cluster_service)
        self._autopause = IdlePartitionPauser()
        self.replicas = replicas = self._create_replica_manager(services)
        controller.subscribe(replicas.on_operation, replicas.on_restored)
        controller.subscribe(replication.on_operation, replication.replicator.update_brokers)
        self.erasure_guard = ErasureGuard(
            controller, cluster.requests, cluster.lease, cluster.timeouts, replicas.replica
        )
        self.readiness = LeaderReadinessWaiter(cluster_service, replicas, connections.streams)
        self.pausing = PartitionPauseManager(controller, replicas, self.readiness, time.time_ns)
        self._recorder = CommitRecorder(services[StorageService].log_resources.manifest, replicas)
        self._progress = CatchUpProgress(replicas, cluster.refill)
        self._metrics = ReplicaMetrics(
            replicas, self.publisher, self._progress, config.http.metrics_max_partitions
        )

    def _create_replica_manager(self, services: ServiceRegistry) -> ReplicaManager:
        connections = services[ConnectionService]
        storage = services[StorageService]
        replication = services[ReplicationService]
        state = self._controller.state
        tasks = ReplicaNursery()
        dependencies = ReplicaDependencies(
            IngestConnection(connections.streams),
            self._acks,
            self.publisher.router,
            self.publisher.paths,
            storage.flusher,
            tasks.spawn,
            replication.replicator,
            replication.repairer,
            self.held_messages,
            WritableSubjects(state),
            NatsAckSubjectLookup(state, services.config, self.publisher.paths),
            self.confirmer,
            storage.log_resources,
            BurstLogger(logging.getLogger("liftbridge.partition")),
        )
        lifecycle = ReplicaLifecycle(
            services.config,
            dependencies,
            self.jobs,
            self._autopause,
            self.restorer,
            self.copier,
            self._controller.wait_current,
            power_lost=storage.power_lost,
        )
        return ReplicaManager(
            services, dependencies, tasks, lifecycle, self.publisher, self.copier, self.jobs, self.intakes
        )

    async def start(self) -> None:
        """Open the partitions."""
        self.tasks.start_soon(retrying, "nats_copies", self.copier.run)
        self.tasks.start_soon(retrying, "nats", self._acks.run)
        self.tasks.start_soon(retrying, "handover", self.held_messages.run)
        await self.tasks.start(self.replicas.run)
        self.tasks.start_soon(retrying, "standby", self.intakes.gaps.run)
        self.tasks.start_soon(retrying, "manifest", self._recorder.run)
        self.tasks.start_soon(retrying, "monitoring", self._progress.run)
        self.tasks.start_soon(retrying, "auto_pause", partial(self._autopause.run, self.pausing.pause_idle))

    def finish_startup(self) -> None:
        """Stop reporting a refill if this server, which has become active, is in sync everywhere."""
        broker, streams = self._controller.broker, self._controller.state.streams.values()
        partitions = (partition for stream in streams for partition in stream.partitions)
        if all(broker in partition.isr for partition in partitions if broker in partition.replicas):
            self._progress.reason = ""  # nothing is missing, so a replica that falls behind has another cause

    async def stop(self) -> None:
        await self.copier.drain(self.copier.readers, LAST_COPIES_TIMEOUT)
        await self.replicas.stop()
        await self._recorder.flush()
        with trio.move_on_after(LAST_ACKS_TIMEOUT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._acks.drain)
                nursery.start_soon(self.publisher.connection.drain)

    def problems(self) -> Iterable[ServerProblem]:
        if self._progress.reason and self._progress.replicas:
            yield ServerProblem(StatusCondition.FILLING, str(self._progress))
        yield from self.copier.report.problems()
        yield from self._acks.problems()

    def add_metrics(self, metrics: MetricFamilies) -> None:
        self._metrics.add_to(metrics)
        self.copier.report.add_metrics(metrics)


def _configure_logs(services: ServiceRegistry) -> None:
    """Tell the logs how many files they may keep open, and how to write while the disk is full."""
    storage = services[StorageService]
    storage.log_resources.open_files.capacity = _max_open_logs()
    storage.log_resources.with_reserve = partial(write_with_reserve, services.data.path)


def _max_open_logs() -> int:
    """Raise the limit of open files as far as possible. Returns how many logs may stay open."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # macOS may reject its own hard limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        soft = hard
    unlimited = soft == resource.RLIM_INFINITY
    return MAX_OPEN_LOGS if unlimited else min(MAX_OPEN_LOGS, int(soft * SHARE_OF_FILES))
