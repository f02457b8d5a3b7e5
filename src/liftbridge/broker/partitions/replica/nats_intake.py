"""The intake of a replica: the one owner of its NATS subscriptions, its standby and its open gap.

`core/replication/nats_intake.py` has the states and their transitions. The replica and its roles report what
happens to them, and `broker/partitions/leadership` drives the steps that involve other servers.

Invariants:
- Only `_transition` changes the state, and the intake changes its sink only through `sink_director.py`.
- A leader that may have missed messages has an open gap until it is filled or recorded (`coverage.py`).
- After an interruption, subscriptions are in a new queue group, unless that is a load-balance group.
- After anything that could make its buffer wrong, a listener starts over with new subscriptions. It therefore
  never holds a message that was published before the restart, even one that NATS delivers late.

Tests: tests/virtual/test_virtual_standby.py, tests/virtual/test_virtual_nats_cluster.py.
"""

from __future__ import annotations

import trio

from liftbridge.broker.partitions.nats.gap_recorder import GapRecorder
from liftbridge.broker.partitions.nats.nats_subscriptions import NatsSubscriptions
from liftbridge.broker.partitions.nats.shared_subscriptions import SHARED_GROUP, SharedSubscriptions
from liftbridge.broker.partitions.replica.coverage import DEAD_MEMBER_NS, GAP_MARGIN, Coverage
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.broker.partitions.replica.sink_director import SinkDirector
from liftbridge.broker.partitions.replica.standby import Standby
from liftbridge.broker.partitions.replica.subscribing import (
    adjust,
    describe_subscription_errors,
    listening_rules,
    new_queue_group,
    set_subscription_problems,
)
from liftbridge.broker.replication.held_messages import OVERFLOWED, EndedLeadership
from liftbridge.core.replication.nats_intake import (
    HOLDING,
    LEADING,
    QUEUEING,
    IntakeEvent,
    IntakeState,
    after,
)
from liftbridge.log import ReceivedBatches
from liftbridge.native._wire import (
    BatchCommitter,
    PartitionSink,
    StandbyMemory,
)
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

# Followers stop listening once a stream has stored this many messages, divided among its partitions, since
# its last no-ack message, provided that `MIN_LISTENING_SECONDS` have also passed.
MAX_MESSAGES_SINCE_NO_ACK = 1_000_000
MIN_LISTENING_SECONDS = 10.0
# After a change, the coordinator runs this many rounds in quick succession, which is enough for an alignment.
QUICK_ROUNDS = 6
_CANNOT_WRITE = "its leader could not write"
_ONLY_FOLLOWER = (
    "NATS has delivered messages to a follower that the leader has not stored; if a NATS server hung, they "
    "may have been published earlier"
)
_LOST_NATS = "its leader had lost the connection to NATS"


class IntakeRegistry:
    """What the intakes of a server share.

    Arguments:
        max_bytes: the memory for all standbys; 0 turns listening off.

    Attributes:
        watched: the intakes with a standby or an open gap, which the `StandbyCoordinator` polls.
        quick_rounds, wakeup: set by `poll_soon` to make the coordinator poll early.
    """

    def __init__(self, max_bytes: int, connection: NatsConnection, gaps: GapRecorder) -> None:
        self.memory = StandbyMemory(max_bytes)
        self.shared = SharedSubscriptions(connection, is_enabled=self.may_listen)
        self.gaps = gaps
        self.watched: dict[NatsIntake, None] = {}
        self.quick_rounds = 0
        self.wakeup = Wakeup()

    @property
    def may_listen(self) -> bool:
        """Whether the configuration allows followers to listen."""
        return self.memory.limit > 0

    def poll_soon(self) -> None:
        self.quick_rounds = QUICK_ROUNDS
        self.wakeup.set()


class NatsIntake:
    """What one replica does with the messages on its subjects.

    Attributes:
        director: has the sink, and passes held messages through it.
        standby: exists while the stream gets no-ack messages, and during a merge.
        is_first: whether this replica is about to be the first leader of a new, resumed or promoted
            partition.
        recovery_generation: increases when a recovery has to begin again.
    """

    __slots__ = (
        "_last_no_ack",
        "_rules",
        "coverage",
        "director",
        "is_first",
        "is_storing",
        "recovery_generation",
        "registry",
        "replica",
        "standby",
        "state",
        "subscriptions",
    )

    def __init__(self, replica: ReplicaLog, registry: IntakeRegistry, *, is_first: bool) -> None:
        self.replica = replica
        self.state = IntakeState.IDLE
        self.is_storing = False  # caches `state is STORING`, which each batch checks
        self.coverage = Coverage(replica, registry.gaps)
        self.standby: Standby | None = None
        self.is_first = is_first
        self.recovery_generation = 0
        self.registry = registry
        self.subscriptions: NatsSubscriptions | None = None
        self.director = SinkDirector(self)
        self._rules: tuple[object, ...] = ()  # the `listening_rules` when it began to listen
        self._last_no_ack = 0, 0.0  # the end of the log and the time, for `may_need_listeners`

    def __str__(self) -> str:
        return str(self.replica)

    @property
    def gets_no_ack(self) -> bool:
        """Whether the stream is known to get messages that nobody will retry."""
        return self.standby is not None and self.standby.is_for_no_ack

    @property
    def may_need_listeners(self) -> bool:
        """Whether the stream's last no-ack message, or else the election of this leader, is recent."""
        end, at = self._last_no_ack
        limit = MAX_MESSAGES_SINCE_NO_ACK // len(self.replica.stream.partitions)
        return (
            self.replica.written_offset + 1 - end < limit or trio.current_time() < at + MIN_LISTENING_SECONDS
        )

    @property
    def has_listeners(self) -> bool:
        """Whether the partition's replicas listen. A listener that becomes the only replica continues."""
        metadata = self.replica.metadata
        is_replicated = len(metadata.replicas) > 1 or self.state is IntakeState.LISTENING
        is_excluded = metadata.readonly or metadata.paused or self.replica.stream.group
        return self.gets_no_ack and is_replicated and not is_excluded and self.registry.may_listen

    @property
    def may_listen(self) -> bool:
        """Whether the replicas listen, and this one leads or could be elected."""
        own = self.replica.services.replicator.broker
        return self.replica.metadata.is_candidate(own) and self.has_listeners

    @property
    def is_subscribed(self) -> bool:
        return self.subscriptions is not None and self.subscriptions.active

    @property
    def subscription_error(self) -> str:
        """Why NATS refuses a subject, or "". The subject that gRPC publishers need comes before others."""
        if self.subscriptions is None:
            return ""
        main_error, other_errors = describe_subscription_errors(self.replica, self.subscriptions)
        return main_error or other_errors

    @property
    def complete_standby(self) -> Standby | None:
        """The standby, if this replica is listening and has every no-ack message that its log lacks."""
        is_listening = self.state is IntakeState.LISTENING
        return self.standby if is_listening and self.standby and self.standby.state.is_complete else None

    # -- transitions -------------------------------------------------------------------------------------

    def _transition(self, *events: IntakeEvent, before_queued: bytes = b"") -> None:
        """Change the state. If that ends queueing, replay `before_queued` and then the queued messages."""
        before = self.state
        stored_until = self._stored_until()
        for event in events:
            self.state = after(self.state, event)
            self.is_storing = self.state is IntakeState.STORING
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

    def _subscribe(self, sink: PartitionSink, group: str = "") -> NatsSubscriptions:
        """Deliver messages to `sink`, on the present subscriptions if there are any.

        If `group` is given, the subscriptions join that queue group of another server.
        """
        replica = self.replica
        subscriptions = self.subscriptions
        if subscriptions is not None and (not subscriptions.active or (group and not subscriptions.can_join)):
            subscriptions.end()
            subscriptions = None
        if subscriptions is None:
            subscriptions = self.registry.shared.create(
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
        self._transition(IntakeEvent.UNSUBSCRIBE)
        if self.standby is not None:
            self.standby.reset()

    def update(self, *, follows: bool, is_named_leader: bool, is_usable: bool) -> None:
        """Apply a change of the metadata, the settings or the replica's state.

        `is_usable` is false if the log has failed or the replica has ended.
        """
        replica = self.replica
        is_leader = replica.metadata.leader == replica.services.replicator.broker
        self.is_first = is_leader and is_usable and (self.is_first or replica.stream.mirror is not None)
        if self.state is IntakeState.LISTENING:
            if not self.has_listeners:
                self._report_discarded()
            if not (is_usable and self.may_listen and self._rules == listening_rules(replica)):
                self.unsubscribe()
        if not is_named_leader:
            self._leave_gap()
            if self.state is IntakeState.REFUSING:
                self.unsubscribe()
        if follows:
            self.listen()

    def apply_settings(self) -> None:
        """Apply changed subjects and settings of the stream, or of others that share its subjects."""
        if self.state is IntakeState.LISTENING and self._rules != listening_rules(self.replica):
            self.unsubscribe()
            self.listen()
        elif self.subscriptions is not None:
            adjust(self.replica, self.subscriptions)
            self._report_subscription_errors()

    def interrupt(self, since_ns: int, *, was_silent: bool) -> None:
        """Handle the end of a link to NATS, which has delivered everything until `since_ns`."""
        if self.state is IntakeState.LISTENING:
            self.unsubscribe()
            return
        if self.state is not IntakeState.STARTING:  # otherwise the shared group prevents duplicates
            self.leave_queue_group()
        if self.state in LEADING and self.subscriptions is not None:
            is_shared = was_silent and bool(self.replica.stream.group)
            self.begin_gap(since_ns, _LOST_NATS, lasts_ns=DEAD_MEMBER_NS if is_shared else 0)
            self.fall_behind()

    def leave_queue_group(self) -> None:
        """Move to a new queue group, because NATS may count a dead connection as a member of this one."""
        if self.subscriptions is not None:
            self.subscriptions.set_group(new_queue_group(self.replica))

    def on_messages(self) -> None:
        """Send the negative acks of a sink that belongs to no leader. The NATS connection calls this."""
        if self.director.sink is not None:
            self.replica.send_refusals(self.director.sink)

    def _report_subscription_errors(self) -> None:
        """Report the subjects that NATS refuses to a leader. The connection keeps retrying them."""
        subscriptions = self.subscriptions if self.state in LEADING else None
        if subscriptions is not None and set_subscription_problems(self.replica, subscriptions):
            self.begin_gap(self._stored_until(), "NATS refused a subscription of its leader")

    # -- no-ack messages and gaps ------------------------------------------------------------------------

    def watch(self) -> None:
        """Have the coordinator poll this intake soon."""
        self.registry.watched[self] = None
        self.registry.poll_soon()

    def ensure_standby(self) -> Standby:
        if self.standby is None:
            self.standby = Standby(self.replica, self.registry.memory)
            self.watch()
        return self.standby

    def activate(self, *, is_recent: bool = True) -> Standby:
        """Enable the standby for no-ack messages. `is_recent` means that one has just been stored."""
        standby = self.ensure_standby()
        standby.is_for_no_ack = True
        if is_recent:
            self._last_no_ack = self.replica.written_offset + 1, trio.current_time()
        if self.state in LEADING:
            self.coverage.report_unreported(skips=self.has_listeners and self.state is IntakeState.STORING)
        return standby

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
        """Drop the standby, because no-ack messages have stopped or the replica has closed."""
        if self.state is IntakeState.LISTENING:
            self.unsubscribe()
        self.standby = None
        self.director.configure()

    def begin_gap(self, since_ns: int, reason: str, *, lasts_ns: int = 0) -> None:
        """Open a gap, or extend the open one, unless the partition refuses all messages anyway."""
        if not self.replica.metadata.readonly:
            self.coverage.begin(since_ns, reason, lasts_ns=lasts_ns)
            self.watch()

    def end_gap(self, cause: str = "") -> None:
        """Record the open gap, and tell the listeners that this leader skips the missed messages."""
        self.coverage.end(is_reported=self.gets_no_ack, skips=self.has_listeners, cause=cause)

    def end_gap_if_covered(self, write_problem: str) -> None:
        """End the open gap if this leader is receiving and storing all messages again."""
        if self.coverage.open is None or self.state not in (IntakeState.STORING, IntakeState.TRANSFERRING):
            return
        if self.subscription_error:
            self.coverage.record_ahead(is_reported=self.gets_no_ack)
        elif self.replica.services.ingest.connection.is_intact and not write_problem:
            self.end_gap("" if self.has_listeners else self.coverage.why_unheard())

    def _leave_gap(self) -> None:
        """End the open gap of a former leader. With listeners, the next leader detects it instead."""
        if self.has_listeners:
            self.coverage.discard()
        self.end_gap()

    def _stored_until(self) -> int:
        """Return a time up to which this leader has stored every message that NATS has delivered to it."""
        services = self.replica.services
        if self.state in HOLDING and self.standby is not None:
            return self.standby.held_since
        waited = self.replica.settings.batch_max_time
        return (services.ingest.connection.covered_until or services.clock()) - waited

    # -- listening ---------------------------------------------------------------------------------------

    def listen(self) -> None:
        """Subscribe as a follower, if the partition needs listeners and NATS is available."""
        replica = self.replica
        if (
            self.state is IntakeState.IDLE
            and self.may_listen
            and replica.services.ingest.connection.is_intact
            and not self.registry.shared.is_taken(replica)
        ):
            self._rules = listening_rules(replica)
            subscriptions = self._subscribe(replica.make_sink(self))
            self._transition(IntakeEvent.LISTEN)
            subscriptions.set_optional(is_optional=True)
            subscriptions.start(self._on_subscription_errors_changed)
            self.watch()
        if self.standby is not None:
            self.standby.state.follow(replica.metadata.leader_epoch)

    def _on_subscription_errors_changed(self) -> None:
        """Reset the standby when NATS refuses a subject or accepts it again. It is not aligned in between."""
        if self.state is IntakeState.LISTENING and self.standby is not None:
            self.standby.reset()
            self.standby.state.follow(self.replica.metadata.leader_epoch)

    def _report_discarded(self) -> None:
        """Report the held messages as lost when listening ends, unless replication lag can explain them."""
        standby = self.complete_standby
        period = None if standby is None else standby.buffer.forget_messages(standby.buffer.position)
        if period is not None and period[0] < self.replica.services.clock() - GAP_MARGIN:
            self.coverage.report(
                *period, "the partition was paused or made readonly while no leader stored them"
            )

    def prepare_removal(self) -> None:
        """Drop held messages that a purge or an erasure may affect. Call this before the log hides them.

        A standby that is not fully aligned is cleared, because it cannot tell an erased message from an
        identical new one.
        """
        if self.state is IntakeState.LISTENING and (standby := self.standby) is not None:
            standby.forget_duplicates()
            if standby.state.is_aligning or not standby.state.is_complete or standby.buffer.has_doubts:
                self.unsubscribe()

    def appended(self, received: ReceivedBatches, count: int) -> None:
        standby = self.standby
        if self.state is IntakeState.LISTENING and standby is not None and not standby.match(received, count):
            self.unsubscribe()

    def truncated(self) -> None:
        if self.standby is not None:
            self.standby.buffer.truncate(self.replica.log.next_offset)

    def committed(self) -> None:
        if self.standby is not None and (missed := self.standby.commit()) is not None:
            self.coverage.report(*missed, _ONLY_FOLLOWER)

    # -- refusing ----------------------------------------------------------------------------------------

    def refuse_messages(self, reason: Reason, cause: str) -> None:
        """Refuse the queued messages and all later ones. This has no effect on a follower."""
        if self.director.sink is not None and self.state is not IntakeState.LISTENING:
            self.director.refuse_all(reason, cause)
            self._transition(IntakeEvent.REFUSE)
            self.director.committer = None
            if self.standby is not None:
                self.standby.reset()

    async def subscribe_to_refuse(self, cause: str) -> None:
        """Subscribe so that publishers get negative acks instead of a timeout.

        Subscription errors are ignored, because the unusable log is the more severe problem.
        """
        self.unsubscribe()
        subscriptions = self._subscribe(self.replica.make_sink(self))
        self.refuse_messages(Reason.UNKNOWN, cause)
        await subscriptions.begin(lambda: None)

    def begin_offline_gap(self) -> None:
        """Open a gap, because this replica should lead and its log is unusable."""
        replica = self.replica
        self.begin_gap(
            replica.log.last_timestamp if replica.is_open else replica.services.clock(), _CANNOT_WRITE
        )

    # -- leading -----------------------------------------------------------------------------------------

    def lead_without_nats(self, committer: BatchCommitter) -> None:
        """Begin to lead a mirror, or a paused partition."""
        self.unsubscribe()
        self.director.committer = committer
        self.director.set_sink(committer.sink)
        self._transition(IntakeEvent.START, IntakeEvent.STARTED)

    async def start(self, committer: BatchCommitter, event: IntakeEvent, group: str) -> None:
        """Subscribe as the leader, and hold back messages until `started`. The role may end meanwhile."""
        if event is IntakeEvent.START_MERGE:
            self.ensure_standby()
        if self.state is IntakeState.LISTENING and event is not IntakeEvent.START_MERGE:
            self.unsubscribe()
        subscriptions = self._subscribe(committer.sink, group)
        self.director.committer = committer
        self.is_first = False
        self._last_no_ack = self.replica.log.next_offset, trio.current_time()
        self._transition(event)
        self.coverage.show_recorded()
        if self.gets_no_ack:
            self.activate()
        await subscriptions.begin(self._report_subscription_errors)
        self._report_subscription_errors()
        if self.state in LEADING and not self.replica.services.ingest.connection.is_intact:
            self.begin_gap(self._stored_until(), _LOST_NATS)

    def started(self, inherited: bytes, *, is_whole: bool) -> None:
        """Store the old leader's held messages, and then our own. `is_whole` means that it missed none."""
        if self.state is IntakeState.MERGING and self.standby is not None:
            self._transition(IntakeEvent.STARTED)
            if inherited:
                self.standby.prepare_replay()
                self.director.cancel_held(inherited)
                self.director.store_recovered(self.standby.take_older(is_whole=is_whole) + inherited)
        elif self.has_listeners:  # only a listener knows the order across the two leaders
            self._transition(IntakeEvent.STARTED, IntakeEvent.FALL_BEHIND, before_queued=inherited)
        else:
            self._transition(IntakeEvent.STARTED, before_queued=inherited)

    async def wait_subscribed(self) -> None:
        """Wait until NATS has processed a leader's subscriptions to the partition's current subjects."""
        if self.state in LEADING and self.subscriptions is not None:
            await self.subscriptions.wait_changed()

    def fall_behind(self) -> None:
        """Hold new messages until those of a listener are stored, if this replica leads and has listeners."""
        if self.director.committer is not None:
            self.director.committer.complete_batch()
        self._begin_recovery(IntakeEvent.FALL_BEHIND)

    def on_write_failed(self) -> None:
        """Recover the no-ack messages of a batch that was not appended, or else report them as lost."""
        self.begin_gap(self._stored_until(), _CANNOT_WRITE)
        self._begin_recovery(IntakeEvent.WRITE_FAILED)

    def _begin_recovery(self, event: IntakeEvent) -> None:
        if (
            self.state in LEADING
            and self.standby is not None
            and (self.has_listeners or self.state in HOLDING)
        ):
            self.recovery_generation += 1
            self.standby.mark_incomplete()
            self._transition(event)

    def set_write_problem(self, problem: str) -> None:
        """While a recovering leader cannot write, refuse the messages whose publishers will retry."""
        if self.state in HOLDING and self.director.sink is not None:
            if problem:
                self.director.explain_write_problem(problem)
            self._transition(IntakeEvent.WRITE_FAILED if problem else IntakeEvent.WRITABLE)

    def recovered(self) -> None:
        self._transition(IntakeEvent.RECOVERED)
        self._report_subscription_errors()

    def store_held_now(self) -> None:
        """Store the held messages without asking a listener, because this leader is about to stop storing."""
        standby = self.standby
        if standby is None or self.state not in HOLDING:
            return
        if self.state is not IntakeState.RECOVERING or standby.has_overflowed:
            self.coverage.begin(standby.held_since, "its leader could not store what it held")
        elif standby.state.is_complete:
            self.coverage.discard()
        if self.state is IntakeState.RECOVERING:
            standby.prepare_replay()
            self.director.store_recovered(
                standby.buffer.take(standby.buffer.position, standby.buffer.size + 1)
            )
            self.recovered()

    # -- the end of a leadership -------------------------------------------------------------------------

    def begin_transfer(self) -> bool:
        """Queue new messages for the next leader. Returns False if this one is not storing them."""
        if self.director.committer is not None and self.is_subscribed:
            self.director.committer.append()
            if self.state is IntakeState.STORING:
                self._transition(IntakeEvent.TRANSFER)
                return True
        return False

    def resume(self) -> None:
        """Undo `begin_transfer`, and store the queued messages, unless another server leads by now."""
        self._transition(IntakeEvent.RESUME)

    @property
    def can_detach(self) -> bool:
        return self.state in (IntakeState.STORING, IntakeState.TRANSFERRING) and self.is_subscribed

    def detach(self) -> EndedLeadership:
        """Detach and return the subscriptions. Their sink keeps queueing messages for the next leader."""
        subscriptions = self.subscriptions
        replica = self.replica
        assert subscriptions is not None, f"{self} receives no messages"
        self.end_gap()
        self._transition(IntakeEvent.TRANSFER)
        self.subscriptions = None
        leadership = EndedLeadership(
            name=str(self),
            sink=subscriptions.sink,
            group=subscriptions.group if subscriptions.can_join else SHARED_GROUP,
            sids=subscriptions.detach(),
            release=subscriptions.release,
            epoch=replica.log.last_epoch,
            next_offset=replica.log.next_offset,
            refused=self.director.refused_before_queueing,
            unreported=self.coverage.unreported,
        )
        self.unsubscribe()
        return leadership

    async def finish(self) -> None:
        """Unsubscribe, and wait until the messages in flight have arrived."""
        if self.subscriptions is not None:
            await self.subscriptions.finish()

    def close(self) -> None:
        """Store what has arrived and unsubscribe, before the log is closed."""
        if self.subscriptions is not None:
            self.subscriptions.end()
        if self.state is IntakeState.STARTING:
            self._transition(IntakeEvent.STARTED)
        self.resume()
        if self.coverage.open is None or not self.has_listeners:  # otherwise a listener has more messages
            self.store_held_now()
        self._leave_gap()
        self.unsubscribe()
        self.deactivate()
