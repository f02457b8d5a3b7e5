"""Takes an intake (`nats_intake.py`) through a leadership: start, recovery and transfer.

These steps decide when a leader stores new messages, and when it holds them back behind older ones.
`takeover.py`, `standby_recovery.py` and `leadership/leadership_transfer.py` call them in order, and do the
work that involves other servers.

Tests: tests/virtual/test_virtual_standby.py, tests/virtual/test_virtual_leadership_transfer.py.
"""

from __future__ import annotations

from liftbridge.broker.partitions.intake.gaps import CANNOT_WRITE, LOST_NATS
from liftbridge.broker.partitions.intake.held_messages import EndedLeadership
from liftbridge.broker.partitions.intake.nats_intake import NatsIntake
from liftbridge.broker.partitions.intake.shared_subscriptions import SHARED_GROUP
from liftbridge.core.replication.nats_intake import HOLDING, LEADING, IntakeEvent, IntakeState
from liftbridge.native._wire import BatchCommitter


def lead_without_nats(intake: NatsIntake, committer: BatchCommitter) -> None:
    """Begin to lead a mirror, or a paused partition."""
    intake.unsubscribe()
    intake.director.committer = committer
    intake.director.set_sink(committer.sink)
    intake.transition(IntakeEvent.START, IntakeEvent.STARTED)


async def start(intake: NatsIntake, committer: BatchCommitter, event: IntakeEvent, group: str) -> None:
    """Subscribe as the leader, and hold back messages until `started`. The role may end meanwhile."""
    if event is IntakeEvent.START_MERGE:
        intake.ensure_standby()
    if intake.state is IntakeState.LISTENING and event is not IntakeEvent.START_MERGE:
        intake.unsubscribe()
    subscriptions = intake.subscribe(committer.sink, group)
    intake.director.committer = committer
    intake.is_first = False
    intake.assume_recent_no_ack(intake.replica.log.next_offset)
    intake.transition(event)
    intake.gaps.show_recorded()
    if intake.gets_no_ack:
        intake.activate()
    await subscriptions.begin(intake.report_subscription_errors)
    intake.report_subscription_errors()
    if intake.state in LEADING and not intake.replica.services.ingest.connection.is_intact:
        intake.begin_gap(intake.stored_until(), LOST_NATS)


def started(intake: NatsIntake, inherited: bytes, *, is_whole: bool) -> None:
    """Store the old leader's held messages, and then our own. `is_whole` means that it missed none."""
    if intake.state is IntakeState.MERGING and intake.standby is not None:
        intake.transition(IntakeEvent.STARTED)
        if inherited:
            intake.standby.prepare_replay()
            intake.director.cancel_held(inherited)
            intake.director.store_recovered(intake.standby.take_older(is_whole=is_whole) + inherited)
    elif intake.has_standbys:  # only a standby knows the order across the two leaders
        intake.transition(IntakeEvent.STARTED, IntakeEvent.FALL_BEHIND, before_queued=inherited)
    else:
        intake.transition(IntakeEvent.STARTED, before_queued=inherited)


# -- recovery ----------------------------------------------------------------------------------------------


def fall_behind(intake: NatsIntake) -> None:
    """Hold new messages until those of a standby are stored, if this replica leads and has standbys.

    The cause lies with NATS, so gRPC calls do not wait.
    """
    if intake.director.committer is not None:
        intake.director.committer.complete_batch()
    _begin_recovery(intake, IntakeEvent.FALL_BEHIND)
    if intake.state is IntakeState.RECOVERING:
        intake.let_pass(True)


def on_write_failed(intake: NatsIntake) -> None:
    """Recover the no-ack messages of a batch that was not appended, or else report them as lost."""
    intake.begin_gap(intake.stored_until(), CANNOT_WRITE)
    _begin_recovery(intake, IntakeEvent.WRITE_FAILED)


def _begin_recovery(intake: NatsIntake, event: IntakeEvent) -> None:
    if (
        intake.state in LEADING
        and intake.standby is not None
        and (intake.has_standbys or intake.state in HOLDING)
    ):
        intake.recovery_generation += 1
        intake.standby.mark_incomplete()
        intake.transition(event)


def set_write_problem(intake: NatsIntake, problem: str) -> None:
    """While a recovering leader cannot write, refuse the messages whose publishers will retry."""
    if intake.state in HOLDING and intake.director.sink is not None:
        if problem:
            intake.director.explain_write_problem(problem)
        intake.transition(IntakeEvent.WRITE_FAILED if problem else IntakeEvent.WRITABLE)


def recovered(intake: NatsIntake) -> None:
    intake.transition(IntakeEvent.RECOVERED)
    intake.report_subscription_errors()


def store_held_now(intake: NatsIntake) -> None:
    """Store the held messages without asking a standby, because this leader is about to stop storing."""
    standby = intake.standby
    if standby is None or intake.state not in HOLDING:
        return
    if intake.state is not IntakeState.RECOVERING or standby.has_overflowed:
        intake.gaps.begin(standby.held_since, "its leader could not store what it held")
    elif standby.state.is_complete:
        intake.gaps.discard()
    if intake.state is IntakeState.RECOVERING:
        standby.prepare_replay()
        intake.director.store_recovered(standby.buffer.take(standby.buffer.position, standby.buffer.size + 1))
        recovered(intake)


# -- the end of a leadership -------------------------------------------------------------------------------


def begin_transfer(intake: NatsIntake) -> bool:
    """Queue new messages for the next leader. Returns False if this one is not storing them."""
    if intake.director.committer is not None and intake.is_subscribed:
        intake.director.committer.append()
        if intake.state is IntakeState.STORING:
            intake.transition(IntakeEvent.TRANSFER)
            return True
    return False


def resume(intake: NatsIntake) -> None:
    """Undo `begin_transfer`, and store the queued messages, unless another server leads by now."""
    intake.transition(IntakeEvent.RESUME)


def can_detach(intake: NatsIntake) -> bool:
    return intake.state in (IntakeState.STORING, IntakeState.TRANSFERRING) and intake.is_subscribed


def detach(intake: NatsIntake) -> EndedLeadership:
    """Detach and return the subscriptions. Their sink keeps queueing messages for the next leader."""
    subscriptions = intake.subscriptions
    replica = intake.replica
    assert subscriptions is not None, f"{intake} receives no messages"
    intake.end_gap()
    intake.transition(IntakeEvent.TRANSFER)
    intake.subscriptions = None
    leadership = EndedLeadership(
        name=str(intake),
        sink=subscriptions.sink,
        send_acks=intake.replica.send_acks,
        group=subscriptions.group if subscriptions.can_join else SHARED_GROUP,
        sids=subscriptions.detach(),
        release=subscriptions.release,
        epoch=replica.log.last_epoch,
        next_offset=replica.log.next_offset,
        refused=intake.director.refused_before_queueing,
        unreported=intake.gaps.unreported,
    )
    intake.unsubscribe()
    return leadership
