"""Gives the data directory new revisions, and exchanges them with the other servers.

`datadir/revision.py` says what revisions are for. Servers also name them in each handshake, so a lost message
costs nothing.

Tests: tests/broker/datadir/test_revision.py, tests/system/clustering/test_lost_data.py.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

import trio

from liftbridge.broker.datadir.revision import Revisions
from liftbridge.broker.metadata.forwarding import LostError, UnreachableError
from liftbridge.core.metadata.operation_format import decode_message
from liftbridge.proto import internal_pb2

REVISION = "data.revision"
# How often the data directory gets a new revision while something is stored.
RISE_SECONDS = 60.0
LOOK_SECONDS = 5.0

logger = logging.getLogger("liftbridge.cluster")


class RevisionExchange:
    """Keeps `revisions` up to date. Call `run`. `linked` returns the ids of the connected servers."""

    def __init__(
        self,
        revisions: Revisions,
        ask: Callable[[str, str, bytes], Awaitable[bytes]],
        linked: Callable[[], Collection[str]],
    ) -> None:
        self._revisions = revisions
        self._ask = ask
        self._linked = linked

    async def run(self, stored: Callable[[], object]) -> None:
        """Renew the revision from time to time while something is stored, until cancelled. `stored` returns
        something that changes then."""
        seen, since = stored(), trio.current_time()
        while True:
            await trio.sleep(LOOK_SECONDS)
            if stored() != seen and trio.current_time() >= since + RISE_SECONDS:
                seen, since = stored(), trio.current_time()
                if await self.renew():
                    await self._tell()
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

    async def _tell(self) -> None:
        """Tell the connected servers the new revision."""
        revisions = self._revisions
        message = internal_pb2.NewRevision(server_id=revisions.server_id, revision=revisions.own)
        for server_id in self._linked():
            with suppress(UnreachableError, LostError):  # one of an earlier version does not answer
                await self._ask(server_id, REVISION, message.SerializeToString())

    async def answer(self, payload: bytes) -> bytes:
        """Remember the revision that another server has. Raises OperationError for an invalid message."""
        message = decode_message(internal_pb2.NewRevision, payload, "a revision")
        if message.server_id in self._linked():
            self._revisions.remember(message.server_id, message.revision)
        return b""
