"""The rules by which operations on replicas and servers change partitions, as functions of the state.

A change of a partition is a compare-and-set. It names the partition epoch on which it was decided and, where
it matters, the leader, the leader epoch and the broker epochs. If one of them differs, the outcome has a
`PartitionChangeRefusal`, and the other changes of the operation continue. An operation on a server changes
all its partitions at once.

Invariants:
- A change of the leader, the ISR or the replicas sets the partition epoch to the index of its operation.
- Only active servers, with their current broker epoch, join the ISR (KIP-903). Only the leader of the current
  epoch decides this, and it is always in the ISR.
- A reassignment ends when all added replicas are in sync. A leader that is removed while it is active first
  hands over its leadership (`controller_decisions.py`), so that publishers notice nothing.
- A paused partition that is being reassigned is temporarily resumed until the reassignment ends.
"""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum

from liftbridge.core.metadata.broker_operations import (
    AdmitBrokerOperation,
    BrokerOperation,
    DrainBrokerOperation,
    FenceBrokerOperation,
    RegisterBrokerOperation,
    SetMaintenanceFlagOperation,
    ShutdownKind,
    UnfenceBrokerOperation,
    UnregisterBrokerOperation,
    WithdrawReplicasOperation,
)
from liftbridge.core.metadata.brokers import BrokerRegistry, BrokerState, RegisteredBroker
from liftbridge.core.metadata.elections import (
    LeaderCandidateRanker,
    ReplicaDataLoss,
    apply_restart,
    elect_leader,
    is_recoverable,
    remove_from_isr,
    resume_partition,
    set_isr,
    set_leader,
    set_unclean_leader,
)
from liftbridge.core.metadata.impairments import leave_isr_if_unneeded, replace_impaired_leader
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.replica_operations import (
    ElectionMode,
    GapChange,
    IsrChange,
    LeaderChange,
    PartitionChange,
    ReplicaOperation,
    ReplicaReassignment,
)

_LOSS = {
    ShutdownKind.CLEAN: ReplicaDataLoss.NONE,
    ShutdownKind.UNCLEAN: ReplicaDataLoss.UNSYNCED,
    ShutdownKind.LOST: ReplicaDataLoss.ANYTHING,
}


class PartitionChangeRefusal(Enum):
    """The reason why a change of one partition had no effect."""

    NO_PARTITION = "there is no such partition"
    PARTITION_EPOCH = "the partition has changed since the proposal"
    LEADER = "another broker leads it"
    LEADER_EPOCH = "it has a newer leader epoch"
    NOT_A_REPLICA = "a broker holds no replica of it"
    BROKER_EPOCH = "a broker has a newer registration, or none"
    NOT_ALIVE = "a broker is down or was removed"
    LEADER_NOT_IN_SYNC = "the leader must be an in-sync replica"
    NOT_ELIGIBLE = "the broker may lack committed messages"
    NOT_ALLOWED = "an unclean election is not allowed, or not needed"
    INVALID = "the replicas must be one or more distinct brokers of the cluster"


@dataclass(frozen=True, slots=True)
class PartitionChangeResult:
    """The outcome of a change of one partition.

    Attributes:
        partition: its state after the operation; None if it does not exist.
        refusal: why it did not change; None if it did.
        handed_over_epoch: the leader epoch that it has ended with a transfer, which keeps everything that was
            acked; otherwise 0.
    """

    stream_id: uuid.UUID
    partition_id: int
    partition: PartitionRecord | None
    refusal: PartitionChangeRefusal | None = None
    handed_over_epoch: int = 0


@dataclass(frozen=True, slots=True)
class ClusterOperationResult:
    """The outcome of an operation on replicas or on a server.

    Attributes:
        results: for a replica operation, one per change, in its order; for a server operation, the partitions
            that it has changed.
        broker: the server after the operation, if it concerns one.
    """

    results: tuple[PartitionChangeResult, ...]
    broker: RegisteredBroker | None = None


class PartitionChangeSet:
    """Computes the partitions that one operation changes, as an overlay on the unchanged streams.

    Arguments:
        index: the index of the operation.
        streams: all streams by UUID.
        brokers: the registry, after the operation if that concerns a server.
        leader_counts: number of partitions that each server leads.
        compares_logs: whether logs are compared before an eligible replica leads.
        impaired_transfer: whether impaired servers transfer their leaderships (`impairments.py`).
    """

    def __init__(
        self,
        index: int,
        streams: Mapping[uuid.UUID, StreamRecord],
        brokers: BrokerRegistry,
        leader_counts: Mapping[str, int],
        *,
        compares_logs: bool,
        impaired_transfer: bool,
    ) -> None:
        self._index = index
        self._streams = streams
        self._brokers = brokers
        self._leader_counts = Counter(leader_counts)
        self._compares_logs = compares_logs
        self._impaired_transfer = impaired_transfer
        self._changed: dict[uuid.UUID, dict[int, PartitionRecord]] = {}

    def streams(self) -> Iterator[StreamRecord]:
        for stream_id, partitions in self._changed.items():
            stream = self._streams[stream_id]
            after = tuple(partitions.get(partition.id, partition) for partition in stream.partitions)
            # A stream stops growing when it is complete, or when an operator takes replicas away.
            grows = stream.wanted_replicas and any(len(new.target) < stream.wanted_replicas for new in after)
            if grows and all(len(new.target) >= len(stream.partitions[new.id].target) for new in after):
                yield replace(stream, partitions=after)
            else:
                yield replace(stream, partitions=after, wanted_replicas=0)

    # -- operations on servers

    def apply_broker_operation(
        self, operation: BrokerOperation, before: RegisteredBroker | None, broker: RegisteredBroker
    ) -> ClusterOperationResult:
        """Update a server's partitions for an operation that changed its record from `before` to `broker`."""
        # Marking a server as drained or removed does not move its leaderships. The controller moves them in
        # later operations, because only it knows which servers are responsive.
        if isinstance(operation, UnregisterBrokerOperation | SetMaintenanceFlagOperation):
            return ClusterOperationResult((), broker)
        if isinstance(operation, RegisterBrokerOperation) and before and before.epoch == broker.epoch:
            return ClusterOperationResult(tuple(self._step_aside(operation)), broker)
        suggested: dict[PartitionKey, str] = {}
        lost: frozenset[PartitionKey] = frozenset()
        if isinstance(operation, FenceBrokerOperation | DrainBrokerOperation | WithdrawReplicasOperation):
            suggested = {
                (stream_id, partition): leader for stream_id, partition, leader in operation.suggested
            }
        if isinstance(operation, RegisterBrokerOperation):
            lost = frozenset(operation.lost)
        elif isinstance(operation, WithdrawReplicasOperation) and operation.lost:
            lost = frozenset(operation.replicas)
        results = []
        for stream, partition in self._affected_partitions(operation):
            key = stream.stream_id, partition.id
            ranker = self._ranker(suggested.get(key, ""))
            changed = self._apply_to_partition(operation, stream, partition, ranker, lost=key in lost)
            if isinstance(operation, AdmitBrokerOperation) and self._is_compared_on_resume(changed):
                changed = changed._replace(compares_on_resume=True)
            if changed is not partition:
                self._put(stream, changed)
                results.append(PartitionChangeResult(stream.stream_id, partition.id, changed))
        return ClusterOperationResult(tuple(results), broker)

    def _step_aside(self, operation: RegisterBrokerOperation) -> Iterator[PartitionChangeResult]:
        """Apply the impairment of a server that has repeated its registration."""
        ranker = self._ranker("")
        for stream, partition in self._affected_partitions(operation):
            changed = partition
            if partition.leader == operation.broker and not self._impaired_transfer:
                changed = replace_impaired_leader(partition, self._index, stream.guarantees, ranker)
            changed = leave_isr_if_unneeded(operation.broker, changed, self._index, stream.guarantees, ranker)
            if changed is not partition:
                self._put(stream, changed := self._complete_move(stream, changed))
                yield PartitionChangeResult(stream.stream_id, partition.id, changed)

    def _is_compared_on_resume(self, partition: PartitionRecord) -> bool:
        """Whether a partition is paused, has several replicas, and has `compares_on_resume` still unset."""
        return partition.paused and len(partition.replicas) > 1 and not partition.compares_on_resume

    def _affected_partitions(
        self, operation: BrokerOperation
    ) -> Iterator[tuple[StreamRecord, PartitionRecord]]:
        if isinstance(operation, WithdrawReplicasOperation):
            epochs = dict(zip(operation.replicas, operation.leader_epochs, strict=False))
            for key in dict.fromkeys(operation.replicas):
                records = self._find(*key)
                if (
                    records is not None
                    and epochs.get(key, records[1].leader_epoch) == records[1].leader_epoch
                ):
                    yield records
            return
        for stream in self._streams.values():
            for partition in stream.partitions:
                if operation.broker in partition.replicas:
                    yield stream, partition

    def _apply_to_partition(
        self,
        operation: BrokerOperation,
        stream: StreamRecord,
        partition: PartitionRecord,
        ranker: LeaderCandidateRanker,
        *,
        lost: bool,
    ) -> PartitionRecord:
        """Return a partition as changed by an operation on a server that holds one of its replicas.

        `lost` is true if that replica may have lost committed messages.
        """
        broker = operation.broker
        guarantees = stream.guarantees
        if isinstance(operation, UnfenceBrokerOperation | AdmitBrokerOperation):
            if partition.leader:
                return partition
            changed = elect_leader(partition, self._index, guarantees, ranker)
            return self._complete_move(stream, changed) if changed.leader else partition
        if isinstance(operation, DrainBrokerOperation):
            if partition.leader != broker:
                return partition
            successor = ranker.best(partition, [replica for replica in partition.isr if replica != broker])
            record = self._brokers.by_id.get(successor)
            if record is None or not record.duties.may_join_isr:
                return partition
            return set_leader(partition, successor, self._index, guarantees)
        loss = ReplicaDataLoss.ANYTHING if lost else ReplicaDataLoss.NONE
        if isinstance(operation, RegisterBrokerOperation) and not lost:
            loss = _LOSS[operation.ended]
            if guarantees.synced and loss is ReplicaDataLoss.UNSYNCED:
                loss = ReplicaDataLoss.NONE
            if loss is ReplicaDataLoss.NONE:
                changed = apply_restart(partition, broker, self._index, guarantees, ranker)
                return changed if changed is partition else self._complete_move(stream, changed)
        changed = remove_from_isr(partition, broker, self._index, guarantees, ranker, loss=loss)
        return changed if changed is partition else self._complete_move(stream, changed)

    # -- operations on replicas

    def apply_replica_operation(self, operation: ReplicaOperation) -> ClusterOperationResult:
        """Apply each change of an operation, or record why it is refused."""
        return ClusterOperationResult(tuple(self._apply_change(change) for change in operation.changes))

    def _apply_change(self, change: PartitionChange | GapChange) -> PartitionChangeResult:
        records = self._find(change.stream_id, change.partition)
        if records is None:
            return PartitionChangeResult(
                change.stream_id, change.partition, None, PartitionChangeRefusal.NO_PARTITION
            )
        stream, partition = records
        if isinstance(change, GapChange):
            self._put(stream, changed := partition._replace(gaps=partition.gaps.merged(change.gaps)))
            return PartitionChangeResult(change.stream_id, change.partition, changed)
        refusal = self._refusal(change, stream, partition)
        if refusal is not None:
            return PartitionChangeResult(change.stream_id, change.partition, partition, refusal)
        if isinstance(change, IsrChange):
            members = {broker for broker, _ in change.isr}
            changed = set_isr(partition, members, stream.guarantees)._replace(epoch=self._index)
            changed = changed._replace(
                elr=tuple(broker for broker in changed.elr if broker not in change.lost)
            )
        elif isinstance(change, LeaderChange):
            changed = self._change_leader(change, stream, partition)
        else:
            changed = self._begin_move(change, partition)
            if stream.guarantees.majority:  # a smaller majority may commit without the eligible replicas
                changed = set_isr(changed, changed.isr, stream.guarantees)
        changed = self._complete_move(stream, changed)
        if changed.paused and changed.moving:
            changed = resume_partition(changed, self._index, stream.guarantees)._replace(
                running_for_move=True
            )
        self._put(stream, changed)
        # Earlier releases may change a live leader without its consent.
        is_transfer = isinstance(change, LeaderChange) and partition.leader and self._impaired_transfer
        ended = partition.leader_epoch if is_transfer else 0
        return PartitionChangeResult(change.stream_id, change.partition, changed, handed_over_epoch=ended)

    def _refusal(
        self, change: PartitionChange, stream: StreamRecord, partition: PartitionRecord
    ) -> PartitionChangeRefusal | None:
        if isinstance(change, IsrChange):
            # Check the leader before the partition epoch, so that a deposed leader learns it was deposed.
            if change.leader_epoch != partition.leader_epoch:
                return PartitionChangeRefusal.LEADER_EPOCH
            if change.leader != partition.leader:
                return PartitionChangeRefusal.LEADER
        if change.epoch != partition.epoch:
            return PartitionChangeRefusal.PARTITION_EPOCH
        if isinstance(change, IsrChange):
            return self._isr_refusal(change, partition)
        if isinstance(change, LeaderChange):
            return self._leader_refusal(change, stream, partition)
        known = all(
            broker in self._brokers.by_id and self._brokers.by_id[broker].state is not BrokerState.REMOVED
            for broker in change.replicas
        )
        if not change.replicas or not known or len(set(change.replicas)) != len(change.replicas):
            return PartitionChangeRefusal.INVALID
        return None

    def _isr_refusal(self, change: IsrChange, partition: PartitionRecord) -> PartitionChangeRefusal | None:
        for broker, broker_epoch in change.isr:
            record = self._brokers.by_id.get(broker)
            if broker not in partition.replicas:
                return PartitionChangeRefusal.NOT_A_REPLICA
            if record is None or record.epoch != broker_epoch:
                return PartitionChangeRefusal.BROKER_EPOCH
            if not record.alive:
                return PartitionChangeRefusal.NOT_ALIVE
        if partition.leader not in (broker for broker, _ in change.isr):
            return PartitionChangeRefusal.LEADER_NOT_IN_SYNC
        return None

    def _leader_refusal(
        self, change: LeaderChange, stream: StreamRecord, partition: PartitionRecord
    ) -> PartitionChangeRefusal | None:
        if change.leader not in partition.replicas:
            return PartitionChangeRefusal.NOT_A_REPLICA
        if not self._brokers.alive(change.leader):
            return PartitionChangeRefusal.NOT_ALIVE
        if change.leader in partition.isr:
            return None
        in_sync = any(self._brokers.alive(broker) for broker in partition.isr)
        if not in_sync and (
            change.leader in partition.elr or (change.mode is ElectionMode.COMPARED and partition.elr)
        ):
            return None
        if change.mode in (ElectionMode.CLEAN, ElectionMode.COMPARED):
            return PartitionChangeRefusal.NOT_ELIGIBLE
        if in_sync or any(self._brokers.alive(broker) for broker in partition.elr):
            return PartitionChangeRefusal.NOT_ALLOWED
        if change.mode is ElectionMode.RECOVERED:
            known = change.leader in partition.last_known and is_recoverable(partition, self._brokers)
            return None if known else PartitionChangeRefusal.NOT_ALLOWED
        if change.mode is ElectionMode.UNCLEAN and not stream.guarantees.unclean_election:
            return PartitionChangeRefusal.NOT_ALLOWED
        return None

    def _change_leader(
        self, change: LeaderChange, stream: StreamRecord, partition: PartitionRecord
    ) -> PartitionRecord:
        if change.leader in partition.isr:
            changed = set_leader(partition, change.leader, self._index, stream.guarantees)
            if not self._impaired_transfer:
                return changed
            ranker = self._ranker("")
            return leave_isr_if_unneeded(partition.leader, changed, self._index, stream.guarantees, ranker)
        if change.leader in partition.elr or change.mode is ElectionMode.COMPARED:
            partition = set_isr(partition, (), stream.guarantees)
            if change.leader not in partition.elr:
                partition = partition._replace(elr=(*partition.elr, change.leader))
            return set_leader(partition, change.leader, self._index, stream.guarantees)
        return set_unclean_leader(partition, change.leader, self._index)

    def _begin_move(self, change: ReplicaReassignment, partition: PartitionRecord) -> PartitionRecord:
        """Begin a reassignment, which replaces any unfinished reassignment of the partition."""
        removing = tuple(broker for broker in partition.replicas if broker not in change.replicas)
        old = {broker for broker in partition.replicas if broker not in partition.adding}
        return partition._replace(
            replicas=change.replicas + removing,
            adding=tuple(broker for broker in change.replicas if broker not in old),
            removing=removing,
            epoch=self._index,
        )

    def _complete_move(self, stream: StreamRecord, partition: PartitionRecord) -> PartitionRecord:
        """Complete the reassignment of a partition if its new replicas are in sync."""
        if not partition.moving:
            return partition
        target = partition.target
        staying = [broker for broker in partition.isr if broker in target]
        enough = min(len(target), stream.guarantees.min_isr_of(len(target)))
        if not set(partition.adding) <= set(partition.isr) or len(staying) < enough:
            return partition
        leader = partition.leader
        if leader not in target:
            if self._brokers.alive(leader):
                return partition
            leader = self._ranker("").best(partition, staying)
        if not leader:
            return partition
        completed = set_isr(partition, staying, stream.guarantees)
        completed = completed._replace(
            replicas=target,
            elr=tuple(broker for broker in completed.elr if broker in target),
            last_known=tuple(broker for broker in completed.last_known if broker in target),
            adding=(),
            removing=(),
            epoch=self._index,
            paused=partition.paused or partition.running_for_move,
            running_for_move=False,
        )
        if leader == partition.leader:
            return completed
        return set_leader(completed, leader, self._index, stream.guarantees)

    # -- partitions

    def _ranker(self, suggested: str) -> LeaderCandidateRanker:
        return LeaderCandidateRanker(self._brokers, self._leader_counts, suggested, self._compares_logs)

    def _find(self, stream_id: uuid.UUID, partition_id: int) -> tuple[StreamRecord, PartitionRecord] | None:
        stream = self._streams.get(stream_id)
        if stream is None or not 0 <= partition_id < len(stream.partitions):
            return None
        changed = self._changed.get(stream_id, {})
        return stream, changed.get(partition_id, stream.partitions[partition_id])

    def _put(self, stream: StreamRecord, partition: PartitionRecord) -> None:
        before = self._find(stream.stream_id, partition.id)
        assert before is not None, partition
        self._leader_counts[before[1].leader] -= 1
        self._leader_counts[partition.leader] += 1
        self._changed.setdefault(stream.stream_id, {})[partition.id] = partition


def preferred_leaders(
    displaced: Iterable[tuple[StreamRecord, PartitionRecord]], brokers: BrokerRegistry
) -> Iterator[LeaderChange]:
    """Yield a change back to the preferred leader for each partition whose preferred leader is in sync.

    The caller limits the number and rate of these changes.
    """
    return (
        LeaderChange(stream.stream_id, partition.id, partition.epoch, preferred)
        for stream, partition in displaced
        if (preferred := partition.replicas[0]) in partition.isr and brokers.serves(preferred)
    )
