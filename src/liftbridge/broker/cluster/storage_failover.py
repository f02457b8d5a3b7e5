"""Moves leaderships away from this server while its disk stores no messages and those of others do.

The disk may be full, have no room for more files, be read-only, or fail. A regular trial finds that out, also
when no messages arrive. A server without others does not need it. This server then transfers its partitions
to replicas in sync whose servers report no such problem. If there are none, it keeps leading, so leaderships
do not move in circles when all disks are full.

Until its disk works again, the heartbeats of this server say that it wants no leaderships. The controller
then gives it none. Afterwards it moves the preferred ones back (`core/metadata/controller_decisions.py`).

Tests: tests/system/clustering/test_storage_failover.py.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path

import trio

from liftbridge.broker.cluster.sessions import Move, Sessions
from liftbridge.broker.datadir.free_space import lack_of_room
from liftbridge.broker.metadata.controller import Controller
from liftbridge.broker.metadata.forwarding import NoAnswerError
from liftbridge.core.metadata.handovers import successors
from liftbridge.core.metadata.replica_operations import ChangeLeaders
from liftbridge.protocol.metadata_errors import MetadataError

STORAGE = "storage.problem"
LOOK_SECONDS = 2.0
ANSWER_SECONDS = 2.0
LEADERS_AT_ONCE = 256

logger = logging.getLogger("liftbridge.disk")


class StorageFailover:
    """Tries the disk of this server while `run` runs.

    Arguments:
        path, min_free: the data directory, and the free bytes that it needs; None for the default.
        move: has the current leaders transfer partitions.
    """

    def __init__(
        self,
        controller: Controller,
        sessions: Sessions,
        path: Path,
        min_free: int | None,
        ask: Callable[[str, str, bytes], Awaitable[bytes]],
        move: Move,
    ) -> None:
        self._controller = controller
        self._sessions = sessions
        self._path = path
        self._min_free = min_free
        self._ask = ask
        self._move = move
        self._problem = ""

    async def answer(self, payload: bytes) -> bytes:
        """Answer a server that wants to know why the disk of this one stores no messages."""
        return self._problem.encode()

    async def run(self) -> None:
        """Try the disk until cancelled."""
        while True:
            await trio.sleep(LOOK_SECONDS)
            if not self._others():
                self._sessions.declines = False
                continue
            before = self._problem
            self._problem = await trio.to_thread.run_sync(
                lack_of_room, self._path, self._min_free, bool(before)
            )
            if not (before and self._problem):  # one that ends soon is not worth a change of leaders
                self._sessions.declines = False
                continue
            fit = await self._others_that_store()
            self._sessions.declines = bool(fit)
            state = self._controller.state
            changes = successors(state, self._controller.broker, fit.__contains__, paused=False)
            changes = changes[:LEADERS_AT_ONCE]
            if changes:
                logger.warning("others are to lead %d partitions: %s", len(changes), self._problem)
                try:
                    await self._move(ChangeLeaders(tuple(changes)))
                except MetadataError as error:
                    logger.warning("the partitions stay here: %s", error.text)

    async def _others_that_store(self) -> Collection[str]:
        """Return the servers whose disks store messages. Those of released versions do not say so."""
        found: set[str] = set()

        async def ask(broker: str) -> None:
            with trio.move_on_after(ANSWER_SECONDS):
                try:
                    if not await self._ask(broker, STORAGE, b""):
                        found.add(broker)
                except NoAnswerError:
                    pass

        async with trio.open_nursery() as nursery:
            for broker in self._others():
                nursery.start_soon(ask, broker)
        return found

    def _others(self) -> list[str]:
        """The other servers that may lead partitions."""
        brokers = self._controller.state.brokers.values()
        return [each.id for each in brokers if each.serves and each.id != self._controller.broker]
