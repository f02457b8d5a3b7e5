"""Detection of partitions that are added to a stream while it is being read.

Servers do not announce new partitions, so the client polls the metadata of all watched streams in one call
every `Options.metadata_interval`. The polling task runs only while a stream is watched.
"""

from __future__ import annotations

from collections.abc import Callable

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.errors import ClientClosedError, RpcError
from liftbridge.client.options import Options
from liftbridge.client.values import StreamInfo

MetadataCallback = Callable[[StreamInfo], None]
"""A callback that receives a stream's metadata after every poll, even if nothing has changed."""


class PartitionWatcher:
    """A poller that passes the current metadata of streams to registered callbacks."""

    def __init__(self, router: RpcRouter, options: Options) -> None:
        self._router = router
        self._interval = options.metadata_interval
        self._watchers: dict[MetadataCallback, str] = {}
        self._running = False

    def begin(self, stream: str, watcher: MetadataCallback) -> None:
        """Call `watcher` with the stream's metadata after every poll, until `end` is called."""
        self._watchers[watcher] = stream
        if not self._running:
            self._router.tasks.start_soon(self._run)
            self._running = True

    def end(self, watcher: MetadataCallback) -> None:
        """Unregister a callback, if it is registered."""
        self._watchers.pop(watcher, None)

    async def _run(self) -> None:
        try:
            while self._watchers:
                await anyio.sleep(self._interval)
                await self._poll()
        finally:
            self._running = False

    async def _poll(self) -> None:
        names = sorted(set(self._watchers.values()))
        if not names:
            return
        try:
            streams = (await self._router.metadata(names)).streams
        except (RpcError, ClientClosedError):
            return  # the next poll retries, and the stream's readers report lasting failures
        for watcher, name in list(self._watchers.items()):
            if name in streams:
                watcher(streams[name])
