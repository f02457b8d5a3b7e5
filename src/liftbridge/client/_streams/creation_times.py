"""Finds out when streams were created, with few requests.

A member of a consumer group asks for each partition that it reads. The answer describes all partitions of the
stream, so thousands of requests would take minutes. Those that come while a request runs share the next one.

Invariant: an answer was requested after the question. So it tells of everything that happened before.
"""

from __future__ import annotations

from collections.abc import Mapping

import anyio

from liftbridge.client._connections.routing import Router
from liftbridge.client.errors import LiftbridgeError, NotFoundError, StatusCode
from liftbridge.client.values import StreamInfo


class _Round:
    """The questions that share a request."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.found: Mapping[str, StreamInfo] | None = None
        self.error: LiftbridgeError | None = None


class CreationTimes:
    """Asks the servers of a client."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._asking = anyio.Lock()
        self._next = _Round()

    async def of(self, stream: str) -> int:
        """Return when the stream was created that has a name now, in ns. Raises NotFoundError, RpcError."""
        mine = self._next
        mine.names.add(stream)
        async with self._asking:
            # If whoever asks is cancelled, the next one that waits asks again.
            if mine.found is None and mine.error is None:
                if self._next is mine:
                    self._next = _Round()
                try:
                    mine.found = (await self._router.metadata(sorted(mine.names))).streams
                except LiftbridgeError as error:
                    mine.error = error
        if mine.error is not None:
            raise mine.error
        info = (mine.found or {}).get(stream)
        if info is None:
            raise NotFoundError(StatusCode.NOT_FOUND, f"there is no stream {stream!r}")
        return info.creation_timestamp
