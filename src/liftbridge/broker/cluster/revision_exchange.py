"""Periodically increases the revision of the data directory and sends it to the other servers.

`datadir/revision.py` explains revisions. Every handshake also carries them, so a lost message is harmless.

Tests: tests/broker/datadir/test_revision.py, tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio

from liftbridge.broker.datadir.revision import DataDirRevisionStore
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import NOTHING, PeerRequest, RequestRouter
from liftbridge.proto import internal_pb2

REVISION = PeerRequest("data.revision", internal_pb2.NewRevision, NOTHING)
# How often the revision increases while messages are being written.
REVISION_INTERVAL = 60.0
# A change of the metadata increases it at the next poll. A copy that is not recognized has forgotten Raft
# entries and votes, with which it could help to elect a controller that lacks committed operations.
POLL_INTERVAL = 1.0

logger = logging.getLogger("liftbridge.cluster")


class DataDirRevisionBroadcaster:
    """Keeps `revisions` up to date. Call `run`."""

    def __init__(self, revisions: DataDirRevisionStore, requests: RequestRouter) -> None:
        self._revisions = revisions
        self._requests = requests

    async def run(self, messages: Callable[[], object], metadata: Callable[[], object]) -> None:
        """Increase the data directory's revision after writes, until cancelled.

        The arguments return values that change with every write of their kind.
        """
        seen, since = (messages(), metadata()), trio.current_time()
        while True:
            await trio.sleep_until(next_check(POLL_INTERVAL))
            is_urgent = metadata() != seen[1] and bool(self._requests.linked())
            is_due = trio.current_time() >= since + REVISION_INTERVAL and (messages(), metadata()) != seen
            if is_urgent or is_due:
                seen, since = (messages(), metadata()), trio.current_time()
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
