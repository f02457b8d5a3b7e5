"""Periodically increases the revision of the data directory and sends it to the other servers.

`datadir/revision.py` explains revisions. Every handshake also carries them, so a lost message is harmless.

Tests: tests/broker/datadir/test_revision.py, tests/system/clustering/test_lost_data.py.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

import trio

from liftbridge.broker.datadir.revision import DataDirRevisionStore
from liftbridge.broker.metadata.forwarding import ResponseLostError, UnreachableError
from liftbridge.core.metadata.operation_format import decode_message
from liftbridge.proto import internal_pb2

REVISION = "data.revision"
# How often the revision increases while data is being written.
REVISION_INTERVAL = 60.0
POLL_INTERVAL = 5.0

logger = logging.getLogger("liftbridge.cluster")


class DataDirRevisionBroadcaster:
    """Keeps `revisions` up to date. Call `run`. `linked` returns the ids of the connected servers."""

    def __init__(
        self,
        revisions: DataDirRevisionStore,
        ask: Callable[[str, str, bytes], Awaitable[bytes]],
        linked: Callable[[], Collection[str]],
    ) -> None:
        self._revisions = revisions
        self._ask = ask
        self._linked = linked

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
        for server_id in self._linked():
            with suppress(UnreachableError, ResponseLostError):  # earlier versions do not respond
                await self._ask(server_id, REVISION, message.SerializeToString())

    async def answer(self, payload: bytes) -> bytes:
        """Remember the revision that another server has. Raises OperationError for an invalid message."""
        message = decode_message(internal_pb2.NewRevision, payload, "a revision")
        if message.server_id in self._linked():
            self._revisions.remember(message.server_id, message.revision)
        return b""
