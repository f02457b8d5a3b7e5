"""What the parts of the server have in common, and the state of the whole server.

`app.py` lists the parts in the order of their start. Each finds those before it in `Parts`, registers its
answers to other servers with the cluster, and reports its state: what it waits for, its problems, and its
metrics. It only reads existing counters for that, and never delays the data path.

The server does not know about HTTP. It passes `Parts` to an observer, which runs from the start.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TypeVar, cast

import trio

from liftbridge.broker.config import Config
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.net.sockets import Turn
from liftbridge.util.prometheus import Families

# The server logs what it waits for only if it is the same at two checks. A normal start logs nothing.
LOOK_SECONDS = 1.0

logger = logging.getLogger("liftbridge")


class ServerStartError(Exception):
    """The server cannot start. The text has the reason and the remedy."""


@asynccontextmanager
async def background() -> AsyncIterator[trio.Nursery]:
    """Open a nursery for background tasks. They are cancelled at the end of the block."""
    async with trio.open_nursery() as nursery:
        try:
            yield nursery
        finally:
            nursery.cancel_scope.cancel()


@dataclass(frozen=True)
class ServerProblem:
    """A problem of the whole server.

    Attributes:
        cause: a name for programs.
        reason: the problem, for people.
        advice: the remedy. Empty if the problem ends by itself.
        unready: whether clients should use another server.
    """

    cause: str
    reason: str
    advice: str = ""
    unready: bool = False

    def __str__(self) -> str:
        return f"{self.reason}; {self.advice}" if self.advice else self.reason


class Part:
    """A part of the server. It is created from those before it, and reports its state from then on.

    Attributes:
        tasks: cancelled when the part ends.
        logs_waits: whether it logs itself what it waits for.
    """

    tasks: trio.Nursery
    logs_waits = False

    def __init__(self, parts: Parts) -> None:
        pass

    async def start(self) -> None:
        """Start the tasks. Returns when the next part can start."""

    async def stop(self) -> None:
        """Finish the work. Called during an orderly stop, when the parts after this one have ended."""

    async def close(self) -> None:
        """Release what the tasks have used. Always called, after they have ended."""

    @property
    def wait(self) -> str:
        """What it waits for, and why. Empty when it does not wait."""
        return ""

    def problems(self) -> Iterable[ServerProblem]:
        """Return its problems that concern the whole server."""
        return ()

    def add_metrics(self, found: Families) -> None:
        """Add its metrics."""


AnyPart = TypeVar("AnyPart", bound=Part)


class Parts:
    """The parts of a server that have started, and its state. `parts[Kind]` is the part of a class.

    Attributes:
        turn: the turns of the readers of all connections.
        serving: whether the server accepts requests of clients.
    """

    def __init__(self, config: Config, data: DataDirectory, *started: Part) -> None:
        self.config = config
        self.data = data
        self.turn = Turn()
        self.serving = self.stopping = False
        self._started = {type(part): part for part in started}

    def __getitem__(self, kind: type[AnyPart]) -> AnyPart:
        return cast(AnyPart, self._started[kind])

    def __iter__(self) -> Iterator[Part]:
        return iter(self._started.values())

    def __contains__(self, kind: type[Part]) -> bool:
        return kind in self._started

    @asynccontextmanager
    async def running(self, create: Callable[[Parts], Part]) -> AsyncIterator[None]:
        """Create and start a part, and stop it at the end of the block."""
        part = create(self)
        try:
            async with background() as part.tasks:
                self._started[type(part)] = part
                await part.start()
                yield
                await part.stop()
        finally:
            await part.close()

    def unready(self) -> list[str]:
        """Return the reasons why clients should not use this server now, one sentence each."""
        if self.stopping:
            return ["the server is stopping"]
        if not self.serving:
            waiting = self._waiting()
            return ["the server is starting" if waiting is None else waiting.wait]
        return [problem.reason for problem in self.problems() if problem.unready]

    def problems(self) -> list[ServerProblem]:
        """Return the problems of the whole server. A server with problems may still serve clients."""
        return [problem for part in self for problem in part.problems()]

    def _waiting(self) -> Part | None:
        """Return the first part that waits for something."""
        return next((part for part in self if part.wait), None)

    async def log_waits(self) -> None:
        """Log what the server waits for, once for each reason."""
        seen = logged = ""
        while not self.stopping:
            await trio.sleep(LOOK_SECONDS)
            waiting = self._waiting()
            before, seen = seen, "" if waiting is None or waiting.logs_waits else waiting.wait
            if not seen:
                logged = ""
            elif seen == before != logged:
                logged = seen
                logger.info("%s", logged)


Observe = Callable[[Parts], Callable[..., Awaitable[None]]]
"""Returns a task that observes the parts. It raises OSError if it cannot start."""
