"""Decides whether this server is fit to serve, from its lease, its disk, its metadata journal and NATS.

| verdict | cause | consequence, besides being unready |
|---|---|---|
| `cut_off` | no controller renews the lease | it sends clients away (`partitions/service.py`) |
| `stuck` | a sync does not finish, or the journal has failed | it gets itself fenced (`failover.py`) |
| `cannot_store` | NATS is lost, or the disk takes no messages | it gives up leading (`failover.py`) |

Invariants:
- While the server is serving, `/readyz` and gRPC health follow from `unfitness` alone.
- The time without a lease is counted in polls, so a process that resumes after a suspension can renew its
  lease first. Until then, it gives no answer that needs one.
- The verdicts and their consequences continue during a shutdown, which needs the controller and the disk too.

Tests: tests/virtual/test_virtual_cut_off.py, tests/virtual/test_virtual_reports.py.
"""

from __future__ import annotations

import logging
import math

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.metadata.raft_node import FAILURE_ADVICE
from liftbridge.broker.periodic import next_check
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.net.nats.connection import NatsUnavailableError

POLL_INTERVAL = 0.5
# How often a server in a cluster tests its disk, so that it notices a failure even when no messages arrive.
TRIAL_INTERVAL = 2.0
# After this long without a controller, the advice includes the way back from a permanent loss.
LONG_OUTAGE_SECONDS = 20.0

logger = logging.getLogger("liftbridge.cluster")


class FitnessService(BaseServerService):
    """The service that decides whether this server is fit to serve.

    Attributes:
        cut_off: the problem while this server has lost its cluster, and otherwise None. A server cannot tell
            whether it is cut off or the others are down.
        until_cut_off: a scope for the last steps of a shutdown that need a controller. It is cancelled when
            this server is both stopping and cut off.
    """

    def __init__(self, services: ServiceRegistry) -> None:
        self._services = services
        self._connections = services[ConnectionService]
        self._storage = services[StorageService]
        self._cluster = services[ClusterService].cluster
        self._controller = services[ClusterService].controller
        self._polls_without_lease = 0
        self.cut_off: ServerProblem | None = None
        self.until_cut_off = trio.CancelScope()

    async def start(self) -> None:
        self.tasks.start_soon(self._poll)
        self.tasks.start_soon(self._try_disk)

    @property
    def stuck(self) -> ServerProblem | None:
        """The problem that keeps this server from replicating messages or metadata, or None."""
        if self._controller.failure:
            return ServerProblem("metadata_failed", self._controller.failure, FAILURE_ADVICE)
        seconds = max(self._storage.stalled_for(), self._controller.consensus.stalled_for())
        if seconds >= self._cluster.timeouts.stuck_disk:
            reason = f"its disk has not finished a write for {seconds:.0f} seconds"
            return ServerProblem("disk_stuck", reason, "check the disk, and what else uses it")
        return None

    @property
    def cannot_store(self) -> list[ServerProblem]:
        """The problems that keep this server from storing messages as a leader."""
        return [*self._connections.outages(), *self._storage.failures()]

    def unfitness(self) -> list[ServerProblem]:
        # A stuck server loses its lease too, but the advice about the network would mislead.
        worst = self.stuck or self.cut_off
        return self.cannot_store if worst is None else [worst, *self.cannot_store]

    async def prove(self) -> str:
        """Test NATS and the disk, and return why this server is not fit, or "" if it is.

        A failure that all servers share is detected by each at a different time. So before one takes over
        from another, the absence of a known problem is not enough.
        """
        if reasons := self._services.unready():
            return reasons[0]
        try:
            await self._connections.streams.flush()
        except NatsUnavailableError as error:
            return str(error)
        return await self._storage.try_to_sync()

    async def _poll(self) -> None:
        while True:
            if self._cluster.is_running and not (
                self._cluster.removal.reason or self._cluster.sessions.has_left
            ):
                self._check_lease()
            if self._services.stopping and self.cut_off is not None:
                self.until_cut_off.cancel()
            self._connections.health.notify()
            await trio.sleep_until(next_check(POLL_INTERVAL))

    async def _try_disk(self) -> None:
        while True:
            await trio.sleep_until(next_check(TRIAL_INTERVAL))
            if len(self._controller.state.brokers) > 1:
                await self._storage.try_to_write()

    def _check_lease(self) -> None:
        if self._controller.consensus.alone or self._cluster.lease.is_valid(trio.current_time()):
            if self.cut_off is not None:
                logger.info("this server can reach a controller again")
            self._polls_without_lease = 0
            self.cut_off = None
            return
        voters = self._controller.consensus.core.members.voters
        if not self._services.serving and 2 * (len(self._cluster.peers.linked) + 1) > len(voters):
            return  # a majority is connected, and this server is just still starting up
        self._polls_without_lease += 1
        if self._polls_without_lease > math.ceil(self._cluster.timeouts.cut_off / POLL_INTERVAL):
            before = self.cut_off
            self.cut_off = self.stuck or self._no_controller()
            if before is None:
                logger.warning("%s", self.cut_off)

    def _no_controller(self) -> ServerProblem:
        reason = "this server cannot change metadata, because it can reach no controller with a majority"
        advice = "check the network between the servers"
        voters = self._controller.consensus.core.members.voters
        if names := ", ".join(sorted(each.id for each in self._cluster.unlinked() if each.node_id in voters)):
            reason += f": there is no connection to {names}"
            advice = f"start {names}, or check the network between the servers"
        if self._polls_without_lease * POLL_INTERVAL >= LONG_OUTAGE_SECONDS:
            advice += (
                "; if most servers or their disks are lost for good, stop all, and run `liftbridge recover` "
                "on the data directory of a survivor"
            )
        return ServerProblem("no_controller", reason, advice)
