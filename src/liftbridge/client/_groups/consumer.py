"""`Consumer`, through which a program takes the messages of a group member (`session.py`).

Invariant: messages count as handled only when the program requests more or calls `checkpoint`. An exception,
a cancellation or a rebalance stores no more than that.

Tests: tests/client/groups, tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import inspect
import logging
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial

import anyio

from liftbridge.client._groups.call import ReconnectingConsumeCall
from liftbridge.client._groups.heartbeats import HeartbeatThread
from liftbridge.client._groups.inbox import Inbox, Notice
from liftbridge.client._groups.session import Session, loss_error
from liftbridge.client._groups.settings import MemberSettings
from liftbridge.client._tracing.tracing import reading_of, receiving
from liftbridge.client._util.background import ScopedTask, protected
from liftbridge.client._util.durations import check_seconds
from liftbridge.client._util.endings import is_orderly
from liftbridge.client._util.exit_status import fail_at_exit
from liftbridge.client._util.hooks import report
from liftbridge.client._util.time_slice import TimeSliceTimer
from liftbridge.client.errors import ClientClosedError, RpcError, StatusCode
from liftbridge.client.options import DefaultSeconds
from liftbridge.client.values import Message
from liftbridge.protocol.coverage import UncoveredPeriod
from liftbridge.protocol.group_window import MAX_BATCH_RECORDS, WorkWindow

_WATCH_INTERVAL = 3.0  # seconds between checks of the program's progress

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

    def __init__(self, settings: MemberSettings, inbox: Inbox) -> None:
        self.group = settings.group
        self.id = settings.consumer
        self._settings = settings
        self._inbox = inbox
        self._session = Session(settings, inbox)
        self._call = ReconnectingConsumeCall(settings, self._session)
        self._time_slice = TimeSliceTimer()
        self._spans = reading_of(settings.options, self.group, self.id)
        self._in_batches = False
        self._window = WorkWindow()
        self._last_batch = 0, 0.0  # its length, and when it was returned
        self._on_handled = settings.options.on_handled
        self._unreported: tuple[Counter[tuple[str, int]], float] | None = None  # for that hook
        self._is_at_stop = False
        self._has_failed = False  # the program has got the session's failure
        self._has_warned = False
        self._closed = False
        self._is_client_closing = False
        self._leave_deadline = math.inf  # shared by the closing client and the exit of the block

    @property
    def assignments(self) -> Mapping[str, tuple[int, ...]]:
        """The partitions that are currently assigned to this member, by stream.

        It is empty while the coordinator has been unreachable for so long that others may have them. If a
        partition of the current batch was lost and has returned, it is omitted until the next batch.
        """
        session = self._session
        if not (session.has_lease or self._closed):
            return {}
        ending = {owned.key for owned in session.unfinished if owned.revoked and self._in_batches}
        by_stream: dict[str, list[int]] = {}
        for stream, partition in sorted(session.granted - ending):
            by_stream.setdefault(stream, []).append(partition)
        return {stream: tuple(numbers) for stream, numbers in by_stream.items()}

    @property
    def at_stop(self) -> bool:
        """Whether the last request for messages returned none because the member has reached its `stop`."""
        return self._is_at_stop

    @property
    def missing(self) -> int:
        """The number of messages that retention or a purge removed before this member could read them."""
        return self._session.missing

    @missing.setter
    def missing(self, count: int) -> None:
        self._session.missing = count

    @property
    def uncovered(self) -> list[UncoveredPeriod]:
        """If this member has started the group at a time, the parts of that period that may lack messages."""
        return self._session.uncovered

    @property
    def deletions_removed(self) -> bool:
        """Whether compaction had removed deletions after the position of the group in some partition."""
        return self._session.deletions_removed

    @deletions_removed.setter
    def deletions_removed(self, removed: bool) -> None:
        self._session.deletions_removed = removed

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        spans = self._spans
        if spans is not None:
            spans.finish()
        self._in_batches = False
        message = None if self._on_handled or self._time_slice.expired() else self._inbox.advance()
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

    async def checkpoint(self, message: Message | None = None) -> None:
        """Store the positions of the handled messages now.

        That includes the latest batch. In a loop over messages, it includes the current one only with
        `auto_checkpoint=False`. During `on_revoke`, it includes only the revoked partition.

        Args:
            message: Count only this message and the earlier ones of its partition as handled. If the
                program fails later in the batch, only the rest is delivered again.

        Raises:
            RpcError: A position cannot be stored. With the code ABORTED, this member has lost the partition.
        """
        if not isinstance(message, Message | None):
            raise TypeError(f"checkpoint takes the last handled message, not {type(message).__name__}")
        if self._session.is_plain and not self._has_warned:
            self._has_warned = True
            text = (
                "consumer %s: a server of 0.9.0 cannot confirm a checkpoint, and stores positions only when "
                "all received messages are handled, so a failure may repeat more of them; upgrade the server"
            )
            logger.warning(text, self.id)
        if message is None:
            committed = self._inbox.commit() if self._in_batches or not self._inbox.automatic else []
        else:
            key = message.stream, message.partition
            owned = self._session.owned.get(key)
            if owned is None or not self._inbox.commit_up_to(owned, message):
                raise loss_error(key)
            committed = [owned]
        await self._session.store()
        if lost := [owned for owned in committed if owned.lost and owned.position.is_newer]:
            raise loss_error(lost[0].key)

    def pause(self, stream: str, partition: int) -> None:
        """Get no further messages of a partition until `resume`, even if it is assigned again meanwhile.

        The member keeps the partition. Messages that it has already returned are not affected.
        """
        self._session.pause((stream, partition))

    def resume(self, stream: str, partition: int) -> None:
        """Continue a paused partition with the first message that has not been returned."""
        self._session.resume((stream, partition))

    async def leave(self, *, must_store: bool = False) -> None:
        """Store the final positions and leave the group. Leaving the block calls this.

        Errors are logged. With `must_store`, an error that has left positions unstored is also raised.
        """
        self._closed = True
        await self._leave_for_good(must_store=must_store)

    def _partitions_at_start(self, stream: str) -> set[int]:
        """Return the partitions that a stream had when this member, which has a stop, fetched their ends."""
        assert self._settings.ends is not None
        return set(self._settings.ends[stream].by_partition)

    def _retry_later(self, message: Message, delay: float) -> None:
        """Give back a message of the current batch and the later ones of its partition, for `delay` seconds.

        The earlier ones count as handled, and the other partitions continue.
        """
        key = message.stream, message.partition

        async def resume_later() -> None:
            await anyio.sleep(delay)
            self._session.resume(key)

        self._session.pause(key, message)
        self._settings.router.tasks.start_soon(resume_later)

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
        session = self._session
        now = self._settings.router.tasks.now
        self._report_handled(None)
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
            if not (inbox.count and session.has_lease):
                if session.failure is not None and (session.has_ended or not inbox.count):
                    self._has_failed = True
                    raise session.failure
                self._is_at_stop = not inbox.count and session.has_finished
                if session.has_ended or self._is_at_stop:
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
            if inbox.is_full or session.failure is not None or now() >= deadline or session.has_finished:
                messages = inbox.take(size)
                if most is None:
                    self._last_batch = len(messages), now()
                if self._on_handled is not None:
                    self._unreported = Counter((each.stream, each.partition) for each in messages), now()
                return messages
            with anyio.CancelScope(deadline=deadline):
                await inbox.wait_for_change()

    def _report_handled(self, error: BaseException | None) -> None:
        if self._unreported is not None:
            (counts, began), self._unreported = self._unreported, None
            for key, count in counts.items():
                report(self._on_handled, *key, count, self._settings.router.tasks.now() - began, error)

    def _adapt_batch_size(self) -> int:
        length, returned_at = self._last_batch
        self._last_batch = 0, 0.0
        self._window.on_commit(length, 1, self._settings.router.tasks.now() - returned_at)
        return self._window.batch_records

    # The life of the member.

    @asynccontextmanager
    async def _joined(self) -> AsyncIterator[Consumer]:
        """Keep the member in its group during the block."""
        settings = self._settings
        async with ScopedTask(settings.router.tasks, self._run):
            await self._call.wait_until_joined()
            must_store = True
            try:
                await self._wait_until_begun()
                with settings.open_blocks.registered(self._finish), self._spans or nullcontext():
                    yield self
            except BaseException as error:
                must_store = is_orderly(error)
                self._report_handled(error)
                self._warn_after_error()
                raise
            finally:
                self._report_handled(None)
                with anyio.CancelScope(shield=True):
                    await self.leave(must_store=must_store)

    async def _run(self) -> None:
        heartbeats = HeartbeatThread(self._settings, self._session)
        try:
            async with anyio.create_task_group() as tasks:
                for work in heartbeats.tick_forever, self._store_periodically, self._watch_program:
                    tasks.start_soon(protected(work))
                self._session.tasks = tasks
                await self._call.run()
                tasks.cancel_scope.cancel()
        finally:
            with anyio.CancelScope(shield=True):
                await heartbeats.stop()

    async def _wait_until_begun(self) -> None:
        """Wait for the first assignment. With `start="new"`, the group then gets all later messages."""
        session = self._session
        with anyio.move_on_after(self._settings.options.retry_timeout) as waiting:
            await session.wait_until(lambda: session.has_begun)
        if not waiting.cancelled_caught:
            return
        logger.warning(
            "consumer %s: the cluster has not stored the start of group %s yet. If the group is new, it "
            "may skip what is published until then; see `liftbridge cluster status`",
            self.id,
            self.group,
        )

    async def _store_periodically(self) -> None:
        while interval := self._settings.checkpoint_interval:
            await anyio.sleep(interval)
            try:
                await self._session.store()
            except RpcError as error:
                logger.warning("consumer %s: positions are not stored, trying again: %s", self.id, error)

    async def _watch_program(self) -> None:
        """Report a handler that exceeds `blocked_timeout`. If the program has set that, leave meanwhile."""
        inbox = self._inbox
        timeout = self._settings.options.blocked_timeout
        interval = min(_WATCH_INTERVAL, timeout / 2)
        steps, stalled_checks, failed_checks = -1, 0, 0
        while True:
            await anyio.sleep(interval)
            inbox.rotate()
            # A member that cannot continue must not keep its partitions if the program stays in the block.
            failed_checks = failed_checks + 1 if self._has_failed and self._session.failure else 0
            if failed_checks * interval >= self._session.consumer_timeout:
                await self._give_up(f"it has failed: {self._session.failure}")
                return
            stalled_checks = stalled_checks + 1 if inbox.steps == steps and inbox.awaits_program else 0
            steps = inbox.steps if inbox.awaits_program else -1
            if stalled_checks != math.ceil(timeout / interval) or self._leave_deadline < math.inf:
                continue
            cause = (
                f"the handler has held {inbox.describe_held()} for more than {timeout:g} s (blocked_timeout)"
            )
            if isinstance(timeout, DefaultSeconds):
                text = (
                    "consumer %s: %s; if it hangs, restart it and give its work a timeout. A Python program "
                    "can set Options.blocked_timeout to let other members of group %s take over"
                )
                logger.warning(text, self.id, cause, self.group)
                continue
            text = "consumer %s: %s; leaving group %s until the program requests more"
            logger.error(text, self.id, cause, self.group)
            await self._give_up(cause)
            while inbox.steps == steps:
                await inbox.progressed.wait()
            if self._leave_deadline == math.inf:
                self._call.join_again()

    async def _give_up(self, cause: str) -> None:
        with suppress(RpcError):  # it is logged
            await self._leave(anyio.current_time() + self._settings.options.timeout, cause)
        self._session.lose_all()

    async def _finish(self) -> None:
        """Leave, because the client closes while the block is open."""
        self._is_client_closing = True
        self._inbox.on_change()
        await self._leave_for_good(must_store=True)

    async def _leave_for_good(self, *, must_store: bool) -> None:
        """With `must_store`, raise an error that has left positions unstored, unless they are another's."""
        tasks = self._settings.router.tasks
        self._leave_deadline = min(self._leave_deadline, tasks.now() + self._settings.options.timeout)
        try:
            await self._leave(self._leave_deadline)
        except RpcError as error:
            if not must_store or error.code is StatusCode.ABORTED:
                return
            if not tasks.loop_has_ended:
                raise
            # A loop that ends discards exceptions.
            fail_at_exit(f"the event loop ended before consumer {self.id} had stored its positions")

    async def _leave(self, deadline: float, cause: str = "") -> None:
        """Store the positions and leave the group. Logs and raises RpcError if they are not stored."""
        if self._call.has_left:
            return
        try:
            await self._session.store(deadline)
        except RpcError as error:
            logger.warning("consumer %s: the last positions are not stored: %s", self.id, error)
            raise
        finally:
            await self._call.leave(deadline, cause)

    def _warn_after_error(self) -> None:
        """Warn a program that seems to expect that an error stores no positions."""
        if self._settings.checkpoint_interval or self._in_batches or not self._inbox.automatic:
            return
        if self._is_client_closing:  # the exception is only how the client ends the block
            return
        if any(owned.position.is_newer for owned in self._session.owned.values()):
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
