"""The base class of the server's services, and the registry of the services that have started.

`app.py` lists the services in startup order. Each finds the earlier ones in `ServiceRegistry`, registers its
handlers for other servers' requests with the cluster, and reports what it is waiting for, its problems and
its metrics. Reporting only reads existing counters and never delays the data path.

The server does not know about HTTP. It passes `ServiceRegistry` to a monitoring task, which starts first.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TypeVar, cast

import trio

from liftbridge.broker.config import ServerConfig
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.containment import FAILURES, contained
from liftbridge.util.nurseries import background
from liftbridge.util.prometheus import MetricFamilies

# A reason for waiting is logged only if two consecutive checks see it, so a normal startup logs none.
WAIT_CHECK_INTERVAL = 1.0
# One bug may affect thousands of partitions. The status lists the latest failures, and the log has all.
MAX_LISTED_FAILURES = 10

logger = logging.getLogger("liftbridge")


class ServerStartError(Exception):
    """The server cannot start. The text has the reason and the remedy."""


@dataclass(frozen=True)
class ServerProblem:
    """A problem of the whole server.

    Attributes:
        reason: a human-readable description.
        advice: what an operator has to do. The default is the remedy of the cause.
        peer: the server that cannot be reached, if that is the problem.
    """

    cause: StatusCondition
    reason: str
    advice: str = ""
    peer: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "advice", self.advice or self.cause.remedy)

    def __str__(self) -> str:
        return f"{self.reason}; {self.advice}" if self.advice else self.reason


class BaseServerService:
    """The base class of a server's services. The constructor finds its dependencies in the registry.

    Attributes:
        tasks: the service's nursery, which is cancelled when it stops. An exception that reaches it ends the
            server, so tasks start through `retrying` (`util/containment.py`).
        logs_waits: whether the service itself logs what it is waiting for.
    """

    tasks: trio.Nursery
    logs_waits = False

    def __init__(self, services: ServiceRegistry) -> None:
        pass

    async def start(self) -> None:
        """Start the service's tasks. Returns when the next service can start."""

    async def stop(self) -> None:
        """Finish pending work during a graceful shutdown, which stops services in reverse start order."""

    async def close(self) -> None:
        """Release resources. This is always called, after the service's tasks have exited."""

    @property
    def wait(self) -> str:
        """A description of what the service is waiting for; empty if it is not waiting."""
        return ""

    def unreadiness(self) -> Iterable[ServerProblem]:
        """Return why clients should use another server. Only `cluster/health/monitor.py` overrides this."""
        return ()

    def problems(self) -> Iterable[ServerProblem]:
        """Return the service's problems that affect the whole server, but do not make it unready."""
        return ()

    def add_metrics(self, metrics: MetricFamilies) -> None:
        """Add the service's own metrics to `metrics`."""


AnyPart = TypeVar("AnyPart", bound=BaseServerService)


class ServiceRegistry:
    """The registry of a server's started services. Index it by class: `services[StorageService]`.

    Attributes:
        read_cycle: the read cycle shared by the readers of all connections.
        failures: the unexpected exceptions that were contained.
        serving: whether the server accepts requests of clients.
    """

    def __init__(self, config: ServerConfig, data: DataDirectory, *started: BaseServerService) -> None:
        self.config = config
        self.data = data
        self.read_cycle = ReadCycle()
        self.failures = FAILURES.get()
        self.serving = self.stopping = False
        self._started = {type(service): service for service in started}

    def __getitem__(self, kind: type[AnyPart]) -> AnyPart:
        return cast(AnyPart, self._started[kind])

    def __iter__(self) -> Iterator[BaseServerService]:
        return iter(self._started.values())

    def __contains__(self, kind: type[BaseServerService]) -> bool:
        return kind in self._started

    @asynccontextmanager
    async def running(self, create: Callable[[ServiceRegistry], BaseServerService]) -> AsyncIterator[None]:
        """Create and start a service, and stop it at the end of the block."""
        service = create(self)
        try:
            async with background() as service.tasks:
                self._started[type(service)] = service
                await service.start()
                yield
                await service.stop()
        finally:
            await service.close()

    def start_reason(self) -> str:
        """Return what the start of the server is waiting for, or "" if that is not known."""
        waiting = self._waiting()
        return "" if waiting is None else waiting.wait

    def unready(self) -> list[str]:
        """Return the reasons why clients should not use this server now, one sentence each."""
        if self.stopping:
            return ["the server is stopping"]
        if not self.serving:
            return [self.start_reason() or "the server is starting"]
        return [problem.reason for service in self for problem in service.unreadiness()]

    def problems(self) -> list[ServerProblem]:
        """Return the problems of the whole server. A server with problems may still serve clients."""
        return [problem for service in self for problem in service.unreadiness()] + self.lesser_problems()

    def lesser_problems(self) -> list[ServerProblem]:
        """Return the problems that do not make the server unready."""
        problems: list[ServerProblem] = []
        for service in self:
            with contained("monitoring", type(service).__name__):
                problems.extend(service.problems())
        failures = self.failures.current()[:MAX_LISTED_FAILURES]
        return problems + [ServerProblem(StatusCondition.TASK_FAILED, str(each)) for each in failures]

    def _waiting(self) -> BaseServerService | None:
        """Return the first service that is waiting for something."""
        return next((service for service in self if service.wait), None)

    async def log_waits(self) -> None:
        """Log what the server waits for, once for each reason."""
        seen = logged = ""
        while not self.stopping:
            await trio.sleep(WAIT_CHECK_INTERVAL)
            waiting = self._waiting()
            before = seen
            seen = "" if waiting is None or waiting.logs_waits else waiting.wait
            if not seen:
                logged = ""
            elif seen == before != logged:
                logged = seen
                logger.info("%s", logged)


Observe = Callable[[ServiceRegistry], Callable[..., Awaitable[None]]]
"""A factory for the task that monitors the services. The task raises OSError if it cannot start."""
