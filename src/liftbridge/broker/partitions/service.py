"""The service that stores and delivers the messages of this server's partitions.

A graceful shutdown closes the partitions, and waits until their messages are on disk and NATS has received
the outstanding acks and copies.

Tests: tests/system/server/test_server_streams.py, tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from operator import attrgetter

import trio

from liftbridge._log import LATENCY_BOUNDS
from liftbridge.broker.cluster.failover import FailoverService
from liftbridge.broker.cluster.health.down_servers import PeerWatchService
from liftbridge.broker.cluster.health.monitor import POLL_INTERVAL, HealthService
from liftbridge.broker.cluster.health.sessions import LocalPartitionCallbacks
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.partition_health import PartitionProblemCause
from liftbridge.broker.partitions.auto_pause import IdlePartitionPauser
from liftbridge.broker.partitions.leadership.leadership_transfer import LeadershipTransfer
from liftbridge.broker.partitions.leadership.standby_coordinator import StandbyCoordinator
from liftbridge.broker.partitions.leadership.stepping_aside import step_aside
from liftbridge.broker.partitions.leadership.successor_choice import SuccessorChooser
from liftbridge.broker.partitions.maintenance.cleaner import LogCleaner
from liftbridge.broker.partitions.maintenance.commit_recorder import CommitRecorder
from liftbridge.broker.partitions.maintenance.deletion_agreement import DeletionCoordinator
from liftbridge.broker.partitions.maintenance.eraser import LogEraser
from liftbridge.broker.partitions.maintenance.key_expiry import KeyExpirer
from liftbridge.broker.partitions.maintenance.long_delays import RetentionMaxAgeCache
from liftbridge.broker.partitions.maintenance.scrubber import LogScrubber
from liftbridge.broker.partitions.nats.publisher import NatsPublisher
from liftbridge.broker.partitions.pausing import PartitionPauseManager
from liftbridge.broker.partitions.readiness import LeaderReadinessWaiter
from liftbridge.broker.partitions.reading.erasure_guard import ErasureGuard
from liftbridge.broker.partitions.replica import following
from liftbridge.broker.partitions.replica.confirmation import LeaderConfirmer
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.periodic import next_check
from liftbridge.broker.replication.service import ReplicationService
from liftbridge.broker.replication.value_comparison import CurrentValueComparator
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.log import DiskBandwidthThrottle
from liftbridge.log.deduplication import limit_producers
from liftbridge.util.containment import contained, retrying, run_contained
from liftbridge.util.prometheus import Kind, MetricFamilies

# How long a shutdown waits for NATS to receive the last acks and republished messages.
LAST_ACKS_TIMEOUT = 2.0
# How often the progress of replicas that are catching up is updated.
CATCH_UP_POLL_INTERVAL = 2.0
# How often the producer tables are fitted into their budget.
PRODUCERS_INTERVAL = 5.0

logger = logging.getLogger("liftbridge.streams")


class PartitionService(BaseServerService):
    """The service that runs the partition replicas of this server and their background maintenance.

    Attributes:
        replicas: starts, stops and looks up the replicas.
        publisher: publishes to partitions, here and on other servers.
        transfer: moves leaderships to other servers.
        local: the callbacks through which the controller queries the replicas.
    """

    def __init__(self, services: ServiceRegistry) -> None:
        config = services.config
        connections = services[ConnectionService]
        storage = services[StorageService]
        controller = services[ClusterService].controller
        cluster = services[ClusterService].cluster
        replication = services[ReplicationService]
        self._max_listed = config.http.metrics_max_partitions
        self._producers_max_bytes = config.streams.producers_max_bytes
        self._sync_progress = storage.flusher.progress
        self._acks = connections.acks
        self._autopause = IdlePartitionPauser()
        cleaner_rate = DiskBandwidthThrottle(config.streams.cleaner_max_rate)
        self.eraser = LogEraser(cleaner_rate, controller.wait_current)
        self._controller = controller
        self._clocks = services[PeerWatchService].clocks
        self.cleaner = LogCleaner(
            workers=config.streams.cleaner_workers,
            compactions=config.streams.compact_max_goroutines,
            throttle=cleaner_rate,
            wait_current=self._wait_current,
            clock=storage.clock.now,
            clock_lead=lambda: self._clocks.lead_ns,
            compacted=self._agree_on_deletions,
        )
        corrector = storage.log_resources.clock
        self._expirer = KeyExpirer(
            self._clocks, storage.clock.now, corrector, self.cleaner.clean_soon, self._is_only_server
        )
        corrector.confirmed_time = self._expirer.confirmed_time
        self.publisher = NatsPublisher(
            connections.publishes, config.clustering.namespace, services.read_cycle
        )
        self.retentions = self.publisher.routes.retentions = RetentionMaxAgeCache(config, controller)
        self._fitness = services[HealthService]
        self._cluster = cluster
        self.confirmer = LeaderConfirmer(controller, cluster.timeouts.session)
        self._standbys = StandbyCoordinator(
            config.nats.standby_max_bytes,
            services[ClusterService],
            connections,
            replication.held_messages,
            lambda key: self.replicas.replica(key),
        )
        self.replicas: ReplicaManager = ReplicaManager(
            config,
            services.data.path,
            controller,
            confirmer=self.confirmer,
            connections=connections,
            storage=storage,
            replication=replication,
            publisher=self.publisher,
            cleaner=self.cleaner,
            eraser=self.eraser,
            expirer=self._expirer,
            autopause=self._autopause,
            standbys=self._standbys,
        )
        self.erasure_guard = ErasureGuard(
            controller, cluster.requests, cluster.lease, cluster.timeouts, self.replicas.replica
        )
        controller.subscribe(self.replicas.on_operation, self.replicas.on_restored)
        controller.subscribe(replication.on_operation, replication.replicator.update_brokers)
        self._recorder = CommitRecorder(storage.log_resources.manifest, self.replicas)
        self._deletions = DeletionCoordinator(
            controller,
            cluster.requests,
            self.replicas.replica,
            self.cleaner.compact_below,
            storage.clock.now,
            self._clocks,
        )
        self._progress = CatchUpProgress(self.replicas, cluster.refill)
        self._scrub_rate = DiskBandwidthThrottle(config.streams.scrub_rate)
        self.scrubber = LogScrubber(
            self.replicas,
            replication.use(self.replicas.replica, self._scrub_rate.take),
            CurrentValueComparator(cluster.requests, self.replicas.replica),
            self._scrub_rate,
            interval=config.streams.scrub_interval / 1e9,
        )
        self.readiness = LeaderReadinessWaiter(
            controller,
            self.replicas,
            cluster.requests,
            cluster.timeouts.metadata_propagation,
        )
        self.pausing = PartitionPauseManager(controller, self.replicas, self.readiness, time.time_ns)
        self.transfer = LeadershipTransfer(
            controller,
            self.replicas,
            replication.replicator.led,
            replication.held_messages,
            self.publisher.published,
            connections.streams,
            cluster.requests,
            SuccessorChooser(
                controller,
                self.replicas,
                replication.repairer,
                cluster.requests,
                lambda: not cluster.is_running or cluster.sessions.state.is_yielding,
            ),
        )
        self._failover = services[FailoverService]
        self.local = LocalPartitionCallbacks(
            self.replicas.positions,
            self.transfer.change_leaders,
            hand_over_all=replication.replicator.hand_over_all,
            resume_acks=replication.replicator.resume_acks,
            safe_successors=replication.replicator.departure.safe_successors,
            stalled_leaders=lambda: replication.stalled_leaders.stalled,
            are_proven_complete=lambda: self.replicas.proven,
            write_counters=lambda: (
                self.replicas.counts.messages_received,
                replication.replicator.other_appends,
            ),
        )

    async def start(self) -> None:
        """Open the partitions."""
        self.tasks.start_soon(retrying, "nats_copies", self.publisher.copies.run)
        self.tasks.start_soon(retrying, "nats_copies", self.publisher.interest.run)
        with self._sync_progress.counting():  # a flush waits while these sync the same log
            await self.tasks.start(self.cleaner.run)
            self.tasks.start_soon(retrying, "erasure", self.eraser.run)
        await self.tasks.start(self.replicas.run)
        self.tasks.start_soon(retrying, "standby", self._standbys.run)
        self.tasks.start_soon(retrying, "repair", self.transfer.pass_on_incomplete)
        self.tasks.start_soon(retrying, "replication", partial(step_aside, self._failover, self.transfer))
        self.tasks.start_soon(retrying, "manifest", self._recorder.run)
        self.tasks.start_soon(retrying, "expiry", self._expirer.run)
        self.tasks.start_soon(retrying, "expiry", self._limit_producers)
        self.tasks.start_soon(retrying, "clocks", self._compare_clocks_early)
        self.tasks.start_soon(retrying, "monitoring", self._progress.run)
        self.tasks.start_soon(retrying, "cut_off", self._mark_cut_off)
        self.tasks.start_soon(retrying, "auto_pause", partial(self._autopause.run, self.pausing.pause_idle))

    async def _limit_producers(self) -> None:
        while True:
            await trio.sleep_until(next_check(PRODUCERS_INTERVAL))
            tables = [
                partition.log.deduplication for partition in self.replicas if partition.replica_log.is_open
            ]
            limit_producers(tables, self._producers_max_bytes, time.monotonic_ns())

    async def _wait_current(self) -> None:
        """Wait until the metadata is current, and this server's clock has been compared with the others."""
        await self._controller.wait_current()
        if not self._clocks.compared:
            await self._clocks.wait_checked()

    async def _compare_clocks_early(self) -> None:
        """Compare the clocks as soon as there is a link, because keys do not expire before that."""
        while not self._clocks.slowest_other():
            self.tasks.start_soon(retrying, "clocks", self._clocks.wait_checked)
            await self._cluster.peers.wait_links_changed()

    def _is_only_server(self) -> bool:
        brokers = list(self._controller.state.brokers.values())  # worker threads call this too
        return sum(broker.state is not BrokerState.REMOVED for broker in brokers) < 2

    async def _agree_on_deletions(self, partition: PartitionReplica, deletions_end: int) -> None:
        await self._deletions.advance(partition, deletions_end)

    async def _mark_cut_off(self) -> None:
        """Send away the clients of partitions about which this server learns nothing new.

        While it is cut off, those are all that another server may lead. Otherwise they are those whose leader
        has been out of reach for as long, because a follower learns from its leader what is committed.
        """
        timeouts = self._cluster.timeouts
        has_marked = False
        while True:
            await trio.sleep_until(next_check(POLL_INTERVAL))
            problem = self._fitness.cut_off
            unlinked = {broker.id for broker in self._cluster.unlinked() if broker.alive}
            is_unfit = problem is not None or bool(self._fitness.verdict.impairment)
            if not (is_unfit or unlinked or has_marked):
                continue
            has_marked = is_unfit or bool(unlinked)
            now = trio.current_time()
            async for partition in in_slices(self.replicas):
                with contained("cut_off", partition):
                    leader = partition.metadata.leader
                    reason = ""
                    if problem is not None and not following.has_contact_since(
                        partition, now - timeouts.lease
                    ):
                        reason = f"may have another leader: {problem}"
                    elif (
                        leader in unlinked
                        and following.stalled_for(partition, now) >= timeouts.cut_off + timeouts.lease
                    ):
                        reason = f"is led by {leader}, to which this server has no connection"
                    may_be_stale = is_unfit or leader in unlinked
                    if (reason, may_be_stale) != (partition.cut_off, partition.may_be_stale):
                        partition.cut_off = reason
                        partition.may_be_stale = may_be_stale
                        partition.waiters.wake()

    def finish_startup(self) -> None:
        """Begin the work that waits until this server is active, such as verifying stored messages."""
        broker, streams = self._controller.broker, self._controller.state.streams.values()
        partitions = (partition for stream in streams for partition in stream.partitions)
        if all(broker in partition.isr for partition in partitions if broker in partition.replicas):
            self._progress.reason = ""  # nothing is missing, so a replica that falls behind has another cause
        self.tasks.start_soon(run_contained, "scrub", self.scrubber.run)

    async def stop(self) -> None:
        self.cleaner.stop()
        self._scrub_rate.stop()
        await self.replicas.stop()
        await self._recorder.flush()
        with trio.move_on_after(LAST_ACKS_TIMEOUT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._acks.drain)
                nursery.start_soon(self.publisher.copies.drain)

    # -- health and metrics

    def problems(self) -> Iterable[ServerProblem]:
        if self._progress.reason and self._progress.replicas:
            yield ServerProblem("filling", str(self._progress))
        if hindrance := self.eraser.hindrance:
            yield ServerProblem("not_erased", hindrance)
        if problem := self._deletions.problem():
            yield problem

    def add_metrics(self, metrics: MetricFamilies) -> None:
        partitions = list(self.replicas)
        states = metrics.gauge("partitions", "Partitions of this server, by state.")
        counted = Counter(partition.state for partition in partitions)
        for state in ReplicaState:
            states.add(counted[state], state=state.value)
        text = "Replicas of this server that are not in sync and are copied from other servers."
        metrics.gauge("replicas_filling", text, self._progress.replicas)
        metrics.gauge(
            "replicas_missing_messages", "Messages that out-of-sync replicas lack.", self._progress.missing
        )
        text = "Partitions of this server with a problem, by its cause."
        problems = metrics.gauge("partitions_with_problem", text)
        causes = Counter(
            problem.cause for partition in partitions if (problem := partition.worst_problem) is not None
        )
        for cause in PartitionProblemCause:
            problems.add(causes[cause], cause=cause.value)
        text = "Time from the receipt of messages until their last ack, seconds."
        acks = metrics.add("histogram", "ack_seconds", text)
        latency = self.replicas.ack_latency
        acks.add_histogram(LATENCY_BOUNDS, latency.counts, latency.seconds)
        router = self.publisher.router
        acks = metrics.counter("acks_received_total", "Acks for calls of this server, by kind.")
        acks.add(router.acks_received + router.lanes.answered, kind="all")
        acks.add(router.acks_late, kind="late")
        acks.add(router.acks_malformed, kind="malformed")
        text = "Followers that listen on NATS, and hold all plain messages that their log lacks."
        metrics.gauge("standby_partitions", text, self._standbys.complete_count)
        metrics.gauge(
            "standby_bytes", "Memory in use for those messages.", self._standbys.intakes.memory.used
        )
        self._add_copies(metrics)
        self._add_messages(metrics, partitions)
        self._add_sizes(metrics, partitions)
        self._add_checks(metrics)

    def _add_copies(self, metrics: MetricFamilies) -> None:
        """Add the metrics for publishes that bypass NATS and are republished to it afterwards."""
        copies = self.publisher.copies
        saved = self.publisher.interest.saved
        text = "Messages that this server stored directly, without a round trip through NATS."
        metrics.counter("messages_direct_total", text, copies.total + saved)
        text = "NATS copies of direct messages that were not sent, because nobody would have received them."
        metrics.counter("copies_saved_total", text, saved)
        metrics.gauge("copies_unconfirmed", "NATS copies of direct messages not yet confirmed.", copies.count)
        text = "NATS copies of direct messages that were resent after a lost connection."
        metrics.counter("copies_repeated_total", text, copies.repeated)
        text = "NATS copies of direct messages that came back to their leader and were dropped."
        metrics.counter("copies_returned_total", text, self.replicas.counts.copies_dropped)

    def _add_messages(self, metrics: MetricFamilies, partitions: Sequence[PartitionReplica]) -> None:
        """Add the totals, and the per-partition metrics unless there are too many partitions."""
        counts = self.replicas.counts
        text = "Messages stored without their NATS headers, as those cannot be recorded."
        metrics.counter("headers_dropped_total", text, counts.headers_dropped)
        text = "Messages that were sent again, and recognised by their id."
        metrics.counter("messages_duplicate_total", text, counts.duplicates)
        sums: dict[str, float] = {
            "messages_received_total": counts.messages_received,
            "bytes_received_total": counts.bytes_received,
            "messages_refused_total": counts.messages_refused,
        }
        listed = partitions if len(partitions) <= self._max_listed else ()
        metrics.omitted.add(len(partitions) - len(listed), kind="partition")
        for name, kind, text, attribute in _PARTITION_METRICS:
            value_of = attrgetter(attribute)
            family = metrics.add(kind, f"partition_{name}", text)
            for partition in listed:
                labels = {"stream": partition.stream.name, "partition": str(partition.metadata.id)}
                family.add(value_of(partition), **labels)
            if name in _SUMMED:
                sums[name] = sum(value_of(partition) for partition in partitions)
        for name, kind, text, _ in _PARTITION_METRICS:
            if name in sums:
                metrics.add(kind, name, f"{text} All partitions together.", sums[name])

    def _add_sizes(self, metrics: MetricFamilies, partitions: Sequence[PartitionReplica]) -> None:
        """Add the size of each stream, or of the largest ones if there are too many."""
        sizes: Counter[str] = Counter()
        for partition in partitions:
            sizes[partition.stream.name] += partition.replica_log.size_bytes
        family = metrics.gauge("stream_size_bytes", "Bytes of a stream's messages on this server's disk.")
        largest = sizes.most_common(self._max_listed)
        for name, size in largest:
            family.add(size, stream=name)
        metrics.omitted.add(len(sizes) - len(largest), kind="stream")

    def _add_checks(self, metrics: MetricFamilies) -> None:
        """Add the metrics of the scrubber."""
        scrubber = self.scrubber
        text = "Bytes of stored messages that were read and checked in the background."
        metrics.counter("scrub_bytes_total", text, scrubber.checked_bytes)
        metrics.gauge("scrub_stored_bytes", "Bytes in complete segments.", scrubber.progress.stored)
        text = "Bytes in complete segments that were checked within streams.scrub.interval."
        metrics.gauge("scrub_checked_bytes", text, scrubber.progress.checked)
        text = "Offsets at which replicas were found to have different messages."
        metrics.gauge("scrub_differing_offsets", text, scrubber.differing_offsets)


# The per-partition metrics: name, type, help text, and the attribute of `PartitionReplica` that has the
# value.
_PARTITION_METRICS: tuple[tuple[str, Kind, str, str], ...] = (
    ("messages_received_total", "counter", "Messages received.", "counts.messages_received"),
    ("bytes_received_total", "counter", "Bytes of messages received.", "counts.bytes_received"),
    ("messages_refused_total", "counter", "Messages that were refused.", "counts.messages_refused"),
    ("high_watermark", "gauge", "Offset of the last committed message.", "replica_log.high_watermark"),
    ("oldest_offset", "gauge", "Offset of the first message.", "replica_log.oldest_offset"),
    ("written_offset", "gauge", "Offset of the last message written.", "replica_log.written_offset"),
    ("synced_offset", "gauge", "Offset of the last message on the disk.", "replica_log.synced_offset"),
    ("unsynced_bytes", "gauge", "Bytes written since the last sync began.", "replica_log.unsynced_bytes"),
    ("subscribers", "gauge", "Subscriptions that are open.", "subscribers"),
)
# The gauges that are summed over all partitions. Counter totals are kept separately, because they must not
# decrease when a partition is removed.
_SUMMED = {"unsynced_bytes", "subscribers"}


class CatchUpProgress:
    """The catch-up progress of this server's replicas that are not in the ISR. The task `run` updates it.

    Attributes:
        replicas: how many replicas are catching up.
        messages: how many messages they have already.
        missing: how many committed messages they lack.
        reason: why all replicas on this server have to be rebuilt, or "" if they do not or are back in sync.
    """

    def __init__(self, partitions: Iterable[PartitionReplica], reason: str) -> None:
        self.replicas = self.messages = self.missing = 0
        self.reason = reason
        self._partitions = partitions

    async def run(self) -> None:
        """Update the catch-up counts periodically, until cancelled."""
        while True:
            await self._update()
            await trio.sleep(CATCH_UP_POLL_INTERVAL)

    async def _update(self) -> None:
        replicas = messages = missing = 0
        async for partition in in_slices(self._partitions):
            with contained("monitoring", partition):
                progress = following.fill_progress(partition)
                if progress is not None:
                    replicas += 1
                    messages += progress[0]
                    missing += progress[1]
        if self.reason and self.replicas and not replicas:
            logger.info("all replicas of this server are in sync again")
            self.reason = ""
        self.replicas = replicas
        self.messages = messages
        self.missing = missing

    def __str__(self) -> str:
        share = 100 * self.messages // max(1, self.messages + self.missing)
        return f"{self.reason}: {self.replicas} replicas are not in sync, and have {share}% of their messages"
