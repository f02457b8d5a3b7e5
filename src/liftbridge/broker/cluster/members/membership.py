"""Changes the Raft members as `membership_rules.py` decides, while this server is the controller.

Invariant: members change one at a time, and each change is committed before the next is chosen.

Tests: tests/broker/metadata/test_forwarding.py.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial

import trio

from liftbridge.broker.cluster.members.membership_rules import (
    AddLearnerAction,
    DemoteVoterAction,
    MembershipChange,
    PromoteLearnerAction,
    controller_candidates,
    membership_changes,
)
from liftbridge.broker.metadata.journal import JournalError
from liftbridge.broker.metadata.raft_node import MembershipChangeError, NotRaftLeaderError, RaftNode
from liftbridge.broker.periodic import next_check
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.raft import MembershipRefusal, RaftStateMachine

logger = logging.getLogger("liftbridge.cluster")

# The leader checks the members after each change of the metadata, and at least at this interval.
MEMBERSHIP_POLL_INTERVAL = 0.5
# How often the leader checks whether a learner has caught up. The interval is short because a new server does
# not serve clients until it has been promoted.
CATCH_UP_POLL_INTERVAL = 0.05


class RaftMembershipManager:
    """Keeps the Raft membership in line with the registered servers while this server is the controller.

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
                await self._pass_on_if_retiring()
                while await self._change_one():
                    pass
                await trio.sleep(CATCH_UP_POLL_INTERVAL)
                if consensus.applied == seen and not self._catching_up:
                    with trio.move_on_at(next_check(MEMBERSHIP_POLL_INTERVAL)):
                        await consensus.wait_applied(seen + 1)

    async def _pass_on_if_retiring(self) -> None:
        """Pass on the role of the controller if this server should give up its vote."""
        brokers = self._state.brokers.values()
        own = self._consensus.core.node_id
        is_retiring = any(each.node_id == own and not each.duties.preferred_as_voter for each in brokers)
        if self._consensus.leads and is_retiring:
            await self._consensus.transfer_leadership(
                controller_candidates(broker for broker in brokers if broker.serves)
            )

    async def _change_one(self) -> bool:
        """Make one possible change. Returns whether there was one."""
        core = self._consensus.core
        self._catching_up = False
        if not self._consensus.leads:
            return False
        for change in membership_changes(core.members, self._state.brokers, self._max_voters, core.node_id):
            try:
                await self._consensus.change_members(partial(_start_change, change=change))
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


def _start_change(core: RaftStateMachine, change: MembershipChange) -> int | MembershipRefusal:
    if isinstance(change, AddLearnerAction):
        return core.add_learner(change.node)
    if isinstance(change, PromoteLearnerAction):
        return core.promote(change.node)
    if isinstance(change, DemoteVoterAction):
        return core.demote(change.node)
    return core.remove(change.node)
