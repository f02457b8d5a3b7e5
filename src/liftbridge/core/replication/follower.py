"""The follower of one partition in one leader epoch.

The follower reports where its log ends and accepts only data that continues exactly there. For any other
data it starts a new session from its current position, so lost, repeated and delayed messages only cost time.

Its high watermark is the leader's, capped at the end of its own log. A request to truncate committed messages
means that the leader has lost them, so the follower keeps them and stays out of sync. `verdict.py` has the
exceptions, such as an unclean election.

The follower's synced offset comes from its own log only, never from the leader's synced offset.

Invariants:
- A batch is appended only if it follows the end of the log, belongs to the current session and leader epoch,
  and has an epoch that neither decreases nor exceeds the leader's.
- The high watermark is below the end of the local log, and decreases only if `judge_truncation` allows it.
- The log is never changed for a leader whose epoch is older than the newest one in the log. Such a leader was
  deposed, and the metadata that names it is stale.
- No data is accepted between a `TruncateLogAction` action and the next session.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum
from itertools import count
from typing import TypeAlias

from liftbridge.core.epochs import end_of_epoch
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.replication.messages import (
    NO_EPOCH,
    BatchInfo,
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
    FetchPosition,
    LogDivergedResponse,
    LogStartAheadResponse,
    LogView,
)
from liftbridge.core.replication.verdict import NO_LOSS, TruncationLoss, is_abandoned, judge_truncation
from liftbridge.native._replication import NOTHING, AppendBatchesAction, FollowerStateMachineBase, NoAction


@dataclass(frozen=True, slots=True)
class TruncateLogAction:
    """Action: truncate the log at `offset`, including empty batches there, then call
    `FollowerStateMachine.begin`. The caller must report the `loss`."""

    offset: int
    loss: TruncationLoss = field(default=NO_LOSS, compare=False)


@dataclass(frozen=True, slots=True)
class ResetLogAction:
    """Action: replace the log with an empty one that starts at `offset`, then call
    `FollowerStateMachine.begin`. The caller must report the `loss`."""

    offset: int
    loss: TruncationLoss = field(default=NO_LOSS, compare=False)


class BatchRejectReason(Enum):
    """The reason why data was not appended."""

    GAP = "it does not begin where the log ends"
    CONFLICT = "the log has different records at that offset"
    FALLING_EPOCH = "its epoch is below that of the log's last batch"
    FUTURE_EPOCH = "its epoch is above the leader's"
    NO_PROGRESS = "the leader requests a truncation that removes nothing"


@dataclass(frozen=True, slots=True)
class RestartSessionAction:
    """Action: start a new session with `FollowerStateMachine.begin`. A `reason` indicates a bug and must be
    logged."""

    reason: BatchRejectReason | None = None


@dataclass(frozen=True, slots=True)
class WaitForMetadataAction:
    """Action: wait for a metadata change. With `retry`, also start a new session after a short delay."""

    reason: FenceReason
    retry: bool


@dataclass(frozen=True, slots=True)
class FailReplicaAction:
    """Action: keep the log and stop following, because following would discard committed messages.

    The log would have to be truncated at `offset`, which is not above its `high_watermark`.
    """

    offset: int
    high_watermark: int


Action: TypeAlias = (
    AppendBatchesAction
    | TruncateLogAction
    | ResetLogAction
    | RestartSessionAction
    | WaitForMetadataAction
    | FailReplicaAction
    | NoAction
)


def sessions_of(broker_epoch: int) -> Iterator[int]:
    """Return the session numbers for all partitions of a server.

    A restarted server uses new numbers, because data sent to its previous process may still arrive.
    """
    return count(broker_epoch << 24)


class FollowerStateMachine(FollowerStateMachineBase):
    """The replication state machine of a partition's follower.

    The base class (`native/replication/follower.pxi`) has the methods that run for each batch: `receive`,
    `on_appended`, `position` and `changed_position`.

    Arguments:
        partition: the partition in the metadata, which another server leads.
        high_watermark: the last known high watermark.
        sessions: the result of `sessions_of`, shared by all followers on this server.

    Attributes:
        leader_start: the start of the leader's log, as last received.
    """

    __slots__ = ("_accepted", "_partition", "_sessions")

    _log: LogView

    def __init__(
        self,
        broker: str,
        broker_epoch: int,
        partition: PartitionRecord,
        log: LogView,
        *,
        high_watermark: int,
        sessions: Iterator[int],
    ) -> None:
        assert partition.leader not in ("", broker), partition
        self._broker = broker
        self._broker_epoch = broker_epoch
        self.epoch = partition.leader_epoch
        self._partition = partition
        self._log = log
        self._high_watermark = min(high_watermark, log.next_offset - 1)
        self._leader_committed = self._high_watermark
        self._sessions = sessions
        self._accepted = False

    @property
    def high_watermark(self) -> int:
        """The last committed offset in this log; -1 for none."""
        return self._high_watermark

    @property
    def committed(self) -> int:
        """The last committed offset that the leader has reported. This log may not have it yet."""
        return self._leader_committed

    @property
    def readable(self) -> bool:
        """Whether clients may read from this replica.

        After an unclean election, they may not until the new leader has confirmed that the logs match.
        """
        return not self.damaged and (
            self._accepted or not is_abandoned(self._log, self._partition.unclean_epoch)
        )

    @property
    def answered(self) -> bool:
        """Whether the leader has accepted this follower in the current session."""
        return self._answered and self._session is not None

    @property
    def accepted(self) -> bool:
        """Whether the leader has confirmed in this epoch that the log is a prefix of its own."""
        return self._accepted and self.answered

    @property
    def complete(self) -> bool:
        """Whether the log is known to have every committed message: it has the start of the leader epoch, and
        everything that the leader has reported as committed since."""
        log = self._log
        return self.answered and log.last_epoch == self.epoch and log.next_offset > self._leader_committed

    def apply_metadata(self, partition: PartitionRecord) -> bool:
        """Handle a change of the metadata. Returns whether the leader epoch is the same."""
        if partition.unclean_epoch >= self._partition.unclean_epoch:
            self._partition = partition
        return partition.leader_epoch == self.epoch

    # -- fetch positions

    def begin(self) -> FetchPosition:
        """Start a session and return its first fetch position. Call it on a new link or after truncating.

        After a `FailReplicaAction`, it asks the leader again, whose log may have been repaired since.
        """
        self.damaged = False
        self._session = next(self._sessions)
        self._answered = False
        return self._report()

    def end_session(self) -> None:
        """Ignore the leader and report nothing, until `begin` is called."""
        self._session = None

    # -- messages from the leader

    def _handle_deposed_leader(self) -> Action:
        self._session = None
        return WaitForMetadataAction(FenceReason.OLD_LEADER_EPOCH, retry=False)

    def _handle_answer(
        self, message: FetchAcceptedResponse | LogStartAheadResponse | LogDivergedResponse
    ) -> Action:
        if isinstance(message, FetchAcceptedResponse):
            self._accepted = True
            self._leader_committed = max(self._leader_committed, message.high_watermark)
            self.advance_high_watermark()
            return NOTHING
        if isinstance(message, LogStartAheadResponse):
            if self._log.next_offset >= message.log_start:
                return self._restart_session()  # data that was in flight has extended the log in the meantime
            return self._reset_log(message.log_start)
        return self._handle_divergence(message)

    def _handle_fenced(self, message: FetchFencedResponse) -> Action:
        if message.session != self._session and message.reason is not FenceReason.OLD_SESSION:
            return NOTHING
        if message.reason is FenceReason.OLD_SESSION:
            # Start a new session only if the rejected one is still the current session.
            return self._restart_session() if message.session == self._session else NOTHING
        self._session = None
        # Retry if the leader's metadata may be lagging: it does not know this leader epoch or this replica
        # yet. Any other rejection means that this server's own metadata is outdated.
        retry = message.reason in (FenceReason.UNKNOWN_LEADER_EPOCH, FenceReason.NOT_A_REPLICA)
        return WaitForMetadataAction(message.reason, retry)

    def _restart_session(self, reason: BatchRejectReason | None = None) -> RestartSessionAction:
        self._session = None
        return RestartSessionAction(reason)

    def _check_batch(self, batch: BatchInfo, end: int, epoch: int, *, may_repeat: bool) -> Action | None:
        """Return None if a batch may follow a log that ends at `end` in `epoch`, and NOTHING to skip it."""
        if may_repeat and self._is_duplicate(batch, end, epoch):
            is_same = self._epoch_at(batch) == batch.epoch
            return NOTHING if is_same else self._restart_session(BatchRejectReason.CONFLICT)
        reason = self._reject_reason(batch, end, epoch)
        return None if reason is None else self._restart_session(reason)

    def _reject_reason(self, batch: BatchInfo, end: int, epoch: int) -> BatchRejectReason | None:
        if batch.epoch > self.epoch:
            return BatchRejectReason.FUTURE_EPOCH
        if batch.first > end:
            return BatchRejectReason.GAP
        if batch.first < end or batch.next_offset < batch.first:
            return BatchRejectReason.CONFLICT
        if batch.epoch < epoch:
            return BatchRejectReason.FALLING_EPOCH
        return None

    @staticmethod
    def _is_duplicate(batch: BatchInfo, end: int, epoch: int) -> bool:
        if batch.first == batch.next_offset == end:
            return batch.epoch <= epoch
        return batch.first < end and batch.next_offset <= end

    def _epoch_at(self, batch: BatchInfo) -> int:
        """Return the epoch that the local log has at the offset of `batch`."""
        epochs = self._log.epochs
        if batch.first == batch.next_offset:
            # An empty batch has no offset to look up, so check whether the log has its epoch at all.
            return batch.epoch if any(epoch == batch.epoch for epoch, _ in epochs) else -1
        at = bisect_right(epochs, batch.first, key=lambda entry: entry[1])
        return epochs[at - 1][0] if at else batch.epoch

    def _handle_divergence(self, message: LogDivergedResponse) -> Action:
        """Decide where to truncate a log that has messages which the leader lacks, as after a failover."""
        log = self._log
        if message.epoch < 0:
            return self._reset_log(message.end_offset)
        _, own_end = end_of_epoch(log.epochs, message.epoch, log.next_offset)
        target = min(own_end, message.end_offset)
        if target <= log.start_offset:
            return self._reset_log(target)
        if message.epoch >= log.last_epoch and target >= log.next_offset:
            return self._restart_session(BatchRejectReason.NO_PROGRESS)
        if (loss := self._judge_truncation(target)) is None:
            return self._fail_replica(target)
        if target <= self._high_watermark:
            self._high_watermark = self._leader_committed = target - 1
        self._session = None
        return TruncateLogAction(target, loss)

    def _reset_log(self, offset: int) -> Action:
        """Discard the whole log, which has nothing in common with the leader's, and continue at `offset`.

        The discarded records either precede the leader's log or were never committed.
        """
        if (loss := self._judge_truncation(offset)) is None:
            return self._fail_replica(offset)
        log = self._log
        if log.start_offset == log.next_offset == offset and log.last_epoch == NO_EPOCH:
            return self._restart_session(BatchRejectReason.NO_PROGRESS)
        self._high_watermark = self._leader_committed = min(self._high_watermark, offset - 1)
        self._session = None
        return ResetLogAction(offset, loss)

    def _judge_truncation(self, offset: int) -> TruncationLoss | None:
        return judge_truncation(self._log, offset, self._high_watermark + 1, self._partition)

    def _fail_replica(self, offset: int) -> FailReplicaAction:
        self.damaged = True
        self._session = None
        return FailReplicaAction(offset, self._high_watermark)
