"""Moves the work of this server to others while it is not fit for it (`fitness.py`) and they are.

The failover from a dead server does not pass through here. It begins when its session expires
(`sessions.py`).

An impaired server (`verdicts.py`) states its impairment in its registration, which takes it out of the ISRs,
transfers its leaderships (`broker/partitions/leadership/stepping_aside.py`), and passes on the role of the
controller.

A stuck server cannot rely on its journal, so it cannot transfer its leaderships. It passes on the role of the
controller, lets its followers copy what it has acked, and stops sending heartbeats. The controller then
fences it like a dead server.

A controller needs links to only a majority, but fences all servers that it cannot reach. If that is more than
the one whose loss replication tolerates, it passes its role to a voter that reaches more servers.

Invariants:
- A server begins to give up its work only after another has just shown that it is fit, so nothing moves if
  all share the failure. The exception is a failed journal, because it learns nothing until that is reopened.
- A server that has given up its work declines leaderships until it is fit again. The controller then waits
  some minutes before it moves them back (`core/metadata/controller_decisions.py`).

Tests: tests/virtual/test_virtual_impairments.py, tests/virtual/test_virtual_disk_faults.py,
tests/virtual/test_virtual_broken_links.py, tests/system/clustering/test_storage_failover.py.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection
from dataclasses import asdict

import trio

from liftbridge.broker.cluster.health.monitor import POLL_INTERVAL, HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.metadata.forwarding import PROPOSE
from liftbridge.broker.periodic import next_check
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import NOTHING, TEXT, Codec, NoResponse, PeerRequest
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.core.metadata.broker_operations import Impairment
from liftbridge.core.metadata.handovers import successors
from liftbridge.core.metadata.health import GRACE_POLLS, Condition, HealthEvent, HealthState, Verdict, judge
from liftbridge.core.metadata.replica_operations import LeaderChange
from liftbridge.proto.internal_pb2 import ServerCondition
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.util.wakeup import Wakeup

PROVE_FITNESS = PeerRequest("storage.problem", NOTHING, TEXT)
PROOF_TIMEOUT = 1.0
# Release 0.7.0 declines this request.
CONDITION = PeerRequest("server.condition", NOTHING, ServerCondition)
CONDITION_TIMEOUT = 2.0
# How many servers of the cluster have no link to the one that is asked.
COUNT_UNLINKED = PeerRequest("server.unlinked", NOTHING, Codec[int](lambda count: b"%d" % count, int))

logger = logging.getLogger("liftbridge.cluster")


class FailoverService(BaseServerService):
    """The service that gives up the leaderships of this server while it is not fit.

    Attributes:
        is_impaired: set by each poll that finds this server impaired.
    """

    def __init__(self, services: ServiceRegistry) -> None:
        self._services = services
        self._fitness = services[HealthService]
        self._cluster = services[ClusterService].cluster
        self._controller = services[ClusterService].controller
        self._proof = CoalescedCall(self._fitness.prove)
        self.is_impaired = Wakeup()
        self._health = self._cluster.health
        self._verdict = Verdict()
        self._stuck_polls = 0
        self._fit_polls = GRACE_POLLS + 1  # since it was last stuck or unable to store messages
        self._cluster.requests.serve(PROVE_FITNESS, self._prove_fitness)
        self._cluster.requests.serve(CONDITION, self._answer_condition)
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

    async def _answer_condition(self, _: None) -> ServerCondition:
        own = self._fitness.reference_condition()
        return ServerCondition(**asdict(own) | {"sync": -1 if own.sync is None else own.sync})

    async def _run(self) -> None:
        while True:
            if self._cluster.is_running:
                await self._check()
            await trio.sleep_until(next_check(POLL_INTERVAL))

    async def _check(self) -> None:
        sessions = self._cluster.sessions
        fitness = self._fitness
        stuck = fitness.stuck
        self._stuck_polls = self._stuck_polls + 1 if stuck else 0
        self._fit_polls = 0 if stuck or fitness.cannot_store else self._fit_polls + 1
        if not self._fit_polls and (HealthState.UNFIT in self._health.states or fitness.cut_off is not None):
            # Publishers should get an error and try another server, rather than wait for this one's NATS.
            self._services[ConnectionService].publishes.close_if_silent()
        if stuck is None:
            sessions.transition(HealthEvent.COME_UNSTUCK)
            await self._check_impairment()
        elif self._controller.failure:
            if not self._controller.consensus.alone:
                await self._stop_heartbeats(stuck)
        elif self._stuck_polls >= GRACE_POLLS and (
            self._health.duties.sends_heartbeats or self._controller.consensus.core.is_leader
        ):
            await self._give_up_session(stuck)

    # -- impairments

    async def _check_impairment(self) -> None:
        verdict = self._verdict
        finding = await self._judge()
        # On a slow network, each comparison takes the time of several polls.
        delay = min(self._fitness.round_trip, CONDITION_TIMEOUT) if finding is Impairment.SLOW_NETWORK else 0
        due = verdict.observe(finding, 1 + int(delay / POLL_INTERVAL))
        if due is not verdict.impairment and (not due or await self._replacements(due)):
            verdict.accept(due)
            self._health.impairment = due
            self._cluster.registration.update_soon()
            self._log_verdict()
        cluster = self._cluster
        impairment = verdict.impairment
        if impairment:
            cluster.sessions.transition(HealthEvent.BECOME_UNFIT)
        elif self._fit_polls > GRACE_POLLS:
            cluster.sessions.transition(HealthEvent.RECOVER)
        if impairment:
            self.is_impaired.set()
        if not self._health.duties.may_control and self._controller.consensus.core.is_leader:
            # On a slow disk, the other changes would have to wait until the new term is stored. A slow
            # network can delay the transfers for long, and the leases of all servers with them.
            is_transferring = (
                impairment is not Impairment.SLOW_NETWORK and await self.leaderships_to_give_up()
            )
            if not (is_transferring or cluster.registration.is_impairment_pending()):
                await self._pass_on_controller(await self._replacements(impairment))

    async def leaderships_to_give_up(self) -> list[LeaderChange]:
        """Return the transfers that the impairment of this server calls for."""
        state = self._controller.state
        own = self._controller.broker
        if not (impairment := self._health.impairment):
            return []
        changes = successors(state, own, self._cluster.requests.linked().__contains__, impairment)
        if changes and not state.in_effect(FeatureLevel.IMPAIRED_TRANSFER):
            # The metadata may not show that others are impaired too.
            return successors(state, own, (await self._replacements(impairment)).__contains__, impairment)
        return changes

    async def _replacements(self, impairment: Impairment) -> Collection[str]:
        """Return the servers that may take over from this one.

        A slow network delays their proofs, and makes them unready if it is the controller's. The comparison
        has shown that they are fit otherwise.
        """
        if impairment is not Impairment.SLOW_NETWORK:
            return await self._fit_others()
        registry = self._controller.state.registry
        return [broker for broker in self._serving_others() if not registry.impairment(broker)]

    async def _judge(self) -> Impairment:
        """Compare this server with the others, which are asked only if it may be impaired."""
        fitness = self._fitness
        others: list[Condition] = []
        round_trips = [math.inf]
        silent: list[str] = []

        async def ask(broker: str) -> None:
            began = trio.current_time()
            answer = await self._cluster.requests.ask(broker, CONDITION, None, CONDITION_TIMEOUT)
            if not isinstance(answer, NoResponse):
                sync = answer.sync if answer.sync >= 0 else None
                others.append(Condition(answer.has_disk, answer.has_nats, sync, answer.round_trip))
                round_trips.append(trio.current_time() - began)
            elif answer.declined and not fitness.own_condition().can_store:
                others.append(Condition())  # release 0.7.0, which can still prove that it is fit
            elif not answer.declined:
                silent.append(broker)

        if fitness.is_suspect:
            async with trio.open_nursery() as nursery:
                for broker in self._serving_others():
                    nursery.start_soon(ask, broker)
        if silent and not others:
            return self._health.impairment  # a network that has become even slower is no recovery
        fitness.round_trip = min(round_trips)
        finding = judge(fitness.own_condition(), others, self._health.impairment)
        is_supported = self._controller.state.in_effect(FeatureLevel.IMPAIRMENTS) or not finding.is_slowness
        return finding if is_supported else Impairment.NONE

    def _log_verdict(self) -> None:
        fitness = self._fitness
        if not self._health.impairment:
            logger.info("this server takes its share of the work again")
        elif problem := next(iter(fitness.cannot_store), None) or fitness.slowness():
            logger.warning("failing over to other servers: %s", problem)

    # -- a stuck server

    async def _give_up_session(self, problem: ServerProblem) -> None:
        if fit := await self._fit_others():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._pass_on_controller, fit)
                await self._stop_heartbeats(problem)

    async def _stop_heartbeats(self, problem: ServerProblem) -> None:
        sessions = self._cluster.sessions
        if not self._health.duties.sends_heartbeats:
            return
        logger.warning("leaving the work of this server to the others: %s", problem.reason)
        sessions.transition(HealthEvent.HAND_OVER)
        await sessions.hand_over_all()
        if self._fitness.stuck is None:
            return
        if (withdrawal := sessions.safe_withdrawal()) is not None:
            # Without its journal, this server may know neither the controller nor the partition epochs. The
            # operation needs no such epoch, and servers that are not the controller refuse it.
            requests = self._cluster.requests
            await requests.ask_all(requests.linked(), PROPOSE, withdrawal.encode(), CONDITION_TIMEOUT)
        sessions.transition(HealthEvent.RESIGN)

    # -- the role of the controller

    async def _pass_on_controller(self, candidates: Collection[str]) -> None:
        brokers = self._controller.state.brokers
        nodes = [brokers[broker].node_id for broker in candidates if broker in brokers]
        await self._controller.consensus.transfer_leadership(nodes)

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
            if candidates := [broker for broker in better if broker in fit]:
                logger.warning("passing on the role of the controller: %s can reach more servers", better[0])
                await self._pass_on_controller(candidates)

    async def _better_linked_voters(self) -> list[str]:
        """Return the voters that should be the controller instead of this server, the best first."""
        consensus = self._controller.consensus
        if not consensus.leads or (own := len(self._cluster.unlinked())) < 2:
            return []
        brokers = self._controller.state.brokers.values()
        nodes = consensus.core.members.voters - {consensus.core.node_id}
        voters = [broker.id for broker in brokers if broker.serves and broker.node_id in nodes]
        responses = await self._cluster.requests.ask_all(voters, COUNT_UNLINKED, None, PROOF_TIMEOUT)
        counts = {name: count for name, count in responses.items() if not isinstance(count, NoResponse)}
        return sorted((name for name in counts if counts[name] < own), key=counts.__getitem__)

    def _serving_others(self) -> list[str]:
        brokers = self._controller.state.brokers.values()
        return [broker.id for broker in brokers if broker.serves and broker.id != self._controller.broker]

    async def _fit_others(self) -> Collection[str]:
        """Return the other servers that may lead and prove that they are fit, impaired ones last."""
        others = sorted(self._serving_others(), key=self._controller.state.registry.impairment)
        responses = await self._cluster.requests.ask_all(others, PROVE_FITNESS, None, PROOF_TIMEOUT)
        return [broker for broker, problem in responses.items() if problem == ""]
