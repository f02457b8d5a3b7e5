"""Applies to an intake (`nats_intake.py`) the events that can reach it in any role.

These are changes of the metadata and the settings, the loss of a link to NATS, and the closing of the log.

Tests: tests/virtual/test_virtual_standby.py, tests/virtual/test_virtual_nats_cluster.py.
"""

from __future__ import annotations

from liftbridge.broker.partitions.intake import leader_intake, listening
from liftbridge.broker.partitions.intake.gaps import DEAD_MEMBER_NS, LOST_NATS
from liftbridge.broker.partitions.intake.nats_intake import NatsIntake
from liftbridge.broker.partitions.intake.subscribing import adjust
from liftbridge.core.replication.nats_intake import LEADING, IntakeEvent, IntakeState


def update(intake: NatsIntake, *, follows: bool, is_named_leader: bool, is_usable: bool) -> None:
    """Apply a change of the metadata, the settings or the replica's state.

    `is_usable` is false if the log has failed or the replica has ended.
    """
    replica = intake.replica
    is_leader = replica.metadata.leader == replica.services.replicator.broker
    intake.is_first = is_leader and is_usable and (intake.is_first or replica.stream.mirror is not None)
    listening.update(intake, is_usable=is_usable)
    if not is_named_leader:
        intake.leave_gap()
        if intake.state is IntakeState.REFUSING:
            intake.unsubscribe()
    if follows:
        listening.listen(intake)


def apply_settings(intake: NatsIntake) -> None:
    """Apply changed subjects and settings of the stream, or of others that share its subjects."""
    if listening.has_outdated_rules(intake):
        intake.unsubscribe()
        listening.listen(intake)
    elif intake.subscriptions is not None:
        adjust(intake.replica, intake.subscriptions)
        intake.report_subscription_errors()


def interrupt(intake: NatsIntake, since_ns: int, *, was_silent: bool) -> None:
    """Handle the end of a link to NATS, which has delivered everything until `since_ns`."""
    if intake.state is IntakeState.LISTENING:
        intake.unsubscribe()
        return
    if intake.state is not IntakeState.STARTING:  # otherwise the shared group prevents duplicates
        intake.leave_queue_group()
    if intake.state in LEADING and intake.subscriptions is not None:
        is_shared = was_silent and bool(intake.replica.stream.group)
        intake.begin_gap(since_ns, LOST_NATS, lasts_ns=DEAD_MEMBER_NS if is_shared else 0)
        leader_intake.fall_behind(intake)


def close(intake: NatsIntake) -> None:
    """Store what has arrived and unsubscribe, before the log is closed."""
    intake.let_pass(False)
    intake.begin_gap_if_silent()
    if intake.subscriptions is not None:
        intake.subscriptions.end()
    if intake.state is IntakeState.STARTING:
        intake.transition(IntakeEvent.STARTED)
    leader_intake.resume(intake)
    if intake.gaps.open is None or not intake.has_standbys:  # otherwise a standby has more messages
        leader_intake.store_held_now(intake)
    intake.leave_gap()
    intake.unsubscribe()
    intake.deactivate()
