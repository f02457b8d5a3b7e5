"""Chooses the successors for the partitions of a broker that gives up its leaderships."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from liftbridge.core.metadata.broker_operations import Impairment
from liftbridge.core.metadata.elections import LeaderCandidateRanker
from liftbridge.core.metadata.impairments import better_leaders
from liftbridge.core.metadata.replica_operations import LeaderChange
from liftbridge.core.metadata.state import ClusterState


def successors(
    state: ClusterState, broker: str, may_lead: Callable[[str], bool], impairment: Impairment | None = None
) -> list[LeaderChange]:
    """Return leader changes that hand a broker's partitions to other in-sync replicas, where possible.

    Arguments:
        may_lead: whether another broker is fit to lead now.
        impairment: if given, the broker keeps the partitions for which no replica is better than that.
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
            fit = [each for each in candidates if each != broker and may_lead(each)]
            successor = ranker.best(partition, fit)
            if successor:
                leader_counts[successor] += 1
                changes.append(LeaderChange(stream.stream_id, partition.id, partition.epoch, successor))
    return changes
