"""The standby of a replica, which keeps plain NATS messages from being lost with the partition's leader.

A replica gets a standby when its partition turns out to receive messages whose publishers wait for no ack.
While the replica follows and could be elected, the standby subscribes to the partition's subjects and holds
what the log lacks. When the replica leads, it takes over these subscriptions and first stores what is held
(`standby_recovery.py`). `core/replication/standby.py` has the rules.

Invariants:
- While it listens, the buffer learns of every record that is appended or truncated.
- After anything that could make the buffer wrong, it starts over with new subscriptions. A message that was
  published before then is therefore not held, however late NATS would have delivered it.

Tests: tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass, replace

import trio

from liftbridge.broker.partitions.nats.nats_subscriptions import NatsSubscriptions
from liftbridge.broker.partitions.nats.shared_subscriptions import SharedSubscriptions
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.core.replication.standby import ListenerState
from liftbridge.log import ReceivedBatches
from liftbridge.native._wire import PartitionSink, StandbyBuffer, StandbyMemory, StandbyMode
from liftbridge.net.nats.gaps import DeliveryGap, DeliveryGapTracker

# A message may be published this many ns before a server gets it, so a reported gap begins that much earlier.
GAP_MARGIN = 10**9


@dataclass(frozen=True, eq=False)
class Outage:
    """A period, which lasts until now, in which no leader has stored the partition's plain messages.

    Attributes:
        since: ns since the epoch.
        reason: the text of the gap if no listener has the messages. Without one, no gap is reported.
        has_silent_link: whether the subscriptions also exist on a NATS server that has stopped responding.
    """

    since: int
    reason: str
    has_silent_link: bool = False


class Standby:
    """The messages that one replica holds, and the subscriptions on which it hears them as a follower.

    Arguments:
        is_enabled: whether the configuration and the cluster's feature level allow listening.
        hasten: asks the coordinator to attend to this standby soon.
        listener_timeout: how long a leader waits for an in-sync listener before it reports a gap.

    Attributes:
        outage: on a leader, what it has to recover before it stores further plain messages.
        repetitions: how often this leader may have stored messages twice, or has skipped some.
        listeners: on a leader, when each replica last showed that it knows of the plain messages.
        complete_listeners: those of them that hold all that the log lacks.
    """

    def __init__(
        self,
        replica: ReplicaLog,
        memory: StandbyMemory,
        gaps: DeliveryGapTracker,
        shared: SharedSubscriptions,
        is_enabled: Callable[[], bool],
        hasten: Callable[[], None],
        listener_timeout: float,
    ) -> None:
        self.replica = replica
        self.listener_timeout = listener_timeout
        self.buffer = StandbyBuffer(memory)
        self.state = ListenerState(self.buffer)
        self.subscriptions: NatsSubscriptions | None = None
        self.outage: Outage | None = None
        self.repetitions = 0
        self.listeners: dict[str, float] = {}
        self.complete_listeners: set[str] = set()
        self._gaps = gaps
        self._refused: DeliveryGap | None = None  # grows until `end_refusals`
        self._shared = shared
        self._is_enabled = is_enabled
        self._hasten = hasten
        self._rules = self._current_rules()

    @property
    def is_usable(self) -> bool:
        """Whether the replicas of the partition listen. One that has just become the only one goes on."""
        metadata = self.replica.metadata
        is_replicated = len(metadata.replicas) > 1 or self.subscriptions is not None
        is_excluded = metadata.readonly or metadata.paused or self.replica.stream.group
        return is_replicated and not is_excluded and self._is_enabled()

    @property
    def is_wanted(self) -> bool:
        """Whether the replicas listen, and this one leads or could be elected."""
        return self.is_usable and self.replica.metadata.is_candidate(self.replica.services.replicator.broker)

    def _current_rules(self) -> tuple[object, ...]:
        """Return what determines which messages the partition stores, and as which records."""
        stream, settings = self.replica.stream, self.replica.settings
        return (
            stream.partition_subjects(self.replica.metadata.id),
            stream.refuses_misplaced_keys and (len(stream.partitions), stream.settings.key_from_subject),
            settings.nats_acks,
            settings.check_offsets,
            self.replica.metadata.readonly_times,
        )

    def create_subscriptions(self, sink: PartitionSink) -> NatsSubscriptions:
        """Return subscriptions in a NATS queue group that no other server is in."""
        group = f"{self.replica.stream.stream_id}.{self.replica.metadata.id}.{secrets.token_hex(8)}"
        return self._shared.create(self.replica, sink, group)

    def reset(self) -> None:
        """Stop listening, and forget all messages."""
        if self.subscriptions is not None:
            self.subscriptions.end()
        self.subscriptions, self.outage, self.repetitions = None, None, 0
        self.buffer.clear()
        self.state = ListenerState(self.buffer)
        self.listeners.clear()
        self.complete_listeners.clear()

    def report_gap(self, since: int, until: int, reason: str) -> DeliveryGap:
        partition = self.replica.stream.name, self.replica.metadata.id
        self._gaps.add(gap := DeliveryGap(min(since, until) - GAP_MARGIN, until, reason, partition))
        return gap

    # -- on a follower

    def update(self, *, follows: bool) -> None:
        """Start or stop listening after a change of the metadata, the settings or the role."""
        replica, connection = self.replica, self.replica.services.ingest.connection
        is_wanted = self.is_wanted
        if self.subscriptions is not None and (not is_wanted or self._rules != self._current_rules()):
            if not self.is_usable:
                self._report_discarded()
            self.reset()
        if self.subscriptions is not None:
            replica.adjust(self.subscriptions)
        elif (
            is_wanted
            and follows
            and connection.ready
            and not connection.silent
            and not self._shared.is_taken(replica)
        ):
            sink = replica.make_sink(self)
            sink.standby, self.buffer.mode = self.buffer, StandbyMode.STANDBY_FOLLOW
            self._rules, self.subscriptions = self._current_rules(), self.create_subscriptions(sink)
            self.subscriptions.start(lambda: None)
            self._hasten()
        self.state.follow(replica.metadata.leader_epoch)

    def _report_discarded(self) -> None:
        """Report the messages that are older than those which a working leader has yet to replicate."""
        period = self.buffer.forget_messages(self.buffer.position) if self.state.is_complete else None
        if period is not None and period[0] < self.replica.services.clock() - GAP_MARGIN:
            self.report_gap(*period, "the partition was paused or made readonly while no leader stored them")

    def prepare_removal(self) -> None:
        """Forget what a purge or an erasure may remove from the log. Call this before the log hides it."""
        if self.subscriptions is not None:
            self.forget_duplicates()
            if self.state.is_aligning or not self.state.is_complete or self.buffer.has_doubts:
                self.reset()

    def forget_duplicates(self) -> None:
        self.buffer.forget_duplicates(self.replica.log.deduplication, self.replica.high_watermark + 1)

    def on_messages(self) -> None:
        """Do nothing after a read from NATS, because the buffer has dealt with all messages."""

    def check_absence(self) -> None:
        """Note if the leader may have given up on this listener. Call this before using what it has sent."""
        now, replicator = trio.current_time(), self.replica.services.replicator
        if (
            replicator.broker not in self.replica.metadata.isr
            or now >= replicator.lease.until  # the metadata may be stale
            or now >= self.state.last_checkpoint_time + self.listener_timeout
        ):
            self.state.note_absence()

    def appended(self, received: ReceivedBatches, count: int) -> None:
        """Match the last `count` of the leader's batches, as far as they were appended."""
        if self.subscriptions is None:
            return
        self.check_absence()
        log = self.replica.log
        numbers = range(received.number - count, received.number)
        has_gaps = any(received[each][1] - received[each][0] > received.records(each) for each in numbers)
        if has_gaps or (fingerprints := log.writer.fingerprints(received, count)) is None:
            self.reset()  # some held messages may have been removed from the leader's log
        else:
            self.buffer.add_records(fingerprints, 0, log.next_offset)

    def committed(self) -> None:
        """Forget what the high watermark has made unnecessary."""
        if (missed := self.state.commit(self.replica.high_watermark + 1)) is not None:
            self.report_gap(
                *missed, "NATS has delivered messages to a follower that the leader has not stored"
            )

    # -- on a leader

    def note_refusals(self, since: int) -> None:
        """Report that plain messages are refused while no replica listens, or extend that gap until now."""
        now = self.replica.services.clock()
        if self._refused is None:
            reason = "its leader could not write, and no other replica was listening"
            self._refused = self.report_gap(max(since, self.replica.stream.creation_ns), now, reason)
        else:
            self._refused = replace(self._refused, end=max(now, self._refused.end))
            self._gaps.show(self._refused)

    def end_refusals(self) -> None:
        """Log the whole period of the refusals, if there were any."""
        if self._refused is not None:
            self._refused.log()
            self._refused = None

    def take_over(self, outage: Outage) -> None:
        """Begin a leadership with an outage.

        An incomplete standby may hold messages that the previous leader has missed before it stored later
        ones. They would be out of order, so they become part of the gap.
        """
        may_be_gap = outage.reason and not self.state.is_complete
        skipped = self.buffer.forget_messages(self.buffer.newest_match()) if may_be_gap else None
        self.outage = outage if skipped is None else replace(outage, since=min(outage.since, skipped[0]))

    def gap_reporter(self) -> Callable[[str], DeliveryGap]:
        """Return a function that reports a gap from the currently newest message until it is called."""
        since = max(self.replica.log.last_timestamp, self.replica.stream.creation_ns)
        return lambda reason: self.report_gap(since, self.replica.services.clock(), reason)

    def report_lost_share(self, unfollowed_seconds: float) -> None:
        """Report what NATS has given to a deposed leader, which has stayed in its load-balance group."""
        stream, metadata, services = self.replica.stream, self.replica.metadata, self.replica.services
        is_replaced = metadata.leader not in ("", services.replicator.broker)
        if stream.group and is_replaced and not metadata.readonly and unfollowed_seconds > 0:
            now = services.clock()
            since = int(max(now - unfollowed_seconds * 1e9, stream.creation_ns))
            self.report_gap(since, now, "a deposed leader was still in its load-balance group")

    def prepare_replay(self) -> None:
        """Make the unmatched messages exactly those that have to be stored."""
        self.forget_duplicates()
        if self.state.is_complete and (skipped := self.state.forget_skipped()):
            self.report_gap(*skipped, "a leader had missed them, and has stored later ones")
        if self.buffer.has_doubts:
            self.repetitions += 1
            self.buffer.repeat_newest()

    def interrupt(self, reason: str, mode: StandbyMode, *, has_silent_link: bool = False) -> None:
        """Note that this leader is missing messages, and hold later ones until those are recovered."""
        if (before := self.outage) is None:
            self.outage = Outage(self.replica.log.last_timestamp, reason, has_silent_link)
        else:
            self.outage = Outage(before.since, reason, has_silent_link or before.has_silent_link)
        self.buffer.mode, self.state = mode, ListenerState(self.buffer)
        self._hasten()
