"""Chooses the successors for the partitions of a broker that gives up its leaderships."""

from __future__ import annotations

from collections.abc import Callable

from liftbridge.core.metadata.elections import LeaderCandidateRanker
from liftbridge.core.metadata.replica_operations import LeaderChange
from liftbridge.core.metadata.state import ClusterState


def successors(
    state: ClusterState, broker: str, may_lead: Callable[[str], bool], *, paused: bool = True
) -> list[LeaderChange]:
    """Return leader changes that hand a broker's partitions to other in-sync replicas, where possible.

    Arguments:
        may_lead: whether another broker is fit to lead now.
        paused: whether paused partitions get another leader, too.
    """
    leader_counts = {each: state.load(each).leaders for each in state.brokers}
    ranker = LeaderCandidateRanker(state.registry, leader_counts)
    changes = []
    for stream in state.streams.values():
        for partition in stream.partitions:
            if partition.leader != broker or (partition.paused and not paused):
                continue
            fit = [each for each in partition.isr if each != broker and may_lead(each)]
            successor = ranker.best(partition, fit)
            if successor:
                leader_counts[successor] += 1
                changes.append(LeaderChange(stream.stream_id, partition.id, partition.epoch, successor))
    return changes
