"""Moves leaderships away from this server while its disk cannot store messages and other servers' disks can.

The disk may be full, out of inodes, read-only, or failing. A periodic trial write detects this even when no
messages arrive; a single server skips it. This server then transfers its partitions to in-sync replicas whose
servers report no such problem. If there are none, it keeps leading, so leaderships do not move in circles
when all disks are full.

Until the disk works again, this server's heartbeats decline leaderships, and the controller assigns it none.
Afterwards the controller restores the preferred leaders (`core/metadata/controller_decisions.py`).

Tests: tests/system/clustering/test_storage_failover.py.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from pathlib import Path

import trio

from liftbridge.broker.cluster.sessions import BrokerSessionManager, Move
from liftbridge.broker.datadir.free_space import lack_of_room
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.forwarding import NoResponseError
from liftbridge.core.metadata.handovers import successors
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation
from liftbridge.protocol.metadata_errors import MetadataError

STORAGE = "storage.problem"
PROBE_INTERVAL = 2.0
REQUEST_TIMEOUT = 2.0
MAX_LEADER_CHANGES = 256

logger = logging.getLogger("liftbridge.disk")


class DiskFailoverMonitor:
    """Probes this server's disk and hands over its partitions if writes fail. Call `run`.

    Arguments:
        path, min_free: the data directory, and the free bytes that it needs; None for the default.
        move: asks the current leaders to hand over partitions.
    """

    def __init__(
        self,
        controller: MetadataController,
        sessions: BrokerSessionManager,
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
        """Respond to another server with this server's disk problem; empty if there is none."""
        return self._problem.encode()

    async def run(self) -> None:
        """Probe the disk until cancelled."""
        while True:
            await trio.sleep(PROBE_INTERVAL)
            if not self._others():
                self._sessions.declines = False
                continue
            before = self._problem
            self._problem = await trio.to_thread.run_sync(
                lack_of_room, self._path, self._min_free, bool(before)
            )
            if not (before and self._problem):  # move leaders only after two failed probes in a row
                self._sessions.declines = False
                continue
            fit = await self._others_that_store()
            self._sessions.declines = bool(fit)
            state = self._controller.state
            changes = successors(state, self._controller.broker, fit.__contains__, paused=False)
            changes = changes[:MAX_LEADER_CHANGES]
            if changes:
                logger.warning("handing over %d partitions to other servers: %s", len(changes), self._problem)
                try:
                    await self._move(ChangeLeadersOperation(tuple(changes)))
                except MetadataError as error:
                    logger.warning("the partitions could not be handed over: %s", error.text)

    async def _others_that_store(self) -> Collection[str]:
        """Return the servers that report a working disk. Versions before 0.4.0 do not respond."""
        found: set[str] = set()

        async def ask(broker: str) -> None:
            with trio.move_on_after(REQUEST_TIMEOUT), suppress(NoResponseError):
                if not await self._ask(broker, STORAGE, b""):
                    found.add(broker)

        async with trio.open_nursery() as nursery:
            for broker in self._others():
                nursery.start_soon(ask, broker)
        return found

    def _others(self) -> list[str]:
        """Return the other servers that may lead partitions."""
        brokers = self._controller.state.brokers.values()
        return [each.id for each in brokers if each.serves and each.id != self._controller.broker]
