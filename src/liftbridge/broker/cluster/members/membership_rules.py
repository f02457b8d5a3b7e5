"""Decides which servers are Raft members, and which of them vote.

A server first registers in the metadata. Then its node is added as a learner, and is promoted to voter once
it has caught up, up to the maximum number of voters. A node is removed when its server has left for good, or
has a new node after its disk was replaced.

The number of voters is kept odd. One more voter would not let the cluster survive another failure, and with
two voters the loss of either would block all changes. Learners are therefore promoted in pairs, and when a
removal leaves an even number, one more voter is demoted.

Voters are spread over zones and machines like replicas (`core/metadata/topology.py`): a learner takes the
vote of a server that is closer to the other voters. If one zone has so many servers that it would hold the
majority, there are fewer voters.

A server that an operator drains or removes should not be the controller. It transfers the leadership to
another server, if there is one, and its vote to a learner.

Invariant: these are pure functions of the current state, so a new leader continues where the last one
stopped. `membership.py` makes the changes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.topology import Topology
from liftbridge.core.raft import NodeId, RaftMembership


@dataclass(frozen=True)
class AddLearnerAction:
    """The membership change that adds a node as a Raft learner."""

    node: NodeId


@dataclass(frozen=True)
class PromoteLearnerAction:
    """The membership change that makes a learner a voter once it has caught up with the Raft log."""

    node: NodeId


@dataclass(frozen=True)
class DemoteVoterAction:
    """The membership change that makes a voter a learner, to free its vote or keep the voter count odd."""

    node: NodeId


@dataclass(frozen=True)
class RemoveRaftNodeAction:
    node: NodeId


MembershipChange: TypeAlias = (
    AddLearnerAction | PromoteLearnerAction | DemoteVoterAction | RemoveRaftNodeAction
)


def membership_changes(
    members: RaftMembership, brokers: Mapping[str, RegisteredBroker], max_voters: int, own: NodeId
) -> Sequence[MembershipChange]:
    """Return the required changes, the most important first. Recompute the list after making any of them.

    Arguments:
        max_voters: the maximum number of voters, 0 for no limit. An even number counts as one less.
        own: the leader's node, which is never changed.
    """
    present = {
        broker.node_id: broker
        for broker in brokers.values()
        if broker.node_id and broker.state is not BrokerState.REMOVED
    }
    nodes = members.voters | members.learners
    changes: list[MembershipChange] = [
        RemoveRaftNodeAction(node) for node in sorted(nodes - present.keys() - {own})
    ]
    changes += [AddLearnerAction(node) for node in sorted(present.keys() - nodes)]
    staying = {own, *present}
    remaining = RaftMembership(members.voters & staying, members.learners & staying)
    votes = _vote_changes(_Voters(remaining, present, max_voters, own))
    # Promotions are always included, because a voter may need a replacement before it can be removed.
    # Demotions wait until there are no nodes left to add or remove.
    return changes + [each for each in votes if isinstance(each, PromoteLearnerAction) or not changes]


class _Voters:
    """The facts on which promotions and demotions depend.

    Attributes:
        count, limit: how many voters there are, and how many there may be.
        active_count: how many are active, including the leader.
        names: their server ids.
        followers: the voters other than the leader.
        down: the followers that are down.
        retiring: the voters that should leave their vote to a learner (`Duties.preferred_as_voter`).
        crowding: how close each node is to the voters (`Topology.crowding`).
        candidates: the learners that are alive, the best new voter first.
    """

    def __init__(
        self,
        members: RaftMembership,
        brokers: Mapping[NodeId, RegisteredBroker],
        max_voters: int,
        leader: NodeId,
    ) -> None:
        registered = sorted(members.voters & brokers.keys())
        self.brokers = brokers
        self.topology = Topology(brokers.values())
        self.count = len(members.voters)
        self.limit = _voter_limit(self.topology, len({leader, *brokers}), max_voters)
        self.names = [brokers[node].id for node in registered]
        self.followers = sorted(members.voters - {leader})
        self.active_count = 1 + sum(brokers[node].state is BrokerState.ACTIVE for node in self.followers)
        self.down = [node for node in self.followers if not brokers[node].alive]
        self.retiring = {node for node in registered if not brokers[node].duties.preferred_as_voter}
        self.is_leader_retiring = leader in brokers and not brokers[leader].duties.preferred_as_voter
        self.has_learners = bool(members.learners)
        self.crowding = {node: self.topology.crowding(each.id, self.names) for node, each in brokers.items()}
        self.candidates = sorted(
            (node for node in members.learners & brokers.keys() if brokers[node].alive),
            key=lambda node: (not brokers[node].duties.preferred_as_voter, self.crowding[node], node),
        )


def _vote_changes(voters: _Voters) -> Sequence[MembershipChange]:
    """Return the promotions or demotions of the first rule that applies, in order of preference."""
    is_valid_count = voters.count % 2 == 1 and voters.count <= voters.limit
    for rule, action in _IMPROVEMENTS if is_valid_count else _CORRECTIONS:
        if nodes := rule(voters):
            return [action(node) for node in nodes]
    return []


def _additional_voters(voters: _Voters) -> list[NodeId]:
    """Return the candidates, if they are enough to reach the next odd count within the limit."""
    needed = 2 if voters.count % 2 else 1
    return voters.candidates if len(voters.candidates) >= needed and voters.count < voters.limit else []


def _replacements_for_retiring_voters(voters: _Voters) -> list[NodeId]:
    if not voters.retiring:
        return []
    return [node for node in voters.candidates if voters.brokers[node].duties.preferred_as_voter]


def _down_voters_in_the_way(voters: _Voters) -> list[NodeId]:
    """Return the voters that are down, if a learner needs their place or those that stay would lack a
    majority."""
    # A stopping server still answers for a moment after it is fenced, so Raft would accept a demotion
    # that depends on it. Only that server could then restore the majority, and not the demoted one.
    if 2 * voters.active_count <= voters.count:
        return []
    retiring = voters.retiring
    if voters.count == 3:  # a drained server may keep running, and a single voter would tolerate no failure
        retiring = {node for node in retiring if voters.brokers[node].removing}
    needs_place = voters.candidates and voters.count == voters.limit
    loses_majority = 2 * len(retiring.union(voters.down)) > voters.count
    return voters.down if needs_place or loses_majority else []


def _better_placed_learner(voters: _Voters) -> list[NodeId]:
    """Return a learner that is further apart than a voter, provided that all voters are active."""
    if voters.active_count != voters.count:
        return []
    serving = {voters.brokers[node].id: node for node in voters.candidates if voters.brokers[node].serves}
    move = voters.topology.move_apart(voters.names, serving)
    return [serving[move[1]]] if move else []


def _down_or_retiring_voters(voters: _Voters) -> list[NodeId]:
    return voters.down + [
        node for node in voters.followers if node in voters.retiring and node not in voters.down
    ]


def _surplus_healthy_voters(voters: _Voters) -> list[NodeId]:
    """Return the followers, the most crowded first, unless the count may yet be corrected without them.

    That is the case if the leader is about to leave, or if there is room for a learner that is inactive now.
    """
    if voters.is_leader_retiring or (voters.has_learners and voters.count <= voters.limit):
        return []
    return sorted(voters.followers, key=lambda node: (voters.crowding[node], node), reverse=True)


_Rules: TypeAlias = Sequence[tuple[Callable[[_Voters], list[NodeId]], type[MembershipChange]]]

# The rules for an odd count within the limit. Each makes the count even, so that a correction follows.
_IMPROVEMENTS: _Rules = (
    (_additional_voters, PromoteLearnerAction),
    (_replacements_for_retiring_voters, PromoteLearnerAction),
    (_down_voters_in_the_way, DemoteVoterAction),
    (_better_placed_learner, PromoteLearnerAction),
)
# The rules for a count that is even or above the limit.
_CORRECTIONS: _Rules = (
    (_additional_voters, PromoteLearnerAction),
    (_down_or_retiring_voters, DemoteVoterAction),
    (_surplus_healthy_voters, DemoteVoterAction),
)


def _voter_limit(topology: Topology, brokers: int, max_voters: int) -> float:
    """Return the odd number of voters that must not be exceeded.

    That is the configured one, unless only fewer voters can survive the loss of a zone or else of a machine.
    """
    configured = max_voters - 1 + max_voters % 2 if max_voters else math.inf
    counts = [count for count in range(1, brokers + 1, 2) if count <= configured]
    levels = topology.zones, topology.machines
    best = max(counts, key=lambda count: ([each.can_spread(count, count // 2) for each in levels], count))
    return configured if best == counts[-1] else best


def controller_candidates(brokers: Iterable[RegisteredBroker]) -> Sequence[NodeId]:
    """Return the candidates for the next controller, with servers being drained or removed last."""
    alive = [broker for broker in brokers if broker.alive]
    return [broker.node_id for broker in sorted(alive, key=lambda broker: not broker.serves)]
