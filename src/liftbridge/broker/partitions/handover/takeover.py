"""Subscribes a new leader to NATS, and lets it first store the messages that were published before it.

`core/replication/intake.py` has the plan for each case. `held_messages.py` describes what a predecessor
holds, and `standby_recovery.py` what listeners do.

Invariant: a message with an ack that the predecessor has stored is not stored again. The new leader drops
such messages until those that were on their way have arrived, and the predecessor holds the later ones.

Tests: tests/virtual/test_virtual_standby.py, tests/virtual/test_virtual_leadership_transfer.py.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from liftbridge.broker.partitions.handover.standby_coordinator import StandbyCoordinator
from liftbridge.broker.partitions.nats.shared_subscriptions import SHARED_GROUP
from liftbridge.broker.partitions.replica.coverage import DEAD_MEMBER_NS
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.replica.standby import ends_with_no_ack
from liftbridge.broker.replication.replica import key_of
from liftbridge.core.epochs import epoch_before
from liftbridge.core.metadata.nats_gaps import decode_gap
from liftbridge.core.replication.intake import IntakeEvent, Listening, Predecessor, plan_takeover
from liftbridge.core.replication.standby import USUAL_SKEW
from liftbridge.net.nats.connection import NatsUnavailableError
from liftbridge.proto.internal_pb2 import PartitionLeft

# A leadership that begins within this many ns after a resume is its result, and follows no outage.
RESUME_NS = 2 * 10**9


class Takeover:
    """The start of one leadership of a partition that subscribes to NATS."""

    def __init__(self, partition: PartitionReplica, role: LeaderRole, standbys: StandbyCoordinator) -> None:
        self._role = role
        self._standbys = standbys
        self._intake = partition.intake
        self._replica = partition.replica_log
        self._handover = self._replica.services.held_messages
        self._connection = self._replica.services.ingest.connection
        self._key = key_of(partition)
        self._was_readonly = partition.metadata.readonly
        self._previous = partition.predecessor
        partition.predecessor = ""

    async def run(self) -> None:
        """Take over. If the role ends meanwhile, the predecessor's messages go to the next leader."""
        role = self._role
        intake = self._intake
        log = self._replica.log
        newest_epoch = epoch_before(log.epochs, log.next_offset)
        since = self._covered_until()
        if ends_with_no_ack(self._replica):
            intake.announce_no_ack()
        await self._drain_listener()
        predecessor, group = await self._find_predecessor()
        if role.ended:
            return
        if predecessor is Predecessor.GONE:  # it may only hang, with messages that publishers now resend
            self._replica.services.paths.copies.expect_late_copies()
        plan = plan_takeover(predecessor, self._listening())
        group = group if plan.joins else ""
        held = self._handover.take_own(self._key, group, newest_epoch)
        left = None
        interruptions = self._connection.interruptions
        if not plan.is_covered:
            self._begin_gap(since, predecessor)
        try:
            await intake.start(role.committer, plan.start, group)
            if plan.takes and plan.start is IntakeEvent.START_MERGE:
                # NATS needs time to learn of new subscriptions. A complete standby has had them for longer.
                await trio.sleep(0 if self._is_complete else USUAL_SKEW)
                await self._standbys.nats_paths.drain_at(self._previous)
            if plan.takes and not role.ended:
                with trio.CancelScope(shield=True):  # cancelling would lose the predecessor's messages
                    left = await self._handover.take(self._previous, self._key)
                # A complete standby has all no-ack messages in their order, and the others are retried.
                is_unreliable = left is not None and (left.unordered or left.interrupted)
                if left is not None and not (is_unreliable and self._is_complete):
                    held += left.messages
                self._check_handover(left, since, is_joined=plan.joins)
        finally:
            is_whole = left is not None and not (left.overflowed or left.interrupted)
            if role.ended:
                self._handover.add(self._key, held)
            else:
                # NATS may keep the predecessor or a broken link in the queue group.
                is_shared = plan.joins and (left is None or left.interrupted)
                if is_shared or (
                    plan.start is IntakeEvent.START and self._connection.interruptions != interruptions
                ):
                    intake.leave_queue_group()
                intake.started(held, is_whole=is_whole)
        await self._standbys.restore(intake)

    def _covered_until(self) -> int:
        """Return the last time for which the previous leaders are known to have stored everything."""
        standby = self._intake.standby
        proven = None if standby is None else standby.take_covered_until()
        return max(proven or self._replica.log.last_timestamp, self._replica.metadata.opened_ns)

    @property
    def _is_complete(self) -> bool:
        return self._intake.standby is not None and self._intake.standby.state.is_complete

    def _listening(self) -> Listening:
        if self._intake.complete_standby is not None:
            return Listening.COMPLETE
        if self._intake.has_listeners:
            return Listening.INCOMPLETE
        return Listening.IMPOSSIBLE if self._intake.gets_no_ack else Listening.UNNEEDED

    async def _drain_listener(self) -> None:
        """Let a complete standby read what is on its way. One whose NATS server is silent is not complete."""
        if self._intake.complete_standby is None:
            return
        if self._previous:
            await self._standbys.nats_paths.drain.ask()
        with suppress(NatsUnavailableError):
            await self._connection.flush()
            return
        self._intake.unsubscribe()

    async def _find_predecessor(self) -> tuple[Predecessor, str]:
        """Return what the previous leader can hand over, and its queue group."""
        log = self._replica.log
        intake = self._intake
        if self._previous and intake.complete_standby is not None:
            return Predecessor.SEPARATE, ""
        offer = await self._handover.join(self._previous, self._key) if self._previous else None
        if offer is None:
            is_resumed = self._replica.metadata.opened_ns > max(
                log.last_timestamp, self._replica.services.clock() - RESUME_NS
            )
            return Predecessor.NONE if intake.is_first or is_resumed else Predecessor.GONE, ""
        if offer.group != SHARED_GROUP:
            return Predecessor.JOINABLE, offer.group
        # If its log is longer, only a listener has the messages that belong before those which it holds.
        if not self._standbys.is_enabled() or (intake.has_listeners and offer.next_offset > log.next_offset):
            return Predecessor.GONE, ""
        await self._standbys.nats_paths.drain.ask()
        return Predecessor.SEPARATE, ""

    def _begin_gap(self, since: int, predecessor: Predecessor) -> None:
        intake = self._intake
        replica = self._replica
        if intake.standby is not None and intake.complete_standby is None:
            # What the previous leader has missed before it stored later messages would be out of order.
            buffer = intake.standby.buffer
            skipped = buffer.forget_messages(buffer.newest_match())
            since = since if skipped is None else min(since, skipped[0])
        is_shared = (
            replica.stream.group and predecessor is Predecessor.GONE and len(replica.metadata.replicas) > 1
        )
        intake.begin_gap(since, "the partition had no leader", lasts_ns=DEAD_MEMBER_NS if is_shared else 0)

    def _check_handover(self, left: PartitionLeft | None, since: int, *, is_joined: bool) -> None:
        """Open a gap if the handover may have lost messages, and adopt the predecessor's unreported ones."""
        intake = self._intake
        if self._role.ended:
            return
        if left is not None and (unreported := decode_gap(left.unreported_gap)) is not None:
            intake.coverage.add_unreported(unreported)
            if intake.gets_no_ack:
                intake.activate()
        reason = self._handover.loss_reason(self._previous, left, is_joined=is_joined)
        if left is not None and left.next_offset > self._replica.log.next_offset:
            reason = "its previous leader had stored messages that it could not replicate"
        if reason:
            intake.begin_gap(since, reason)
        if left is not None and left.messages and self._replica.metadata.readonly and not self._was_readonly:
            intake.coverage.begin(since, "its leadership was being transferred")
