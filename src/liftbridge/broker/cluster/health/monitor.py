"""Observes this server: its lease, its disk, its metadata journal and its connections to NATS.

The observations go into `ClusterMember.health`, and `core/metadata/health.py` decides what follows from them.
`broker/failover` compares them with those of the other servers, and gives up this server's work.

Invariants:
- While the server is serving, `/readyz` and gRPC health follow from `unreadiness` alone.
- The time without a lease is counted in polls, so a process that resumes after a suspension can renew its
  lease first. Until then, it gives no answer that needs one.
- The states and their consequences continue during a shutdown, which needs the controller and the disk too.

Tests: tests/virtual/test_virtual_cut_off.py, tests/virtual/test_virtual_reports.py,
tests/virtual/test_virtual_impairments.py.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator

import trio

from liftbridge.broker.cluster.health.released_names import impairment_label
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.periodic import next_check
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.core.metadata.broker_operations import Impairment
from liftbridge.core.metadata.health import SLOW_ROUND_TRIP, SLOW_SYNC, Condition, HealthState, ServerHealth
from liftbridge.net.nats.connection import NatsUnavailableError
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.prometheus import MetricFamilies

POLL_INTERVAL = 0.5
# How often a server in a cluster tests its disk, so that it notices a failure even when no messages arrive.
TRIAL_INTERVAL = 2.0
# The last flush of a server that has been idle for longer says nothing about its disk under load.
MAX_FLUSH_AGE = 10.0
# A sync that takes this long is reported for `SLOW_SYNC_SHOWN` seconds, even if no other disk is faster.
VERY_SLOW_SYNC = 5.0
SLOW_SYNC_SHOWN = 30.0
# After this long without a controller, the advice includes the way back from a permanent loss.
LONG_OUTAGE_SECONDS = 20.0

logger = logging.getLogger("liftbridge.cluster")


class HealthService(BaseServerService):
    """The service that observes the health of this server, and reports its problems.

    Attributes:
        cut_off: why this server sends its clients away, or None if it takes them. A server cannot tell
            whether it is cut off or the others are down.
        until_cut_off: a scope for the last steps of a shutdown that need a controller. It is cancelled when
            this server is both stopping and cut off.
        round_trip: its quickest request to another server in the last comparison with them.
    """

    def __init__(self, services: ServiceRegistry) -> None:
        self._services = services
        self._connections = services[ConnectionService]
        self._storage = services[StorageService]
        self._cluster = services[ClusterService].cluster
        self._controller = services[ClusterService].controller
        self._health = self._cluster.health
        self._polls_without_lease = 0
        self.cut_off: ServerProblem | None = None
        self.until_cut_off = trio.CancelScope()
        self.round_trip = math.inf
        self._very_slow_sync = -math.inf, 0.0  # when one was last seen, and its duration

    async def start(self) -> None:
        self.tasks.start_soon(self._poll)
        self.tasks.start_soon(self._try_disk)
        self.tasks.start_soon(self._time_idle_disk)

    @property
    def stuck(self) -> ServerProblem | None:
        """The problem that keeps this server from replicating messages or metadata, or None."""
        if self._controller.failure:
            return ServerProblem(StatusCondition.METADATA_FAILED, self._controller.failure)
        seconds = max(self._storage.stalled_for(), self._controller.consensus.stalled_for())
        if seconds >= self._cluster.timeouts.stuck_disk:
            reason = f"its disk has not finished a write for {seconds:.0f} seconds"
            return ServerProblem(StatusCondition.DISK_STUCK, reason)
        return None

    @property
    def cannot_store(self) -> list[ServerProblem]:
        """The problems that keep this server from storing some messages as a leader."""
        return [*self._connections.outages(), *self._storage.failures()]

    def _observe(self) -> ServerHealth:
        """Return this server's health, with the observations that cannot wait for the next poll."""
        self._health.is_stuck = self.stuck is not None
        self._health.can_store = not self.cannot_store
        return self._health

    def unreadiness(self) -> list[ServerProblem]:
        health = self._observe()
        if health.duties.is_ready:
            return []
        # A stuck server loses its lease too, but the advice about the network would mislead.
        worst = self.stuck or self.cut_off
        is_refusing = HealthState.REFUSING in health.states
        return [*([worst] if worst else []), *(self.cannot_store if is_refusing else [])]

    def problems(self) -> Iterator[ServerProblem]:
        if HealthState.REFUSING not in self._observe().states:
            yield from self.cannot_store
        if slowness := self.slowness():
            yield slowness

    def slowness(self) -> ServerProblem | None:
        """Return the problem of a slow disk or network, or None."""
        impairment = self._health.impairment
        consequence = "so it leaves its partitions to them until it has kept up for a while"
        if impairment is Impairment.SLOW_DISK:
            reason = f"its disk has been much slower than those of the other servers, {consequence}"
            seconds = self._storage.sync_seconds()
            return ServerProblem(StatusCondition.DISK_SLOW, f"{reason}; a sync takes {seconds:.2g} seconds")
        if impairment is Impairment.SLOW_NETWORK:
            reason = f"its requests have taken much longer than those of the other servers, {consequence}"
            return ServerProblem(StatusCondition.NETWORK_SLOW, reason)
        seen_at, seconds = self._very_slow_sync
        if trio.current_time() < seen_at + SLOW_SYNC_SHOWN:
            reason = f"its disk is slow: a sync takes {seconds:.0f} seconds"
            return ServerProblem(StatusCondition.DISK_SLOW, reason)
        return None

    def add_metrics(self, metrics: MetricFamilies) -> None:
        text = "1 while this server leaves its partitions to others, by cause."
        impaired = metrics.gauge("impaired", text)
        for impairment in filter(None, Impairment):
            impaired.add(impairment is self._health.impairment, cause=impairment_label(impairment))

    @property
    def is_suspect(self) -> bool:
        """Whether this server may be impaired, so that it has to be compared with the others."""
        own = self.own_condition()
        return not own.can_store or own.sync is not None or self._heartbeat_seconds >= SLOW_ROUND_TRIP

    @property
    def _heartbeat_seconds(self) -> float:
        return self._cluster.heartbeats.heartbeat_seconds if self._cluster.is_running else 0.0

    def own_condition(self) -> Condition:
        """Return the condition by which this server judges itself. It has only a sync that is slow."""
        seconds = self._storage.sync_seconds()
        streams = self._controller.state.streams.values()
        delays_acks = seconds >= SLOW_SYNC and any(
            stream.guarantees.synced and len(stream.partitions[0].replicas) > 1 for stream in streams
        )
        return self._condition(seconds if delays_acks else None)

    def reference_condition(self) -> Condition:
        """Return the condition with which the other servers compare theirs."""
        flusher = self._storage.flusher
        return self._condition(flusher.flush_seconds() if flusher.idle_for() < MAX_FLUSH_AGE else None)

    def _condition(self, sync: float | None) -> Condition:
        return Condition(
            has_disk=not any(self._storage.failures()),
            has_nats=not any(self._connections.outages()),
            sync=sync,
            round_trip=min(self._heartbeat_seconds, self.round_trip),
        )

    async def prove(self, *, with_nats: bool) -> str:
        """Test the disk and optionally NATS, and return why this server cannot take over from another, or "".

        A failure that all servers share is detected by each at a different time. So before one takes over
        from another, the absence of a known problem is not enough.
        """
        problems = self.cannot_store if with_nats else self._storage.failures()
        if reasons := [*self._services.unready(), *map(str, problems)]:
            return reasons[0]
        try:
            if with_nats:
                await self._connections.streams.flush()
        except NatsUnavailableError as error:
            return str(error)
        return await self._storage.try_to_sync()

    async def _poll(self) -> None:
        while True:
            if self._cluster.is_running and not (
                self._cluster.removal.reason or self._cluster.heartbeats.has_left
            ):
                self._check_lease()
            if self._services.stopping and self.cut_off is not None:
                self.until_cut_off.cancel()
            if (seconds := self._storage.flusher.flush_seconds()) >= VERY_SLOW_SYNC:
                self._very_slow_sync = trio.current_time() - self._storage.flusher.idle_for(), seconds
            self._connections.health.notify()
            await trio.sleep_until(next_check(POLL_INTERVAL))

    async def _try_disk(self) -> None:
        while True:
            await trio.sleep_until(next_check(TRIAL_INTERVAL))
            if len(self._controller.state.brokers) > 1:
                await self._storage.try_to_write()

    async def _time_idle_disk(self) -> None:
        """Keep timing a disk whose last sync was slow, so that it can recover without traffic."""
        while True:
            await trio.sleep_until(next_check(POLL_INTERVAL))
            is_doubted = (
                self._health.impairment is Impairment.SLOW_DISK or self.own_condition().sync is not None
            )
            if is_doubted and self._storage.flusher.idle_for() > POLL_INTERVAL:
                await self._storage.try_to_sync()

    def _check_lease(self) -> None:
        if self._controller.consensus.alone or trio.current_time() < self._cluster.lease.until:
            if self.cut_off is not None:
                logger.info("this server can reach a controller again")
            self._polls_without_lease = 0
            self._set_cut_off(None)
            return
        voters = self._controller.consensus.core.members.voters
        if not self._services.serving and 2 * (len(self._cluster.peers.linked) + 1) > len(voters):
            return  # a majority is connected, and this server is just still starting up
        self._polls_without_lease += 1
        if self._polls_without_lease > math.ceil(self._cluster.timeouts.cut_off / POLL_INTERVAL):
            before = self.cut_off
            self._set_cut_off(self.stuck or self._no_controller())
            if before is None:
                logger.warning("%s", self.cut_off)

    def _set_cut_off(self, problem: ServerProblem | None) -> None:
        self._health.is_cut_off = problem is not None
        self.cut_off = None if self._health.duties.takes_clients else problem

    def _no_controller(self) -> ServerProblem:
        reason = "this server cannot change metadata, because it can reach no controller with a majority"
        advice = "check the network between the servers"
        voters = self._controller.consensus.core.members.voters
        if names := ", ".join(
            sorted(broker.id for broker in self._cluster.unlinked() if broker.node_id in voters)
        ):
            reason += f": there is no connection to {names}"
            advice = f"start {names}, or check the network between the servers"
        if self._polls_without_lease * POLL_INTERVAL >= LONG_OUTAGE_SECONDS:
            advice += (
                "; if most servers or their disks are lost for good, stop all, and run `liftbridge recover` "
                "on the data directory of a survivor"
            )
        return ServerProblem(StatusCondition.NO_CONTROLLER, reason, advice)
