"""Moves the work of this server to others while it is not fit for it (`fitness.py`) and they are.

The failover from a dead server does not pass through here. It begins when its session expires
(`sessions.py`).

A server that cannot store messages withdraws from the partitions that it leads, and rejoins their ISRs as a
follower. This is not a planned transfer, in which the successor would join the old leader's NATS queue group:
NATS may not have noticed that the old leader is gone, and would give it a share of the messages.

A stuck server cannot rely on its journal. It passes on the role of the controller and stops sending
heartbeats, so that the controller fences it like a dead server.

A controller needs links to only a majority, but fences all servers that it cannot reach. If that is more than
the one whose loss replication tolerates, it passes its role to a voter that reaches more servers.

Invariants:
- Work moves only to servers that have just proven that they are fit, so nothing moves if all share the
  failure. The exception is a failed journal, because this server learns nothing until that is reopened.
- A problem must last for `GRACE_POLLS`, which is longer than a reconnect to NATS.
- A server that has given up its work declines leaderships until it is fit again. The controller then waits
  some minutes before it moves them back (`core/metadata/controller_decisions.py`).

Tests: tests/virtual/test_virtual_disk_faults.py, tests/virtual/test_virtual_broken_links.py,
tests/system/clustering/test_storage_failover.py.
"""

from __future__ import annotations

import logging
from collections.abc import Collection

import trio

from liftbridge.broker.cluster.fitness import POLL_INTERVAL, FitnessService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.cluster.session_state import SessionEvent
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.periodic import next_check
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import NOTHING, TEXT, Codec, NoResponse, PeerRequest
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.core.metadata.broker_operations import WithdrawReplicasOperation
from liftbridge.core.metadata.handovers import successors
from liftbridge.protocol.metadata_errors import MetadataError

# Version 0.4.0 answers this request with the state of its disk alone, and earlier versions do not answer.
PROVE_FITNESS = PeerRequest("storage.problem", NOTHING, TEXT)
PROOF_TIMEOUT = 1.0
# How many servers of the cluster have no link to the one that is asked. Versions up to 0.4.0 do not answer.
COUNT_UNLINKED = PeerRequest("server.unlinked", NOTHING, Codec[int](lambda count: b"%d" % count, int))
# How many polls a problem must last before work moves, and be over before this server takes that of others.
GRACE_POLLS = 5
MAX_LEADER_CHANGES = 256

logger = logging.getLogger("liftbridge.cluster")


class FailoverService(BaseServerService):
    """The service that gives up the leaderships of this server while it is not fit."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._services = services
        self._fitness = services[FitnessService]
        self._cluster = services[ClusterService].cluster
        self._controller = services[ClusterService].controller
        self._proof = CoalescedCall(self._fitness.prove)
        self._unfit_polls = 0
        self._fit_polls = GRACE_POLLS + 1
        self._cluster.requests.serve(PROVE_FITNESS, self._prove_fitness)
        self._cluster.requests.serve(COUNT_UNLINKED, self._count_unlinked)

    async def start(self) -> None:
        self.tasks.start_soon(self._run)
        self.tasks.start_soon(self._yield_to_better_linked)

    async def _prove_fitness(self, _: None) -> str:
        """Respond with the reason why this server cannot take over from another; empty if it can."""
        if self._fit_polls <= GRACE_POLLS:
            # After an outage of NATS, the asking server may just not have reconnected yet.
            return "it has a problem, or had one a moment ago"
        return await self._proof.ask()

    async def _run(self) -> None:
        while True:
            if self._cluster.is_running:
                await self._check()
            await trio.sleep_until(next_check(POLL_INTERVAL))

    async def _check(self) -> None:
        sessions = self._cluster.sessions
        consensus = self._controller.consensus
        stuck = self._fitness.stuck
        if stuck is None:
            sessions.transition(SessionEvent.RESUME_HEARTBEATS)
        problem = stuck or next(iter(self._fitness.cannot_store), None)
        if problem is None:
            self._unfit_polls = 0
            self._fit_polls = self._fit_polls + 1
            if self._fit_polls > GRACE_POLLS:
                sessions.transition(SessionEvent.ACCEPT_LEADERSHIPS)
            return
        self._unfit_polls = self._unfit_polls + 1
        self._fit_polls = 0
        if not sessions.state.is_fit or self._fitness.cut_off is not None:
            # Publishers should get an error and try another server, rather than wait for this one's NATS.
            self._services[ConnectionService].publishes.close_if_silent()
        if self._controller.failure:
            if not consensus.alone:
                self._stop_heartbeats(problem)
        elif self._unfit_polls < GRACE_POLLS:
            return
        elif stuck is not None:
            if sessions.state.sends_heartbeats or consensus.core.is_leader:
                await self._give_up_session(problem)
        elif sessions.state.is_fit or self._can_withdraw():
            await self._withdraw_from_partitions(problem)

    async def _give_up_session(self, problem: ServerProblem) -> None:
        if fit := await self._fit_others():
            self._stop_heartbeats(problem)
            brokers = self._controller.state.brokers
            await self._controller.consensus.transfer_leadership([brokers[each].node_id for each in fit])

    def _stop_heartbeats(self, problem: ServerProblem) -> None:
        sessions = self._cluster.sessions
        if sessions.state.sends_heartbeats:
            logger.warning("leaving the work of this server to the others: %s", problem.reason)
        sessions.transition(SessionEvent.STOP_HEARTBEATS)

    def _can_withdraw(self) -> bool:
        """Whether this server leads a partition that has another in-sync replica."""
        return bool(successors(self._controller.state, self._controller.broker, lambda _: True, paused=False))

    async def _withdraw_from_partitions(self, problem: ServerProblem) -> None:
        fit = await self._fit_others()
        if fit:
            self._cluster.sessions.transition(SessionEvent.DECLINE_LEADERSHIPS)
        state = self._controller.state
        own = self._controller.broker
        changes = successors(state, own, fit.__contains__, paused=False)
        if changes:
            logger.warning("failing over %d partitions to other servers: %s", len(changes), problem.reason)
        for first in range(0, len(changes), MAX_LEADER_CHANGES):
            batch = changes[first : first + MAX_LEADER_CHANGES]
            withdrawal = WithdrawReplicasOperation(
                own,
                self._cluster.broker_epoch(),
                tuple((each.stream_id, each.partition) for each in batch),
                suggested=tuple((each.stream_id, each.partition, each.leader) for each in batch),
            )
            try:
                await self._controller.propose(withdrawal)
            except MetadataError as error:
                logger.warning("the failover of the partitions was not possible: %s", error.text)
                return

    async def _count_unlinked(self, _: None) -> int:
        return len(self._cluster.unlinked())

    async def _yield_to_better_linked(self) -> None:
        polls = 0
        while True:
            await trio.sleep_until(next_check(POLL_INTERVAL))
            better = await self._better_linked_voters()
            polls = polls + 1 if better else 0  # the links of a starting server open one after another
            if polls < GRACE_POLLS:
                continue
            polls = 0
            fit = await self._fit_others()
            brokers = self._controller.state.brokers
            if nodes := [brokers[each].node_id for each in better if each in fit and each in brokers]:
                logger.warning("passing on the role of the controller: %s can reach more servers", better[0])
                await self._controller.consensus.transfer_leadership(nodes)

    async def _better_linked_voters(self) -> list[str]:
        """Return the voters that should be the controller instead of this server, the best first."""
        consensus = self._controller.consensus
        if not consensus.leads or (own := len(self._cluster.unlinked())) < 2:
            return []
        brokers = self._controller.state.brokers.values()
        nodes = consensus.core.members.voters - {consensus.core.node_id}
        voters = [each.id for each in brokers if each.serves and each.node_id in nodes]
        responses = await self._cluster.requests.ask_all(voters, COUNT_UNLINKED, None, PROOF_TIMEOUT)
        counts = {name: count for name, count in responses.items() if not isinstance(count, NoResponse)}
        return sorted((name for name in counts if counts[name] < own), key=counts.__getitem__)

    async def _fit_others(self) -> Collection[str]:
        """Return the other servers that may lead partitions and prove that they are fit."""
        brokers = self._controller.state.brokers.values()
        own = self._controller.broker
        others = [each.id for each in brokers if each.serves and each.id != own]
        responses = await self._cluster.requests.ask_all(others, PROVE_FITNESS, None, PROOF_TIMEOUT)
        return [broker for broker, problem in responses.items() if problem == ""]
