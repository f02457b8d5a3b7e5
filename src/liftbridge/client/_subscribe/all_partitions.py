"""A subscription to all partitions of a stream: `subscribe(stream)` of a stream that has several.

Each partition has a task that reads its own `Subscription` and puts the batches into a shared queue. In a
keyed stream, a filter by keys needs only the partitions of those keys.

Invariants:
- Messages are ordered within each partition, but not across partitions.
- A task queues its next batch only after the previous one was taken. A slow reader therefore delays all
  partitions, and at most a few batches per partition are in memory.
- Entering the block waits until all partitions are subscribed, so `start="new"` misses nothing.
- Partitions that are added later are read from their first message. A read-only partition is read
  again once it is writable, unless all partitions have ended by then.
- An error in one partition ends all of them, after the queued messages have been returned.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from functools import partial
from types import TracebackType

import anyio
import anyio.abc
import anyio.lowlevel

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._subscribe.partition_watch import PartitionWatcher
from liftbridge.client._subscribe.responses import Response
from liftbridge.client._subscribe.subscription import Subscription, SubscriptionSpec
from liftbridge.client._util.background import ScopedTask, protected
from liftbridge.client.errors import ClientClosedError, LiftbridgeError, PartitionReadonlyError
from liftbridge.client.options import Options
from liftbridge.client.values import Gap, OnGap, Progress, StreamInfo
from liftbridge.util.wakeup import Wakeup


class AllPartitionsSubscription(Subscription):
    """A subscription that merges the messages of all partitions of a stream."""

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
        self._task = ScopedTask(router.tasks, self._run)
        self._entered = False
        self._tasks: anyio.abc.TaskGroup | None = None
        self._initial: list[SubscriptionSpec] = []  # the partitions with which reading begins
        self._known: set[int] = set()
        self._reading: dict[int, Subscription | None] = {}  # None until subscribed
        self._behind: set[int] = set()  # with "latest_per_key", the partitions that have not caught up
        self._queue: deque[tuple[list[Response], Progress, anyio.Event]] = deque()
        self._changed = Wakeup()
        self._read_only: PartitionReadonlyError | None = None
        self._suspended: dict[int, SubscriptionSpec] = {}  # where each read-only partition continues

    async def __aenter__(self) -> AllPartitionsSubscription:
        self._router.forget(self._spec.stream)
        await self._open_all(await self._router.stream(self._spec.stream))
        return self

    async def _open_all(self, info: StreamInfo) -> None:
        """Subscribe to the partitions in metadata that was just fetched."""
        self._known = set(info.partitions)
        partitions = info.partitions_with(self._spec.keys)
        self._behind = set(partitions)
        await self._start([replace(self._spec, partition=number) for number in partitions])
        try:
            await self._all_live()
            await self._check_period(partitions)
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        if self._spec.is_endless:
            self._watch.begin(self._spec.stream, self._add_partitions)

    async def _continue_after(self, first: SubscriptionSpec, info: StreamInfo) -> None:
        """Take over from the reader of a stream's first partition, without waiting for the subscriptions."""
        self._known = set(info.partitions)
        self._catching_up = False
        added = sorted(self._known - {first.partition})
        await self._start([first, *(replace(self._spec, partition=each, start="earliest") for each in added)])
        self._watch.begin(self._spec.stream, self._add_partitions)

    async def _start(self, specs: list[SubscriptionSpec]) -> None:
        self._initial = specs
        self._reading = dict.fromkeys(spec.partition for spec in specs)
        await self._task.__aenter__()
        self._entered = True

    async def _all_live(self) -> None:
        while self._failure is None and None in self._reading.values():
            await self._changed.wait()
        if self._failure is not None:
            raise self._failure

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await super().__aexit__(kind, error, trace)
        await self._task.__aexit__(None, None, None)

    @property
    def live(self) -> bool:
        """Whether all partitions are currently connected."""
        return bool(self._reading) and all(each and each.live for each in self._reading.values())

    def close(self) -> None:
        self._watch.end(self._add_partitions)
        self._queue.clear()
        super().close()
        if self._tasks is not None:
            self._tasks.cancel_scope.cancel()
        self._changed.wake()

    async def _receive(self, *, positions: bool = False) -> list[Response]:
        while True:
            messages = await self._take()
            if messages or positions or self._ended:
                return messages

    async def _take(self) -> list[Response]:
        # Checkpoint before dequeuing a batch, because a cancellation afterwards would lose its messages.
        await anyio.lowlevel.checkpoint()
        self._announce_caught_up()
        while not self._queue:
            if not self._entered and not self._ended:
                raise ClientClosedError("a subscription must be read inside its `async with` block")
            if self._failure is not None:
                raise self._fail(self._failure)
            if self._ended:
                return []
            if not self._reading:
                self.close()
                if self._read_only is not None:
                    raise self._read_only
                return []
            await self._changed.wait()
            self._announce_caught_up()
        messages, self._reached, taken = self._queue.popleft()
        taken.set()
        return messages

    # Reader tasks.

    async def _run(self) -> None:
        try:
            async with anyio.create_task_group() as self._tasks:
                for spec in self._initial:
                    self._tasks.start_soon(protected(self._read), spec)
        finally:
            if self._reading and self._failure is None and not self._ended:
                self._failure = ClientClosedError("the subscription was stopped before its end")
            self._reading.clear()
            self._changed.wake()

    def _add_partitions(self, info: StreamInfo) -> None:
        """Start reading the partitions that were added to the stream or have become writable."""
        if self._tasks is None or not self._reading:
            return
        for number, partition in sorted(info.partitions.items()):
            if number not in self._known:
                self._known.add(number)
                spec = replace(self._spec, partition=number, start="earliest")
            elif number in self._suspended and not partition.readonly:
                spec = self._suspended.pop(number)
            else:
                continue
            self._reading[number] = None
            self._tasks.start_soon(protected(self._read), spec)

    async def _read(self, spec: SubscriptionSpec) -> None:
        """Read a partition to its end."""
        # With `asked=True`, the subscription uses the cached metadata instead of refetching it for each
        # partition.
        subscription = Subscription(self._router, spec, self._options, self._count_gap, asked=True)
        subscription._checks_period = False
        if self._catching_up:
            subscription._on_caught_up = partial(self._mark_caught_up, spec.partition)
        try:
            async with subscription:
                self._reading[spec.partition] = subscription
                self.deletions_removed |= subscription.deletions_removed
                self._changed.wake()
                faults = 0
                while (messages := await subscription._next_responses()) is not None:
                    self.faults += subscription.faults - faults
                    faults = subscription.faults
                    taken = anyio.Event()
                    self._queue.append((messages, subscription._reached, taken))
                    self._changed.wake()
                    await taken.wait()
        except PartitionReadonlyError as error:
            self._read_only = error
            self._suspended[spec.partition] = subscription._rest
        except LiftbridgeError as error:
            self._failure = self._failure or error
        del self._reading[spec.partition]
        self._changed.wake()

    def _mark_caught_up(self, partition: int) -> None:
        self._behind.discard(partition)
        self._catching_up = bool(self._behind)
        self._changed.wake()

    def _count_gap(self, gap: Gap) -> None:
        self.missing += gap.count
        if self._on_gap is not None:
            self._on_gap(gap)
