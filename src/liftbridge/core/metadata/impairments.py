"""What an impaired server gives up in each of its partitions.

A server decides itself that it is impaired (`judge` in `health.py`), and states that in its
registration, which takes it out of the ISRs of the partitions that it follows. It transfers its leaderships
itself, because only it knows what it has acked, and leaves each of those ISRs with the transfer.

| impairment | hands its leadership to | leaves the ISR if this many less impaired replicas remain |
|---|---|---|
| slow disk or network | an unimpaired replica | the minimum ISR, and a majority of the replicas |
| no NATS | an unimpaired or slow replica | never, because followers do not need NATS |
| cannot store | an unimpaired or slow replica | the minimum ISR |

A slow disk does not matter to a stream whose acks wait for no sync, and nothing matters to a paused
partition. A server without NATS keeps the partitions that do not use it (`NatsIntake.needs_nats`).
A slow server to which a partition is moving joins the ISR last, so that the move completes.

A registration that is replayed from below `FeatureLevel.IMPAIRED_TRANSFER` also replaces the server as a
leader, as it did in release 0.8.0 (`replace_impaired_leader`).

Invariants:
- A server leaves an ISR exactly if its leader would not admit it (`is_needed`). So it returns as soon as
  another replica fails, and does not alternate between the two.
- Only replicas that are less impaired count, so two servers never leave in favour of each other.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.core.metadata.broker_operations import Impairment
from liftbridge.core.metadata.brokers import BrokerRegistry
from liftbridge.core.metadata.elections import (
    LeaderCandidateRanker,
    ReplicaDataLoss,
    remove_from_isr,
    set_leader,
)
from liftbridge.core.metadata.model import DurabilitySettings, PartitionRecord, StreamRecord


def is_needed(
    broker: str, partition: PartitionRecord, guarantees: DurabilitySettings, brokers: BrokerRegistry
) -> bool:
    """Whether a server's replica belongs in the ISR if it is able to keep up."""
    impairment = _relevant(brokers.impairment(broker), partition, guarantees)
    if impairment in (Impairment.NONE, Impairment.NO_NATS):
        return True
    required = partition.required_isr(guarantees)
    if impairment.is_slowness:
        awaited = (replica for replica in partition.adding if replica not in partition.isr)
        if broker in partition.adding and all(map(brokers.impairment, awaited)):
            return True
        required = max(required, (len(partition.replicas) - len(partition.adding)) // 2 + 1)
    others = _active_others(broker, partition, brokers)
    return sum(brokers.impairment(other) < impairment for other in others) < required


def better_leaders(
    partition: PartitionRecord,
    impairment: Impairment,
    guarantees: DurabilitySettings,
    brokers: BrokerRegistry,
) -> list[str]:
    """Return the replicas to which a partition's leader hands it over if it has that impairment."""
    rank = _relevant(impairment, partition, guarantees).leader_rank
    others = _active_others(partition.leader, partition, brokers)
    return [other for other in others if brokers.impairment(other).leader_rank < rank]


def leave_isr_if_unneeded(
    broker: str,
    partition: PartitionRecord,
    index: int,
    guarantees: DurabilitySettings,
    ranker: LeaderCandidateRanker,
) -> PartitionRecord:
    """Return the partition without an impaired follower in its ISR, or the same object if that one stays."""
    if not _can_leave(broker, partition, guarantees, ranker.brokers):
        return partition
    return remove_from_isr(partition, broker, index, guarantees, ranker, loss=ReplicaDataLoss.NONE)


def can_leave_an_isr(broker: str, streams: Iterable[StreamRecord], brokers: BrokerRegistry) -> bool:
    """Whether `leave_isr_if_unneeded` would change any partition."""
    return any(
        _can_leave(broker, partition, stream.guarantees, brokers)
        for stream in streams
        for partition in stream.partitions
    )


def replace_impaired_leader(
    partition: PartitionRecord, index: int, guarantees: DurabilitySettings, ranker: LeaderCandidateRanker
) -> PartitionRecord:
    """Return the partition with a better leader, or the same object if there is none."""
    impairment = ranker.brokers.impairment(partition.leader)
    successor = ranker.best(partition, better_leaders(partition, impairment, guarantees, ranker.brokers))
    return set_leader(partition, successor, index, guarantees) if successor else partition


def without_impaired_followers(
    partition: PartitionRecord, guarantees: DurabilitySettings, brokers: BrokerRegistry
) -> PartitionRecord:
    """Return a new partition whose first acks do not wait until a server learns of it and steps aside."""
    for broker in filter(brokers.impairment, partition.isr):
        if _can_leave(broker, partition, guarantees, brokers):
            partition = partition._replace(
                isr=tuple(replica for replica in partition.isr if replica != broker)
            )
    return partition


def _can_leave(
    broker: str, partition: PartitionRecord, guarantees: DurabilitySettings, brokers: BrokerRegistry
) -> bool:
    is_follower = broker in partition.isr and broker != partition.leader
    return is_follower and not is_needed(broker, partition, guarantees, brokers)


def _relevant(
    impairment: Impairment, partition: PartitionRecord, guarantees: DurabilitySettings
) -> Impairment:
    """Return the impairment if it matters to the partition, and otherwise NONE."""
    is_irrelevant = partition.paused or (impairment is Impairment.SLOW_DISK and not guarantees.synced)
    return Impairment.NONE if is_irrelevant else impairment


def _active_others(broker: str, partition: PartitionRecord, brokers: BrokerRegistry) -> list[str]:
    """Return the other in-sync replicas, without those that are stopping or have not finished starting."""
    records = brokers.by_id
    return [
        replica
        for replica in partition.isr
        if replica != broker and replica in records and records[replica].duties.may_join_isr
    ]
