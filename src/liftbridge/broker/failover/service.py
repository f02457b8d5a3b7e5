"""Polls the health of this server, and moves its work to the others if they can do it better.

`stepping_aside.py` does that for an impaired server.

A stuck server cannot rely on its journal, so it cannot transfer its leaderships. It passes on the role of the
controller, lets its followers copy what it has acked, and stops sending heartbeats. The controller then
fences it like a dead server.

A controller needs links to only a majority, but fences all servers that it cannot reach. It therefore passes
its role to a voter that reaches more servers, if there is one, and postpones those fences meanwhile. A single
broken link then replaces no leader, whose successor could lack what it has acked with the policy LEADER.

Invariants:
- A server begins to give up its work only after another has just shown that it is fit, so nothing moves if
  all share the failure. The exception is a failed journal, because it learns nothing until that is reopened.
- The role of the controller moves only to a server that misses fewer links and will keep it.
- A server that has given up its work is unfit, and takes no leaderships until it recovers. The controller
  then waits some minutes before it moves them back (`core/metadata/controller_decisions.py`).

Tests: tests/virtual/test_virtual_impairments.py, tests/virtual/test_virtual_disk_faults.py,
tests/virtual/test_virtual_broken_links.py, tests/system/clustering/test_storage_failover.py.
"""

from __future__ import annotations

import logging
from functools import partial

import trio

from liftbridge.broker.cluster.health.monitor import POLL_INTERVAL, HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.failover.other_servers import PROOF_TIMEOUT, PROVE_DISK, PROVE_FITNESS, OtherServers
from liftbridge.broker.failover.stepping_aside import SteppingAside
from liftbridge.broker.metadata.forwarding import PROPOSE
from liftbridge.broker.partitions.leadership.service import LeadershipService
from liftbridge.broker.periodic import next_check
from liftbridge.broker.replication.service import ReplicationService
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import NOTHING, Codec, NoResponse, PeerRequest
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.core.metadata.health import GRACE_POLLS, HealthEvent, HealthState
from liftbridge.core.metadata.successors import withdrawals
from liftbridge.util.containment import retrying

WITHDRAWAL_TIMEOUT = 2.0
# How many servers of the cluster have no link to the one that is asked.
COUNT_UNLINKED = PeerRequest("server.unlinked", NOTHING, Codec[int](lambda count: b"%d" % count, int))
# For how many polls a voter must have more links than the controller, because links open and close one after
# another. The role has to move before the server at the other end of a broken link counts as cut off.
BETTER_LINKED_POLLS = 3
_RECENT_PROBLEM = "it has a problem, or had one a moment ago"

logger = logging.getLogger("liftbridge.cluster")


class FailoverService(BaseServerService):
    """The service that gives up the leaderships of this server while it is impaired or stuck."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._publishes = services[ConnectionService].publishes
        self._monitor = services[HealthService]
        self._replicator = services[ReplicationService].replicator
        self._cluster = cluster = services[ClusterService].cluster
        self._controller = cluster.controller
        self._health = cluster.health
        self._others = OtherServers(cluster, self._monitor)
        self._stepping_aside = SteppingAside(
            cluster, self._monitor, self._others, services[LeadershipService].transfer
        )
        self._disk_proof = CoalescedCall(partial(self._monitor.prove, with_nats=False))
        self._full_proof = CoalescedCall(partial(self._monitor.prove, with_nats=True))
        self._stuck_polls = 0
        self._fit_polls = GRACE_POLLS + 1  # since it was last stuck, or its disk last failed
        self._nats_polls = GRACE_POLLS + 1  # since it last had no NATS
        cluster.requests.serve(PROVE_DISK, self._prove_disk)
        cluster.requests.serve(PROVE_FITNESS, self._prove_fitness)
        cluster.requests.serve(COUNT_UNLINKED, self._count_unlinked)

    async def start(self) -> None:
        self.tasks.start_soon(self._run)
        self.tasks.start_soon(self._yield_to_better_linked)
        self.tasks.start_soon(retrying, "replication", self._stepping_aside.run)

    async def _prove_fitness(self, _: None) -> str:
        """Respond with the reason why this server cannot take over from another; empty if it can."""
        # After an outage of NATS, the asking server may just not have reconnected yet.
        is_fit = min(self._fit_polls, self._nats_polls) > GRACE_POLLS
        return await self._full_proof.ask() if is_fit else _RECENT_PROBLEM

    async def _prove_disk(self, _: None) -> str:
        return await self._disk_proof.ask() if self._fit_polls > GRACE_POLLS else _RECENT_PROBLEM

    async def _run(self) -> None:
        while True:
            if self._cluster.is_running:
                await self._check()
            await trio.sleep_until(next_check(POLL_INTERVAL))

    async def _check(self) -> None:
        monitor = self._monitor
        stuck = monitor.stuck
        self._stuck_polls = self._stuck_polls + 1 if stuck else 0
        own = monitor.own_condition()
        self._fit_polls = self._fit_polls + 1 if own.has_disk and not stuck else 0
        self._nats_polls = self._nats_polls + 1 if own.has_nats else 0
        if not own.has_nats and (HealthState.UNFIT in self._health.states or monitor.cut_off is not None):
            # Publishers that need NATS should get an error and try another server, rather than wait.
            self._publishes.close_if_silent()
        if stuck is None:
            self._come_unstuck()
            await self._stepping_aside.check(may_recover=self._fit_polls > GRACE_POLLS)
        elif self._controller.failure:
            if not self._controller.consensus.alone:
                await self._resign(stuck)
        elif self._stuck_polls >= GRACE_POLLS and (
            self._health.duties.sends_heartbeats or self._controller.consensus.core.is_leader
        ):
            await self._give_up_session(stuck)

    # -- a stuck server

    async def _give_up_session(self, problem: ServerProblem) -> None:
        if fit := await self._others.fit():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._others.pass_on_controller, fit)
                await self._resign(problem)

    async def _resign(self, problem: ServerProblem) -> None:
        """Let the followers copy what this server has acked, and then stop its heartbeats."""
        if not self._health.duties.sends_heartbeats:
            return
        logger.warning("leaving the work of this server to the others: %s", problem.reason)
        self._health.transition(HealthEvent.HAND_OVER)
        await self._replicator.hand_over_all()
        if self._monitor.stuck is None:
            return
        await self._name_successors()
        self._health.transition(HealthEvent.RESIGN)

    async def _name_successors(self) -> None:
        """Keep the followers that have stalled during the handover from being elected."""
        if (epoch := self._cluster.registration.epoch) is None:
            return
        # Without its journal, this server may know neither the controller nor the partition epochs. The
        # operations need no such epoch, and servers that are not the controller refuse them.
        requests = self._cluster.requests
        chosen = self._replicator.departure.safe_successors()
        async with trio.open_nursery() as nursery:
            for operation in withdrawals(self._controller.broker, epoch, chosen):
                nursery.start_soon(
                    requests.ask_all, requests.linked(), PROPOSE, operation.encode(), WITHDRAWAL_TIMEOUT
                )

    def _come_unstuck(self) -> None:
        before = self._health.duties
        self._health.transition(HealthEvent.COME_UNSTUCK)
        if self._health.duties.acks_ahead and not before.acks_ahead:
            self._replicator.resume_acks()

    # -- the role of the controller

    async def _count_unlinked(self, _: None) -> int:
        return len(self._cluster.unlinked())

    async def _yield_to_better_linked(self) -> None:
        polls = 0
        while True:
            await trio.sleep_until(next_check(POLL_INTERVAL))
            better = await self._better_linked_voters()
            polls = polls + 1 if better else 0
            if better:
                # This outlasts the next poll, and after the last one the proofs and the election too.
                unlinked = [broker.id for broker in self._cluster.unlinked()]
                self._cluster.sessions.postpone_fences(unlinked, polls * PROOF_TIMEOUT)
            if polls < BETTER_LINKED_POLLS:
                continue
            polls = 0
            fit = await self._others.fit()
            if candidates := [broker for broker in better if broker in fit]:
                logger.warning("passing on the role of the controller: %s can reach more servers", better[0])
                await self._others.pass_on_controller(candidates)

    async def _better_linked_voters(self) -> list[str]:
        """Return the voters that should be the controller instead of this server, the best first."""
        consensus = self._controller.consensus
        if not (self._cluster.is_running and consensus.leads) or not (own := len(self._cluster.unlinked())):
            return []
        linked = self._cluster.peers.linked
        brokers = [broker for broker in self._controller.state.brokers.values() if broker.id in linked]
        nodes = consensus.core.members.voters - {consensus.core.node_id}
        voters = [
            each.id for each in brokers if each.serves and each.duties.may_control and each.node_id in nodes
        ]
        responses = await self._cluster.requests.ask_all(voters, COUNT_UNLINKED, None, PROOF_TIMEOUT)
        counts = {name: count for name, count in responses.items() if not isinstance(count, NoResponse)}
        return sorted((name for name in counts if counts[name] < own), key=counts.__getitem__)
