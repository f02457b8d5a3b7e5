"""The part of an intake (`nats_intake.py`) with which a follower listens on NATS, in case it is elected.

Invariant: after anything that could make its buffer wrong, a listener starts over with new subscriptions. It
therefore never holds a message that was published before the restart, even one that NATS delivers late.

Tests: tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from liftbridge.broker.partitions.replica.coverage import GAP_MARGIN
from liftbridge.broker.partitions.replica.subscribing import listening_rules
from liftbridge.core.replication.nats_intake import IntakeEvent, IntakeState

if TYPE_CHECKING:
    from liftbridge.broker.partitions.replica.nats_intake import NatsIntake


class Listener:
    """Decides when a follower starts and stops filling its standby."""

    __slots__ = ("_intake", "_rules")

    def __init__(self, intake: NatsIntake) -> None:
        self._intake = intake
        self._rules: tuple[object, ...] = ()  # the `listening_rules` when it began to listen

    @property
    def may_listen(self) -> bool:
        """Whether the replicas listen, and this one leads or could be elected."""
        intake = self._intake
        own = intake.replica.services.replicator.broker
        return intake.replica.metadata.is_candidate(own) and intake.has_listeners

    @property
    def has_outdated_rules(self) -> bool:
        """Whether the replica listens, and would hold other messages if it began now."""
        intake = self._intake
        return intake.state is IntakeState.LISTENING and self._rules != listening_rules(intake.replica)

    def listen(self) -> None:
        """Subscribe as a follower, if the partition needs listeners and NATS is available."""
        intake = self._intake
        replica = intake.replica
        if (
            intake.state is IntakeState.IDLE
            and self.may_listen
            and replica.services.ingest.connection.is_intact
            and not intake.registry.shared.is_taken(replica)
        ):
            self._rules = listening_rules(replica)
            subscriptions = intake.subscribe(replica.make_sink(intake))
            intake.transition(IntakeEvent.LISTEN)
            subscriptions.set_optional(is_optional=True)
            subscriptions.start(self._on_subscription_errors_changed)
            intake.watch()
        if intake.standby is not None:
            intake.standby.state.follow(replica.metadata.leader_epoch)

    def update(self, *, is_usable: bool) -> None:
        """Stop listening if that is no longer possible, or if its rules have changed."""
        intake = self._intake
        if intake.state is IntakeState.LISTENING:
            if not intake.has_listeners:
                self._report_discarded()
            if not (is_usable and self.may_listen) or self.has_outdated_rules:
                intake.unsubscribe()

    def _on_subscription_errors_changed(self) -> None:
        """Reset the standby when NATS refuses a subject or accepts it again. It is not aligned in between."""
        intake = self._intake
        if intake.state is IntakeState.LISTENING and intake.standby is not None:
            intake.standby.reset()
            intake.standby.state.follow(intake.replica.metadata.leader_epoch)

    def _report_discarded(self) -> None:
        """Report the held messages as lost when listening ends, unless replication lag can explain them."""
        intake = self._intake
        standby = intake.complete_standby
        period = None if standby is None else standby.buffer.forget_messages(standby.buffer.position)
        if period is not None and period[0] < intake.replica.services.clock() - GAP_MARGIN:
            intake.coverage.report(
                *period, "the partition was paused or made readonly while no leader stored them"
            )

    def prepare_removal(self) -> None:
        """Drop held messages that a purge or an erasure may affect. Call this before the log hides them.

        A standby that is not fully aligned is cleared, because it cannot tell an erased message from an
        identical new one.
        """
        intake = self._intake
        if intake.state is IntakeState.LISTENING and (standby := intake.standby) is not None:
            standby.forget_duplicates()
            if standby.state.is_aligning or not standby.state.is_complete or standby.buffer.has_doubts:
                intake.unsubscribe()
