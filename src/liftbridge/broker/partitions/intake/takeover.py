"""Subscribes a new leader to NATS, and stores the messages that were published earlier before any new ones.

`core/replication/nats_intake.py` has the plan for each case. `held_messages.py` describes
the messages that the previous leader holds for this one, and `standby_recovery.py` how those of standbys are
stored. The messages of gRPC calls wait for the takeover too, but only for `CALLS_WAIT`, because most of its
steps need NATS. They wait longer only for a predecessor's held messages, unless NATS goes silent.

Invariant: a message that the previous leader has stored and acked is not stored again. The new leader drops
messages that expect an ack until those in flight have arrived, and the previous leader holds the later ones.

Tests: tests/virtual/test_virtual_standby.py, tests/virtual/test_virtual_leadership_transfer.py.
"""

from __future__ import annotations

import trio

from liftbridge.broker.partitions.intake import leader_intake
from liftbridge.broker.partitions.intake.gaps import DEAD_MEMBER_NS
from liftbridge.broker.partitions.intake.held_messages import HeldMessageBuffer
from liftbridge.broker.partitions.intake.shared_subscriptions import SHARED_GROUP
from liftbridge.broker.partitions.intake.standby import ends_with_no_ack
from liftbridge.broker.partitions.intake.standby_recovery import StandbyRestorer
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.replication.replica import key_of
from liftbridge.core.epochs import epoch_before
from liftbridge.core.metadata.nats_gaps import decode_gap
from liftbridge.core.replication.nats_intake import (
    PASSABLE,
    IntakeEvent,
    IntakeState,
    Listening,
    Predecessor,
    plan_takeover,
)
from liftbridge.core.replication.standby import USUAL_SKEW
from liftbridge.net.nats.connection import MAX_SILENCE, NatsConnection
from liftbridge.proto.internal_pb2 import PartitionLeft

# If a leadership begins within this many ns after the partition was resumed, the resume is taken to be its
# cause, and so there was no outage before it.
RESUME_NS = 2 * 10**9
# The seconds after which gRPC calls no longer wait for a takeover. It normally takes a few round trips.
CALLS_WAIT = 0.5
# For this many seconds, a standby waits for a silent NATS server, which may still have messages for it.
SILENCE_TIMEOUT = 10.0


class Takeover:
    """The start of one leadership of a partition that subscribes to NATS."""

    def __init__(
        self,
        partition: PartitionReplica,
        role: LeaderRole,
        restorer: StandbyRestorer,
        held_messages: HeldMessageBuffer,
        connection: NatsConnection,
    ) -> None:
        self._role = role
        self._restorer = restorer
        self._nats_paths = restorer.nats_paths
        self._intake = partition.intake
        self._replica = partition.replica_log
        self._held_messages = held_messages
        self._connection = connection
        self._key = key_of(partition)
        self._was_readonly = partition.metadata.readonly
        self._previous = partition.predecessor
        partition.predecessor = ""
        # Where the previous leader has left the log. The messages of gRPC calls may follow at any time.
        self._end = self._replica.log.next_offset
        self._last_timestamp = self._replica.log.last_timestamp
        self._held: bytes | None = None  # those that come first, until they have been passed to the intake
        self._is_all_held = False  # whether the predecessor will add none
        self._subscribing = trio.Event()
        self._interruptions = 0  # those of the connection when this leader subscribed

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Take over. Reports `started` at the end, or earlier when gRPC calls stop waiting for it."""
        intake = self._intake
        over = intake.taking_over = trio.Event()

        async def wait_patiently() -> None:
            await self._let_calls_pass(over)
            task_status.started()
            await self._subscribing.wait()  # if that begins only now, it blocks the calls again
            if not over.is_set():
                await self._let_calls_pass(over)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_patiently)
            try:
                await self._take_over()
            finally:
                intake.taking_over = None
                over.set()
                self._subscribing.set()

    async def _let_calls_pass(self, over: trio.Event) -> None:
        with trio.move_on_after(CALLS_WAIT):
            await over.wait()
        if self._role.ended:
            return
        intake = self._intake
        if intake.state is IntakeState.STARTING and self._is_all_held:  # it only waits for its subscriptions
            if self._replica.metadata.opened_ns > self._replica.stream.creation_ns:
                # The ack of a publish that has resumed the partition no longer proves that it is subscribed.
                intake.begin_gap(intake.stored_until(), "NATS was slow to confirm its subscriptions")
            self._store_held(is_whole=False)
        if intake.state in PASSABLE or intake.state is IntakeState.STARTING:
            intake.let_pass(True)

    def _store_held(self, *, is_whole: bool) -> None:
        held, self._held = self._held, None
        if held is None:
            return
        if (
            self._intake.state is IntakeState.STARTING
            and self._connection.interruptions != self._interruptions
        ):
            self._intake.leave_queue_group()  # NATS may still count the broken link as a member
        leader_intake.started(self._intake, held, is_whole=is_whole)

    async def _take_over(self) -> None:
        """If the role ends meanwhile, the predecessor's messages go to the next leader."""
        role = self._role
        intake = self._intake
        newest_epoch = epoch_before(self._replica.log.epochs, self._end)
        since = self._covered_until()
        if ends_with_no_ack(self._replica):
            intake.announce_no_ack()
        await self._drain_standby()
        predecessor, group = await self._find_predecessor()
        if role.ended:
            return
        plan = plan_takeover(predecessor, self._listening())
        group = group if plan.joins else ""
        self._held = self._held_messages.take_own(self._key, group, newest_epoch)
        self._is_all_held = not plan.takes
        left = None
        self._interruptions = self._connection.interruptions
        if not plan.is_covered:
            self._begin_gap(since, predecessor)
        self._subscribing.set()
        try:
            await leader_intake.start(intake, role.committer, plan.start, group)
            if plan.takes and plan.start is IntakeEvent.START_MERGE:
                # NATS needs time to learn of new subscriptions. A complete standby has had them for longer.
                await trio.sleep(0 if self._is_complete else USUAL_SKEW)
                await self._nats_paths.drain_at(self._previous)
            if plan.takes and not role.ended:
                with trio.CancelScope(shield=True):  # cancelling would lose the predecessor's messages
                    left = await self._held_messages.take(self._previous, self._key)
                # A complete standby has all no-ack messages in order, and publishers retry the others.
                is_unreliable = left is not None and (left.unordered or left.interrupted)
                if left is not None and not (is_unreliable and self._is_complete):
                    self._held += left.messages
                self._check_transfer(left, since, is_joined=plan.joins)
        finally:
            is_whole = left is not None and not (left.overflowed or left.interrupted)
            if role.ended:
                self._held_messages.add(self._key, self._held or b"")
            else:
                # NATS may still count the previous leader as a member of the queue group.
                is_shared = plan.joins and (left is None or left.interrupted)
                if is_shared:
                    intake.leave_queue_group()
                self._store_held(is_whole=is_whole)
        await self._restorer.restore(intake)

    def _covered_until(self) -> int:
        """Return the last time for which the previous leaders are known to have stored everything."""
        standby = self._intake.standby
        proven = None if standby is None else standby.take_covered_until()
        until = self._last_timestamp
        recorded = self._intake.gaps.record.reported
        if recorded is not None and recorded.since_ns < until < recorded.until_ns:
            until = recorded.since_ns  # the last leader has stored other messages during that gap
        elif not (self._previous or ends_with_no_ack(self._replica, 1)):
            until -= int(MAX_SILENCE * 1e9)  # it may have stored other messages while its link was silent
        return max(proven or until, self._replica.metadata.opened_ns)

    @property
    def _is_complete(self) -> bool:
        return self._intake.standby is not None and self._intake.standby.state.is_complete

    def _listening(self) -> Listening:
        if self._intake.complete_standby is not None:
            return Listening.COMPLETE
        if self._intake.has_standbys:
            return Listening.INCOMPLETE
        return Listening.IMPOSSIBLE if self._intake.gets_no_ack else Listening.UNNEEDED

    async def _drain_standby(self) -> None:
        """Wait until a complete standby has received the messages in flight.

        If NATS does not respond, the standby buffer may have missed messages, and is discarded.
        """
        if self._intake.complete_standby is None:
            return
        if self._previous:
            await self._nats_paths.drain.ask()
        deadline = trio.current_time() + SILENCE_TIMEOUT
        while not await self._connection.responds():
            if not self._connection.silent or trio.current_time() >= deadline:
                self._intake.unsubscribe()
                return
            with trio.move_on_at(deadline):
                await self._connection.wait_silence_over()

    async def _find_predecessor(self) -> tuple[Predecessor, str]:
        """Return whether and how the previous leader can pass on held messages, and its queue group."""
        intake = self._intake
        if self._previous and intake.complete_standby is not None:
            return Predecessor.SEPARATE, ""
        offer = await self._held_messages.join(self._previous, self._key) if self._previous else None
        if offer is None:
            is_resumed = self._replica.metadata.opened_ns > max(
                self._last_timestamp, self._replica.services.clock() - RESUME_NS
            )
            return Predecessor.NONE if intake.is_first or is_resumed else Predecessor.GONE, ""
        if offer.group != SHARED_GROUP:
            return Predecessor.JOINABLE, offer.group
        # If the previous leader's log is longer than ours, its extra messages must be stored before the ones
        # that it holds, and only a standby can supply them.
        if not intake.is_listening_enabled or (intake.has_standbys and offer.next_offset > self._end):
            return Predecessor.GONE, ""
        await self._nats_paths.drain.ask()
        return Predecessor.SEPARATE, ""

    def _begin_gap(self, since: int, predecessor: Predecessor) -> None:
        intake = self._intake
        replica = self._replica
        if intake.standby is not None and intake.complete_standby is None:
            # Drop the messages that the previous leader missed while it stored later ones. Storing them now
            # would put them out of order, so they become part of the gap.
            buffer = intake.standby.buffer
            skipped = buffer.forget_messages(buffer.newest_match())
            since = since if skipped is None else min(since, skipped[0])
        is_shared = (
            replica.stream.group and predecessor is Predecessor.GONE and len(replica.metadata.replicas) > 1
        )
        intake.begin_gap(since, "the partition had no leader", lasts_ns=DEAD_MEMBER_NS if is_shared else 0)

    def _check_transfer(self, left: PartitionLeft | None, since: int, *, is_joined: bool) -> None:
        """Open a gap if the transfer may have lost messages, and adopt the old leader's unreported gap."""
        intake = self._intake
        if self._role.ended:
            return
        if left is not None and (unreported := decode_gap(left.unreported_gap)) is not None:
            intake.gaps.add_unreported(unreported)
            if intake.gets_no_ack:
                intake.activate()
        reason = self._held_messages.loss_reason(self._previous, left, is_joined=is_joined)
        if left is not None and left.next_offset > self._end:
            reason = "its previous leader had stored messages that it could not replicate"
        if reason:
            intake.begin_gap(since, reason)
        if left is not None and left.messages and self._replica.metadata.readonly and not self._was_readonly:
            intake.gaps.begin(since, "its leadership was being transferred")
