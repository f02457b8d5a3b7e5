"""Reads the partitions of a group member, and stores its positions in the cursor `__group:<group>`.

A stream may be deleted and recreated under the same name, which invalidates its positions. The stream's
creation time is therefore sent with each position, and reading starts over if the stream was recreated.

A read-only partition stays assigned, and is read again once it is writable. A partition that was read to
`MemberSettings.ends` also stays assigned, and delivers nothing more.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._groups.ends import fetch_end
from liftbridge.client._groups.inbox import Inbox
from liftbridge.client._groups.settings import MemberSettings
from liftbridge.client._subscribe.coverage import period_between, report_uncovered
from liftbridge.client._subscribe.responses import record_at
from liftbridge.client._subscribe.subscription import GroupMember, Subscription, SubscriptionSpec
from liftbridge.client.errors import (
    LiftbridgeError,
    LogTruncatedError,
    NotFoundError,
    PartitionReadonlyError,
    Reason,
    RpcError,
    StreamDeletedError,
    UnavailableError,
)
from liftbridge.client.values import StartPosition, StopPosition, StreamInfo
from liftbridge.protocol.coverage import UncoveredPeriod
from liftbridge.protocol.group_member import BATCH_BYTES, MAX_CONCURRENT_PARTITIONS, RETRY_DELAY, Member
from liftbridge.protocol.group_partitions import OwnedPartition, cursor_before
from liftbridge.protocol.names import FROM_OLDEST

logger = logging.getLogger("liftbridge.client")


class _SharedMetadataRequest:
    """One metadata request and its result, shared by several lookups."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.streams: Mapping[str, StreamInfo] | None = None
        self.error: LiftbridgeError | None = None


class StreamCreationTimeLookup:
    """A lookup of stream creation times that batches concurrent requests.

    A member needs the creation time for each partition that it reads. Every response describes all partitions
    of the stream, so thousands of separate requests would take minutes. Lookups that arrive while a request
    is in flight therefore share the next one. It is sent after they began, so its result is never stale.
    """

    def __init__(self, router: RpcRouter) -> None:
        self._router = router
        self._lock = anyio.Lock()
        self._next = _SharedMetadataRequest()

    async def of(self, stream: str) -> int:
        """Return the creation time, in ns, of the stream that now has this name. Raises RpcError."""
        request = self._next
        request.names.add(stream)
        async with self._lock:
            # The first task to get the lock sends the shared request. If it is cancelled, the next one does.
            if request.streams is None and request.error is None:
                if self._next is request:
                    self._next = _SharedMetadataRequest()
                try:
                    request.streams = (await self._router.metadata(sorted(request.names))).streams
                except LiftbridgeError as error:
                    request.error = error
        if request.error is not None:
            raise request.error
        info = (request.streams or {}).get(stream)
        if info is None:
            raise NotFoundError.of(Reason.STREAM_NOT_FOUND, f"there is no stream {stream!r}")
        return info.creation_timestamp


class PartitionReader:
    """The reader of all partitions of a member.

    Attributes:
        failure: Why the member cannot continue. Once it is set, nothing more is delivered.
        finished: The partitions that have delivered everything up to `MemberSettings.ends`.
        delayed_until: When reading continues in the partitions whose messages the program has given back.
        uncovered: What the streams in which the group is new lack of the period since its start time.
    """

    def __init__(self, settings: MemberSettings, member: Member, inbox: Inbox) -> None:
        self.finished: set[OwnedPartition] = set()
        self.delayed_until: dict[tuple[str, int], float] = {}
        self.deletions_removed = False
        self.uncovered: list[UncoveredPeriod] = []
        self.failure: LiftbridgeError | None = None
        self._settings = settings
        self._member = member
        self._inbox = inbox
        self._created = StreamCreationTimeLookup(settings.router)
        self._opening = anyio.CapacityLimiter(MAX_CONCURRENT_PARTITIONS)
        self._storing = anyio.CapacityLimiter(MAX_CONCURRENT_PARTITIONS)
        # An older position must not overwrite a newer one.
        self._store_locks: defaultdict[tuple[str, int], anyio.Lock] = defaultdict(anyio.Lock)
        self._period = period_between(settings.start, None)
        self._unchecked_streams: list[str] = []  # those in which the group starts at a time

    async def store(self, owned: OwnedPartition) -> None:
        """Store the position of a partition if it has changed. Raises RpcError."""
        async with self._store_locks[owned.key], self._storing:
            position = owned.position
            if not position.is_newer:
                return
            handled = position.handled
            try:
                await self._settings.set_cursor(
                    self._member.cursor_id,
                    *owned.key,
                    handled,
                    created=position.created,
                    instance=self._member.instance,
                    as_owner=self._member.cooperative,
                )
            except StreamDeletedError:
                owned.revoke()  # its cursors are gone, and a recreated stream is read from the start
            except RpcError as error:
                if error.reason != Reason.NOT_LEADER:
                    raise
                # No server took over before the timeout, which for the program is an outage like any other.
                raise error.reworded(UnavailableError, may_have_run=error.cut_off) from error
            position.stored = handled

    async def read(self, owned: OwnedPartition) -> None:
        """Deliver the messages of a partition until cancelled. Raises LiftbridgeError."""
        if owned.key in self.delayed_until:
            await anyio.sleep_until(self.delayed_until.pop(owned.key))
        created = await self._created.of(owned.stream)
        last = await self._open(owned, created)
        if self._member.may_overlap:
            with suppress(PartitionReadonlyError):
                async with AsyncExitStack() as stack:
                    subscription = await self._subscribe(stack, owned, last)
                    await anyio.sleep(self._settings.handover)
                    last = await self._open(owned, created)
                    last = await self._store_start(owned, last, subscription)
        if (start := await self._inbox.assign(owned)) is not None:
            last = owned.start_at(start)
        ends = self._settings.ends
        stop = None if ends is None else ends[owned.stream].of(owned.partition, created)
        if isinstance(stop, int) and last > stop:
            last = await self._rewind_if_beyond_end(owned, last)
        while not (owned in self.finished or self._starts_beyond(last, stop)):
            last = await self._read_after(owned, last, stop)
        self.finished.add(owned)
        self._inbox.on_change()
        await anyio.sleep_forever()

    async def _rewind_if_beyond_end(self, owned: OwnedPartition, last: int) -> int:
        """Return the position `last`, or rewind the group if the log has lost the messages up to it.

        Only the current end shows that, because another member may have read beyond `MemberSettings.ends`.
        """
        end = await fetch_end(self._settings.router, *owned.key, self._settings.options.timeout)
        return await self._rewind(owned, end + 1) if last > end else last

    def _starts_beyond(self, last: int, stop: StopPosition) -> bool:
        """Return whether it is certain that no message lies after the offset `last` and up to `stop`."""
        start = self._start_after(last)
        return isinstance(stop, int) and stop < (start if isinstance(start, int) else 0)

    async def _open(self, owned: OwnedPartition, created: int) -> int:
        """Return the position after which to read, once the group has one."""
        while True:
            async with self._opening:
                cursor = await self._settings.fetch_cursor(self._member.cursor_id, *owned.key)
            if (last := self._member.open(owned, created, cursor)) is not None:
                return last
            await anyio.sleep(RETRY_DELAY)

    async def _subscribe(
        self, stack: AsyncExitStack, owned: OwnedPartition, last: int, stop: StopPosition = None
    ) -> Subscription:
        settings = self._settings
        member = GroupMember(settings.group, settings.consumer, self._member.epoch)
        start = self._start_after(last)
        spec = SubscriptionSpec(
            *owned.key,
            start=start,
            stop=stop,
            resume=True,
            member=member,
            filter=settings.filter,
            batch_bytes=BATCH_BYTES,
        )
        subscription = Subscription(settings.router, spec, settings.options, self._inbox.on_gap)
        async with self._opening:
            await stack.enter_async_context(subscription)
        await self._check_not_recreated(owned)
        return subscription

    async def _store_start(self, owned: OwnedPartition, last: int, subscription: Subscription) -> int:
        """Store where a subscription has begun if the group has no position, and return the position.

        Otherwise the next owner would resolve "new" again, to a later offset, and skip messages. Current
        servers store the start before they assign a partition.
        """
        if last == -1 and subscription.begin >= 0:
            last = owned.position.handled = cursor_before(subscription.begin)
            await self.store(owned)
        return last

    async def _read_after(self, owned: OwnedPartition, last: int, stop: StopPosition) -> int:
        """Read a partition after the offset `last` until its subscription ends. Return the next `last`."""
        try:
            async with AsyncExitStack() as stack:
                subscription = await self._subscribe(stack, owned, last, stop)
                self.deletions_removed |= subscription.deletions_removed
                last = await self._store_start(owned, last, subscription)
                faults = subscription.faults
                while (responses := await subscription._next_responses()) is not None:
                    if subscription.faults != faults:  # the stream may have been recreated meanwhile
                        faults = subscription.faults
                        await self._check_not_recreated(owned)
                    end = max(
                        subscription._reached.offset, record_at(responses[-1], -1).offset if responses else -1
                    )
                    first = record_at(responses[0], 0).offset if responses else end
                    if first <= last:
                        return await self._rewind(owned, first)
                    if self.failure is not None:
                        await anyio.sleep_forever()
                    await self._inbox.deliver(owned, responses, end)
                    del responses  # an idle partition must not keep its last batch in memory
                    last = end
                await self._finish(owned, last, stop)
        except LogTruncatedError as error:
            return await self._rewind(owned, error.found)
        except PartitionReadonlyError:
            if not await self._wait_until_writable(owned):
                raise
        return last

    async def _finish(self, owned: OwnedPartition, last: int, stop: StopPosition) -> None:
        """Advance the position to `stop`, past messages at the end that were compacted, erased or expired."""
        if isinstance(stop, int) and stop > last:
            await self._inbox.deliver(owned, [], stop)
        self.finished.add(owned)

    async def _rewind(self, owned: OwnedPartition, next_offset: int) -> int:
        """Rewind the group's cursor to the offset at which a truncated log continues.

        Returns the offset after which reading continues, or FROM_OLDEST.
        """
        await self._check_not_recreated(owned)
        explanation = self._member.rewind(owned, next_offset)
        await self.store(owned)
        if owned.has_own_start:
            raise RpcError.of(Reason.OFFSETS_REUSED, explanation)
        logger.warning("consumer %s: %s", self._settings.consumer, explanation)
        return owned.position.stored

    async def _check_not_recreated(self, owned: OwnedPartition) -> None:
        """Raise StreamDeletedError if the stream was deleted and recreated."""
        if await self._created.of(owned.stream) != owned.position.created:
            raise StreamDeletedError.of(Reason.STREAM_DELETED, f"stream {owned.stream!r} was deleted")

    def _start_after(self, cursor: int) -> StartPosition:
        """Return the start position that follows a stored cursor."""
        if cursor == FROM_OLDEST:
            return "earliest"
        return self._settings.start if cursor < 0 else cursor + 1

    async def _wait_until_writable(self, owned: OwnedPartition) -> bool:
        """Wait at the end of a read-only partition. Return False if no partition can deliver any more."""
        owned.at_end = True
        if self._member.has_read_all:
            self._settings.router.forget(owned.stream)  # it may have become read-only just now
        while owned.at_end:
            if self._member.has_read_all and await self._are_all_readonly() and self._member.has_read_all:
                return False
            await anyio.sleep(self._settings.options.metadata_interval)
            partition = (await self._settings.router.stream(owned.stream)).partitions.get(owned.partition)
            owned.at_end = partition is not None and partition.readonly
        return True

    async def _are_all_readonly(self) -> bool:
        streams = [await self._settings.router.stream(name) for name in self._settings.streams]
        return all(
            partition.readonly and not info.mirror
            for info in streams
            for partition in info.partitions.values()
        )

    # The check of a start at a time.

    async def find_unread_streams(self) -> None:
        """Record the streams for which the group has no stored cursor yet, if its start needs a check.

        This must run before the first heartbeat, which makes the coordinator store the start position.
        """
        if not self._period.has_start:
            return
        with suppress(LiftbridgeError):  # a lasting error is reported later, when the partitions are read
            for stream in self._settings.streams:
                if await self._settings.fetch_cursor(self._member.cursor_id, stream, 0) == -1:
                    self._unchecked_streams.append(stream)

    async def check_period(self) -> None:
        """Report what a new group lacks since its start time, also in the partitions of other members."""
        router = self._settings.router
        while self._unchecked_streams:
            stream = self._unchecked_streams.pop(0)
            with suppress(NotFoundError):  # a stream that does not exist yet lacks nothing
                partitions = (await router.stream(stream)).partitions
                timeout = self._settings.options.timeout
                self.uncovered += await report_uncovered(router, stream, partitions, self._period, timeout)
