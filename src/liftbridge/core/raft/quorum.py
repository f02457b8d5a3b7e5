"""Majority calculations over the voters of a Raft cluster."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from liftbridge.core.raft.messages import NodeId, RaftMembership


def majority(voters: Collection[NodeId]) -> int:
    """Return the number of voters that form a majority."""
    return len(voters) // 2 + 1


def decided(voters: Collection[NodeId], agreeing: Collection[NodeId]) -> bool:
    """Whether a majority of the voters agrees."""
    return sum(node in agreeing for node in voters) >= majority(voters)


def lost(voters: Collection[NodeId], refusing: Collection[NodeId]) -> bool:
    """Whether so many voters refuse that no majority can agree."""
    return len(voters) - sum(node in refusing for node in voters) < majority(voters)


def committed_index(voters: Collection[NodeId], match: Mapping[NodeId, int]) -> int:
    """Return the greatest index that a majority of the voters has on disk; unknown voters count as 0."""
    if not voters:
        return 0
    known = sorted((match.get(node, 0) for node in voters), reverse=True)
    return known[majority(voters) - 1]


def overlap(old: RaftMembership, new: RaftMembership) -> bool:
    """Whether every majority of the old members has a voter in common with every majority of the new ones.

    That holds if the two sets differ by at most one voter, which is why members change one at a time.
    """
    return len(old.voters ^ new.voters) <= 1 and bool(new.voters)
