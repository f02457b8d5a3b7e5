"""Batched lookups of stream creation times.

A group member needs the creation time for each partition that it reads. Every response describes all
partitions of the stream, so thousands of separate requests would take minutes. Lookups that arrive while a
request is in flight therefore share the next request.

Invariant: each lookup is served by a request that was sent after the lookup began, so it is never stale.
"""

from __future__ import annotations

from collections.abc import Mapping

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.errors import LiftbridgeError, NotFoundError, Reason
from liftbridge.client.values import StreamInfo


class _SharedMetadataRequest:
    """One metadata request and its result, shared by several lookups."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.streams: Mapping[str, StreamInfo] | None = None
        self.error: LiftbridgeError | None = None


class StreamCreationTimeLookup:
    """A lookup of stream creation times that batches concurrent requests."""

    def __init__(self, router: RpcRouter) -> None:
        self._router = router
        self._lock = anyio.Lock()
        self._next = _SharedMetadataRequest()

    async def of(self, stream: str) -> int:
        """Return the creation time, in ns, of the stream that now has this name. Raises RpcError."""
        request = self._next
        request.names.add(stream)
        async with self._lock:
            # The first task to get the lock sends the shared request. If it is cancelled, the next one does.
            if request.streams is None and request.error is None:
                if self._next is request:
                    self._next = _SharedMetadataRequest()
                try:
                    request.streams = (await self._router.metadata(sorted(request.names))).streams
                except LiftbridgeError as error:
                    request.error = error
        if request.error is not None:
            raise request.error
        info = (request.streams or {}).get(stream)
        if info is None:
            raise NotFoundError.of(Reason.STREAM_NOT_FOUND, f"there is no stream {stream!r}")
        return info.creation_timestamp
