"""Makes a replica's sink treat messages as the state of its intake demands, and replays held messages.

Invariant: only this module decides whether a sink queues its messages or offers them to the buffer, and the
intake changes its sink only through it. The stream's settings reach the sink through `subscribing.py`, and a
leader's role refuses messages itself while its partition is read-only or a write fails.

Tests: tests/virtual/test_virtual_standby.py, tests/virtual/test_virtual_nats_cluster.py.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Protocol

from liftbridge.broker.partitions.intake.standby import Standby
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.core.replication.nats_intake import LEADING, QUEUEING, IntakeState
from liftbridge.native._wire import (
    BatchCommitter,
    MessageClassifier,
    NatsParser,
    PartitionSink,
    ProtocolError,
    StandbyMode,
)
from liftbridge.protocol.reasons import Reason

_STANDBY_MODES = {
    IntakeState.LISTENING: StandbyMode.STANDBY_FOLLOW,
    IntakeState.MERGING: StandbyMode.STANDBY_HOLD_ALL,
    IntakeState.RECOVERING: StandbyMode.STANDBY_HOLD_ALL,
    IntakeState.BLOCKED: StandbyMode.STANDBY_HOLD_NO_ACK,
    # NATS may still deliver messages that were already recovered from a standby, and they must be dropped.
    IntakeState.STORING: StandbyMode.STANDBY_LEAD,
    IntakeState.TRANSFERRING: StandbyMode.STANDBY_LEAD,
}

logger = logging.getLogger("liftbridge.partition")


class NatsIntake(Protocol):
    """What a `SinkDirector` needs of the class of this name in `nats_intake.py`."""

    replica: ReplicaLog
    state: IntakeState
    standby: Standby | None
    recovery_generation: int

    @property
    def has_standbys(self) -> bool: ...

    def announce_no_ack(self) -> None: ...


class SinkDirector:
    """The sink to which one replica's subscriptions deliver.

    Attributes:
        sink: None while the replica receives no messages.
        committer: appends the batches of `sink`. None unless the replica leads.
        refused_before_queueing: how many messages the sink had refused when it last began to queue.
    """

    __slots__ = ("_intake", "committer", "refused_before_queueing", "sink")

    def __init__(self, intake: NatsIntake) -> None:
        self._intake = intake
        self.sink: PartitionSink | None = None
        self.committer: BatchCommitter | None = None
        self.refused_before_queueing = 0

    def set_sink(self, sink: PartitionSink | None) -> None:
        """Replace the sink. The previous one no longer uses the buffer or announces no-ack messages."""
        if self.sink is not None:
            self.sink.standby = None
            self.sink.records.on_no_ack = None
        self.sink = sink
        if sink is not None:  # never undone, because a detached sink still refuses messages in a transfer
            sink.acks.set_standbys(partial(self._may_have_standbys, sink.classifier))

    def _may_have_standbys(self, classifier: MessageClassifier) -> bool:
        """On a shared subject, followers may begin to listen before this leader hears of it."""
        is_replicated = len(self._intake.replica.metadata.replicas) > 1
        return self._intake.has_standbys or (is_replicated and classifier.shares_envelope_acks)

    def configure(self, *, bypass: bool = False, as_records: bool = False) -> None:
        """Make the sink treat messages as the state demands.

        Two options serve replays. With `bypass`, messages are stored without passing through the buffer.
        With `as_records`, they are not stored, and only cancel identical messages in the standby buffer.
        """
        sink = self.sink
        state = self._intake.state
        standby = self._intake.standby
        mode = _STANDBY_MODES.get(state)
        if sink is None:
            return
        sink.queueing = state in QUEUEING
        if standby is None or mode is None or bypass:
            sink.standby = None
        else:
            standby.buffer.mode = StandbyMode.STANDBY_RECORD if as_records else mode
            sink.standby = standby.buffer if standby.buffer.size or mode != StandbyMode.STANDBY_LEAD else None
        needs_callback = state in LEADING and not (standby is not None and standby.must_announce)
        sink.records.on_no_ack = self._intake.announce_no_ack if needs_callback else None

    # -- refusing ----------------------------------------------------------------------------------------

    def refuse_all(self, reason: Reason, cause: str) -> None:
        if self.sink is not None:
            self.sink.checker.readonly = True
            self.sink.checker.refusal = reason, cause

    def explain_write_problem(self, problem: str) -> None:
        """Set the text for the messages that `BLOCKED` refuses, unless the sink refuses all anyway."""
        if self.sink is not None and not self.sink.checker.readonly:
            self.sink.checker.refusal = Reason.UNKNOWN, problem

    # -- queueing ----------------------------------------------------------------------------------------

    def begin_queueing(self) -> None:
        if self.sink is not None:
            self.refused_before_queueing = self.sink.counts.messages_refused

    @property
    def has_queue_overflowed(self) -> bool:
        """Whether the sink has refused messages since `begin_queueing`."""
        return self.sink is not None and self.sink.counts.messages_refused > self.refused_before_queueing

    def replay_queued(self, earlier: bytes) -> None:
        """Replay `earlier`, and then the messages that the sink has queued."""
        if self.sink is not None:
            self._replay(earlier + self.sink.take_queued())

    # -- recovering --------------------------------------------------------------------------------------

    def cancel_held(self, messages: bytes) -> None:
        """Cancel the buffer's copies of `messages`, which come from another server and will be stored."""
        intake = self._intake
        assert intake.standby is not None, f"{intake} recovers nothing"
        if self.committer is not None:
            self.committer.append()  # the batch may have messages of gRPC calls
        intake.standby.buffer.record_offset = intake.replica.log.next_offset
        self.configure(as_records=True)
        self._replay(messages)
        self.configure()

    def store_recovered(self, messages: bytes) -> None:
        """Store messages without offering them to the buffer. If a write fails, the rest is dropped."""
        self.configure(bypass=True)
        self._replay(messages, stop_at_failure=True)
        self.configure()

    def shrink_standby(self) -> None:
        """Free the standby buffer's entries for recognizing late copies of the recovered messages."""
        if self._intake.standby is not None:
            self._intake.standby.buffer.release(0)
            self.configure()

    def _replay(self, messages: bytes, *, stop_at_failure: bool = False) -> None:
        """Pass messages, encoded in the NATS protocol, through the leader's sink and append them."""
        intake = self._intake
        committer = self.committer
        generation = intake.recovery_generation
        if not messages or committer is None:
            return
        parser = NatsParser(len(messages))
        parser.attach(1, committer.sink)
        parser.feed(messages)
        try:
            while parser.parse(intake.replica.services.clock()):
                committer.append()
                if stop_at_failure and intake.recovery_generation != generation:
                    break
        except ProtocolError as error:
            logger.warning("%s: the messages that the previous leader held are lost: %s", intake, error)
        parser.take_touched()
        committer.append()
        intake.replica.send_refusals(committer.sink)
