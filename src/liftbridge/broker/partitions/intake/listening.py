"""Decides when a follower's intake (`nats_intake.py`) listens on NATS, in case the follower is elected.

Invariant: after anything that could make its buffer wrong, a standby starts over with new subscriptions. It
therefore never holds a message that was published before the restart, even one that NATS delivers late.

Tests: tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

from liftbridge.broker.partitions.intake.gaps import GAP_MARGIN
from liftbridge.broker.partitions.intake.nats_intake import NatsIntake
from liftbridge.broker.partitions.intake.subscribing import listening_rules
from liftbridge.core.replication.nats_intake import IntakeEvent, IntakeState


def may_listen(intake: NatsIntake) -> bool:
    """Return whether the replicas listen, and this one leads or could be elected."""
    own = intake.replica.services.replicator.broker
    return intake.replica.metadata.is_candidate(own) and intake.has_standbys


def has_outdated_rules(intake: NatsIntake) -> bool:
    """Return whether the replica listens, and would hold other messages if it began now."""
    return intake.state is IntakeState.LISTENING and intake.listening_rules != listening_rules(intake.replica)


def listen(intake: NatsIntake) -> None:
    """Subscribe as a follower, if the partition needs standbys and NATS is available."""
    replica = intake.replica
    if (
        intake.state is IntakeState.IDLE
        and may_listen(intake)
        and replica.services.ingest.connection.is_intact
        and not intake.shared.is_taken(replica)
    ):
        intake.listening_rules = listening_rules(replica)
        subscriptions = intake.subscribe(replica.make_sink(intake))
        intake.transition(IntakeEvent.LISTEN)
        subscriptions.set_optional(is_optional=True)
        subscriptions.start(intake.reset_listening)
        intake.watch()
    if intake.standby is not None:
        intake.standby.state.follow(replica.metadata.leader_epoch)


def update(intake: NatsIntake, *, is_usable: bool) -> None:
    """Stop listening if that is no longer possible, or if its rules have changed."""
    if intake.state is IntakeState.LISTENING:
        if not intake.has_standbys:
            _report_discarded(intake)
        if not (is_usable and may_listen(intake)) or has_outdated_rules(intake):
            intake.unsubscribe()


def _report_discarded(intake: NatsIntake) -> None:
    """Report the held messages as lost when listening ends, unless replication lag can explain them."""
    standby = intake.complete_standby
    period = None if standby is None else standby.buffer.forget_messages(standby.buffer.position)
    if period is not None and period[0] < intake.replica.services.clock() - GAP_MARGIN:
        intake.gaps.report(*period, "the partition was paused or made readonly while no leader stored them")


def prepare_removal(intake: NatsIntake) -> None:
    """Drop held messages that a purge or an erasure may affect. Call this before the log hides them.

    A standby that is not fully aligned is cleared, because it cannot tell an erased message from an
    identical new one.
    """
    if intake.state is IntakeState.LISTENING and (standby := intake.standby) is not None:
        standby.forget_duplicates()
        if standby.state.is_aligning or not standby.state.is_complete or standby.buffer.has_doubts:
            intake.unsubscribe()
