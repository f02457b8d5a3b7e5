"""Notices partitions that are added to a stream while it is read.

No server reports them, so the client asks for the metadata of all streams that somebody watches: one call for
all of them, every `Options.metadata_interval`. The task for it runs only while a stream is watched.

Here is also the subscription for those who name no partition. It reads partition 0, and warns once for each
stream when there are more.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import anyio

from liftbridge.client._connections.routing import Router
from liftbridge.client._subscribe.subscription import OnGap, Subscription, Wanted
from liftbridge.client.errors import ClientClosedError, RpcError
from liftbridge.client.options import Options
from liftbridge.client.values import StreamInfo

logger = logging.getLogger("liftbridge.client")

Watcher = Callable[[StreamInfo], None]
"""Is called with the newest metadata of the stream, whether partitions were added or not."""


class PartitionWatch:
    """Keeps those who read a stream informed of its partitions."""

    def __init__(self, router: Router, options: Options) -> None:
        self._router = router
        self._interval = options.metadata_interval
        self._watchers: dict[Watcher, str] = {}
        self._running = False
        self.warned: set[str] = set()
        """Streams of which somebody was told that not all partitions are read."""

    def begin(self, stream: str, watcher: Watcher) -> None:
        """Call a function with the metadata of a stream from time to time, until `end`."""
        self._watchers[watcher] = stream
        if not self._running:
            self._router.tasks.start_soon(self._run)
            self._running = True

    def end(self, watcher: Watcher) -> None:
        """Forget a function. Does nothing if it is not known."""
        self._watchers.pop(watcher, None)

    async def _run(self) -> None:
        try:
            while self._watchers:
                await anyio.sleep(self._interval)
                await self._look()
        finally:
            self._running = False

    async def _look(self) -> None:
        names = sorted(set(self._watchers.values()))
        if not names:
            return
        try:
            found = (await self._router.metadata(names)).streams
        except (RpcError, ClientClosedError):
            return  # whoever reads the stream notices a fault; this one is repeated anyway
        for watcher, name in list(self._watchers.items()):
            if name in found:
                watcher(found[name])


class FirstPartition(Subscription):
    """Partition 0, for a program that names no partition."""

    def __init__(
        self, router: Router, wanted: Wanted, options: Options, on_gap: OnGap | None, watch: PartitionWatch
    ) -> None:
        super().__init__(router, wanted, options, on_gap)
        self._watch = watch

    async def __aenter__(self) -> FirstPartition:
        await super().__aenter__()
        try:
            await self._look_for_others(self._wanted.stream)
        except BaseException:
            self.close()
            raise
        return self

    async def _look_for_others(self, stream: str) -> None:
        if stream in self._watch.warned:
            return
        self._warn(await self._router.stream(stream))  # usually known, as the leader was looked up
        if stream not in self._watch.warned and self._wanted.stop is None and not self._wanted.reverse:
            self._watch.begin(stream, self._warn)

    def close(self) -> None:
        self._watch.end(self._warn)
        super().close()

    def _warn(self, info: StreamInfo) -> None:
        if len(info.partitions) < 2:
            return
        self._watch.end(self._warn)
        if info.name not in self._watch.warned:
            self._watch.warned.add(info.name)
            logger.warning(
                "subscribe(%r) reads partition 0 of %d, and no message of the others. "
                "subscribe(%r, all_partitions=True) reads all of them; partition=0 says that one is meant",
                info.name,
                len(info.partitions),
                info.name,
            )
