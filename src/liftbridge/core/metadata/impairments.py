"""What an impaired broker gives up in each of its partitions.

A broker decides itself that it is impaired (`broker/cluster/verdicts.py`), and states that in its
registration. Applying the registration changes all its partitions at once:

| impairment | hands its leadership to | leaves the ISR if this many less impaired replicas remain |
|---|---|---|
| slow disk or network | an unimpaired replica | the minimum ISR, and a majority of the replicas |
| no NATS | an unimpaired or slow replica | never, because followers do not need NATS |
| cannot store | an unimpaired or slow replica | the minimum ISR |

A slow disk does not matter to a stream whose acks wait for no sync, and nothing matters to a paused
partition. A slow broker to which a partition is moving joins the ISR last, so that the move completes.

Invariants:
- A broker leaves an ISR exactly if its leader would not admit it (`is_needed`). So it returns as soon as
  another replica fails, and does not alternate between the two.
- Only replicas that are less impaired count, so two brokers never leave in favour of each other.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.core.metadata.broker_operations import Impairment
from liftbridge.core.metadata.brokers import BrokerRegistry, BrokerState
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
    """Whether a broker's replica belongs in the ISR if it is able to keep up."""
    impairment = _impairment_in(broker, partition, guarantees, brokers)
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


def step_aside(
    broker: str,
    partition: PartitionRecord,
    index: int,
    guarantees: DurabilitySettings,
    ranker: LeaderCandidateRanker,
) -> PartitionRecord:
    """Return the partition after a broker has given up what it can, or the same object if that is nothing."""
    if broker not in partition.isr:
        return partition
    if partition.leader == broker:
        successor = ranker.best(partition, _successors(broker, partition, guarantees, ranker.brokers))
        if not successor:
            return partition
        partition = set_leader(partition, successor, index, guarantees)
    if is_needed(broker, partition, guarantees, ranker.brokers):
        return partition
    return remove_from_isr(partition, broker, index, guarantees, ranker, loss=ReplicaDataLoss.NONE)


def without_impaired_followers(
    partition: PartitionRecord, guarantees: DurabilitySettings, brokers: BrokerRegistry
) -> PartitionRecord:
    """Return a new partition whose first acks do not wait until a broker learns of it and steps aside."""
    for broker in filter(brokers.impairment, partition.isr):
        if broker != partition.leader and not is_needed(broker, partition, guarantees, brokers):
            partition = partition._replace(
                isr=tuple(replica for replica in partition.isr if replica != broker)
            )
    return partition


def can_step_aside(broker: str, streams: Iterable[StreamRecord], brokers: BrokerRegistry) -> bool:
    """Whether `step_aside` would change any partition."""
    ranker = LeaderCandidateRanker(brokers)
    return any(
        step_aside(broker, partition, 0, stream.guarantees, ranker) is not partition
        for stream in streams
        for partition in stream.partitions
    )


def _impairment_in(
    broker: str, partition: PartitionRecord, guarantees: DurabilitySettings, brokers: BrokerRegistry
) -> Impairment:
    impairment = brokers.impairment(broker)
    is_irrelevant = partition.paused or (impairment is Impairment.SLOW_DISK and not guarantees.synced)
    return Impairment.NONE if is_irrelevant else impairment


def _successors(
    broker: str, partition: PartitionRecord, guarantees: DurabilitySettings, brokers: BrokerRegistry
) -> list[str]:
    rank = _impairment_in(broker, partition, guarantees, brokers).leader_rank
    others = _active_others(broker, partition, brokers)
    return [other for other in others if brokers.impairment(other).leader_rank < rank]


def _active_others(broker: str, partition: PartitionRecord, brokers: BrokerRegistry) -> list[str]:
    """Return the other in-sync replicas, without those that are stopping or have not finished starting."""
    records = brokers.by_id
    return [
        replica
        for replica in partition.isr
        if replica != broker and replica in records and records[replica].state is BrokerState.ACTIVE
    ]
