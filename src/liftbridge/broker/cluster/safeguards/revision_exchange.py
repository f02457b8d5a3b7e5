"""Increases the revision of the data directory after writes, and sends it to the other servers.

`datadir/revision.py` explains revisions. Every handshake also carries them, so a lost message is harmless.

Invariant: once this process has met another server, the revision increases at the first poll after a write,
and at a clean stop. A copy that is not recognized has forgotten messages, Raft entries and votes. It could
lead a partition without acked messages, or help to elect a controller that lacks committed operations.

Tests: tests/broker/datadir/test_revision.py, tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

import trio

from liftbridge.broker.datadir.revision import DataDirRevisionStore
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import NOTHING, PeerRequest, RequestRouter
from liftbridge.proto import internal_pb2

REVISION = PeerRequest("data.revision", internal_pb2.NewRevision, NOTHING)
POLL_INTERVAL = 1.0
# A silent server must not delay the next revision. A slow one still gets the request after this time.
BROADCAST_TIMEOUT = POLL_INTERVAL / 2
# A start takes one step, so a copy that keeps restarting without a link does not reach the newer revision.
# It must stay far below one step per millisecond, the pace that an empty directory assumes (`skip_past`).
STEPS_AFTER_WRITES = 100

logger = logging.getLogger("liftbridge.cluster")


class DataDirRevisionBroadcaster:
    """Keeps `revisions` up to date. Call `run`."""

    def __init__(self, revisions: DataDirRevisionStore, requests: RequestRouter) -> None:
        self._revisions = revisions
        self._requests = requests
        self._failing = False
        self._storing = trio.Lock()

    async def run(self, writes: Callable[[], object]) -> None:
        """Increase the data directory's revision after writes, until cancelled.

        `writes` returns a value that changes whenever messages or metadata are stored.
        """
        seen = writes()
        while True:
            await trio.sleep_until(next_check(POLL_INTERVAL))
            if (written := writes()) != seen and await self.advance():
                seen = written
            elif self._revisions.unsaved:
                await self._store(self._revisions.save)

    async def advance(self) -> bool:
        """Outdate all copies of the data directory, unless it may be one itself. Returns whether it did."""
        revisions = self._revisions
        if not revisions.has_compared or revisions.newer or not await self.renew(STEPS_AFTER_WRITES):
            return False
        await self._broadcast()
        return True

    async def renew(self, steps: int = 1) -> bool:
        """Give the data directory a new revision. Returns whether that was possible."""
        return await self._store(partial(self._revisions.rise, steps))

    async def _store(self, store: Callable[[], None]) -> bool:
        try:
            async with self._storing:
                await trio.to_thread.run_sync(store)
        except OSError as error:
            if not self._failing:
                logger.warning("the revision of the data directory cannot be stored: %s", error)
            self._failing = True
        else:
            self._failing = False
        return not self._failing

    async def _broadcast(self) -> None:
        """Send the new revision to the connected servers."""
        revisions = self._revisions
        message = internal_pb2.NewRevision(server_id=revisions.server_id, revision=revisions.own)
        await self._requests.ask_all(self._requests.linked(), REVISION, message, BROADCAST_TIMEOUT)

    async def answer(self, message: internal_pb2.NewRevision) -> None:
        """Remember the revision that another server has."""
        if message.server_id in self._requests.linked():
            self._revisions.remember(message.server_id, message.revision)
