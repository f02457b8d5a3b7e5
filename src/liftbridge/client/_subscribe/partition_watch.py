"""Detection of partitions that are added to a stream while it is being read.

Servers do not announce new partitions, so the client polls the metadata of all watched streams in one call
every `Options.metadata_interval`. The polling task runs only while a stream is watched.

`DefaultPartitionSubscription` uses this to warn a program that reads only partition 0 by default.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from types import TracebackType

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._subscribe.all_partitions import AllPartitionsSubscription
from liftbridge.client._subscribe.responses import Response
from liftbridge.client._subscribe.subscription import OnGap, Subscription, SubscriptionSpec
from liftbridge.client.errors import ClientClosedError, RpcError
from liftbridge.client.options import Options
from liftbridge.client.values import StreamInfo

logger = logging.getLogger("liftbridge.client")

MetadataCallback = Callable[[StreamInfo], None]
"""A callback that receives a stream's metadata after every poll, even if nothing has changed."""


class PartitionWatcher:
    """A poller that passes the current metadata of streams to registered callbacks."""

    def __init__(self, router: RpcRouter, options: Options) -> None:
        self._router = router
        self._interval = options.metadata_interval
        self._watchers: dict[MetadataCallback, str] = {}
        self._running = False
        self.warned: set[str] = set()
        """The streams for which the warning about unread partitions was already logged."""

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
            found = (await self._router.metadata(names)).streams
        except (RpcError, ClientClosedError):
            return  # the next poll retries, and the stream's readers report lasting failures
        for watcher, name in list(self._watchers.items()):
            if name in found:
                watcher(found[name])


class DefaultPartitionSubscription(Subscription):
    """A subscription without a given partition.

    With keys of a keyed stream, it reads their partitions. Otherwise it reads partition 0, and warns once if
    the stream has more.
    """

    def __init__(
        self,
        router: RpcRouter,
        wanted: SubscriptionSpec,
        options: Options,
        on_gap: OnGap | None,
        watch: PartitionWatcher,
    ) -> None:
        super().__init__(router, wanted, options, on_gap)
        self._watch = watch
        self._merged: AllPartitionsSubscription | None = None  # reads the keys of several partitions

    async def __aenter__(self) -> DefaultPartitionSubscription:
        if keys := self._wanted.keys:
            self._router.forget(self._wanted.stream)  # it may have been recreated with other partitions
            info = await self._router.stream(self._wanted.stream)
            self._metadata_is_fresh = True
            if info.keyed:
                await self._open_partitions(info.partitions_with(keys))
                return self
        await super().__aenter__()
        try:
            await self._check_partition_count(self._wanted.stream)
        except BaseException:
            self.close()
            raise
        return self

    async def _open_partitions(self, partitions: list[int]) -> None:
        if len(partitions) == 1:
            self._wanted = replace(self._wanted, partition=partitions[0])
            await super().__aenter__()
            return
        merged = AllPartitionsSubscription(
            self._router, self._wanted, self._options, self._on_gap, self._watch
        )
        merged._on_caught_up = self._on_caught_up
        self._merged = await merged.__aenter__()
        self.deletions_removed = merged.deletions_removed

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await super().__aexit__(kind, error, trace)
        if self._merged is not None:
            await self._merged.__aexit__(kind, error, trace)

    @property
    def live(self) -> bool:
        return super().live if self._merged is None else self._merged.live

    async def _receive(self, *, positions: bool = False) -> list[Response]:
        if (merged := self._merged) is None:
            return await super()._receive(positions=positions)
        try:
            return await merged._receive(positions=positions)
        finally:
            self._reached = merged._reached
            self._ended = merged._ended
            self.faults = merged.faults
            self.missing = merged.missing

    async def _check_partition_count(self, stream: str) -> None:
        if stream in self._watch.warned:
            return
        self._warn(await self._router.stream(stream))  # usually cached by the leader lookup
        if stream not in self._watch.warned and self._wanted.is_endless:
            self._watch.begin(stream, self._warn)

    def close(self) -> None:
        self._watch.end(self._warn)
        if self._merged is not None:
            self._merged.close()
        super().close()

    def _warn(self, info: StreamInfo) -> None:
        if len(info.partitions) < 2:
            return
        self._watch.end(self._warn)
        if info.name not in self._watch.warned:
            self._watch.warned.add(info.name)
            logger.warning(
                "subscribe(%r) reads partition 0 of %d, and no message of the others. "
                "subscribe(%r, all_partitions=True) reads all of them; partition=0 silences this warning",
                info.name,
                len(info.partitions),
                info.name,
            )
