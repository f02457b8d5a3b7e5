"""The intake of a replica: the one owner of its NATS subscriptions, its standby buffer and its open gap.

`core/replication/nats_intake.py` has the states and their transitions. The modules that decide on a
transition are above this one: `leader_intake.py` has the steps of a leader, `listening.py` those of a
follower, and `intake_events.py` what can happen to either. `takeover.py` and `standby_coordinator.py`
drive the steps that involve other servers. `IntakeRegistry` has what the intakes of a server share.

Invariants:
- Only `transition` changes the state, and the intake changes its sink only through `sink_director.py`.
- A leader that may have missed messages has an open gap until it is filled or recorded (`gaps.py`).
- After an interruption, subscriptions are in a new queue group, unless that is a load-balance group.

Tests: tests/virtual/test_virtual_standby.py, tests/virtual/test_virtual_nats_cluster.py.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from liftbridge.broker.partitions.intake.gaps import CANNOT_WRITE, LOST_NATS, GapRecorder, GapTracker
from liftbridge.broker.partitions.intake.held_messages import OVERFLOWED
from liftbridge.broker.partitions.intake.nats_subscriptions import NatsSubscriptions
from liftbridge.broker.partitions.intake.shared_subscriptions import SharedSubscriptions
from liftbridge.broker.partitions.intake.sink_director import SinkDirector
from liftbridge.broker.partitions.intake.standby import Standby
from liftbridge.broker.partitions.intake.subscribing import (
    adjust,
    describe_subscription_errors,
    new_queue_group,
    set_subscription_problems,
    unneeded_subjects,
)
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.core.replication.nats_intake import (
    HOLDING,
    LEADING,
    PASSABLE,
    QUEUEING,
    IntakeEvent,
    IntakeState,
    after,
)
from liftbridge.log import ReceivedBatches
from liftbridge.native._wire import PartitionSink, StandbyMemory
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.protocol.names import CURSORS_STREAM
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

# Followers stop listening once a stream has stored this many messages, divided among its partitions, since
# its last no-ack message, provided that `MIN_LISTENING_SECONDS` have also passed.
MAX_MESSAGES_SINCE_NO_ACK = 1_000_000
MIN_LISTENING_SECONDS = 10.0
# A leader without NATS expects a complete standby to fill its gap while that has asked for a checkpoint
# within this many seconds.
STANDBY_SILENCE = 3.0
# After a change, the coordinator runs this many rounds in quick succession, which is enough for an alignment.
QUICK_ROUNDS = 6
_ONLY_FOLLOWER = (
    "NATS has delivered messages to a follower that the leader has not stored; if a NATS server hung, they "
    "may have been published earlier"
)


class NatsIntake:
    """What one replica does with the messages on its subjects.

    Arguments:
        shared, gaps, memory: belong to the server, whose `IntakeRegistry` creates the intakes.
        watch: has the coordinator poll an intake soon.

    Attributes:
        may_append: whether a leader may append messages that do not come from NATS.
        admits_calls: whether that includes those of publish calls. Each of their parts checks this.
        taking_over: is set when the running takeover has ended. None if there is none.
        director: has the sink, and passes held messages through it.
        standby: exists while the stream gets no-ack messages, and during a merge.
        is_first: whether this replica is about to be the first leader of a new, resumed or promoted
            partition.
        recovery_generation: increases when a recovery has to begin again.
        listening_rules: those of `subscribing.py`, from when the replica began to listen.
    """

    __slots__ = (
        "_last_no_ack",
        "_lets_pass",
        "_memory",
        "_watch",
        "admits_calls",
        "director",
        "gaps",
        "is_first",
        "listening_rules",
        "may_append",
        "recovery_generation",
        "replica",
        "shared",
        "standby",
        "state",
        "subscriptions",
        "taking_over",
    )

    def __init__(
        self,
        replica: ReplicaLog,
        shared: SharedSubscriptions,
        gaps: GapRecorder,
        memory: StandbyMemory,
        watch: Callable[[NatsIntake], None],
        *,
        is_first: bool,
    ) -> None:
        self.replica = replica
        self.state = IntakeState.IDLE
        self.may_append = self.admits_calls = self._lets_pass = False
        self.taking_over: trio.Event | None = None
        self.gaps = GapTracker(replica, gaps)
        self.standby: Standby | None = None
        self.is_first = is_first
        self.recovery_generation = 0
        self.listening_rules: tuple[object, ...] = ()
        self.shared = shared
        self.subscriptions: NatsSubscriptions | None = None
        self.director = SinkDirector(self)
        self._memory = memory
        self._watch = watch
        self._last_no_ack = 0, 0.0  # the end of the log and the time, for `may_need_standbys`

    def __str__(self) -> str:
        return str(self.replica)

    @property
    def gets_no_ack(self) -> bool:
        """Whether the stream is known to get messages that nobody will retry."""
        return self.standby is not None and self.standby.is_for_no_ack

    @property
    def needs_nats(self) -> bool:
        """Whether anybody would miss messages while the partition's leader has no NATS."""
        stream = self.replica.stream
        if stream.mirror is not None or stream.name == CURSORS_STREAM:
            return False
        number = self.replica.metadata.id
        is_for_grpc = set(stream.partition_subjects(number)) <= set(unneeded_subjects(stream, number))
        return (
            not is_for_grpc
            or self.gets_no_ack
            or bool(stream.group or self.replica.settings.streams.nats_acks)
        )

    @property
    def may_need_standbys(self) -> bool:
        """Whether the stream's last no-ack message, or else the election of this leader, is recent."""
        end, at = self._last_no_ack
        limit = MAX_MESSAGES_SINCE_NO_ACK // len(self.replica.stream.partitions)
        return (
            self.replica.written_offset + 1 - end < limit or trio.current_time() < at + MIN_LISTENING_SECONDS
        )

    @property
    def is_listening_enabled(self) -> bool:
        """Whether the configuration allows followers to listen."""
        return self._memory.limit > 0

    @property
    def has_standbys(self) -> bool:
        """Whether the partition's replicas listen. A standby that becomes the only replica continues."""
        metadata = self.replica.metadata
        is_replicated = len(metadata.replicas) > 1 or self.state is IntakeState.LISTENING
        is_excluded = metadata.readonly or metadata.paused or self.replica.stream.group
        return self.gets_no_ack and is_replicated and not is_excluded and self.is_listening_enabled

    @property
    def is_subscribed(self) -> bool:
        return self.subscriptions is not None and self.subscriptions.active

    @property
    def subscription_error(self) -> str:
        """Why NATS refuses a subject, or "". The main subject comes before others."""
        if self.subscriptions is None:
            return ""
        main_error, other_errors = describe_subscription_errors(self.replica, self.subscriptions)
        return main_error or other_errors

    @property
    def complete_standby(self) -> Standby | None:
        """The buffer, if this replica is listening and has every no-ack message that its log lacks."""
        is_listening = self.state is IntakeState.LISTENING
        return self.standby if is_listening and self.standby and self.standby.state.is_complete else None

    # -- transitions -------------------------------------------------------------------------------------

    def transition(self, *events: IntakeEvent, before_queued: bytes = b"") -> None:
        """Change the state. If that ends queueing, replay `before_queued` and then the queued messages."""
        before = self.state
        stored_until = self.stored_until()
        for event in events:
            self.state = after(self.state, event)
        self.let_pass(self._lets_pass and self.state not in (IntakeState.STORING, IntakeState.BLOCKED))
        if self.state in QUEUEING and before not in QUEUEING:
            self.director.begin_queueing()
        if self.state in HOLDING and before not in HOLDING and self.standby is not None:
            self.standby.begin_holding(stored_until)
            self.watch()
        self.director.configure()
        if before in QUEUEING and self.state not in QUEUEING:
            if self.director.has_queue_overflowed:
                self.begin_gap(self.replica.log.last_timestamp, OVERFLOWED)
            self.director.replay_queued(before_queued)

    def let_pass(self, may_pass: bool) -> None:
        """Set whether other messages may pass those from NATS, until this leader is storing them again."""
        self._lets_pass = may_pass
        passes = may_pass and self.state in PASSABLE
        self.may_append = passes or self.state is IntakeState.STORING
        is_receiving = self.subscriptions is not None and not self.subscriptions.has_ended
        self.admits_calls = passes or (self.may_append and is_receiving)

    def subscribe(self, sink: PartitionSink, group: str = "") -> NatsSubscriptions:
        """Deliver messages to `sink`, on the present subscriptions if there are any.

        If `group` is given, the subscriptions join that queue group of another server.
        """
        replica = self.replica
        subscriptions = self.subscriptions
        if subscriptions is not None and (not subscriptions.active or (group and not subscriptions.can_join)):
            subscriptions.end()
            subscriptions = None
        if subscriptions is None:
            subscriptions = self.shared.create(
                replica,
                replica.services.spawn,
                sink,
                group or new_queue_group(replica),
                is_joined=bool(group),
            )
        subscriptions.set_sink(sink)
        subscriptions.set_group(group or subscriptions.group)
        subscriptions.set_optional(is_optional=False)
        self.subscriptions = subscriptions
        self.director.set_sink(sink)
        adjust(replica, subscriptions)
        return subscriptions

    def unsubscribe(self) -> None:
        """Stop receiving immediately, and forget all held messages."""
        if self.subscriptions is not None:
            self.subscriptions.end()
        self.director.set_sink(None)
        self.subscriptions = self.director.committer = None
        self.transition(IntakeEvent.UNSUBSCRIBE)
        if self.standby is not None:
            self.standby.reset()

    def leave_queue_group(self) -> None:
        """Move to a new queue group, because NATS may count a dead connection as a member of this one."""
        if self.subscriptions is not None:
            self.subscriptions.set_group(new_queue_group(self.replica))

    async def wait_subscribed(self) -> None:
        """Wait until a leader has taken over, and NATS has processed its latest subscriptions."""
        if self.taking_over is not None:
            await self.taking_over.wait()
        if self.state in LEADING and self.subscriptions is not None:
            await self.subscriptions.wait_changed()

    async def finish(self) -> None:
        """Unsubscribe, and wait until the messages in flight have arrived."""
        self.admits_calls = self._lets_pass = False
        if self.subscriptions is not None:
            await self.subscriptions.finish()

    def on_messages(self) -> None:
        """Send the negative acks of a sink that belongs to no leader. The NATS connection calls this."""
        if self.director.sink is not None:
            self.replica.send_refusals(self.director.sink)

    def report_subscription_errors(self) -> None:
        """Report the subjects that NATS refuses to a leader. The connection keeps retrying them."""
        subscriptions = self.subscriptions if self.state in LEADING else None
        if subscriptions is not None and set_subscription_problems(self.replica, subscriptions):
            self.begin_gap(self.stored_until(), "NATS refused a subscription of its leader")

    def reset_listening(self) -> None:
        """Reset the buffer when NATS refuses a subject or accepts it again. It is not aligned in between."""
        if self.state is IntakeState.LISTENING and self.standby is not None:
            self.standby.reset()
            self.standby.state.follow(self.replica.metadata.leader_epoch)

    # -- no-ack messages and gaps ------------------------------------------------------------------------

    def watch(self) -> None:
        """Have the coordinator poll this intake soon."""
        self._watch(self)

    def ensure_standby(self) -> Standby:
        if self.standby is None:
            self.standby = Standby(self.replica, self._memory)
            self.watch()
        return self.standby

    def activate(self, *, is_recent: bool = True) -> Standby:
        """Enable the standby buffer for no-ack messages. `is_recent` means that one has just been stored."""
        standby = self.ensure_standby()
        standby.is_for_no_ack = True
        if is_recent:
            self.assume_recent_no_ack(self.replica.written_offset + 1)
        if self.state in LEADING:
            self.gaps.report_unreported(skips=self.has_standbys and self.state is IntakeState.STORING)
        return standby

    def assume_recent_no_ack(self, log_end: int) -> None:
        """Restart the period of `may_need_standbys`."""
        self._last_no_ack = log_end, trio.current_time()

    def announce_no_ack(self) -> None:
        """Ask the coordinator to tell the stream's replicas that this leader has stored a no-ack message."""
        self.activate().must_announce = True

    def take_announcement(self) -> bool:
        """Return whether this leader has stored a no-ack message since the last call."""
        if self.standby is None or not self.standby.must_announce:
            return False
        self.standby.must_announce = False
        self.director.configure()
        return True

    def deactivate(self) -> None:
        """Drop the standby buffer, because no-ack messages have stopped or the replica has closed."""
        if self.state is IntakeState.LISTENING:
            self.unsubscribe()
        self.standby = None
        self.director.configure()

    def begin_gap(self, since_ns: int, reason: str, *, lasts_ns: int = 0) -> None:
        """Open a gap, or extend the open one, unless the partition refuses all messages anyway."""
        if not self.replica.metadata.readonly:
            self.gaps.begin(since_ns, reason, lasts_ns=lasts_ns)
            self.watch()

    def end_gap(self, cause: str = "") -> None:
        """Record the open gap, and tell the standbys that this leader skips the missed messages."""
        self.gaps.end(is_reported=self.gets_no_ack, skips=self.has_standbys, cause=cause)

    def update_gap(self, write_problem: str) -> None:
        """End the open gap if this leader stores all messages again, or record it if the log hides it."""
        if self.gaps.open is None or self.state not in LEADING:
            return
        if not self.replica.services.ingest.connection.is_intact:
            if self.gaps.is_hidden and not self._may_standby_fill_gap:
                self.gaps.record_ahead(is_reported=self.gets_no_ack)
        elif self.state in (IntakeState.STORING, IntakeState.TRANSFERRING):
            if self.subscription_error:
                self.gaps.record_ahead(is_reported=self.gets_no_ack)
            elif self.is_subscribed and not write_problem:
                self.end_gap("" if self.has_standbys else self.gaps.why_unheard())

    @property
    def _may_standby_fill_gap(self) -> bool:
        if self.standby is None or not self.has_standbys:
            return False
        return trio.current_time() < self.standby.listened_at + STANDBY_SILENCE

    def begin_gap_if_silent(self) -> None:
        """Before a leadership ends, open a gap for the messages that a silent link has yet to deliver."""
        if self.state in LEADING and self.replica.services.ingest.connection.silent and not self.has_standbys:
            self.begin_gap(self.stored_until(), LOST_NATS)

    def leave_gap(self) -> None:
        """End the open gap of a former leader. With standbys, the next leader detects it instead."""
        if self.has_standbys:
            self.gaps.discard()
        self.end_gap()

    def stored_until(self) -> int:
        """Return a time up to which this leader has stored every message that NATS has delivered to it."""
        services = self.replica.services
        if self.state in HOLDING and self.standby is not None:
            return self.standby.held_since
        waited = self.replica.settings.batch_max_time
        return (services.ingest.connection.covered_until or services.clock()) - waited

    # -- changes of a follower's log ---------------------------------------------------------------------

    def appended(self, received: ReceivedBatches, count: int) -> None:
        standby = self.standby
        if self.state is IntakeState.LISTENING and standby is not None and not standby.match(received, count):
            self.unsubscribe()

    def truncated(self) -> None:
        if self.standby is not None:
            self.standby.buffer.truncate(self.replica.log.next_offset)

    def committed(self) -> None:
        if self.standby is not None and (missed := self.standby.commit()) is not None:
            self.gaps.report(*missed, _ONLY_FOLLOWER)

    # -- refusing ----------------------------------------------------------------------------------------

    def refuse_messages(self, reason: Reason, cause: str) -> None:
        """Refuse the queued messages and all later ones. This has no effect on a follower."""
        if self.director.sink is not None and self.state is not IntakeState.LISTENING:
            self.director.refuse_all(reason, cause)
            self.transition(IntakeEvent.REFUSE)
            self.director.committer = None
            if self.standby is not None:
                self.standby.reset()

    async def subscribe_to_refuse(self, cause: str) -> None:
        """Subscribe so that publishers get negative acks instead of a timeout.

        Subscription errors are ignored, because the unusable log is the more severe problem.
        """
        self.unsubscribe()
        subscriptions = self.subscribe(self.replica.make_sink(self))
        self.refuse_messages(Reason.UNKNOWN, cause)
        await subscriptions.begin(lambda: None)

    def begin_offline_gap(self) -> None:
        """Open a gap, because this replica should lead and its log is unusable."""
        replica = self.replica
        self.begin_gap(
            replica.log.last_timestamp if replica.is_open else replica.services.clock(), CANNOT_WRITE
        )


class IntakeRegistry:
    """What the intakes of a server share.

    Arguments:
        max_bytes: the memory for all standby buffers; 0 turns listening off.

    Attributes:
        watched: the intakes with a standby buffer or an open gap, which the `StandbyCoordinator` polls.
        quick_rounds, wakeup: set by `poll_soon` to make the coordinator poll early.
    """

    def __init__(self, max_bytes: int, connection: NatsConnection, gaps: GapRecorder) -> None:
        self.memory = StandbyMemory(max_bytes)
        self.shared = SharedSubscriptions(connection, is_enabled=max_bytes > 0)
        self.gaps = gaps
        self.watched: dict[NatsIntake, None] = {}
        self.quick_rounds = 0
        self.wakeup = Wakeup()
        self._watch_callback = self._watch  # one bound method for all intakes

    def create(self, replica: ReplicaLog, *, is_first: bool) -> NatsIntake:
        return NatsIntake(
            replica, self.shared, self.gaps, self.memory, self._watch_callback, is_first=is_first
        )

    def _watch(self, intake: NatsIntake) -> None:
        self.watched[intake] = None
        self.poll_soon()

    def poll_soon(self) -> None:
        self.quick_rounds = QUICK_ROUNDS
        self.wakeup.set()
