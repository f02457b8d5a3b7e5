"""The service that reports cluster problems: servers that are down, and clock skew.

Every server reports what it sees, so the warning is in whichever log an operator reads, and it does not
depend on a controller. Each problem is logged once when it begins and once when it ends.

Delays are counted in polls and not in seconds, so that a process that resumes after a suspension does not
report the other servers as down.

Tests: tests/virtual/test_virtual_reports.py.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

import trio

from liftbridge.broker.cluster.health.clock_skew import ClockSkewMonitor
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.core.metadata.health import HealthState

POLL_INTERVAL = 1.0
# A fenced server is reported as down after this many polls, because a starting server is briefly fenced too.
DOWN_POLLS = 2

logger = logging.getLogger("liftbridge.cluster")


class PeerWatchService(BaseServerService):
    """The service that polls the state of the other servers, and logs their failures."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._services = services
        self._cluster = services[ClusterService].cluster
        self._controller = services[ClusterService].controller
        self.clocks = ClockSkewMonitor(self._cluster.requests)
        self._polls_down: dict[str, int] = {}
        self._active_epochs: dict[str, int] = {}  # the broker epoch in which each server was last seen alive

    async def start(self) -> None:
        self.tasks.start_soon(self.clocks.run)
        self.tasks.start_soon(self._run)

    def problems(self) -> Iterable[ServerProblem]:
        if self.clocks.problem is not None:
            yield self.clocks.problem

    async def _run(self) -> None:
        while not self._services.stopping:
            if (
                self._services.serving and not self._cluster.removal.reason
            ):  # during startup, the metadata is stale
                self._check_servers()
            await trio.sleep(POLL_INTERVAL)

    def _check_servers(self) -> None:
        before = self._polls_down
        self._polls_down = {}
        for broker in self._controller.state.brokers.values():
            name = broker.id
            polls = before.get(broker.id, 0)
            if broker.alive:
                self._active_epochs[name] = broker.epoch
                if polls >= DOWN_POLLS:
                    logger.info("server %s is back", name)
            elif HealthState.DOWN in broker.health.states and name != self._controller.broker:
                starting = (
                    name in self._cluster.peers.linked and self._active_epochs.get(name) != broker.epoch
                )
                self._polls_down[name] = polls if starting else polls + 1
                if polls < DOWN_POLLS <= self._polls_down[name]:
                    logger.warning(
                        "server %s is down: it sends no heartbeats. Start it, or if it is gone for good, "
                        "run `liftbridge cluster remove %s`",
                        name,
                        name,
                    )
