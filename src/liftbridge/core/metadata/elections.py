"""Elects the leaders of partitions, and updates the in-sync replicas when one leaves.

Pure functions from one immutable partition to the next. A failover enters at `remove_from_isr`, which
`replicas.py` calls for each partition of a fenced server. The candidates, in this order:

1. In-sync replicas. They have every committed message.
2. Eligible leader replicas (ELR, KIP-966). A replica that leaves the ISR while the ISR is too small to commit
   still has every committed message, and stays eligible until the ISR is large enough again. Its disk may
   have lost data since, so the controller first compares it with the other replicas (`comparison.py`).
3. The most complete of the last known replicas, if the ISR and the ELR are empty because all their members
   restarted and may have lost unsynced messages. A single last known replica is re-elected automatically. If
   there are several, all have to be active and report their log ends (`most_complete_replica`), as in
   KIP-966's balanced recovery.
4. Any replica, only if the stream or an operator allows it: the most complete one (`most_complete_replica`).

Cases 3 and 4 may lose committed messages. The partition records such an election in `unclean_epoch`.

Invariants:
- A leader is alive (active or draining) and in sync. Without a leader, the ISR is empty.
- A leader epoch is the index of the operation that elected the leader, even if the same replica led before.
- A replica that may lack committed messages is neither in sync nor eligible.
- Once the ISR has `min_isr` members, the ELR is empty, because the ISR can commit without the other replicas.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum

from liftbridge.core.metadata.brokers import BrokerRegistry, BrokerState
from liftbridge.core.metadata.model import DurabilitySettings, PartitionRecord


class ReplicaDataLoss(Enum):
    """The records that a replica may have lost."""

    NONE = 0
    UNSYNCED = 1  # records that were not synced
    ANYTHING = 2


@dataclass(slots=True)
class LeaderCandidateRanker:
    """Ranks the candidates in partition leader elections.

    Attributes:
        brokers: the registry.
        leader_counts: number of partitions that each server leads; elections update it.
        suggested: the leader that the proposer suggests; "" for none.
        compares_logs: whether logs of eligible replicas are compared before one of them leads.
    """

    brokers: BrokerRegistry
    leader_counts: Mapping[str, int] = field(default_factory=dict)
    suggested: str = ""
    compares_logs: bool = False

    def best(self, partition: PartitionRecord, candidates: Iterable[str]) -> str:
        """Return the candidate that should lead, or "" if none can.

        Impaired servers come last, after those that are giving up leaderships or are about to stop. The
        others are ranked in this order: the proposer's suggestion, the preferred leader, the fewest
        leaderships, and a different zone than the last leader's.
        """
        records = self.brokers.by_id
        zone = records[partition.leader].zone if partition.leader in records else ""

        def order(broker: str) -> tuple[int, bool, bool, bool, bool, int, bool, str]:
            record = records[broker]
            return (
                record.impairment.leader_rank,
                not record.serves,
                record.state is not BrokerState.ACTIVE,
                broker != self.suggested,
                partition.replicas[:1] != (broker,),
                self.leader_counts.get(broker, 0),
                record.zone == zone,
                broker,
            )

        alive = [broker for broker in candidates if self.brokers.alive(broker)]
        return min(alive, key=order, default="")


def most_complete_replica(positions: Mapping[str, tuple[int, int]], preferred: Collection[str] = ()) -> str:
    """Return the replica with the highest (last epoch, next offset), as KIP-1275 does.

    `positions` must not be empty. Ties go to the replica that comes first in `preferred`.
    """
    ranks = {broker: rank for rank, broker in enumerate(preferred)}

    def order(broker: str) -> tuple[int, int, int, str]:
        epoch, next_offset = positions[broker]
        return -epoch, -next_offset, ranks.get(broker, len(ranks)), broker

    return min(positions, key=order)


def set_isr(
    partition: PartitionRecord, members: Collection[str], guarantees: DurabilitySettings
) -> PartitionRecord:
    """Return the partition with a new ISR and the resulting eligible replicas.

    While the ISR is smaller than `min_isr`, replicas that leave it become eligible, and stay eligible.
    """
    isr = tuple(broker for broker in partition.replicas if broker in members)
    if len(isr) >= partition.min_isr(guarantees):
        return partition._replace(isr=isr, elr=(), last_known=())
    eligible = {*partition.elr, *partition.isr} - set(isr)
    return partition._replace(
        isr=isr,
        elr=tuple(broker for broker in partition.replicas if broker in eligible),
        last_known=_others(partition.last_known, *isr),
    )


def set_leader(
    partition: PartitionRecord, leader: str, index: int, guarantees: DurabilitySettings
) -> PartitionRecord:
    """Return the partition after the operation at `index` elects an in-sync or eligible leader."""
    assert leader in partition.isr or leader in partition.elr, (leader, partition)
    if leader not in partition.isr:
        partition = set_isr(partition, {*partition.isr, leader}, guarantees)
    return partition._replace(leader=leader, leader_epoch=index, epoch=index)


def set_unclean_leader(partition: PartitionRecord, leader: str, index: int) -> PartitionRecord:
    """Return the partition after the operation at `index` elects a leader that may lack messages."""
    return partition._replace(
        leader=leader,
        isr=(leader,),
        elr=(),
        leader_epoch=index,
        epoch=index,
        last_known=(),
        unclean_epoch=index,
    )


def take_offline(partition: PartitionRecord, index: int, guarantees: DurabilitySettings) -> PartitionRecord:
    """Return the partition with its leader removed. Its in-sync replicas become eligible leader replicas."""
    partition = set_isr(partition, (), guarantees)
    return partition._replace(leader="", leader_epoch=index, epoch=index)


def resume_partition(
    partition: PartitionRecord, index: int, guarantees: DurabilitySettings
) -> PartitionRecord:
    """Return the partition in its resumed state.

    If a replica's server restarted during the pause, the leader is removed, so that the controller compares
    the replicas' logs before it elects a new one.
    """
    partition = partition._replace(paused=False)
    if not partition.compares_on_resume:
        return partition
    return take_offline(partition._replace(compares_on_resume=False), index, guarantees)


def elect_leader(
    partition: PartitionRecord,
    index: int,
    guarantees: DurabilitySettings,
    ranker: LeaderCandidateRanker,
    *,
    excluded: str = "",
) -> PartitionRecord:
    """Return the partition after an automatic election; it is offline if there is no candidate.

    The server `excluded` is not a candidate.
    """
    leader = ranker.best(partition, _others(partition.isr, excluded))
    if not leader:
        # No in-sync replica can lead, so move all ISR members to the eligible leader replicas (ELR).
        partition = set_isr(partition, (), guarantees)
        if not ranker.compares_logs or len(partition.replicas) == 1:
            leader = ranker.best(partition, _others(partition.elr, excluded))
    if leader:
        return set_leader(partition, leader, index, guarantees)
    if is_recoverable(partition, ranker.brokers) and len(partition.last_known) == 1 and not excluded:
        return set_unclean_leader(partition, partition.last_known[0], index)
    return take_offline(partition, index, guarantees)


def remove_from_isr(
    partition: PartitionRecord,
    broker: str,
    index: int,
    guarantees: DurabilitySettings,
    ranker: LeaderCandidateRanker,
    *,
    loss: ReplicaDataLoss,
) -> PartitionRecord:
    """Return the partition after a server's replica has left the ISR, or the same object if unchanged.

    If `loss` indicates that the replica may lack messages, the replica cannot lead before it has caught up.
    """
    is_leader = partition.leader == broker
    trusted = {*partition.isr, *(partition.elr if loss is not ReplicaDataLoss.NONE else ())}
    if loss is ReplicaDataLoss.ANYTHING:
        trusted.update(partition.last_known)
    if not is_leader and broker not in trusted:
        return partition
    changed = set_isr(partition, _others(partition.isr, broker), guarantees)
    if loss is not ReplicaDataLoss.NONE:
        last_known = _others(changed.last_known, broker)
        if loss is ReplicaDataLoss.UNSYNCED and len(changed.isr) < changed.min_isr(guarantees):
            last_known = (*last_known, broker)
        changed = changed._replace(elr=_others(changed.elr, broker), last_known=last_known)
    if not is_leader:
        return changed._replace(epoch=index)
    # The leader epoch ends even if no other replica can lead.
    return elect_leader(changed, index, guarantees, ranker, excluded=broker)


def apply_restart(
    partition: PartitionRecord,
    broker: str,
    index: int,
    guarantees: DurabilitySettings,
    ranker: LeaderCandidateRanker,
) -> PartitionRecord:
    """Return the partition after a replica has restarted with all its data; the same object if unchanged.

    If the replica was the leader, another one is elected. It stays in the ISR, so nothing is committed
    without it, and it can still lead without data loss if the other replicas fail permanently.
    """
    if partition.leader != broker:
        return partition
    return elect_leader(partition, index, guarantees, ranker, excluded=broker)


def is_recoverable(partition: PartitionRecord, brokers: BrokerRegistry) -> bool:
    """Whether the most complete of the last known replicas may lead.

    This is the case if no replica is known to have every committed message, and all replicas in
    `partition.last_known` are alive and can report their log ends.
    """
    return bool(
        not partition.isr
        and not partition.elr
        and partition.last_known
        and all(brokers.alive(broker) for broker in partition.last_known)
    )


def _others(brokers: Iterable[str], *excluded: str) -> tuple[str, ...]:
    return tuple(broker for broker in brokers if broker not in excluded)
