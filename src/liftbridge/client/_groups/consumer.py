"""A consumer group member, which reads its assigned partitions and stores its positions as cursors.

The group's coordinator assigns the partitions. A member polls it for the assignment, which also serves as its
heartbeat. A message counts as handled when the next one is requested. Every few seconds, the last handled
offset of each partition is stored in the cursor `__group:<group>`, where the next owner continues.

Delivery is at least once: messages after a dead member's last checkpoint are redelivered. When a partition
moves between live members, the server ends the old owner's subscription, and that owner stores its cursor.
The new owner subscribes, waits for `handover`, and only then reads the cursor.

A stream may be deleted and recreated under the same name, which invalidates its positions. A member therefore
sends the stream's creation time with each position, and starts over if the stream was recreated.

Messages that a filter excludes count as handled once all earlier messages are handled.

A read-only partition stays assigned, and is read again once it is writable.

Unlike the Go client, a member keeps the subscriptions of retained partitions when the group epoch changes,
polls again immediately when it learns of a new epoch, and rejoins if the group has removed it.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Protocol

import anyio
import anyio.abc

from liftbridge.client._connections.retries import TRANSIENT
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._groups.creation_times import StreamCreationTimeLookup
from liftbridge.client._groups.heartbeats import HeartbeatThread
from liftbridge.client._groups.membership import GroupMembershipClient, GroupMemberStatus
from liftbridge.client._subscribe.subscription import GroupMember, OnGap, Subscription, SubscriptionSpec
from liftbridge.client._tracing.tracing import reading_of
from liftbridge.client._util.background import protected
from liftbridge.client._util.durations import check_seconds
from liftbridge.client._util.time_slice import TimeSliceTimer
from liftbridge.client._util.wakeups import ReusableEvent
from liftbridge.client.errors import (
    ClientClosedError,
    ConsumerFencedError,
    ConsumerReplacedError,
    CursorsDisabledError,
    LiftbridgeError,
    LogTruncatedError,
    NotFoundError,
    PartitionPausedError,
    PartitionReadonlyError,
    Reason,
    RpcError,
    StatusCode,
    StreamDeletedError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import Gap, Message, StartPosition, Timestamp, names_of, nanoseconds_of
from liftbridge.proto import api_pb2
from liftbridge.protocol.filters import SubscriptionFilter
from liftbridge.protocol.names import GROUP_CURSORS

logger = logging.getLogger("liftbridge.client")

_POLL_FRACTION = 0.4  # the poll interval as a fraction of the consumer timeout
_RETRY_DELAY = 2.0
# A special cursor value that means "start at the oldest message". The `ResetGroup` RPC stores it too. It
# differs from -1, which means that no position is stored.
FROM_OLDEST = -2
# Limits concurrent subscribes and cursor calls. Thousands at once would queue up until they time out.
_MAX_CONCURRENT_PARTITIONS = 64

CursorFetcher = Callable[[str, str, int], Awaitable[int]]


class CursorSetter(Protocol):
    """The signature of `Client._set_position`."""

    async def __call__(
        self, cursor_id: str, stream: str, partition: int, offset: int, *, created: int | None, instance: str
    ) -> None: ...


@dataclass(eq=False)
class _PartitionProgress:
    """A member's progress in one partition, which is kept even after the partition is revoked."""

    created: int
    """When the stream was created."""
    storing: anyio.Lock = field(default_factory=anyio.Lock)
    """Serializes cursor writes, so that an older position cannot overwrite a newer one."""
    handled: int = -1
    """The last offset that this member handled, or -1 if there is none since the last `adopt`."""
    stored: int = -1
    """The cursor of the group, as far as this member knows."""

    @property
    def is_newer(self) -> bool:
        """Whether this member has progress that is not stored yet."""
        return self.handled not in (-1, self.stored)

    def adopt(self, cursor: int) -> int:
        """Continue from the group's stored cursor, unless this member has already handled later messages.

        Returns the offset after which reading continues, -1 if there is no position, or FROM_OLDEST.
        """
        if self.handled == self.stored or self.handled <= cursor:
            self.handled = -1
        self.stored = cursor
        return cursor if self.handled == -1 else self.handled


@dataclass(eq=False)
class _AssignedPartition:
    """A partition that is assigned to this member."""

    stream: str
    partition: int
    scope: anyio.CancelScope = field(default_factory=anyio.CancelScope)
    position: _PartitionProgress = field(default_factory=lambda: _PartitionProgress(0))
    revoked: bool = False
    """Whether the assignment has ended, so that no more of its messages may be delivered."""
    at_end: bool = False
    """Whether the partition is read-only and was read to its end."""


_PartitionBatch = tuple[_AssignedPartition, list[Message], int]
"""A tuple of (partition, batch of messages, end offset).

The end offset is the last offset that a filter skipped after the batch, or -1 if it skipped none.
"""


class Consumer:
    """An iterator over the messages assigned to a consumer group member, created by `Client.consumer`.

    Messages are ordered within each partition. A message counts as handled when the next one is requested.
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
        start: StartPosition | None,
        checkpoint_interval: float,
        handover: float,
        fetch_cursor: CursorFetcher,
        set_cursor: CursorSetter,
        on_gap: OnGap | None = None,
        only: SubscriptionFilter | None = None,
    ) -> None:
        if not streams:
            raise ValueError("a consumer needs the names of streams: pass streams=[...]")
        check_seconds("checkpoint_interval", checkpoint_interval)
        check_seconds("handover", handover)
        self.group = group
        self.id = consumer
        self.deletions_removed = False
        """Whether compaction had removed deletions after the position of the group in some partition."""
        self.missing = 0
        """The number of messages that retention or a purge removed before this member could read them."""
        self._router = router
        self._options = options
        self._start: StartPosition = "new" if start is None else start
        self._start_is_default = start is None
        # State for `_warn_of_skipped`: the streams in which the group had no stored position, and those of
        # their partitions that were in this member's first assignment. Partitions that are assigned later
        # cause no warning, because other members may have read them.
        self._unread_streams: set[str] = set()
        self._unread: set[tuple[str, int]] = set()
        self._checkpoint_interval = checkpoint_interval
        self._handover = handover
        self._fetch_cursor = fetch_cursor
        self._set_cursor = set_cursor
        self._on_gap = on_gap
        self._filter = only
        self._cursor_id = GROUP_CURSORS + group
        self._membership = GroupMembershipClient(
            router, options.timeout, group, consumer, list(names_of(streams)), start=_encoded(self._start)
        )
        self._created = StreamCreationTimeLookup(router)
        self._opening = anyio.CapacityLimiter(_MAX_CONCURRENT_PARTITIONS)
        self._owned: dict[tuple[str, int], _AssignedPartition] = {}
        self._positions: dict[tuple[str, int], _PartitionProgress] = {}
        self._handing_over: set[_AssignedPartition] = set()
        self._sender, self._receiver = anyio.create_memory_object_stream[_PartitionBatch](1)
        self._batch: list[Message] = []
        self._batch_partition: _AssignedPartition | None = None
        self._batch_end = -1
        self._current: tuple[_AssignedPartition, int] | None = None  # delivered, but not handled yet
        self._time_slice = TimeSliceTimer()
        self._spans = reading_of(options, group, consumer)
        self._message_handled = ReusableEvent()
        self._poll_now = anyio.Event()
        self._polled = anyio.Event()
        self._failure: LiftbridgeError | None = None
        self._closed = False

    # The public API.

    @property
    def assignments(self) -> Mapping[str, tuple[int, ...]]:
        """The partitions that are currently assigned to this member, by stream."""
        found: dict[str, list[int]] = {}
        for stream, partition in sorted(self._owned):
            found.setdefault(stream, []).append(partition)
        return {stream: tuple(partitions) for stream, partitions in found.items()}

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        spans = self._spans
        if spans is not None:
            spans.finish()
        self._note_handled()
        if self._batch and self._time_slice.expired():
            await self._time_slice.checkpoint()
        while True:
            owned = self._batch_partition
            while owned is not None and not owned.revoked and self._batch:
                message = self._batch.pop()
                # Skip messages that this member has already handled. The server may redeliver them after a
                # rejoin.
                if message.offset > owned.position.handled:
                    self._current = owned, message.offset
                    return message if spans is None else spans.begin(message)
            if self._batch_end >= 0:
                self._note_filtered()
            if self._closed:
                raise ClientClosedError("a consumer must be read inside its `async with` block")
            try:
                self._batch_partition, batch, self._batch_end = await self._receiver.receive()
            except anyio.EndOfStream:
                if self._failure is not None:
                    raise self._failure from None
                raise StopAsyncIteration from None
            self._batch = batch[::-1]
            self._time_slice.begin()

    async def checkpoint(self) -> None:
        """Store the last handled offset of each assigned partition now.

        Raises:
            RpcError: A position cannot be stored.
        """
        await self._store_all([owned for owned in self._owned.values() if not owned.revoked])

    async def _store_all(self, partitions: Iterable[_AssignedPartition]) -> None:
        """Store the positions of partitions concurrently, because each write waits for a disk.

        The first error is raised only after all writes have finished.
        """
        errors: list[LiftbridgeError] = []
        limiter = anyio.CapacityLimiter(_MAX_CONCURRENT_PARTITIONS)

        async def store(owned: _AssignedPartition) -> None:
            async with limiter:
                try:
                    await self._store(owned)
                except LiftbridgeError as error:
                    errors.append(error)

        async with anyio.create_task_group() as tasks:
            for owned in partitions:
                if owned.position.is_newer:
                    tasks.start_soon(protected(store), owned)
        if errors:
            raise errors[0]

    def _note_handled(self) -> None:
        if self._current is not None:
            owned, offset = self._current
            # Skip the update if another member has already moved the group's cursor to this offset or beyond.
            if offset > owned.position.stored:
                owned.position.handled = offset
            self._current = None
            self._message_handled.wake()

    def _note_filtered(self) -> None:
        """Mark the filtered-out offsets that follow the finished batch as handled."""
        owned, end, self._batch_end = self._batch_partition, self._batch_end, -1
        if owned is not None and not owned.revoked:
            position = owned.position
            if end > max(position.handled, position.stored):
                position.handled = end

    async def _store(self, owned: _AssignedPartition) -> None:
        position = owned.position
        async with position.storing:
            if not position.is_newer:
                return
            handled = position.handled
            try:
                await self._set_cursor(
                    self._cursor_id,
                    owned.stream,
                    owned.partition,
                    handled,
                    created=position.created,
                    instance=self._membership.instance,
                )
            except StreamDeletedError:
                # The cursors were deleted with the stream. A recreated stream is read from the start.
                self._revoke(owned)
                self._poll_now.set()
            position.stored = handled

    # Membership.

    async def join(self) -> None:
        """Join the group. `Client.consumer` calls this; applications do not."""
        try:
            await self._membership.join()
        except BaseException:
            self._receiver.close()
            self._sender.close()
            raise

    async def begun(self) -> None:
        """Wait for the first assignment poll. `Client.consumer` calls this; applications do not.

        The coordinator has then stored the group's start position, so with `start="new"` the group receives
        every message that is published from now on.
        """
        await self._polled.wait()

    async def leave(self) -> None:
        """Store the final positions and leave the group, logging any errors. Leaving the block calls this."""
        self._closed = True
        # The message in progress when the block exited does not count as handled.
        self._current = None
        # If a consumer with the same id has replaced this one, do not store positions or leave the group.
        if isinstance(self._failure, ConsumerFencedError):
            self._receiver.close()
            self._sender.close()
            return
        try:
            await self._store_all([*self._owned.values(), *self._handing_over])
        except LiftbridgeError as error:
            logger.warning("consumer %s: the last positions are not stored: %s", self.id, error)
        try:
            await self._membership.leave()
        except LiftbridgeError as error:
            logger.warning("consumer %s: cannot leave group %s: %s", self.id, self.group, error)
        self._receiver.close()
        self._sender.close()

    async def run(self) -> None:
        """Send heartbeats and read partitions until cancelled. `Client.consumer` runs this."""
        heartbeats = HeartbeatThread(self._membership, self._router.another, self._options.blocked_timeout)
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(protected(heartbeats.tick_forever))
                if self._checkpoint_interval > 0:
                    tasks.start_soon(protected(self._checkpoints))
                if self._start_is_default:
                    await self._find_unread_streams()
                await self._poll(tasks, heartbeats)
        finally:
            self._polled.set()
            self._sender.close()
            with anyio.CancelScope(shield=True):
                await heartbeats.stop()

    async def _find_unread_streams(self) -> None:
        """Record the streams for which the group has no stored cursor yet.

        This must run before the first heartbeat, which makes the coordinator store the start position.
        """
        with suppress(LiftbridgeError):  # a lasting error is reported later, when the partitions are read
            for stream in self._membership.streams:
                if await self._fetch_cursor(self._cursor_id, stream, 0) == -1:
                    self._unread_streams.add(stream)

    def _warn_of_skipped(self, owned: _AssignedPartition, last: int) -> None:
        """Warn once per stream if the default start position skips existing messages."""
        self._unread.remove((owned.stream, owned.partition))
        if last < 0:
            return
        self._unread = {key for key in self._unread if key[0] != owned.stream}
        logger.warning(
            "group %r is new to stream %r and skips the messages that it has already (in partition %d, those "
            'up to offset %d). Pass start="earliest" to read them with a new group, or start="new" to '
            "silence this warning; `liftbridge group reset` moves this group back",
            self.group,
            owned.stream,
            owned.partition,
            last,
        )

    async def _checkpoints(self) -> None:
        while True:
            await anyio.sleep(self._checkpoint_interval)
            try:
                await self.checkpoint()
            except RpcError as error:
                logger.warning("consumer %s: positions are not stored, trying again: %s", self.id, error)

    async def _poll(self, tasks: anyio.abc.TaskGroup, heartbeats: HeartbeatThread) -> None:
        while self._failure is None:
            pause = self._membership.consumer_timeout * _POLL_FRACTION
            self._poll_now = anyio.Event()
            try:
                assigned = await self._membership.heartbeat()
            except ConsumerFencedError as error:
                self._failure = error
                break
            except RpcError as error:
                changed = await self._on_heartbeat_error(error, heartbeats.silence)
                pause = 0.0 if changed else _RETRY_DELAY
            else:
                heartbeats.note_heartbeat()
                self._apply_assignment(assigned, tasks)
            # A pause of 0 means that the group has changed and must be polled again, so `begun` keeps
            # waiting.
            if pause:
                self._polled.set()
            with anyio.move_on_after(max(pause, 0.01)):
                await self._poll_now.wait()
        tasks.cancel_scope.cancel()

    async def _on_heartbeat_error(self, error: RpcError, silence: float) -> bool:
        """Refresh the group's state after a failed heartbeat, and return whether it had changed."""
        try:
            standing = await self._membership.standing(error)
            if standing is GroupMemberStatus.GONE:
                logger.warning(
                    "consumer %s: group %s has removed this member, whose last heartbeat was answered %.1f s "
                    "ago; joining it again",
                    self.id,
                    self.group,
                    silence,
                )
                await self._rejoin()
            elif standing is GroupMemberStatus.SAME and silence > self._membership.coordinator_timeout:
                await self._membership.report_coordinator()
        except RpcError as second:
            logger.info("consumer %s: group %s does not answer: %s", self.id, self.group, second)
            return False
        return standing is not GroupMemberStatus.SAME

    async def _rejoin(self) -> None:
        """Revoke all partitions and rejoin. Positions are kept for partitions that are assigned again."""
        for owned in list(self._owned.values()):
            self._revoke(owned)
        await self._membership.join()

    # Partitions.

    def _apply_assignment(self, assigned: set[tuple[str, int]], tasks: anyio.abc.TaskGroup) -> None:
        self._unread = {key for key in assigned if key in self._unread or key[0] in self._unread_streams}
        self._unread_streams.clear()
        for key, owned in list(self._owned.items()):
            if key not in assigned:
                tasks.start_soon(protected(self._hand_over), owned)
                self._revoke(owned)
        for key in sorted(assigned - self._owned.keys()):
            owned = self._owned[key] = _AssignedPartition(*key)
            tasks.start_soon(protected(self._read), owned)

    def _revoke(self, owned: _AssignedPartition) -> None:
        owned.revoked = True
        owned.scope.cancel()
        if self._owned.get((owned.stream, owned.partition)) is owned:
            del self._owned[owned.stream, owned.partition]

    async def _hand_over(self, owned: _AssignedPartition) -> None:
        """Wait briefly for the message in progress, then store the position for the next owner."""
        self._handing_over.add(owned)  # if this task is cancelled, `leave` stores the position
        with anyio.move_on_after(self._handover / 2):
            while self._current is not None and self._current[0] is owned:
                await self._message_handled.wait()
        try:
            with anyio.move_on_after(self._handover / 2):
                await self._store(owned)
        except RpcError as error:
            logger.warning(
                "consumer %s: cannot store the position of a revoked partition: %s", self.id, error
            )
        self._handing_over.discard(owned)

    async def _read(self, owned: _AssignedPartition) -> None:
        """Read a partition until it is revoked."""
        with owned.scope:
            try:
                await self._read_messages(owned)
            except ConsumerReplacedError:
                self._revoke(owned)
                self._poll_now.set()
                with anyio.CancelScope(shield=True):
                    await self._hand_over(owned)
            except LiftbridgeError as error:
                if _is_fenced(error):  # the group has a newer epoch
                    self._revoke(owned)
                    self._poll_now.set()
                elif _is_temporary(error):
                    # The stream or its leader is gone. The next assignment drops the partition or retries it.
                    logger.warning("consumer %s: %s; trying again", self.id, error)
                    await anyio.sleep(_RETRY_DELAY)
                    self._revoke(owned)
                    self._poll_now.set()
                else:
                    self._failure = error
                    self._poll_now.set()

    async def _check_not_recreated(self, owned: _AssignedPartition) -> None:
        """Raise StreamDeletedError if the stream was deleted and recreated."""
        if await self._created.of(owned.stream) != owned.position.created:
            raise StreamDeletedError.of(Reason.STREAM_DELETED, f"stream {owned.stream!r} was deleted")

    def _start_after(self, cursor: int) -> StartPosition:
        """Return the start position that follows a stored cursor."""
        if cursor == FROM_OLDEST:
            return "earliest"
        return self._start if cursor < 0 else cursor + 1

    async def _last_handled(self, owned: _AssignedPartition) -> int:
        """Fetch the group's cursor, and return the last offset that the group or this member has handled."""
        async with self._opening:
            cursor = await self._fetch_cursor(self._cursor_id, owned.stream, owned.partition)
        return owned.position.adopt(cursor)

    async def _read_messages(self, owned: _AssignedPartition) -> None:
        key = owned.stream, owned.partition
        created = await self._created.of(owned.stream)
        position = self._positions.get(key)
        if position is None or position.created != created:
            position = self._positions[key] = _PartitionProgress(created)
        owned.position = position
        last = await self._last_handled(owned)
        while True:
            try:
                last = await self._read_after(owned, last)
            except PartitionReadonlyError:
                if not await self._wait_until_writable(owned):
                    raise
                last = await self._last_handled(owned)

    async def _wait_until_writable(self, owned: _AssignedPartition) -> bool:
        """Wait at the end of a read-only partition. Return False if no partition can deliver any more."""
        owned.at_end = True
        if all(each.at_end for each in self._owned.values()):
            self._router.forget(owned.stream)  # it may have become read-only just now
        while owned.at_end:
            if all(each.at_end for each in self._owned.values()) and await self._are_all_readonly():
                return False
            await anyio.sleep(self._options.metadata_interval)
            partition = (await self._router.stream(owned.stream)).partitions.get(owned.partition)
            owned.at_end = partition is not None and partition.readonly
        return True

    async def _are_all_readonly(self) -> bool:
        streams = [await self._router.stream(name) for name in self._membership.streams]
        return all(each.readonly and not info.mirror for info in streams for each in info.partitions.values())

    async def _read_after(self, owned: _AssignedPartition, last: int) -> int:
        """Read a partition from the offset after `last`, until reading must restart at an earlier offset.

        Returns the new value for `last`. A restart is needed if the log was truncated, or if the partition's
        previous owner stored a cursor that is lower than the offset at which this subscription started.
        """
        opened_after = last
        member = GroupMember(self.group, self.id, self._membership.epoch)
        start = self._start_after(last)
        wanted = SubscriptionSpec(
            owned.stream, owned.partition, start=start, resume=True, member=member, filter=self._filter
        )
        async with AsyncExitStack() as stack:
            subscription = Subscription(self._router, wanted, self._options, self._note_gap)
            async with self._opening:
                messages = await stack.enter_async_context(subscription)
            await self._check_not_recreated(owned)
            self.deletions_removed |= messages.deletions_removed
            faults = messages.faults
            if member.epoch:  # at epoch 0 this is the first member, so there is no previous owner
                await anyio.sleep(self._handover)
                before, last = last, await self._last_handled(owned)
                if before == -1 and last != -1 and last + 1 < messages.begin:
                    return last
            if last == -1 and messages.begin >= 0:
                # Store the resolved start offset as the cursor. Otherwise the partition's next owner would
                # resolve "new" again, to a later offset, and skip messages. Only older servers need this;
                # current ones store the start position before they assign a partition.
                owned.position.handled = messages.begin - 1 if messages.begin else FROM_OLDEST
                await self._store(owned)
                last = messages.begin - 1
            if (owned.stream, owned.partition) in self._unread:
                self._warn_of_skipped(owned, last)
            while True:
                try:
                    progress = await messages.progress()
                except LogTruncatedError as error:
                    return await self._rewind(owned, error.found)
                assert progress is not None, "an endless subscription ends only with an error"
                if messages.faults != faults:  # the stream may have been recreated while reconnecting
                    faults = messages.faults
                    await self._check_not_recreated(owned)
                batch = progress.messages
                first = batch[0].offset if batch else progress.offset
                if first <= opened_after:
                    return await self._rewind(owned, first)
                opened_after = -1
                fresh = [message for message in batch if message.offset > last]
                end = progress.offset if progress.skipped and progress.offset > last else -1
                if fresh or end >= 0:
                    await self._sender.send((owned, fresh, end))

    async def _rewind(self, owned: _AssignedPartition, next_offset: int) -> int:
        """Rewind the group's cursor to the offset at which a truncated log continues.

        Returns the offset after which reading continues, or FROM_OLDEST.
        """
        await self._check_not_recreated(owned)
        logger.warning(
            "consumer %s: partition %d of stream %r has lost messages, as after an unclean election; group "
            "%s continues at offset %d, before its stored position",
            self.id,
            owned.partition,
            owned.stream,
            self.group,
            next_offset,
        )
        owned.position.handled = next_offset - 1 if next_offset else FROM_OLDEST
        await self._store(owned)
        return owned.position.stored

    def _note_gap(self, gap: Gap) -> None:
        self.missing += gap.count
        if self._on_gap is not None:
            self._on_gap(gap)


def _encoded(start: StartPosition) -> api_pb2.GroupStart:
    """Convert a start position to its protobuf form."""
    if isinstance(start, int):
        return api_pb2.GroupStart(position=api_pb2.OFFSET, offset=start)
    if isinstance(start, (datetime, Timestamp)):
        return api_pb2.GroupStart(position=api_pb2.TIMESTAMP, timestamp=nanoseconds_of(start))
    words = {"new": api_pb2.NEW_ONLY, "earliest": api_pb2.EARLIEST, "latest": api_pb2.LATEST}
    if start not in words:
        raise ValueError(
            f'a group\'s start must be "new", "earliest", "latest", an offset or a time, not {start!r}'
        )
    return api_pb2.GroupStart(position=words[start])


def _is_fenced(error: LiftbridgeError) -> bool:
    """Return whether the server rejected a subscription because its group epoch is stale."""
    refused = isinstance(error, RpcError) and error.code is StatusCode.FAILED_PRECONDITION
    return refused and not isinstance(error, PartitionPausedError)


def _is_temporary(error: LiftbridgeError) -> bool:
    """Return whether an error is temporary, so that reading should be retried."""
    if isinstance(error, CursorsDisabledError):
        return False
    return isinstance(error, (NotFoundError, PartitionPausedError)) or (
        isinstance(error, RpcError) and error.code in TRANSIENT
    )
