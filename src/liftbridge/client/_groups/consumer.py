"""`Consumer`, through which a program takes the messages of a group member (`driver.py`).

Invariant: messages count as handled only when the program requests more or calls `checkpoint`. An exception,
a cancellation or a rebalance stores no more than that.

Tests: tests/client/groups, tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import inspect
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._groups.driver import MemberDriver
from liftbridge.client._groups.ends import StreamEnds
from liftbridge.client._groups.heartbeats import HeartbeatThread
from liftbridge.client._groups.inbox import Inbox, Notice, PartitionCallback
from liftbridge.client._groups.settings import CursorFetcher, CursorSetter, MemberSettings
from liftbridge.client._tracing.tracing import reading_of, receiving
from liftbridge.client._util.background import protected
from liftbridge.client._util.durations import check_seconds
from liftbridge.client._util.time_slice import TimeSliceTimer
from liftbridge.client.errors import ClientClosedError
from liftbridge.client.options import Options
from liftbridge.client.values import Message, OnGap, StartPosition, names_of
from liftbridge.protocol.coverage import UncoveredPeriod
from liftbridge.protocol.filters import SubscriptionFilter
from liftbridge.protocol.group_member import encode_assignments
from liftbridge.protocol.group_window import MAX_BATCH_RECORDS, WorkWindow

logger = logging.getLogger("liftbridge.client")


class Consumer:
    """An iterator over the messages assigned to a consumer group member, created by `Client.consumer`.

    Messages are ordered within each partition. A message counts as handled when the next one is requested,
    so a program that collects messages before it writes them must use `batches`.
    Iteration raises `PartitionReadonlyError` once all partitions of all its streams are read-only, and the
    member has read its own to their end.

    Attributes:
        group: The id of the consumer group.
        id: The id of this member.
    """

    def __init__(
        self,
        router: RpcRouter,
        options: Options,
        *,
        group: str,
        consumer: str,
        streams: Sequence[str],
        start: StartPosition,
        checkpoint_interval: float,
        handover: float,
        fetch_cursor: CursorFetcher,
        set_cursor: CursorSetter,
        on_gap: OnGap | None = None,
        only: SubscriptionFilter | None = None,
        auto_checkpoint: bool = True,
        on_assign: PartitionCallback | None = None,
        on_revoke: PartitionCallback | None = None,
        handover_timeout: float = 60.0,
        ends: Mapping[str, StreamEnds] | None = None,
    ) -> None:
        if not streams:
            raise ValueError("a consumer needs the names of streams: pass streams=[...]")
        check_seconds("checkpoint_interval", checkpoint_interval)
        check_seconds("handover", handover)
        check_seconds("handover_timeout", handover_timeout)
        if not handover_timeout >= 1:
            raise ValueError(f"handover_timeout must be at least 1 second, not {handover_timeout!r}")
        self.group = group
        self.id = consumer
        self._settings = MemberSettings(
            router=router,
            options=options,
            group=group,
            consumer=consumer,
            streams=list(names_of(streams)),
            start=start,
            filter=only,
            checkpoint_interval=checkpoint_interval,
            handover=handover,
            handover_timeout=handover_timeout,
            fetch_cursor=fetch_cursor,
            set_cursor=set_cursor,
            ends=ends,
        )
        self._inbox = Inbox(
            automatic=auto_checkpoint, on_assign=on_assign, on_revoke=on_revoke, on_gap=on_gap
        )
        self._driver = MemberDriver(self._settings, self._inbox)
        self._time_slice = TimeSliceTimer()
        self._spans = reading_of(options, group, consumer)
        self._running = anyio.CancelScope()
        self._in_batches = False
        self._window = WorkWindow()
        self._last_batch = 0, 0.0  # its length, and when it was returned
        self._ended = False
        self._is_at_stop = False
        self._closed = False
        self._is_client_closing = False
        self._stopped = anyio.Event()

    @property
    def assignments(self) -> Mapping[str, tuple[int, ...]]:
        """The partitions that are currently assigned to this member, by stream.

        It is empty while the coordinator has been unreachable for so long that others may have them. If a
        partition of the current batch was lost and has returned, it is omitted until the next batch.
        """
        if not (self._driver.has_lease or self._closed):
            return {}
        granted = self._driver.member.assignment.granted
        if self._in_batches:
            granted -= {key for key, owned in self._driver.member.owned.items() if owned.revoked}
        entries = encode_assignments(sorted(granted))
        return {entry.stream: tuple(entry.partitions) for entry in entries}

    @property
    def at_stop(self) -> bool:
        """Whether the last request for messages returned none because the member has reached its `stop`."""
        return self._is_at_stop

    @property
    def missing(self) -> int:
        """The number of messages that retention or a purge removed before this member could read them."""
        return self._inbox.missing

    @missing.setter
    def missing(self, count: int) -> None:
        self._inbox.missing = count

    @property
    def uncovered(self) -> list[UncoveredPeriod]:
        """If this member has started the group at a time, the parts of that period that may lack messages."""
        return self._driver.reader.uncovered

    @property
    def deletions_removed(self) -> bool:
        """Whether compaction had removed deletions after the position of the group in some partition."""
        return self._driver.reader.deletions_removed

    @deletions_removed.setter
    def deletions_removed(self, removed: bool) -> None:
        self._driver.reader.deletions_removed = removed

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        spans = self._spans
        if spans is not None:
            spans.finish()
        self._in_batches = False
        message = None if self._ended or self._time_slice.expired() else self._inbox.advance()
        if message is None:
            if not (messages := await self._take(1, 0.0)):
                raise StopAsyncIteration
            message = messages[0]
        return message if spans is None else spans.begin(message)

    async def batch(
        self, max_messages: int | None = None, max_wait: float = 0.0, *, timeout: float | None = None
    ) -> list[Message]:
        """Wait for at least one message, and return up to `max_messages`, possibly of several partitions.

        The batch counts as handled when the next one is requested, or at `checkpoint`.

        Args:
            max_messages: The size of a full batch. By default it starts at 1, and follows the speed of the
                handler up to 1000, so that a batch is about a second of work. With `max_wait`, the default
                is 1000.
            max_wait: Seconds to wait for a full batch once there is a message.
            timeout: Seconds after which the call returns what it has, which may be nothing.

        Returns:
            The messages. The list is empty after the `timeout`, also if the servers are unreachable, and at
            the consumer's `stop`, where `at_stop` becomes true.

        Raises:
            LiftbridgeError: The same errors as iteration.
        """
        until = self._begin_batch(max_messages, max_wait, timeout)
        received = receiving(self._spans)
        return received(await self._take(max_messages, max_wait, until))

    def batches(self, max_messages: int | None = None, max_wait: float = 0.0) -> AsyncIterator[list[Message]]:
        """Iterate over the results of `batch`: `async for batch in consumer.batches()`."""
        return _Batches(partial(self.batch, max_messages, max_wait))

    async def checkpoint(self) -> None:
        """Store the positions of the handled messages now.

        That includes the latest batch. In a loop over messages, it includes the current one only with
        `auto_checkpoint=False`. During `on_revoke`, it includes only the revoked partition.

        Raises:
            RpcError: A position cannot be stored. With the code ABORTED, this member has lost the partition.
        """
        committed = self._inbox.commit() if self._in_batches or not self._inbox.automatic else []
        await self._driver.checkpoint(committed)

    def _partitions_at_start(self, stream: str) -> set[int]:
        """Return the partitions that a stream had when this member, which has a stop, fetched their ends."""
        assert self._settings.ends is not None
        return set(self._settings.ends[stream].by_partition)

    def _retry_later(self, message: Message, delay: float) -> None:
        """Give back a message of the current batch and the later ones of its partition, for `delay` seconds.

        The earlier ones count as handled, and the other partitions continue.
        """
        key = message.stream, message.partition
        self._driver.reader.delayed_until[key] = self._settings.router.tasks.now() + delay
        self._inbox.give_back(message)

    def _begin_batch(self, max_messages: int | None, max_wait: float, timeout: float | None) -> float:
        """Check the arguments of `batch`, and return the time at which it times out."""
        check_seconds("max_wait", max_wait)
        if timeout is not None:
            check_seconds("timeout", timeout)
        if max_messages is not None and (not isinstance(max_messages, int) or max_messages < 1):
            raise ValueError(f"max_messages must be an integer of at least 1, not {max_messages!r}")
        self._in_batches = True
        return math.inf if timeout is None else self._settings.router.tasks.now() + timeout

    async def _take(self, most: int | None, max_wait: float, until: float = math.inf) -> list[Message]:
        while isinstance(taken := await self._next(most, max_wait, until), Notice):
            result = taken.callback(*taken.owned.key)
            self._inbox.complete(taken, await result if inspect.isawaitable(result) else result)
        return taken

    async def _next(self, most: int | None, max_wait: float, until: float) -> list[Message] | Notice:
        """Return a callback that is due, or messages. The list is empty if none will come before `until`."""
        if self._closed:
            raise ClientClosedError("a consumer must be read inside its `async with` block")
        inbox = self._inbox
        driver = self._driver
        now = self._settings.router.tasks.now
        deadline = until
        self._is_at_stop = False
        size = most or (MAX_BATCH_RECORDS if max_wait else self._adapt_batch_size())
        inbox.request(size)
        if self._time_slice.expired():
            await self._time_slice.checkpoint()
        while True:
            if self._is_client_closing:
                raise ClientClosedError("the client was closed while its consumer was being read")
            inbox.request(size)
            if (notice := inbox.next_notice()) is not None:
                return notice
            if not (inbox.count and driver.has_lease):
                if driver.failure is not None and (self._ended or not inbox.count):
                    self._running.cancel()  # so that it expires even if the program stays in the block
                    raise driver.failure
                self._is_at_stop = driver.has_finished
                if self._ended or self._is_at_stop:
                    return []
                if until == math.inf:  # only a timeout pays for a cancel scope
                    await inbox.wait_for_change()
                else:
                    with anyio.CancelScope(deadline=until) as waiting:
                        await inbox.wait_for_change()
                    if waiting.cancelled_caught:
                        return []
                self._time_slice.begin()
                continue
            deadline = min(deadline, now() + max_wait)
            if inbox.is_full or driver.failure is not None or now() >= deadline or driver.has_finished:
                messages = inbox.take(size)
                if most is None:
                    self._last_batch = len(messages), now()
                return messages
            with anyio.CancelScope(deadline=deadline):
                await inbox.wait_for_change()

    def _adapt_batch_size(self) -> int:
        length, returned_at = self._last_batch
        self._last_batch = 0, 0.0
        self._window.on_commit(length, 1, self._settings.router.tasks.now() - returned_at)
        return self._window.batch_records

    # `Client.consumer` calls the remaining methods.

    async def join(self) -> None:
        """Join the group. `Client.consumer` calls this; applications do not."""
        await self._driver.join()

    async def begun(self) -> None:
        """Wait for the first assignment poll. `Client.consumer` calls this; applications do not.

        The coordinator has then stored the group's start position, so with `start="new"` the group receives
        every message that is published from now on.
        """
        with anyio.move_on_after(self._settings.options.retry_timeout) as limit:
            await self._driver.begun.wait()
        if limit.cancelled_caught:
            logger.warning(
                "consumer %s: the cluster has not stored the start of group %s yet. If the group is new, it "
                "may skip what is published until then; see `liftbridge cluster status`",
                self.id,
                self.group,
            )
        await self._driver.reader.check_period()

    async def leave(self, *, must_store: bool = False) -> None:
        """Store the final positions and leave the group. Leaving the block calls this.

        Errors are logged. With `must_store`, an error that has left positions unstored is also raised.
        """
        self._closed = True
        await self._driver.leave(must_store=must_store)

    async def _finish(self) -> None:
        """Stop reading and leave, because the client closes while the block is open."""
        self._is_client_closing = True
        self._running.cancel()  # otherwise the next heartbeat would join the group again
        await self._stopped.wait()
        await self._driver.leave(must_store=True)

    async def run(self) -> None:
        """Send heartbeats and read partitions until cancelled. `Client.consumer` runs this."""
        settings = self._settings
        heartbeats = HeartbeatThread(
            self._driver.membership, settings.router.another, settings.options.blocked_timeout
        )
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(protected(heartbeats.tick_forever))
                with self._running:
                    await self._driver.run()
                tasks.cancel_scope.cancel()
        finally:
            self._ended = True
            self._stopped.set()
            self._inbox.on_change()
            with anyio.CancelScope(shield=True):
                await heartbeats.stop()

    def _warn_after_error(self) -> None:
        """Warn a program that seems to expect that an error stores no positions."""
        if self._settings.checkpoint_interval or self._in_batches or not self._inbox.automatic:
            return
        if self._is_client_closing:  # the exception is only how the client ends the block
            return
        if any(owned.position.is_newer for owned in self._driver.member.owned.values()):
            logger.warning(
                "consumer %s: despite checkpoint_interval=0 and an exception, group %s stores the positions "
                "of all messages before the current one. If they may be unwritten, use `consumer.batches()`, "
                "or pass auto_checkpoint=False",
                self.id,
                self.group,
            )


class _Batches(AsyncIterator[list[Message]]):
    """The iterator of `Consumer.batches`. Unlike a generator, it survives a cancellation."""

    def __init__(self, batch: Callable[[], Awaitable[list[Message]]]) -> None:
        self._batch = batch

    async def __anext__(self) -> list[Message]:
        if messages := await self._batch():
            return messages
        raise StopAsyncIteration
