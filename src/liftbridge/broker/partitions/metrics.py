"""The metrics of the replicas on this server, and of the messages that they receive."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from operator import attrgetter

from liftbridge._log import LATENCY_BOUNDS
from liftbridge.broker.partitions.catch_up import CatchUpProgress
from liftbridge.broker.partitions.nats.publisher import NatsPublisher
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.protocol.conditions import Scope, StatusCondition, conditions_of
from liftbridge.util.prometheus import Kind, MetricFamilies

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


class ReplicaMetrics:
    """Reads the counters of the replicas. With more than `max_listed` of them, it reports only their sums."""

    def __init__(
        self, replicas: ReplicaManager, publisher: NatsPublisher, progress: CatchUpProgress, max_listed: int
    ) -> None:
        self._replicas = replicas
        self._publisher = publisher
        self._progress = progress
        self._max_listed = max_listed

    def add_to(self, metrics: MetricFamilies) -> None:
        partitions = list(self._replicas)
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
        for label, cause in conditions_of(Scope.PARTITION).items():
            if cause is not StatusCondition.ELECTION_WAITS:  # only the controller tells it from `no_leader`
                problems.add(causes[cause], cause=label)
        text = "Time from the receipt of messages until their last ack, seconds."
        acks = metrics.add("histogram", "ack_seconds", text)
        latency = self._replicas.ack_latency
        acks.add_histogram(LATENCY_BOUNDS, latency.counts, latency.seconds)
        router = self._publisher.router
        acks = metrics.counter("acks_received_total", "Acks for calls of this server, by kind.")
        acks.add(router.acks_received + router.lanes.answered, kind="all")
        acks.add(router.acks_late, kind="late")
        acks.add(router.acks_malformed, kind="malformed")
        self._add_copies(metrics)
        self._add_messages(metrics, partitions)
        self._add_sizes(metrics, partitions)

    def _add_copies(self, metrics: MetricFamilies) -> None:
        """Add the metrics for publishes that bypass NATS and are republished to it afterwards."""
        text = "Messages that this server stored directly, without a round trip through NATS."
        metrics.counter("messages_direct_total", text, self._replicas.counts.messages_direct)
        text = "NATS copies of direct messages that came back to their leader and were dropped."
        metrics.counter("copies_returned_total", text, self._replicas.counts.copies_dropped)

    def _add_messages(self, metrics: MetricFamilies, partitions: Sequence[PartitionReplica]) -> None:
        """Add the totals, and the per-partition metrics unless there are too many partitions."""
        counts = self._replicas.counts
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
