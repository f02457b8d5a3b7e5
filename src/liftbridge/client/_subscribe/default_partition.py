"""The subscription of a program that names no partition: `subscribe(stream)`."""

from __future__ import annotations

import logging
from dataclasses import replace
from types import TracebackType

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._subscribe.all_partitions import AllPartitionsSubscription
from liftbridge.client._subscribe.partition_watch import PartitionWatcher
from liftbridge.client._subscribe.responses import Response
from liftbridge.client._subscribe.subscription import Subscription, SubscriptionSpec
from liftbridge.client.options import Options
from liftbridge.client.values import OnGap, StreamInfo

logger = logging.getLogger("liftbridge.client")


class DefaultPartitionSubscription(Subscription):
    """A subscription without a given partition.

    With keys of a keyed stream, it reads their partitions. Otherwise it reads partition 0, and warns once if
    the stream has more.
    """

    def __init__(
        self,
        router: RpcRouter,
        spec: SubscriptionSpec,
        options: Options,
        on_gap: OnGap | None,
        watch: PartitionWatcher,
    ) -> None:
        super().__init__(router, spec, options, on_gap)
        self._watch = watch
        self._merged: AllPartitionsSubscription | None = None  # reads the keys of several partitions

    async def __aenter__(self) -> DefaultPartitionSubscription:
        if keys := self._spec.keys:
            self._router.forget(self._spec.stream)  # it may have been recreated with other partitions
            info = await self._router.stream(self._spec.stream)
            self._metadata_is_fresh = True
            if info.keyed:
                await self._open_partitions(info.partitions_with(keys))
                return self
        await super().__aenter__()
        try:
            await self._check_partition_count(self._spec.stream)
        except BaseException:
            self.close()
            raise
        return self

    async def _open_partitions(self, partitions: list[int]) -> None:
        if len(partitions) == 1:
            self._spec = replace(self._spec, partition=partitions[0])
            await super().__aenter__()
            return
        merged = AllPartitionsSubscription(self._router, self._spec, self._options, self._on_gap, self._watch)
        merged._on_caught_up = self._on_caught_up
        self._merged = await merged.__aenter__()
        self.deletions_removed = merged.deletions_removed
        self.uncovered = merged.uncovered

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
        if stream not in self._watch.warned and self._spec.is_endless:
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
