"""The part of the server that stores and delivers the messages of its partitions.

An orderly stop closes the partitions. On return, their messages are on disk, and NATS has their acks and
copies.

Tests: tests/system/server/test_server_streams.py, tests/system/clustering/test_lost_data.py.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from operator import attrgetter

import trio

from liftbridge.broker.cluster.part import Metadata
from liftbridge.broker.cluster.sessions import LocalPartitions
from liftbridge.broker.connections.part import Connections
from liftbridge.broker.datadir.part import Storage
from liftbridge.broker.partition_health import Cause
from liftbridge.broker.partitions.auto_pause import AutoPause
from liftbridge.broker.partitions.cleaner import Cleaner
from liftbridge.broker.partitions.eraser import Eraser
from liftbridge.broker.partitions.ingest import Ingest
from liftbridge.broker.partitions.leadership_transfer import HOLD, MOVE, RESUME, LeadershipTransfer
from liftbridge.broker.partitions.long_delays import Retentions
from liftbridge.broker.partitions.partition import Partition, State
from liftbridge.broker.partitions.pausing import PauseManager
from liftbridge.broker.partitions.publisher import Publisher
from liftbridge.broker.partitions.readiness import READY, Readiness
from liftbridge.broker.partitions.scrubber import Scrubber
from liftbridge.broker.partitions.streams import Streams
from liftbridge.broker.parts import Part, Parts, ServerProblem
from liftbridge.broker.replication.part import Replication
from liftbridge.broker.time_slices import in_slices
from liftbridge.log import Throttle
from liftbridge.log.flusher import LATENCY_BOUNDS
from liftbridge.util.prometheus import Families, Kind

# The time limit of a stop for acks and copies to NATS.
LAST_ACKS_SECONDS = 2.0
# How often the server looks how far its replicas are behind.
LOOK_SECONDS = 2.0

logger = logging.getLogger("liftbridge.streams")


class Partitions(Part):
    """See the module.

    Attributes:
        streams: the partitions.
        publisher: publishes to partitions, here and on other servers.
        retentions: how long streams keep messages, for the check of delays.
        readiness, pausing: wait for partitions, pause and resume them.
        transfer: transfers their leaderships to other servers.
        local: what the controller asks this server about them.
        scrubber: checks stored messages.
        eraser: removes erased messages from the files.
    """

    def __init__(self, parts: Parts) -> None:
        config, connections, storage = parts.config, parts[Connections], parts[Storage]
        controller, cluster = parts[Metadata].controller, parts[Metadata].cluster
        replication = parts[Replication]
        self._max_listed = config.http.metrics_max_partitions
        self._remember_boot = storage.remember_boot
        self._acks = connections.acks
        self._autopause = AutoPause()
        cleaner_rate = Throttle(config.streams.cleaner_max_rate)
        self.eraser = Eraser(cleaner_rate)
        self._cleaner = Cleaner(
            workers=config.streams.cleaner_workers,
            compactions=config.streams.compact_max_goroutines,
            throttle=cleaner_rate,
            clock=storage.clock.now,
        )
        self.publisher = Publisher(connections.publishes, config.clustering.namespace, parts.turn)
        self.retentions = self.publisher.routes.retentions = Retentions(config, controller)
        self.streams = Streams(
            config,
            parts.data.path,
            controller.state,
            broker=controller.broker,
            registered=cluster.is_registered,
            ingest=Ingest(connections.streams, connections.acks),
            acks=connections.acks,
            router=self.publisher.router,
            flusher=storage.flusher,
            cleaner=self._cleaner,
            eraser=self.eraser,
            space=storage.space,
            routes=self.publisher.routes,
            paths=self.publisher.paths,
            power_lost=storage.power_lost,
            autopause=self._autopause,
            replicator=replication.replicator,
            repairer=replication.repairer,
            held_messages=replication.held_messages,
            published=self.publisher.published,
        )
        controller.subscribe(self.streams.on_operation, self.streams.on_restored)
        controller.subscribe(replication.replicator.on_operation)
        self._progress = CatchUpProgress(self.streams, cluster.refill)
        self._scrub_rate = Throttle(config.streams.scrub_rate)
        self.scrubber = Scrubber(
            self.streams,
            replication.use(self.streams.replica, self._scrub_rate.take),
            self._scrub_rate,
            interval=config.streams.scrub_interval / 1e9,
        )
        self.readiness = Readiness(controller, self.streams, cluster.ask_broker, cluster.is_linked)
        self.pausing = PauseManager(controller, self.streams, self.readiness, time.time_ns)
        self.transfer = LeadershipTransfer(
            controller,
            self.streams,
            replication.held_messages,
            self.publisher.published,
            connections.streams,
            cluster.ask_broker,
            cluster.is_linked,
        )
        self.local = LocalPartitions(
            self.streams.positions,
            self.transfer.change_leaders,
            stalled=lambda: replication.stalled_leaders.stalled,
            proven=lambda: self.streams.proven,
        )
        cluster.answers |= {
            READY: self.readiness.answer,
            MOVE: self.transfer.answer_move,
            HOLD: self.transfer.answer_hold,
            RESUME: self.transfer.answer_resume,
        }

    async def start(self) -> None:
        """Open the partitions."""
        self.tasks.start_soon(self.publisher.copies.run)
        await self.tasks.start(self._cleaner.run)
        self.tasks.start_soon(self.eraser.run)
        await self.tasks.start(self.streams.run)
        self.tasks.start_soon(self._progress.run)
        self.tasks.start_soon(self._autopause.run, self.pausing.pause_idle)
        await self._remember_boot()

    def start_scrubbing(self) -> None:
        """Check stored messages from now on."""
        self.tasks.start_soon(self.scrubber.run)

    async def stop(self) -> None:
        self._cleaner.stop()
        self._scrub_rate.stop()
        await self.streams.stop()
        with trio.move_on_after(LAST_ACKS_SECONDS):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._acks.drain)
                nursery.start_soon(self.publisher.copies.drain)

    # -- what it reports

    def problems(self) -> Iterable[ServerProblem]:
        if self._progress.reason and self._progress.replicas:
            yield ServerProblem("filling", str(self._progress))
        if hindrance := self.eraser.hindrance:
            yield ServerProblem("not_erased", hindrance)

    def add_metrics(self, found: Families) -> None:
        partitions = list(self.streams)
        states = found.gauge("partitions", "Partitions of this server, by state.")
        counted = Counter(partition.state for partition in partitions)
        for state in State:
            states.add(counted[state], state=state.value)
        text = "Replicas of this server that are not in sync and are copied from other servers."
        found.gauge("replicas_filling", text, self._progress.replicas)
        found.gauge("replicas_missing_messages", "Messages that these replicas lack.", self._progress.missing)
        text = "Partitions of this server with a problem, by its cause."
        problems = found.gauge("partitions_with_problem", text)
        causes = Counter(problem.cause for each in partitions if (problem := each.problem) is not None)
        for cause in Cause:
            problems.add(causes[cause], cause=cause.value)
        text = "Time from the receipt of messages until their last ack, seconds."
        acks = found.add("histogram", "ack_seconds", text)
        latency = self.streams.ack_latency
        acks.add_histogram(LATENCY_BOUNDS, latency.counts, latency.seconds)
        router = self.publisher.router
        acks = found.counter("acks_received_total", "Acks for calls of this server, by kind.")
        acks.add(router.acks_received, kind="all")
        acks.add(router.acks_late, kind="late")
        acks.add(router.acks_malformed, kind="malformed")
        self._add_copies(found)
        self._add_messages(found, partitions)
        self._add_checks(found)

    def _add_copies(self, found: Families) -> None:
        """Add the metrics of the direct path."""
        copies = self.publisher.copies
        text = "Messages of clients that this server gave to its own partitions before NATS."
        found.counter("messages_direct_total", text, copies.total)
        found.gauge("copies_unconfirmed", "Copies of these that NATS has not confirmed yet.", copies.count)
        text = "Copies that were sent again, as the connection to NATS was lost."
        found.counter("copies_repeated_total", text, copies.repeated)
        text = "Copies that returned from NATS, and were dropped."
        found.counter("copies_returned_total", text, self.streams.counts.copies_dropped)

    def _add_messages(self, found: Families, partitions: Sequence[Partition]) -> None:
        """Add the metrics of single partitions, unless there are too many, and their sums."""
        counts = self.streams.counts
        text = "Messages stored without their NATS headers, as those cannot be recorded."
        found.counter("headers_dropped_total", text, counts.headers_dropped)
        text = "Messages that were sent again, and recognised by their id."
        found.counter("messages_duplicate_total", text, counts.duplicates)
        sums: dict[str, float] = {
            "messages_received_total": counts.messages_received,
            "bytes_received_total": counts.bytes_received,
            "messages_refused_total": counts.messages_refused,
        }
        for name, kind, text, attribute in _OF_PARTITION:
            value_of = attrgetter(attribute)
            family = found.add(kind, f"partition_{name}", text)
            for partition in partitions if len(partitions) <= self._max_listed else ():
                labels = {"stream": partition.stream.name, "partition": str(partition.model.id)}
                family.add(value_of(partition), **labels)
            if name in _SUMMED:
                sums[name] = sum(value_of(partition) for partition in partitions)
        for name, kind, text, _ in _OF_PARTITION:
            if name in sums:
                found.add(kind, name, f"{text} All partitions together.", sums[name])

    def _add_checks(self, found: Families) -> None:
        """Add the metrics of the search for damage, and of its repair."""
        scrubber = self.scrubber
        text = "Bytes of stored messages that were read and checked in the background."
        found.counter("scrub_bytes_total", text, scrubber.checked_bytes)
        found.gauge("scrub_stored_bytes", "Bytes in complete segments.", scrubber.progress.stored)
        text = "Bytes of these that were checked within streams.scrub.interval."
        found.gauge("scrub_checked_bytes", text, scrubber.progress.checked)
        text = "Offsets at which replicas were found to have different messages."
        found.gauge("scrub_differing_offsets", text, scrubber.differing_offsets)


# Name, kind, text, and the attribute of `Partition`.
_OF_PARTITION: tuple[tuple[str, Kind, str, str], ...] = (
    ("messages_received_total", "counter", "Messages received.", "counts.messages_received"),
    ("bytes_received_total", "counter", "Their bytes.", "counts.bytes_received"),
    ("messages_refused_total", "counter", "Messages that were refused.", "counts.messages_refused"),
    ("high_watermark", "gauge", "Offset of the last committed message.", "data.high_watermark"),
    ("oldest_offset", "gauge", "Offset of the first message.", "data.oldest_offset"),
    ("written_offset", "gauge", "Offset of the last message written.", "data.written_offset"),
    ("synced_offset", "gauge", "Offset of the last message on the disk.", "data.synced_offset"),
    ("unsynced_bytes", "gauge", "Bytes written since the last sync began.", "data.unsynced_bytes"),
    ("subscribers", "gauge", "Subscriptions that are open.", "subscribers"),
)
# Sums of gauges. The server itself keeps sums of counters, because partitions can disappear.
_SUMMED = {"unsynced_bytes", "subscribers"}


class CatchUpProgress:
    """How far the replicas here that are not in sync are behind. Call `run`. A replica counts from when the
    metadata has it here until it is in sync.

    Attributes:
        replicas: how many they are.
        messages: how many messages they have already.
        missing: how many committed messages they lack.
        reason: why all replicas here have to be filled. Empty if they need not, or when they are in sync.
    """

    def __init__(self, partitions: Iterable[Partition], reason: str) -> None:
        self.replicas = self.messages = self.missing = 0
        self.reason = reason
        self._partitions = partitions

    async def run(self) -> None:
        """Update the figures until cancelled."""
        while True:
            await self.look()
            await trio.sleep(LOOK_SECONDS)

    async def look(self) -> None:
        """Update the figures."""
        replicas = messages = missing = 0
        async for partition in in_slices(self._partitions):
            progress = partition.fill_progress
            if progress is not None:
                replicas += 1
                messages += progress[0]
                missing += progress[1]
        if self.reason and self.replicas and not replicas:
            logger.info("all replicas of this server are in sync again")
            self.reason = ""
        self.replicas, self.messages, self.missing = replicas, messages, missing

    def __str__(self) -> str:
        share = 100 * self.messages // max(1, self.messages + self.missing)
        return f"{self.reason}: {self.replicas} replicas are not in sync, and have {share}% of their messages"
