"""Periodically increases the revision of the data directory and sends it to the other servers.

`datadir/revision.py` explains revisions. Every handshake also carries them, so a lost message is harmless.

Tests: tests/broker/datadir/test_revision.py, tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio

from liftbridge.broker.datadir.revision import DataDirRevisionStore
from liftbridge.broker.requests import NOTHING, PeerRequest, RequestRouter
from liftbridge.proto import internal_pb2

REVISION = PeerRequest("data.revision", internal_pb2.NewRevision, NOTHING)
# How often the revision increases while data is being written.
REVISION_INTERVAL = 60.0
POLL_INTERVAL = 5.0

logger = logging.getLogger("liftbridge.cluster")


class DataDirRevisionBroadcaster:
    """Keeps `revisions` up to date. Call `run`."""

    def __init__(self, revisions: DataDirRevisionStore, requests: RequestRouter) -> None:
        self._revisions = revisions
        self._requests = requests

    async def run(self, stored: Callable[[], object]) -> None:
        """Periodically increase the data directory's revision if data was written. Runs until cancelled.

        `stored` returns a value that changes with every write.
        """
        seen, since = stored(), trio.current_time()
        while True:
            await trio.sleep(POLL_INTERVAL)
            if stored() != seen and trio.current_time() >= since + REVISION_INTERVAL:
                seen, since = stored(), trio.current_time()
                if await self.renew():
                    await self._broadcast()
            elif self._revisions.unsaved:
                await self._store(self._revisions.save)

    async def renew(self) -> bool:
        """Give the data directory a new revision. Returns whether that was possible."""
        return await self._store(self._revisions.rise)

    async def _store(self, store: Callable[[], None]) -> bool:
        try:
            await trio.to_thread.run_sync(store)
        except OSError as error:
            logger.warning("the revision of the data directory cannot be stored: %s", error)
            return False
        return True

    async def _broadcast(self) -> None:
        """Send the new revision to the connected servers."""
        revisions = self._revisions
        message = internal_pb2.NewRevision(server_id=revisions.server_id, revision=revisions.own)
        await self._requests.ask_all(self._requests.linked(), REVISION, message)

    async def answer(self, message: internal_pb2.NewRevision) -> None:
        """Remember the revision that another server has."""
        if message.server_id in self._requests.linked():
            self._revisions.remember(message.server_id, message.revision)
