"""Decides which brokers are Raft members, and which of them vote.

The Raft leader does this. A broker first registers in the metadata. Then its node is added as a learner, and
is promoted to voter once it has caught up, up to the maximum number of voters. A node is removed when its
broker has left for good, or has a new node after its disk was replaced.

The number of voters is kept odd. One more voter would not let the cluster survive another failure, and with
two voters the loss of either would block all changes. Learners are therefore promoted in pairs, and when a
removal leaves an even number, one more voter is demoted.

Voters are spread over zones and machines like replicas (`core/metadata/topology.py`): a learner takes the
vote of a broker that is closer to the other voters. If one zone has so many brokers that it would hold the
majority, there are fewer voters.

A broker that an operator drains or removes should not be the controller. It transfers the leadership to
another broker, if there is one, and its vote to a learner.

Members change one at a time, and each change is committed before the next. `changes` depends only on the
current state, so a new leader continues where the last one stopped.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import trio

from liftbridge.broker.metadata.journal import JournalError
from liftbridge.broker.metadata.raft_node import MembershipChangeError, NotRaftLeaderError, RaftNode
from liftbridge.broker.periodic import next_check
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.topology import Topology
from liftbridge.core.raft import MembershipRefusal, NodeId, RaftMembership, RaftStateMachine

logger = logging.getLogger("liftbridge.cluster")

# The leader checks the members after each change of the metadata, and at least at this interval.
MEMBERSHIP_POLL_INTERVAL = 0.5
# How often the leader checks whether a learner has caught up. The interval is short because a new server does
# not serve clients until it has been promoted.
CATCH_UP_POLL_INTERVAL = 0.05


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


Change: TypeAlias = AddLearnerAction | PromoteLearnerAction | DemoteVoterAction | RemoveRaftNodeAction


def changes(
    members: RaftMembership, brokers: Mapping[str, RegisteredBroker], max_voters: int, own: NodeId
) -> Sequence[Change]:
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
    found: list[Change] = [RemoveRaftNodeAction(node) for node in sorted(nodes - present.keys() - {own})]
    found += [AddLearnerAction(node) for node in sorted(present.keys() - nodes)]
    staying = {own, *present}
    votes = _vote_changes(
        RaftMembership(members.voters & staying, members.learners & staying), present, max_voters, own
    )
    # Promotions are always included, because a voter may need a replacement before it can be removed.
    # Demotions wait until there are no nodes left to add or remove.
    return found + [each for each in votes if isinstance(each, PromoteLearnerAction) or not found]


def _vote_changes(
    members: RaftMembership, present: Mapping[NodeId, RegisteredBroker], max_voters: int, own: NodeId
) -> Sequence[Change]:
    """Return the promotions or demotions that would make the voter count odd, in order of preference."""
    topology = Topology(present.values())
    voters = [present[node].id for node in sorted(members.voters & present.keys())]
    count, limit = len(members.voters), _voter_limit(topology, len({own, *present}), max_voters)
    marked = {node for node, broker in present.items() if broker.marked}
    crowding = {node: topology.crowding(broker.id, voters) for node, broker in present.items()}
    waiting = sorted(
        (node for node in members.learners & present.keys() if present[node].alive),
        key=lambda node: (node in marked, crowding[node], node),
    )
    others = sorted(members.voters - {own})
    dead = [node for node in others if not present[node].alive]
    if count % 2 and count <= limit:
        if len(waiting) > 1 and count < limit:
            return [PromoteLearnerAction(node) for node in waiting]
        # Promote a learner to replace a voter that is being drained or removed. Otherwise demote dead voters,
        # if that makes room for a learner or the voters that stay would lack a majority.
        leaving = marked & members.voters
        if leaving and (fresh := [node for node in waiting if node not in marked]):
            return [PromoteLearnerAction(node) for node in fresh]
        # A stopping broker still answers for a moment after it is fenced, so Raft would accept a demotion
        # that depends on it. Only that broker could then restore the majority, and not the demoted one.
        active = 1 + sum(present[node].state is BrokerState.ACTIVE for node in others)
        if 2 * active <= count:
            return []
        if count == 3:  # a drained broker may keep running, and a single voter would tolerate no failure
            leaving = {node for node in leaving if present[node].removing}
        if dead and ((waiting and count == limit) or 2 * len(leaving.union(dead)) > count):
            return [DemoteVoterAction(node) for node in dead]
        # Promote a learner that is further apart than a voter. The next change demotes that voter.
        serving = {present[node].id: node for node in waiting if present[node].serves}
        move = topology.move_apart(voters, serving) if active == count else None
        return [PromoteLearnerAction(serving[move[1]])] if move else []
    if waiting and count < limit:
        return [PromoteLearnerAction(node) for node in waiting]
    spare = dead + [node for node in others if node in marked and node not in dead]
    # The voter count is even or too high. Demote a healthy voter only as a last resort: not if this leader is
    # about to leave, nor (within the limit) if an inactive learner may yet be promoted.
    if not spare and own not in marked and (count > limit or not members.learners):
        spare = sorted(others, key=lambda node: (crowding[node], node), reverse=True)
    return [DemoteVoterAction(node) for node in spare]


def _voter_limit(topology: Topology, brokers: int, max_voters: int) -> float:
    """Return the odd number of voters that must not be exceeded.

    That is the configured one, unless only fewer voters can survive the loss of a zone or else of a machine.
    """
    configured = max_voters - 1 + max_voters % 2 if max_voters else math.inf
    counts = [count for count in range(1, brokers + 1, 2) if count <= configured]
    levels = topology.zones, topology.machines
    best = max(counts, key=lambda count: ([each.can_spread(count, count // 2) for each in levels], count))
    return configured if best == counts[-1] else best


def successors(brokers: Iterable[RegisteredBroker]) -> Sequence[NodeId]:
    """Return the candidates for the next Raft leader, with brokers being drained or removed last."""
    alive = [broker for broker in brokers if broker.alive]
    return [broker.node_id for broker in sorted(alive, key=lambda broker: not broker.serves)]


class RaftMembershipManager:
    """Keeps the Raft membership in line with the registered brokers while this broker is the Raft leader.

    `max_voters` is the value of `clustering.raft.max.quorum.size`.
    """

    def __init__(self, consensus: RaftNode, state: ClusterState, max_voters: int) -> None:
        self._consensus = consensus
        self._state = state
        self._max_voters = max_voters
        self._catching_up = False  # whether a learner must catch up before it can be promoted

    async def run(self) -> None:
        """Check the members until cancelled."""
        consensus = self._consensus
        with suppress(NotRaftLeaderError):  # raised when the server shuts down
            while True:
                await consensus.wait_until(lambda: consensus.leads)
                seen = consensus.applied
                await self._give_way()
                while await self._change_one():
                    pass
                await trio.sleep(CATCH_UP_POLL_INTERVAL)
                if consensus.applied == seen and not self._catching_up:
                    with trio.move_on_at(next_check(MEMBERSHIP_POLL_INTERVAL)):
                        await consensus.wait_applied(seen + 1)

    async def _give_way(self) -> None:
        """Transfer the leadership if this broker is being drained or removed."""
        brokers = self._state.brokers.values()
        own = self._consensus.core.node_id
        if self._consensus.leads and any(broker.marked and broker.node_id == own for broker in brokers):
            await self._consensus.transfer_leadership(
                successors(broker for broker in brokers if broker.serves)
            )

    async def _change_one(self) -> bool:
        """Make one possible change. Returns whether there was one."""
        core = self._consensus.core
        self._catching_up = False
        if not self._consensus.leads:
            return False
        for change in changes(core.members, self._state.brokers, self._max_voters, core.node_id):
            try:
                await self._consensus.change_members(partial(_ask_core, change=change))
            except MembershipChangeError as error:
                self._catching_up |= error.refusal is MembershipRefusal.BEHIND
                # Most refusals are temporary. TOO_FEW means that the change would lose the quorum, which an
                # operator has to resolve.
                if error.refusal is MembershipRefusal.TOO_FEW:
                    logger.warning("%s is not possible: %s", change, error)
                continue
            except (NotRaftLeaderError, JournalError) as error:
                logger.info("%s was not committed: %s", change, error)
                return False
            logger.info("Raft members changed: %s", change)
            return True
        return False


def _ask_core(core: RaftStateMachine, change: Change) -> int | MembershipRefusal:
    if isinstance(change, AddLearnerAction):
        return core.add_learner(change.node)
    if isinstance(change, PromoteLearnerAction):
        return core.promote(change.node)
    if isinstance(change, DemoteVoterAction):
        return core.demote(change.node)
    return core.remove(change.node)
