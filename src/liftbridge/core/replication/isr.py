"""The in-sync replicas (ISR) of a partition, as its leader manages them.

The metadata holds the *committed* ISR. The leader observes its followers and proposes changes one at a time,
as a compare-and-set on the partition epoch. Until it knows the result, it must act correctly for both
outcomes. It therefore commits only messages that the whole *maximal* ISR has: the committed ISR plus every
replica that it has proposed to add in this partition epoch. A replica whose removal is proposed still counts
until the removal is committed.

A rejected proposal has no effect. A proposal that timed out may still be applied, so its members stay in the
maximal ISR until the partition epoch changes.

A replica is added once it has everything that may be committed. Its position, reported in this leader epoch,
must include the high watermark and the start of the epoch. Its server must be active under the broker epoch
that it reported. It must have caught up recently, or it would soon be removed again. If it has left the ISR,
it must have caught up since then. Older reports do not count, because a replica often reports a complete log
just before that log fails. The replica of an impaired server is added only while the partition needs it
(`core/metadata/impairments.py`).

A replica is removed if it has not caught up within the maximum lag, and sooner if its link is broken
(`judge_links` in `core/metadata/health.py`). It is removed at once if its log ends below the high watermark,
because it has lost data and must not become leader.

Invariants:
- The leader is in the committed ISR, in the maximal ISR and in every proposal.
- The maximal ISR contains every ISR that the metadata may have in this partition epoch or the next.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum

from liftbridge.core.metadata.model import DurabilitySettings, PartitionRecord
from liftbridge.core.metadata.replica_operations import IsrChange
from liftbridge.core.metadata.replicas import PartitionChangeResult
from liftbridge.native._replication import FollowerProgress


class UnknownProposalOutcome(Enum):
    """The outcome of an ISR proposal that timed out."""

    UNKNOWN = "it is unknown whether it was applied"


@dataclass(frozen=True, slots=True)
class LeaderLogState:
    """The state of the leader's log against which followers are judged to be in sync.

    Attributes:
        high_watermark: the last committed offset.
        epoch_start: the first offset of its leader epoch.
        durable: whether only synced messages count as replicated.
    """

    high_watermark: int
    epoch_start: int
    durable: bool


class IsrTracker:
    """The ISR of a partition, as its leader sees it.

    Arguments:
        broker: id of the leader's server.
        stream_id: UUID of the stream.
        partition: the partition in the metadata.
        broker_epochs: the epochs of all active servers.
        max_lag: how long a member may lag, in the same unit as `now`.

    Attributes:
        committed: the ISR in the metadata; read only.
        maximal: that ISR, plus the replicas that unresolved proposals may have added; read only.
        must_end_epoch: set it to propose even an unchanged ISR, until the partition epoch has changed.
    """

    def __init__(
        self,
        broker: str,
        stream_id: uuid.UUID,
        partition: PartitionRecord,
        broker_epochs: Mapping[str, int],
        max_lag: float,
    ) -> None:
        self._broker = broker
        self._stream_id = stream_id
        self._partition = partition
        self._broker_epochs = broker_epochs
        self._max_lag = max_lag
        self._pending: IsrChange | None = None
        self._possible: set[str] = set()
        self._not_before = float("-inf")
        self.must_end_epoch = False
        self._update_members()

    def _update_members(self) -> None:
        proposed = {broker for broker, _ in self._pending.isr} if self._pending is not None else set()
        self.committed = self._partition.isr
        self.maximal = frozenset({*self.committed, *proposed, *self._possible})

    def required(self, guarantees: DurabilitySettings) -> int:
        """Return how many members the ISR in the metadata must have to commit messages."""
        return self._partition.required_isr(guarantees)

    @property
    def epoch(self) -> int:
        """The known partition epoch."""
        return self._partition.epoch

    @property
    def pending(self) -> IsrChange | None:
        """The proposal whose outcome has not arrived yet."""
        return self._pending

    @property
    def successors(self) -> frozenset[str]:
        """The servers that could become the next leader in a clean election.

        These are the possible ISR members, and the eligible leader replicas (ELR), which can lead if the
        whole ISR is down.
        """
        return self.maximal.union(self._partition.elr) - {self._broker}

    def apply_metadata(self, partition: PartitionRecord, broker_epochs: Mapping[str, int]) -> None:
        """Handle a change of the metadata: the partition and the active servers."""
        self._broker_epochs = broker_epochs
        self._not_before = float("-inf")
        if partition.epoch > self._partition.epoch:
            # An earlier proposal names the previous partition epoch, so it can no longer have an effect.
            self._partition = partition
            self._pending = None
            self._possible.clear()
            self.must_end_epoch = False
            self._update_members()

    def propose(
        self,
        followers: Mapping[str, FollowerProgress],
        basis: LeaderLogState,
        now: float,
        unneeded: Collection[str] = (),
        leaving: Collection[str] = (),
    ) -> IsrChange | None:
        """Return the change of the ISR that should be proposed; None if there is none or one is in progress.

        The caller proposes it and reports the outcome to `resolve`. The servers in `unneeded` are not added,
        and those in `leaving` are removed.
        """
        if self._pending is not None or now < self._not_before:
            return None
        staying = [
            broker
            for broker in self._partition.isr
            if broker == self._broker
            or (broker not in leaving and self._stays(followers.get(broker), basis, now))
        ]
        coming = [
            broker
            for broker in self._partition.replicas
            if broker not in self._partition.isr
            and broker not in unneeded
            and (progress := followers.get(broker)) is not None
            and self._admissible(broker, progress, basis, now)
        ]
        lost = tuple(
            broker
            for broker in (*self._partition.isr, *self._partition.elr)
            if broker != self._broker and _has_lost(followers.get(broker), basis)
        )
        # A timed-out proposal may still be applied. If it adds a replica that no longer qualifies, propose
        # again, so that the new partition epoch invalidates it.
        lingering = self.must_end_epoch or not self._possible <= {*staying, *coming}
        if len(staying) == len(self._partition.isr) and not coming and not lost and not lingering:
            return None
        members = tuple((broker, self._broker_epoch(broker, followers)) for broker in (*staying, *coming))
        self._pending = IsrChange(
            self._stream_id,
            self._partition.id,
            self._partition.epoch,
            self._broker,
            self._partition.leader_epoch,
            members,
            lost,
        )
        self._update_members()
        return self._pending

    def resolve(
        self, change: IsrChange, outcome: PartitionChangeResult | UnknownProposalOutcome, now: float
    ) -> None:
        """Handle the outcome of a proposal.

        For an accepted one, call `apply_metadata` with the resulting partition as well.
        """
        if change != self._pending:
            return
        if isinstance(outcome, UnknownProposalOutcome):
            self._possible.update(broker for broker, _ in change.isr)
        elif outcome.refusal is None:
            return
        self._pending = None
        self._update_members()
        # Back off: the same proposal would be refused again until the local metadata has caught up.
        self._not_before = now + self._max_lag / 4

    def _broker_epoch(self, broker: str, followers: Mapping[str, FollowerProgress]) -> int:
        """Return the broker epoch that a follower has reported, falling back to the one in the metadata."""
        progress = followers.get(broker)
        if progress is not None and progress.verified:
            return progress.broker_epoch
        return self._broker_epochs.get(broker, 0)

    def _stays(self, progress: FollowerProgress | None, basis: LeaderLogState, now: float) -> bool:
        assert progress is not None, "the leader knows of every in-sync replica"
        return not _has_lost(progress, basis) and now - progress.last_caught_up <= self._max_lag

    def _admissible(self, broker: str, progress: FollowerProgress, basis: LeaderLogState, now: float) -> bool:
        needed = max(basis.high_watermark + 1, basis.epoch_start)
        return (
            progress.verified
            and progress.position(basis.durable) >= needed
            and progress.broker_epoch == self._broker_epochs.get(broker)
            and now - progress.last_caught_up <= self._max_lag
            and progress.last_caught_up >= progress.left_isr_at
        )


def _has_lost(progress: FollowerProgress | None, basis: LeaderLogState) -> bool:
    """Whether a replica that had every committed message reports that it has lost some."""
    return progress is not None and progress.verified and progress.next_offset <= basis.high_watermark
