"""A member of a consumer group: gets its partitions, reads them, and stores their positions as cursors.

The coordinator of the group assigns the partitions. A member asks it for its share, which also shows that the
member is alive. A message counts as handled when the next one is requested. Every few seconds the last
handled offset of each partition is stored as the cursor `__group:<group>`, where the next owner continues.

Delivery is at least once: messages after the last checkpoint of a dead member are delivered again. When a
partition moves between two living members, the server ends the subscription of the old owner, which then
stops and stores its cursor. The new owner subscribes first, waits for `handover`, and only then reads the
cursor.

A position belongs to one stream, and not to a later one with the same name. A member recognises its stream by
the creation time, and sends that time with each position. If the stream was replaced, it starts again from
the beginning.

Messages that a filter leaves out count as handled when all messages before them are.

Three details differ from the Go client. A member keeps its subscriptions to partitions that it keeps when the
epoch changes. It asks again immediately when it learns of a new epoch. And it joins again when the group no
longer knows it.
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

from liftbridge.client._connections.routing import Router
from liftbridge.client._groups.heartbeats import Heartbeats
from liftbridge.client._groups.membership import Membership, Standing
from liftbridge.client._streams.creation_times import CreationTimes
from liftbridge.client._subscribe.filters import Filter
from liftbridge.client._subscribe.subscription import TRANSIENT, Member, OnGap, Subscription, Wanted
from liftbridge.client._tracing.tracing import reading_of
from liftbridge.client._util.background import protected
from liftbridge.client._util.durations import check_seconds
from liftbridge.client._util.turns import Turns
from liftbridge.client._util.wakeups import Wakeup
from liftbridge.client.errors import (
    ClientClosedError,
    ConsumerFencedError,
    ConsumerReplacedError,
    CursorsDisabledError,
    LiftbridgeError,
    LogTruncatedError,
    NotFoundError,
    PartitionPausedError,
    RpcError,
    StatusCode,
    StreamDeletedError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import Gap, Message, StartPosition, Timestamp, names_of, nanoseconds_of
from liftbridge.proto import api_pb2

logger = logging.getLogger("liftbridge.client")

_POLL_SHARE = 0.4  # of the consumer timeout
_AFTER_ERROR = 2.0
# The position that `ResetGroup` stores for a group that is to begin with the oldest message. -1 is no
# position.
FROM_OLDEST = -2
# How many partitions are opened at a time, and how many positions are stored. With thousands at once, calls
# would wait for each other until they time out.
_PARTITIONS_AT_ONCE = 64

FetchCursor = Callable[[str, str, int], Awaitable[int]]


class SetCursor(Protocol):
    """`Client._set_position`."""

    async def __call__(
        self, cursor_id: str, stream: str, partition: int, offset: int, *, created: int | None, instance: str
    ) -> None: ...


@dataclass(eq=False)
class _Position:
    """How far this member has come in a partition of one stream. It survives the loss of the partition."""

    created: int
    """When the stream was created."""
    storing: anyio.Lock = field(default_factory=anyio.Lock)
    """One position is stored at a time: an older one must not arrive behind a newer one."""
    handled: int = -1
    """The last message that was handled here, -1 for none since the last `adopt`."""
    stored: int = -1
    """The cursor of the group, as far as this member knows."""

    @property
    def is_newer(self) -> bool:
        """Whether this member has come further than the stored position."""
        return self.handled not in (-1, self.stored)

    def adopt(self, cursor: int) -> int:
        """Take over the cursor that the group has, unless this member has come further and not stored that.

        Returns the last message that needs no handling, -1 if there is none, or FROM_OLDEST.
        """
        if self.handled == self.stored or self.handled <= cursor:
            self.handled = -1
        self.stored = cursor
        return cursor if self.handled == -1 else self.handled


@dataclass(eq=False)
class _Place:
    """A partition that is this member's."""

    stream: str
    partition: int
    scope: anyio.CancelScope = field(default_factory=anyio.CancelScope)
    position: _Position = field(default_factory=lambda: _Position(0))
    revoked: bool = False
    """Nothing of it is handed out any more."""


_Delivery = tuple[_Place, list[Message], int]
"""Messages of a partition, and the offset up to which a filter has left out the following ones, or -1."""


class Consumer:
    """Messages of the partitions that the group has given to this member; made by `Client.consumer`.

    Iterate it. Messages of one partition come in order; a message is handled when the next one is asked for.
    """

    def __init__(
        self,
        router: Router,
        options: Options,
        *,
        group: str,
        consumer: str,
        streams: Sequence[str],
        start: StartPosition | None,
        checkpoint_interval: float,
        handover: float,
        fetch_cursor: FetchCursor,
        set_cursor: SetCursor,
        on_gap: OnGap | None = None,
        only: Filter | None = None,
    ) -> None:
        if not streams:
            raise ValueError("a consumer needs the names of streams: pass streams=[...]")
        check_seconds("checkpoint_interval", checkpoint_interval)
        check_seconds("handover", handover)
        self.group = group
        self.id = consumer
        self.missing = 0
        """How many messages were removed before this member could read them, by retention or a purge."""
        self._router = router
        self._options = options
        self._start: StartPosition = "new" if start is None else start
        self._start_is_default = start is None
        # For the warning about the default start: the streams in which the group had no position, and their
        # partitions in the first assignment. Later ones may have been read by other members.
        self._unread_streams: set[str] = set()
        self._unread: set[tuple[str, int]] = set()
        self._checkpoint_interval = checkpoint_interval
        self._handover = handover
        self._fetch_cursor = fetch_cursor
        self._set_cursor = set_cursor
        self._on_gap = on_gap
        self._filter = only
        self._cursor_id = f"__group:{group}"
        self._membership = Membership(
            router, options.timeout, group, consumer, list(names_of(streams)), start=_encoded(self._start)
        )
        self._created = CreationTimes(router)
        self._opening = anyio.CapacityLimiter(_PARTITIONS_AT_ONCE)
        self._places: dict[tuple[str, int], _Place] = {}
        self._positions: dict[tuple[str, int], _Position] = {}
        self._handing_over: set[_Place] = set()
        self._sender, self._receiver = anyio.create_memory_object_stream[_Delivery](1)
        self._batch: list[Message] = []
        self._batch_place: _Place | None = None
        self._batch_end = -1
        self._current: tuple[_Place, int] | None = None  # handed out, not handled yet
        self._turns = Turns()
        self._spans = reading_of(options, group, consumer)
        self._let_go = Wakeup()
        self._poll_now = anyio.Event()
        self._asked = anyio.Event()
        self._failure: LiftbridgeError | None = None
        self._closed = False

    # The caller's side.

    @property
    def assignments(self) -> Mapping[str, tuple[int, ...]]:
        """The partitions this member reads now, by stream."""
        found: dict[str, list[int]] = {}
        for stream, partition in sorted(self._places):
            found.setdefault(stream, []).append(partition)
        return {stream: tuple(partitions) for stream, partitions in found.items()}

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        spans = self._spans
        if spans is not None:
            spans.finish()
        self._note_handled()
        if self._batch and self._turns.due():
            await self._turns.end()
        while True:
            place = self._batch_place
            while place is not None and not place.revoked and self._batch:
                message = self._batch.pop()
                # After a rejoin, what this member was handling meanwhile comes again.
                if message.offset > place.position.handled:
                    self._current = place, message.offset
                    return message if spans is None else spans.begin(message)
            if self._batch_end >= 0:
                self._note_left_out()
            if self._closed:
                raise ClientClosedError("a consumer is read inside of its `async with` block")
            try:
                self._batch_place, batch, self._batch_end = await self._receiver.receive()
            except anyio.EndOfStream:
                if self._failure is not None:
                    raise self._failure from None
                raise StopAsyncIteration from None
            self._batch = batch[::-1]
            self._turns.begin()

    async def checkpoint(self) -> None:
        """Store how far each partition was handled.

        Raises:
            RpcError: a cursor cannot be stored.
        """
        await self._store_all([place for place in self._places.values() if not place.revoked])

    async def _store_all(self, places: Iterable[_Place]) -> None:
        """Store the positions of places, many at a time because each waits for a disk. Raises RpcError when
        all others are stored."""
        errors: list[LiftbridgeError] = []
        limiter = anyio.CapacityLimiter(_PARTITIONS_AT_ONCE)

        async def store(place: _Place) -> None:
            async with limiter:
                try:
                    await self._store(place)
                except LiftbridgeError as error:
                    errors.append(error)

        async with anyio.create_task_group() as tasks:
            for place in places:
                if place.position.is_newer:
                    tasks.start_soon(protected(store), place)
        if errors:
            raise errors[0]

    def _note_handled(self) -> None:
        if self._current is not None:
            place, offset = self._current
            if offset > place.position.stored:  # else the partition was elsewhere meanwhile, and has moved on
                place.position.handled = offset
            self._current = None
            self._let_go.wake()

    def _note_left_out(self) -> None:
        """Move the position over what a filter has left out behind the batch, which is handled."""
        place, end, self._batch_end = self._batch_place, self._batch_end, -1
        if place is not None and not place.revoked:
            position = place.position
            if end > max(position.handled, position.stored):
                position.handled = end

    async def _store(self, place: _Place) -> None:
        position = place.position
        async with position.storing:
            if not position.is_newer:
                return
            handled = position.handled
            try:
                await self._set_cursor(
                    self._cursor_id,
                    place.stream,
                    place.partition,
                    handled,
                    created=position.created,
                    instance=self._membership.instance,
                )
            except StreamDeletedError:
                # Its positions are gone with it. Who reads the next stream begins anew.
                self._revoke(place)
                self._poll_now.set()
            position.stored = handled

    # Membership.

    async def join(self) -> None:
        """Become a member; `run` keeps it one. Raises RpcError as `Membership.join` does."""
        await self._membership.join()

    async def begun(self) -> None:
        """Wait until the coordinator was asked for the assignment. Then it has stored where the group begins,
        and with `start="new"` the group gets every message that is published from now on."""
        await self._asked.wait()

    async def leave(self) -> None:
        """Store the last cursors, then give up the membership; errors are logged."""
        self._closed = True
        # A message that was being handled when the block was left is not handled.
        self._current = None
        if isinstance(self._failure, ConsumerFencedError):  # nothing is this member's any more
            self._receiver.close()
            self._sender.close()
            return
        try:
            await self._store_all([*self._places.values(), *self._handing_over])
        except LiftbridgeError as error:
            logger.warning("consumer %s: the last positions are not stored: %s", self.id, error)
        try:
            await self._membership.leave()
        except LiftbridgeError as error:
            logger.warning("consumer %s: group %s is not left: %s", self.id, self.group, error)
        self._receiver.close()
        self._sender.close()

    async def run(self) -> None:
        """Keep the membership, and read what is assigned; runs until it is cancelled."""
        heartbeats = Heartbeats(self._membership, self._router.another, self._options.blocked_timeout)
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(protected(heartbeats.show_life))
                if self._checkpoint_interval > 0:
                    tasks.start_soon(protected(self._checkpoints))
                if self._start_is_default:
                    await self._find_unread_streams()
                await self._poll(tasks, heartbeats)
        finally:
            self._asked.set()
            self._sender.close()
            with anyio.CancelScope(shield=True):
                await heartbeats.stop()

    async def _find_unread_streams(self) -> None:
        """Note where the group has no position. The first heartbeat stores one for every partition."""
        with suppress(LiftbridgeError):  # reading reports it
            for stream in self._membership.streams:
                if await self._fetch_cursor(self._cursor_id, stream, 0) == -1:
                    self._unread_streams.add(stream)

    def _warn_of_skipped(self, place: _Place, last: int) -> None:
        """Warn once for each stream if the default start lies after its first message."""
        self._unread.remove((place.stream, place.partition))
        if last < 0:
            return
        self._unread = {key for key in self._unread if key[0] != place.stream}
        logger.warning(
            "group %r is new to stream %r and skips the messages that it has already (in partition %d, those "
            'up to offset %d). Pass start="earliest" to read them with a new group, or start="new" to say '
            "that this is meant; `liftbridge group reset` moves this group back",
            self.group,
            place.stream,
            place.partition,
            last,
        )

    async def _checkpoints(self) -> None:
        while True:
            await anyio.sleep(self._checkpoint_interval)
            try:
                await self.checkpoint()
            except RpcError as error:
                logger.warning("consumer %s: positions are not stored, trying again: %s", self.id, error)

    async def _poll(self, tasks: anyio.abc.TaskGroup, heartbeats: Heartbeats) -> None:
        while self._failure is None:
            pause = self._membership.consumer_timeout * _POLL_SHARE
            self._poll_now = anyio.Event()
            try:
                assigned = await self._membership.heartbeat()
            except ConsumerFencedError as error:
                self._failure = error
                break
            except RpcError as error:
                changed = await self._on_refusal(error, heartbeats.silence)
                pause = 0.0 if changed else _AFTER_ERROR
            else:
                heartbeats.note_answer()
                self._apply(assigned, tasks)
            if pause:  # else the epoch has changed since the join, and it asks again at once
                self._asked.set()
            with anyio.move_on_after(max(pause, 0.01)):
                await self._poll_now.wait()
        tasks.cancel_scope.cancel()

    async def _on_refusal(self, error: RpcError, silence: float) -> bool:
        """After a failed heartbeat: adopt what has changed in the group. Returns whether something has."""
        try:
            standing = await self._membership.standing(error)
            if standing is Standing.GONE:
                logger.warning(
                    "consumer %s: group %s has removed this member, whose last heartbeat was answered %.1f s "
                    "ago; joining it again",
                    self.id,
                    self.group,
                    silence,
                )
                await self._join_again()
            elif standing is Standing.SAME and silence > self._membership.coordinator_timeout:
                await self._membership.report_coordinator()
        except RpcError as second:
            logger.info("consumer %s: group %s does not answer: %s", self.id, self.group, second)
            return False
        return standing is not Standing.SAME

    async def _join_again(self) -> None:
        """Others may have everything now that this member had. Its positions stay, for what it gets back."""
        for place in list(self._places.values()):
            self._revoke(place)
        await self._membership.join()

    # Partitions.

    def _apply(self, assigned: set[tuple[str, int]], tasks: anyio.abc.TaskGroup) -> None:
        self._unread = {key for key in assigned if key in self._unread or key[0] in self._unread_streams}
        self._unread_streams.clear()
        for key, place in list(self._places.items()):
            if key not in assigned:
                tasks.start_soon(protected(self._hand_over), place)
                self._revoke(place)
        for key in sorted(assigned - self._places.keys()):
            place = self._places[key] = _Place(*key)
            tasks.start_soon(protected(self._read), place)

    def _revoke(self, place: _Place) -> None:
        place.revoked = True
        place.scope.cancel()
        if self._places.get((place.stream, place.partition)) is place:
            del self._places[place.stream, place.partition]

    async def _hand_over(self, place: _Place) -> None:
        """Store where the next owner is to go on, with the message that is being handled if it is done
        soon."""
        self._handing_over.add(place)  # when this is cancelled, `leave` does it
        with anyio.move_on_after(self._handover / 2):
            while self._current is not None and self._current[0] is place:
                await self._let_go.wait()
        try:
            with anyio.move_on_after(self._handover / 2):
                await self._store(place)
        except RpcError as error:
            logger.warning("consumer %s: a last position is not stored: %s", self.id, error)
        self._handing_over.discard(place)

    async def _read(self, place: _Place) -> None:
        """Read a partition until it is taken away."""
        with place.scope:
            try:
                await self._read_messages(place)
            except ConsumerReplacedError:
                self._revoke(place)
                self._poll_now.set()
                with anyio.CancelScope(shield=True):
                    await self._hand_over(place)
            except LiftbridgeError as error:
                if _is_fenced(error):  # the epoch is a newer one
                    self._revoke(place)
                    self._poll_now.set()
                elif _may_pass(error):
                    # The stream is gone, or its leader: the coordinator knows, or it comes back.
                    logger.warning("consumer %s: %s; trying again", self.id, error)
                    await anyio.sleep(_AFTER_ERROR)
                    self._revoke(place)
                    self._poll_now.set()
                else:
                    self._failure = error
                    self._poll_now.set()

    async def _check_same(self, place: _Place) -> None:
        """Raise StreamDeletedError if another stream has the name by now."""
        if await self._created.of(place.stream) != place.position.created:
            raise StreamDeletedError(StatusCode.NOT_FOUND, f"stream {place.stream!r} was deleted")

    def _start_behind(self, cursor: int) -> StartPosition:
        """Where to begin with the stored position of a partition."""
        if cursor == FROM_OLDEST:
            return "earliest"
        return self._start if cursor < 0 else cursor + 1

    async def _last_handled(self, place: _Place) -> int:
        """The last message of a partition that the group or this member has handled, as `adopt` tells it."""
        async with self._opening:
            cursor = await self._fetch_cursor(self._cursor_id, place.stream, place.partition)
        return place.position.adopt(cursor)

    async def _read_messages(self, place: _Place) -> None:
        key = place.stream, place.partition
        created = await self._created.of(place.stream)
        position = self._positions.get(key)
        if position is None or position.created != created:
            position = self._positions[key] = _Position(created)
        place.position = position
        last = await self._last_handled(place)
        while (before := await self._read_behind(place, last)) is not None:
            last = before

    async def _read_behind(self, place: _Place, last: int) -> int | None:
        """Read a partition behind its last handled message.

        Returns None at its end. Returns another last message if the owner before has begun further in front,
        or if the log has lost messages.
        """
        opened_behind = last
        member = Member(self.group, self.id, self._membership.epoch)
        start = self._start_behind(last)
        wanted = Wanted(
            place.stream, place.partition, start=start, resume=True, member=member, filter=self._filter
        )
        async with AsyncExitStack() as stack:
            subscription = Subscription(self._router, wanted, self._options, self._note_gap)
            async with self._opening:
                messages = await stack.enter_async_context(subscription)
            await self._check_same(place)
            faults = messages.faults
            if member.epoch:  # 0 is the epoch of the first member, before whom there is no one
                await anyio.sleep(self._handover)
                before, last = last, await self._last_handled(place)
                if before == -1 and last != -1 and last + 1 < messages.begin:
                    return last
            if last == -1 and messages.begin >= 0:
                # The group begins here. Whoever reads the partition next must not begin at a later "new".
                # Current servers store this before they assign the partition.
                place.position.handled = messages.begin - 1 if messages.begin else FROM_OLDEST
                await self._store(place)
                last = messages.begin - 1
            if (place.stream, place.partition) in self._unread:
                self._warn_of_skipped(place, last)
            while True:
                try:
                    progress = await messages.progress()
                except LogTruncatedError as error:
                    return await self._go_back(place, error.found)
                if progress is None:
                    break
                if messages.faults != faults:  # it was opened again, maybe by a server that started anew
                    faults = messages.faults
                    await self._check_same(place)
                batch = progress.messages
                first = batch[0].offset if batch else progress.offset
                if first <= opened_behind:
                    return await self._go_back(place, first)
                opened_behind = -1
                fresh = [message for message in batch if message.offset > last]
                end = progress.offset if progress.skipped and progress.offset > last else -1
                if fresh or end >= 0:
                    await self._sender.send((place, fresh, end))
        return None

    async def _go_back(self, place: _Place, following: int) -> int:
        """Store that the group continues at an offset in front of its position, because the log ends there.

        Returns the last message that needs no handling, as `adopt` does.
        """
        await self._check_same(place)
        logger.warning(
            "consumer %s: partition %d of stream %r has lost messages, as after an unclean election; group "
            "%s continues at offset %d, in front of its position",
            self.id,
            place.partition,
            place.stream,
            self.group,
            following,
        )
        place.position.handled = following - 1 if following else FROM_OLDEST
        await self._store(place)
        return place.position.stored

    def _note_gap(self, gap: Gap) -> None:
        self.missing += gap.count
        if self._on_gap is not None:
            self._on_gap(gap)


def _encoded(start: StartPosition) -> api_pb2.GroupStart:
    """Where a group begins, as servers want it."""
    if isinstance(start, int):
        return api_pb2.GroupStart(position=api_pb2.OFFSET, offset=start)
    if isinstance(start, (datetime, Timestamp)):
        return api_pb2.GroupStart(position=api_pb2.TIMESTAMP, timestamp=nanoseconds_of(start))
    words = {"new": api_pb2.NEW_ONLY, "earliest": api_pb2.EARLIEST, "latest": api_pb2.LATEST}
    if start not in words:
        raise ValueError(f'start is "new", "earliest", "latest", an offset or a time, not {start!r}')
    return api_pb2.GroupStart(position=words[start])


def _is_fenced(error: LiftbridgeError) -> bool:
    """Whether the server has refused the epoch of a subscription."""
    refused = isinstance(error, RpcError) and error.code is StatusCode.FAILED_PRECONDITION
    return refused and not isinstance(error, PartitionPausedError)


def _may_pass(error: LiftbridgeError) -> bool:
    """Whether reading may succeed later without a change to the program."""
    if isinstance(error, CursorsDisabledError):
        return False
    return isinstance(error, (NotFoundError, PartitionPausedError)) or (
        isinstance(error, RpcError) and error.code in TRANSIENT
    )
