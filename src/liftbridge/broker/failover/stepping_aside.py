"""Finds out whether this server is impaired, and then leaves its work to the others.

`check` compares the server with the others (`judge` in `core/metadata/health.py`). An impaired server states
its impairment in its registration, which takes it out of the ISRs (`core/metadata/impairments.py`). `run`
transfers its leaderships to better replicas, and then passes on the role of the controller.

All partitions are handed over at once, so that no tail of acked messages keeps growing. Each is transferred
as soon as its successor has that tail, which a congested link can delay for some partitions and not for
others.

Invariant: a partition without a better replica is not handed over, so its acks do not wait.

Tests: tests/virtual/test_virtual_impairments.py, tests/virtual/test_virtual_acked.py.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import asdict

import trio

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.cluster.health.monitor import POLL_INTERVAL, HealthService
from liftbridge.broker.failover.other_servers import OtherServers
from liftbridge.broker.partitions.leadership.leadership_transfer import LeadershipTransfer
from liftbridge.broker.replication.handover import Handover
from liftbridge.broker.requests import NOTHING, NoResponse, PeerRequest
from liftbridge.core.metadata.broker_operations import Impairment
from liftbridge.core.metadata.health import Condition, HealthEvent, Verdict, judge
from liftbridge.core.metadata.replica_operations import LeaderChange
from liftbridge.core.metadata.successors import successors
from liftbridge.proto.internal_pb2 import ServerCondition
from liftbridge.util.wakeup import Wakeup

# A server declines this request while it opens its logs.
CONDITION = PeerRequest("server.condition", NOTHING, ServerCondition)
CONDITION_TIMEOUT = 2.0

logger = logging.getLogger("liftbridge.cluster")


class SteppingAside:
    """The failover from this server while it is impaired.

    `FailoverService` (`service.py`) starts `run`, and calls `check` at each poll unless the server is stuck.
    """

    def __init__(
        self,
        cluster: ClusterMember,
        monitor: HealthService,
        others: OtherServers,
        transfer: LeadershipTransfer,
    ) -> None:
        self._cluster = cluster
        self._controller = cluster.controller
        self._health = cluster.health
        self._monitor = monitor
        self._others = others
        self._transfer = transfer
        self._verdict = Verdict()
        self._found_impaired = Wakeup()
        cluster.requests.serve(CONDITION, self._answer_condition)

    # -- the verdict

    async def check(self, *, may_recover: bool) -> None:
        """Update this server's impairment. If it has none and `may_recover`, it is no longer unfit."""
        health = self._health
        finding = await self._judge()
        # On a slow network, each comparison takes the time of several polls.
        due = self._verdict.observe(finding, 1 + int(self._network_delay(finding) / POLL_INTERVAL))
        if due is not health.impairment and (not due or await self._others.replacements(due)):
            self._verdict.accept(due)
            health.impairment = due
            self._cluster.registration.update_soon()
            self._log_verdict()
        if health.impairment:
            health.transition(HealthEvent.BECOME_UNFIT)
            self._found_impaired.set()
        elif may_recover:
            health.transition(HealthEvent.RECOVER)
        if health.impairment is Impairment.SLOW_NETWORK:
            # The network can delay the transfers for long, and the leases of all servers with them.
            await self._give_up_controller_role()

    def _network_delay(self, impairment: Impairment) -> float:
        """Return the round trip to the other servers if a slow network is the impairment, and otherwise 0."""
        is_slow = impairment is Impairment.SLOW_NETWORK
        return min(self._monitor.round_trip, CONDITION_TIMEOUT) if is_slow else 0

    async def _answer_condition(self, _: None) -> ServerCondition:
        own = self._monitor.reference_condition()
        return ServerCondition(**asdict(own) | {"sync": -1 if own.sync is None else own.sync})

    async def _judge(self) -> Impairment:
        """Compare this server with the others, which are asked only if it may be impaired."""
        monitor = self._monitor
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
            elif answer.declined and not monitor.own_condition().can_store:
                others.append(Condition())  # it still has to prove that it is fit
            elif not answer.declined:
                silent.append(broker)

        if monitor.is_suspect:
            async with trio.open_nursery() as nursery:
                for broker in self._others.serving():
                    nursery.start_soon(ask, broker)
        if silent and not others:
            return self._health.impairment  # a network that has become even slower is no recovery
        monitor.round_trip = min(round_trips)
        return judge(monitor.own_condition(), others, self._health.impairment)

    def _log_verdict(self) -> None:
        monitor = self._monitor
        if not self._health.impairment:
            logger.info("this server takes its share of the work again")
        elif problem := next(iter(monitor.cannot_store), None) or monitor.slowness():
            logger.warning("failing over to other servers: %s", problem)

    # -- the consequences

    async def run(self) -> None:
        """Transfer the leaderships of this server whenever it is impaired, until cancelled."""
        with Handover() as handover:
            while True:
                changes = self._leaderships_to_give_up()
                handover.set_partitions(self._transfer.followers_of(changes))
                if changes:
                    await self._transfer_for_one_poll(changes)
                    continue
                if self._health.impairment not in (Impairment.NONE, Impairment.SLOW_NETWORK):
                    # This comes last, because on a slow disk the transfers would have to wait until the new
                    # term is stored.
                    await self._give_up_controller_role()
                await self._found_impaired.wait()

    def _leaderships_to_give_up(self) -> list[LeaderChange]:
        """Return the transfers that the impairment of this server calls for."""
        if not (impairment := self._health.impairment):
            return []
        controller = self._controller
        changes = successors(controller.state, controller.broker, self._cluster.requests.linked(), impairment)
        return self._transfer.need_nats(changes) if impairment is Impairment.NO_NATS else changes

    async def _transfer_for_one_poll(self, changes: Sequence[LeaderChange]) -> None:
        """Transfer the partitions whose successors get all acked messages within a poll and a round trip."""
        retry_at = trio.current_time() + POLL_INTERVAL
        # A busy partition needs a round trip. If the idle ones went ahead, it would wait for their transfer.
        with trio.move_on_at(retry_at + self._network_delay(self._health.impairment)):
            await self._transfer.wait_handed_over(changes)
        await self._transfer.transfer_from_impaired(changes)
        await trio.sleep_until(retry_at)

    async def _give_up_controller_role(self) -> None:
        """Pass on the role of the controller if this server must, once it has stated its impairment."""
        if self._health.duties.may_control or not self._controller.consensus.core.is_leader:
            return
        if not self._cluster.registration.is_impairment_pending():
            await self._others.pass_on_controller(await self._others.replacements(self._health.impairment))
