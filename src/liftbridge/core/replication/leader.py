"""The leader of one partition in one leader epoch.

The leader is created once its log contains the start of the epoch, and initially knows nothing about the
followers' logs. It compares every reported position with its own log, so divergence is detected at once,
whatever its cause. Only positions that were verified in this epoch count.

To compare two logs, the end of the follower's log and the epoch of its last batch are enough. Two logs that
have a batch of the same epoch at the same offset are equal up to there: one leader appends in an epoch, and
followers copy its batches to the same offsets. If the leader's log does not contain (epoch, next offset), the
leader answers with the largest epoch up to that one that it has, and the end of that epoch (KIP-101,
KIP-279). The follower truncates its log there, and reports its position again.

The high watermark is the last offset that all replicas in the maximal ISR (`isr.py`) have, on disk if the
stream requires that. A replica that has not reported its position in this epoch holds it back. Messages of
earlier epochs are committed as soon as all in-sync replicas have them, because the next leader is one of
those replicas. Until the high watermark reaches the start of the epoch (`established`), clients may have seen
offsets from earlier leaders that this leader does not yet know to be committed.

Invariants:
- The high watermark never decreases, and is below the end of the leader's log.
- A fetch position from another leader epoch, an earlier run of a server, an earlier session or an unknown
  server changes nothing and is answered with `FetchFencedResponse`. So is that of a log with a newer epoch.
- With fewer committed in-sync replicas than the partition requires, nothing is committed.
- During a handover, and while a proposed change of the leader can still be applied, no message is acked
  before it is committed. `lacking_acked` then only decreases.
- A handover removes a follower from the ISR only while another member is alive and has all acked messages.
- After `retire`, nothing is committed, acked, accepted or proposed.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from liftbridge.core.epochs import end_of_epoch
from liftbridge.core.metadata.model import DurabilitySettings, PartitionRecord
from liftbridge.core.metadata.replica_operations import IsrChange
from liftbridge.core.metadata.replicas import PartitionChangeResult
from liftbridge.core.replication.isr import IsrTracker, LeaderLogState, UnknownProposalOutcome
from liftbridge.core.replication.messages import (
    NEVER,
    FetchPosition,
    FetchResponse,
    LogDivergedResponse,
    LogStartAheadResponse,
    LogView,
)
from liftbridge.native._replication import AckLimitTracker, FollowerProgress, LeaderStateMachineBase

# During a handover, the other followers get this many seconds more than the first to copy the acked messages.
STRAGGLER_TIMEOUT = 2.0


@dataclass(slots=True, unsafe_hash=True)
class SendPosition:
    """The next position to send to a follower.

    Attributes:
        next_offset, last_epoch: the end of the follower's log once all data sent so far has arrived. This
            includes empty batches at `next_offset` up to `last_epoch`.
    """

    session: int
    next_offset: int
    last_epoch: int


class LeaderStateMachine(LeaderStateMachineBase):
    """The replication state machine of a partition's leader.

    The base class (`native/replication/leader.pxi`) has the methods that run for each batch: `handle_fetch`,
    `has_more`, `data`, `commit`, `acks` and `has_lease`.

    Arguments:
        partition: the partition in the metadata; its leader is `broker`.
        log: the leader's log, whose last batch must be the start of the leader epoch.
        high_watermark: the last known high watermark.
        broker_epochs: the epochs of the active servers.
        max_lag: how long an in-sync replica may lag, in the same unit as `now`.

    Attributes, all read only:
        high_watermark: the last committed offset; -1 for none.
        retired: whether it has stepped down.
        isr: the in-sync replicas.
        followers: the known state of the followers, by server.
        broker_epochs: the known epochs of the active servers.
        under_min_isr: whether the ISR is too small to commit, so that messages with ack policy ALL may be
            refused.
        may_be_replaced: whether a change of the leader that this one has proposed can still be applied.
    """

    __slots__ = ("_guarantees", "_handed_over_since", "_only_sends", "_replaceable_epoch")

    isr: IsrTracker
    _log: LogView

    def __init__(
        self,
        broker: str,
        stream_id: uuid.UUID,
        partition: PartitionRecord,
        guarantees: DurabilitySettings,
        log: LogView,
        *,
        high_watermark: int,
        broker_epochs: Mapping[str, int],
        max_lag: float,
        now: float,
    ) -> None:
        assert partition.leader == broker, partition
        assert log.last_epoch == partition.leader_epoch, (log.last_epoch, partition)
        self.broker = broker
        self.epoch = partition.leader_epoch
        self.epoch_start = log.next_offset
        self._guarantees = guarantees
        self._durable = guarantees.synced
        self._log = log
        self._replicas = partition.replicas
        self.high_watermark = min(high_watermark, log.next_offset - 1)
        self.isr = IsrTracker(broker, stream_id, partition, broker_epochs, max_lag)
        self.broker_epochs = broker_epochs
        self._acks = AckLimitTracker(guarantees.unclean_election)
        self._replaceable_epoch = -1
        self._only_sends = False
        self._handed_over_since = math.inf
        self._count_isr()
        # Give each in-sync replica the full maximum lag to report its first position.
        self.followers = {
            replica: FollowerProgress(last_caught_up=now) for replica in partition.isr if replica != broker
        }

    @property
    def established(self) -> bool:
        """Whether the leader knows all messages that earlier leaders committed. Only then is its high
        watermark at least as high as any that clients have seen (KIP-207)."""
        return self.high_watermark + 1 >= self.epoch_start

    def _count_isr(self) -> None:
        self.under_min_isr = self._only_sends or len(self.isr.committed) < self.isr.required(self._guarantees)

    # -- fetch positions

    def _add_follower(self, broker: str) -> FollowerProgress:
        return self.followers.setdefault(broker, FollowerProgress())

    def _refusal(self, fetch: FetchPosition, progress: FollowerProgress) -> FetchResponse | None:
        refused = self._compare(fetch)
        return None if refused is None or self._removed_by_retention(fetch, refused, progress) else refused

    def _compare(self, fetch: FetchPosition) -> FetchResponse | None:
        """Return the refusal of a fetch position; None if the follower's log is a prefix of the leader's."""
        log = self._log
        end = fetch.next_offset
        start = log.start_offset
        if end < start:
            return LogStartAheadResponse(self.epoch, fetch.session, start)
        epochs = log.epochs
        epoch, epoch_end = end_of_epoch(epochs, fetch.last_epoch, log.next_offset)
        if epoch < 0 and fetch.log_start == end:
            # The follower has no records to compare, but its log must not start after the leader's ends.
            return (
                None if end <= log.next_offset else LogDivergedResponse(self.epoch, fetch.session, -1, start)
            )
        if epoch == fetch.last_epoch and end < dict(epochs)[epoch]:
            # In the leader's log, this epoch starts only after the follower's log end. The follower's records
            # of this epoch therefore cannot match, so fall back to the previous epoch.
            epoch, epoch_end = end_of_epoch(epochs, epoch - 1, log.next_offset)
        if epoch == fetch.last_epoch and end <= epoch_end:
            return None
        return LogDivergedResponse(self.epoch, fetch.session, epoch, epoch_end)

    def _removed_by_retention(
        self, fetch: FetchPosition, refused: FetchResponse, progress: FollowerProgress
    ) -> bool:
        """Whether a fetch position mismatches only because retention has removed records already sent.

        The follower need not reset its log then: those records were sent in this session and are in flight.
        """
        return (
            progress.verified
            and not progress.renewed(fetch)
            and fetch.next_offset <= progress.sent_offset
            and progress.sent_offset >= self._log.start_offset
            and (
                isinstance(refused, LogStartAheadResponse)
                or (isinstance(refused, LogDivergedResponse) and refused.epoch < 0)
            )
        )

    # -- sending

    def send_from(self, broker: str) -> SendPosition | None:
        """Return the position from which to send to a follower, or None until its log has been verified."""
        if (progress := self._verified(broker)) is None:
            return None
        return SendPosition(progress.session, progress.sent_offset, progress.sent_epoch)

    # -- the lease

    def record_followed(self, broker: str, session: int, since: float) -> None:
        """Record that a follower still followed this leader in `session` at the time `since`.

        The leader normally learns this from `FetchPosition.leader_time`, but a follower that has caught up
        sends no new fetch positions.
        """
        progress = self.followers.get(broker)
        if progress is not None and progress.verified and progress.session == session:
            progress.followed(since, self._end(), self._durable)

    def followed_at(self, brokers: Iterable[str]) -> list[float]:
        """Return the latest time at which each server is known to have followed this leader."""
        return [
            self.followers[broker].followed_at if broker in self.followers else NEVER for broker in brokers
        ]

    # -- handing over

    def begin_handover(self) -> None:
        """Let LEADER acks wait for the commit, until each call is matched by one of `end_handover`.

        `acks` in the base class (`native/replication/leader.pxi`) holds them back.
        """
        self._handovers += 1

    def end_handover(self) -> None:
        self._handovers -= 1
        if not self._handovers:
            self._handed_over_since = math.inf

    @property
    def is_handing_over(self) -> bool:
        return self._handovers > 0

    def _stragglers(self, now: float) -> set[str]:
        """Return the followers that still lack acked messages, well after an in-sync one has got them all.

        They must be out of the ISR, because the controller may elect any member, and commits wait for all.
        """
        has_successor = self.is_handing_over and any(
            not self.lacking_acked(broker) and now - self.followers[broker].followed_at < STRAGGLER_TIMEOUT
            for broker in self.isr.committed
            if broker != self.broker
        )
        self._handed_over_since = min(self._handed_over_since, now) if has_successor else math.inf
        if now - self._handed_over_since < STRAGGLER_TIMEOUT:
            return set()
        return set(filter(self.lacking_acked, self.followers))

    def lacking_acked(self, broker: str) -> int:
        """Return how many offsets that may have been acked a possible successor is not known to have.

        Everything from before this epoch counts as acked, because earlier leaders may have acked it.
        """
        progress = self.followers.get(broker)
        confirmed = progress.next_offset if progress is not None and progress.verified else 0
        acked_end = max(self.epoch_start, self._acks.leader + 1)
        return max(0, acked_end - max(confirmed, self.high_watermark + 1))

    def expect_replacement(self, partition_epoch: int) -> None:
        """Record that this leader is about to propose its successor, based on that partition epoch."""
        self._replaceable_epoch = max(self._replaceable_epoch, partition_epoch)
        self.may_be_replaced = self.isr.epoch <= self._replaceable_epoch

    def revoke_replacement(self) -> None:
        """End the partition epoch, so that a proposal that has had no effect so far can never have one."""
        if self.may_be_replaced:
            self.isr.must_end_epoch = True

    def only_send(self) -> None:
        """Stop committing and acking, but let the followers copy the rest of the log."""
        self._only_sends = True
        self._count_isr()
        self._acks.close()

    # -- ISR

    def propose(
        self, now: float, unneeded: Collection[str] = (), unreachable: Collection[str] = ()
    ) -> IsrChange | None:
        """Return the change of the ISR that should be proposed, if any; see `IsrTracker.propose`.

        The followers in `unreachable` are removed, unless this leader needs a successor.
        """
        if self.retired:
            return None
        stragglers = self._stragglers(now)
        if self._only_sends and stragglers.isdisjoint(self.isr.committed):
            return None
        leaving = stragglers if self.is_handing_over or self._only_sends else unreachable
        basis = LeaderLogState(self.high_watermark, self.epoch_start, self._durable)
        return self.isr.propose(self.followers, basis, now, {*unneeded, *leaving}, leaving)

    def resolve(
        self, change: IsrChange, outcome: PartitionChangeResult | UnknownProposalOutcome, now: float
    ) -> None:
        """Handle the outcome of a proposal. May move the high watermark."""
        self.isr.resolve(change, outcome, now)
        partition = outcome.partition if isinstance(outcome, PartitionChangeResult) else None
        if partition is not None and partition.epoch > self.isr.epoch:
            # Even a refusal may carry newer partition metadata, for example if a duplicate of this proposal
            # was applied. Adopt it, so that nothing is committed based on the previous ISR.
            self.apply_metadata(partition, self.broker_epochs, now)
        self.commit()

    def apply_guarantees(self, guarantees: DurabilitySettings) -> None:
        """Apply a change of the stream's durability settings. Call `commit` afterwards."""
        self._guarantees = guarantees
        self._durable = guarantees.synced
        self._count_isr()

    def apply_metadata(
        self, partition: PartitionRecord | None, broker_epochs: Mapping[str, int], now: float
    ) -> bool:
        """Apply a metadata change, which may move the high watermark. Returns whether the server still leads.

        `partition` is None if it was deleted. `broker_epochs` has the epochs of the active servers.
        """
        if partition is None or (partition.leader, partition.leader_epoch) != (self.broker, self.epoch):
            # Do not step down for an older leader epoch, which a delayed proposal outcome may carry.
            if partition is None or partition.leader_epoch > self.epoch:
                self.retire()
            return not self.retired
        self.broker_epochs = broker_epochs
        in_sync = self.isr.committed
        self.isr.apply_metadata(partition, broker_epochs)
        self.may_be_replaced = self.isr.epoch <= self._replaceable_epoch
        for broker in in_sync:
            if broker not in self.isr.committed and broker in self.followers:
                self.followers[broker].left_isr_at = now
        self._count_isr()
        if partition.epoch >= self.isr.epoch:
            self._replicas = partition.replicas
        for broker in [broker for broker in self.followers if broker not in self._replicas]:
            del self.followers[broker]
        for broker in self.isr.committed:
            if broker != self.broker:
                self.followers.setdefault(broker, FollowerProgress(last_caught_up=now))
        self.commit()
        return not self.retired

    def retire(self) -> None:
        """Stop committing, acking and replicating. This is the first step of stepping down."""
        self.retired = True
        self._acks.close()
