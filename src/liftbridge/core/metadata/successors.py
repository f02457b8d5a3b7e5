"""Chooses the successors for the partitions of a server that gives up its leaderships."""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence

from liftbridge.core.metadata.broker_operations import Impairment, WithdrawReplicasOperation
from liftbridge.core.metadata.elections import LeaderCandidateRanker
from liftbridge.core.metadata.impairments import better_leaders
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.replica_operations import LeaderChange
from liftbridge.core.metadata.state import ClusterState

# Servers apply an operation without yielding to other tasks.
MAX_WITHDRAWN = 4096


def successors(
    state: ClusterState, broker: str, available: Container[str], impairment: Impairment | None = None
) -> list[LeaderChange]:
    """Return leader changes that hand a server's partitions to other in-sync replicas, where possible.

    Arguments:
        available: the servers that could lead now.
        impairment: if given, the server keeps the partitions for which no replica is better than that.
    """
    leader_counts = {each: state.load(each).leaders for each in state.brokers}
    ranker = LeaderCandidateRanker(state.registry, leader_counts)
    changes = []
    for stream in state.streams.values():
        for partition in stream.partitions:
            if partition.leader != broker:
                continue
            candidates: Sequence[str] = partition.isr
            if impairment is not None:
                candidates = better_leaders(partition, impairment, stream.guarantees, state.registry)
            fit = [each for each in candidates if each != broker and each in available]
            successor = ranker.best(partition, fit)
            if successor:
                leader_counts[successor] += 1
                changes.append(LeaderChange(stream.stream_id, partition.id, partition.epoch, successor))
    return changes


def withdrawals(
    broker: str, broker_epoch: int, chosen: Sequence[tuple[PartitionKey, int, str]]
) -> Iterator[WithdrawReplicasOperation]:
    """Yield the operations with which a stuck leader names its successors.

    `chosen` has the partitions, each with its leader epoch and its successor.
    """
    for first in range(0, len(chosen), MAX_WITHDRAWN):
        batch = chosen[first : first + MAX_WITHDRAWN]
        yield WithdrawReplicasOperation(
            broker,
            broker_epoch,
            tuple(key for key, _, _ in batch),
            leader_epochs=tuple(leader_epoch for _, leader_epoch, _ in batch),
            suggested=tuple((*key, successor) for key, _, successor in batch),
        )
