"""The subscription of a program that names no partition, `subscribe(stream)`, which reads all of them.

While one partition is enough, the program's own task reads it, which is faster than the tasks of
`all_partitions.py`. Those take over when partitions are added.

Invariant: an offset is never applied to several partitions, in which it would mean unrelated messages.
"""

from __future__ import annotations

from dataclasses import replace
from types import TracebackType

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._subscribe.all_partitions import AllPartitionsSubscription
from liftbridge.client._subscribe.partition_watch import PartitionWatcher
from liftbridge.client._subscribe.responses import Response
from liftbridge.client._subscribe.subscription import Subscription, SubscriptionSpec
from liftbridge.client.errors import InvalidArgumentError, Reason, RpcError
from liftbridge.client.options import Options
from liftbridge.client.values import OnGap, StreamInfo


class WholeStreamSubscription(Subscription):
    """A subscription to all partitions of a stream, or to those of the given keys if the stream is keyed."""

    def __init__(
        self,
        router: RpcRouter,
        spec: SubscriptionSpec,
        options: Options,
        on_gap: OnGap | None,
        watch: PartitionWatcher,
    ) -> None:
        super().__init__(router, spec, options, on_gap, asked=True)
        self._watch = watch
        self._merged: AllPartitionsSubscription | None = None  # reads several partitions
        self._grown: StreamInfo | None = None  # the stream, once it has more than the partition being read

    async def __aenter__(self) -> WholeStreamSubscription:
        spec = self._spec
        self._router.forget(spec.stream)  # partitions may have been added
        info = await self._router.stream(spec.stream)
        partitions = info.partitions_with(spec.keys)
        if len(partitions) == 1:
            self._spec = replace(spec, partition=partitions[0])
            await super().__aenter__()
            if spec.is_endless and len(info.partitions) == 1 and not self._ended:
                try:
                    self._watch.begin(spec.stream, self._on_metadata)
                except BaseException:
                    self.close()
                    raise
            return self
        if isinstance(spec.stop, int) or (isinstance(spec.start, int) and spec.start != 0):
            raise InvalidArgumentError.of(
                Reason.INVALID_ARGUMENT,
                f"stream {spec.stream!r} has {len(info.partitions)} partitions, each with its own offsets; "
                "name the partition of the offset, or pass all_partitions=True to apply it to each",
            )
        merged = self._new_merged()
        await merged._open_all(info)
        self._merged = merged
        self.deletions_removed = merged.deletions_removed
        self.uncovered = merged.uncovered
        return self

    def _new_merged(self) -> AllPartitionsSubscription:
        merged = AllPartitionsSubscription(self._router, self._spec, self._options, self._on_gap, self._watch)
        merged._on_caught_up = self._on_caught_up
        return merged

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await super().__aexit__(kind, error, trace)
        if self._merged is not None:
            await self._merged.__aexit__(kind, error, trace)

    @property
    def live(self) -> bool:
        return super().live if self._merged is None else self._merged.live

    def close(self) -> None:
        self._watch.end(self._on_metadata)
        if self._merged is not None:
            self._merged.close()
        super().close()

    async def _receive(self, *, positions: bool = False) -> list[Response]:
        if self._merged is None:
            try:
                return await super()._receive(positions=positions)
            except _PartitionsAddedError as added:
                self._merged = await self._hand_over(added.info)
        merged = self._merged
        try:
            return await merged._receive(positions=positions)
        finally:
            self._reached = merged._reached
            self._ended = merged._ended
            self.faults = merged.faults
            self.missing = merged.missing

    # Added partitions.

    def _on_metadata(self, info: StreamInfo) -> None:
        """End the call of the only partition if there are more. While there is no call, a later poll does."""
        if len(info.partitions) > 1 and self._call is not None and not self._catching_up:
            self._grown = info
            self._call.cancel()

    async def _on_end(self, error: RpcError) -> None:
        if self._grown is not None and error.reason in (Reason.CANCELLED, Reason.END_OF_READONLY):
            raise _PartitionsAddedError(self._grown)
        await super()._on_end(error)

    async def _hand_over(self, info: StreamInfo) -> AllPartitionsSubscription:
        """Continue with all partitions. This never waits, so a cancellation cannot interrupt it."""
        self._watch.end(self._on_metadata)
        self._call = None
        merged = self._new_merged()
        merged.faults = self.faults
        merged.missing = self.missing
        await merged._continue_after(self._rest, info)
        return merged


class _PartitionsAddedError(Exception):
    """Ends the reading of a single partition, after its received messages were returned."""

    def __init__(self, info: StreamInfo) -> None:
        self.info = info
