"""Reads one partition for a `Consume` call, from this server's replica, one in its zone, or the leader.

A follower serves the member only while `serves_member` holds (`subscriptions/follower_reads.py`). Otherwise,
and after any failure of the follower, the leader does, until a poll finds that a follower can take over.
The leader also serves a group with members that are not cooperative. They lose a partition without handing it
over, and only the leader can end their subscriptions.

Invariants:
- A new subscription continues after the last record that was sent, so the client notices no leader change.
- Records that were read ahead for a slow member are read again after an erasure, a purge or a skip. So are
  those that arrive from another server afterwards, because they may have left it before the removal.
- A pause cancels the subscription, which sends nothing meanwhile. The next one begins with the records that
  the client has given back.
- Records wait for their turn within the server's budget. The exception is a relayed message that exceeds its
  window, of which a call has one at a time.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack

import trio

from liftbridge.broker.forwarding.errors import CutOffError, WrongServerError
from liftbridge.broker.forwarding.relay import ResponseRelay
from liftbridge.broker.groups.consume.cluster_calls import ClusterCalls, is_temporary
from liftbridge.broker.groups.consume.responses import ResponseQueue, header_of
from liftbridge.broker.periodic import next_check
from liftbridge.broker.subscriptions.follower_reads import FollowerReads
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord, is_unfinished
from liftbridge.core.metadata.read_sources import nearer_replicas
from liftbridge.core.metadata.validation import shown
from liftbridge.native._replication import BatchCutter, PartitionFeedBase
from liftbridge.net.rpc import EncodedGrpcMessages, Metadata, RpcFailedError, StatusCode, rpc_error
from liftbridge.net.rpc.errors import reason_of
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ConsumeResponse
from liftbridge.protocol.filters import SubscriptionFilter
from liftbridge.protocol.group_member import BATCH_BYTES, RETRY_DELAY
from liftbridge.protocol.group_partitions import OwnedPartition, Tenure
from liftbridge.protocol.grpc_messages import PREFIX_SIZE
from liftbridge.protocol.names import FROM_OLDEST
from liftbridge.protocol.reader_state import STATE_HEADER, ReaderState
from liftbridge.protocol.reasons import Reason
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.wakeup import Wakeup

_OVERLAP_DELAY = 0.5  # see `Member.may_overlap`
_READONLY_POLL_INTERVAL = 5.0
_FOLLOWER_POLL_INTERVAL = 1.0
_PLACEMENT_POLL_INTERVAL = 10.0  # while no replica is nearer, which only a move or an election changes
_RESTORE_POLL_INTERVAL = 1.0
FAILURES_BEFORE_WARNING = 20  # about 15 s of retries, which is longer than a failover

logger = logging.getLogger("liftbridge.groups")


class PartitionFeed(PartitionFeedBase):
    """The reader of one `OwnedPartition` of a member of `streams`.

    The base class (`native/replication/consume.pxi`) is the outlet to which commits and relays pass records.

    Attributes:
        is_announced: whether the client was told of the assignment.
    """

    __slots__ = (
        "_avoids_followers_until",
        "_backoff",
        "_cluster",
        "_failed_after",
        "_failures",
        "_filter",
        "_follower_backoff",
        "_follows",
        "_is_paused",
        "_member",
        "_reader_state",
        "_reading",
        "_removals_at_start",
        "_stream",
        "_streams",
        "is_announced",
    )

    _stream: StreamRecord
    _owned: OwnedPartition
    _responses: ResponseQueue

    def __init__(
        self,
        owned: OwnedPartition,
        cluster: ClusterCalls,
        responses: ResponseQueue,
        streams: Sequence[str],
        only: SubscriptionFilter,
    ) -> None:
        fields = header_of(ConsumeResponse.RECORDS, owned).SerializeToString()
        super().__init__(responses, owned, Tenure.GRANTED, fields, BATCH_BYTES, Wakeup())
        self.is_announced = False
        self._is_paused = False
        self._reading = trio.CancelScope()
        self._member = cluster.member
        self._cluster = cluster
        self._streams = streams
        self._filter = only
        self._last = FROM_OLDEST  # the offset after which reading continues
        self._reader_state = ""
        self._follows = False
        self._removals_at_start: object = None
        self._avoids_followers_until = -math.inf
        # A follower that accepts the member and then fails interrupts the reading from the leader each time.
        self._follower_backoff = ExponentialBackoff(_FOLLOWER_POLL_INTERVAL / 2, _PLACEMENT_POLL_INTERVAL)
        self._failures = 0
        self._failed_after = FROM_OLDEST  # `_last` at the time of the last failure
        self._backoff = ExponentialBackoff(0.02, 1.0)

    @property
    def deferred_readers(self) -> ResponseQueue | None:
        return self._responses

    async def run(self) -> None:
        """Deliver records until the stream is deleted or another subscription of the group takes over.

        Raises RpcFailedError if the member cannot continue.
        """
        if not await self._repeat(self._open):
            return
        while True:
            while self._is_paused:
                await self.changed.wait_next()
            self._is_interrupted = False
            with trio.CancelScope() as self._reading:
                await self._repeat(self._subscribe)
                return

    def pause(self) -> None:
        self._is_paused = self._is_interrupted = True
        self._reading.cancel()

    def resume(self) -> None:
        self._is_paused = False
        self.changed.wake()

    def go_back(self, last: int) -> None:
        """Continue after an earlier offset when the pause ends."""
        self._last = last
        self._owned.at_end = False

    async def _repeat(self, attempt: Callable[[], Awaitable[None]]) -> bool:
        """Repeat an attempt until it succeeds. Return False if the stream is deleted first."""
        while True:
            try:
                await attempt()
            except RpcFailedError as error:
                failure = error.with_traceback(None)  # which would keep records in memory
            else:
                return True
            if failure.status.status_code is StatusCode.NOT_FOUND:
                return False
            await self._recover(failure)

    async def _open(self) -> None:
        owned = self._owned
        await self._cluster.controller.wait_current()
        for attempt in itertools.count():
            if (stream := self._cluster.controller.state.streams.get(owned.stream)) is None:
                raise deleted_error(owned)
            self._stream = stream
            if stream.mirror or not is_unfinished(stream):
                break
            if not attempt:
                text = "group %s waits until stream %s is restored; repeat the restore if it was killed"
                logger.warning(text, shown(self._member.group), shown(stream.name))
            await trio.sleep(_RESTORE_POLL_INTERVAL)  # the restore also brings the group's positions
        await self._fetch_position()
        if self._member.may_overlap:
            await self._subscribe()
            await trio.sleep(_OVERLAP_DELAY)
            await self._fetch_position()
        self.is_announced = True
        await self._announce()

    async def _announce(self) -> None:
        owned = self._owned
        if (start := await self._responses.announce(ConsumeResponse.ASSIGNED, owned)) is not None:
            self._last = owned.start_at(start)
            self._responses.advanced.set()

    async def _fetch_position(self) -> None:
        while True:
            cursor = await self._cluster.fetch_position(self._owned)
            if (last := self._member.open(self._owned, self._stream.creation_ns, cursor)) is not None:
                self._last = last
                return
            await trio.sleep(RETRY_DELAY)

    async def _recover(self, error: RpcFailedError) -> None:
        """Prepare the next subscription, or raise an error that is permanent."""
        if self._last != self._failed_after:
            self._failed_after = self._last
            self._failures = 0
            self._backoff.reset()
        reason = reason_of(error.status)
        if reason == Reason.END_OF_READONLY:
            await self._wait_until_writable()
        elif reason == Reason.OFFSETS_REUSED and error.status.damaged_offsets is not None:
            self._rewind(error.status.damaged_offsets[0])
            self._reader_state = ""
        elif is_temporary(error) and not isinstance(error, CutOffError):  # another server may do better
            self._failures += 1
            if self._failures == FAILURES_BEFORE_WARNING:
                text = "group %s cannot read %s/%d, and keeps trying: %s"
                logger.warning(text, shown(self._member.group), *self._owned.key, error.status.status_message)
            await trio.sleep(self._backoff.next_delay())
        else:
            raise error

    def _rewind(self, next_offset: int) -> None:
        explanation = self._member.rewind(self._owned, next_offset)
        if self._owned.has_own_start:
            raise rpc_error(Reason.OFFSETS_REUSED, explanation)
        logger.warning("%s", explanation)
        self._last = self._owned.position.handled
        self._responses.advanced.set()

    async def _wait_until_writable(self) -> None:
        """Wait at the end of a read-only partition. Raises END_OF_READONLY if no partition has more."""
        owned = self._owned
        controller = self._cluster.controller
        await controller.wait_current()
        owned.at_end = True
        while owned.at_end:
            if self._member.has_read_all and all(map(self._is_final, self._streams)):
                text = "all streams of this member are read-only, and were read to their end"
                raise rpc_error(Reason.END_OF_READONLY, text)
            await trio.sleep(_READONLY_POLL_INTERVAL)
            stream = controller.state.streams.get(owned.stream)
            owned.at_end = (
                stream is not None
                and stream.stream_id == self._stream.stream_id
                and stream.partitions[owned.partition].readonly
            )

    def _is_final(self, name: str) -> bool:
        stream = self._cluster.controller.state.streams.get(name)
        return (
            stream is not None
            and not stream.mirror
            and all(partition.readonly for partition in stream.partitions)
        )

    # One subscription.

    async def _subscribe(self) -> None:
        """Read the partition. Before the announcement, this only ends the earlier owner's subscription."""
        follower = await self._find_follower()
        while True:
            began_after = self._last
            try:
                if (nearer := await self._read_until_nearer(follower)) is None:
                    return
            except RpcFailedError:
                if follower is None:
                    raise
                nearer = None  # the leader serves the member, or has the definite error
                if self._last != began_after:
                    self._follower_backoff.reset()
                self._avoids_followers_until = trio.current_time() + self._follower_backoff.next_delay()
            follower = nearer

    async def _read_until_nearer(self, follower: str | None) -> str | None:
        """Read from a follower or else the leader. Return a nearer follower, or None if the reading ends."""
        nearer = failure = None

        async def await_nearer() -> None:
            nonlocal nearer
            nearer = await self._await_follower(follower)
            tasks.cancel_scope.cancel()

        self._follows = follower is not None
        async with trio.open_nursery() as tasks:
            if (follower or self._leader()) != self._cluster.controller.broker:
                tasks.start_soon(await_nearer)
            try:
                await self._cluster.subscribe(self._request(), self, follower)
            except RpcFailedError as error:
                failure = error  # raised below, since the nursery would wrap it in an ExceptionGroup
            nearer = None
            tasks.cancel_scope.cancel()
        if failure is not None:
            raise failure
        return nearer

    def _partition(self) -> PartitionRecord | None:
        stream = self._cluster.controller.state.stream_by_id(self._stream.stream_id)
        return None if stream is None else stream.partitions[self._owned.partition]

    def _leader(self) -> str:
        return partition.leader if (partition := self._partition()) else ""

    async def _find_follower(self, current: str | None = None) -> str | None:
        """Return the nearest follower that can serve the member, if it is nearer than `current`."""
        if not self.is_announced or self._member.may_overlap:
            return None  # only the leader can end the subscription of an earlier owner
        if trio.current_time() < self._avoids_followers_until:
            return None
        key = self._stream.stream_id, self._owned.partition
        return await self._cluster.followers.find(key, max(self._last + 1, 0), current)

    async def _await_follower(self, current: str | None) -> str:
        """Wait until a follower that is nearer than the current source can serve the member."""
        controller = self._cluster.controller
        while True:
            partition = self._partition()
            nearer = partition and nearer_replicas(
                partition, controller.state.brokers, controller.broker, current
            )
            await trio.sleep_until(
                next_check(_FOLLOWER_POLL_INTERVAL if nearer else _PLACEMENT_POLL_INTERVAL)
            )
            if (follower := await self._find_follower(current)) is not None:
                return follower

    def _request(self) -> api_pb2.SubscribeRequest:
        self._removals_at_start = self._removals()
        member = self._member
        request = api_pb2.SubscribeRequest(
            stream=self._owned.stream,
            partition=self._owned.partition,
            startPosition=api_pb2.EARLIEST if self._last < 0 else api_pb2.OFFSET,
            startOffset=max(self._last + 1, 0),
            resume=True,
            readerState=self._reader_state,
            maxBatchBytes=BATCH_BYTES,
            consumer=api_pb2.Consumer(
                groupId=member.group, consumerId=member.consumer, groupEpoch=member.epoch
            ),
            reportSkipped=bool(self._filter),
        )
        self._filter.fill(request)
        return request

    def _on_headers(self, headers: Metadata) -> None:
        self._reader_state = str(dict(headers).get(STATE_HEADER, ""))
        state = ReaderState.decode(self._reader_state)
        if state is not None and state.stream_id != self._stream.stream_id.int:
            raise deleted_error(self._owned)

    async def read_local(self, headers: Metadata, batches: AsyncIterator[EncodedGrpcMessages]) -> None:
        await anext(batches)  # the handshake
        if not self.is_announced:
            return
        self._on_headers(headers)
        try:
            async for frames in batches:
                with self._cluster.request.outlet.charge_until_sent(frames) as held:
                    await self._deliver(held.load, held.size)
        except WrongServerError as error:
            # The forwarder must not repeat the request, whose start is outdated by now.
            raise RpcFailedError(error.status) from error

    async def read_remote(self, relay: ResponseRelay) -> None:
        if not self.is_announced:
            return
        self._on_headers(relay.headers)
        parts: list[bytes] = []

        async def receive(data: memoryview, *, is_complete: bool) -> None:
            if not is_complete:
                if not parts:
                    await assembly.enter_async_context(self._responses.assembly)
                parts.append(bytes(data))
                return
            frames = memoryview(b"".join([*parts, data])) if parts else data
            parts.clear()

            async def load() -> memoryview:
                return frames

            await self._deliver(load, len(frames))
            await assembly.aclose()

        async with AsyncExitStack() as assembly:
            await relay.pass_to(receive, _RelayOutlet(self, self._cluster.followers))

    async def _deliver(self, load: Callable[[], Awaitable[memoryview]], size: int) -> None:
        """Send whole messages of the subscription, one response in each turn."""
        responses = self._responses
        cutter = BatchCutter()
        while cutter.position < size:
            while self._has_its_share():
                await self.changed.wait_next()
            async with responses.turn:
                max_records = await responses.wait_for_room()
                frames = await load()
                await self._check_removals()
                self._send_next(cutter, frames, max_records)
                del frames  # the budget may drop them while the next turn is awaited

    async def _check_removals(self) -> None:
        """Raise UNAVAILABLE if records that were read ahead may have been erased, purged or skipped since."""
        key = self._stream.stream_id, self._owned.partition
        await self._cluster.followers.confirm_removals(key, follows=self._follows)
        if self.has_new_removals():
            raise rpc_error(Reason.UNAVAILABLE, "messages may have been removed, so they are read again")

    def has_new_removals(self) -> bool:
        """Return whether there has been an erasure, a purge or a skip since the subscription began."""
        return self._removals() != self._removals_at_start

    def _removals(self) -> object:
        stream = self._cluster.controller.state.stream_by_id(self._stream.stream_id)
        if stream is None:
            return None
        partition = stream.partitions[self._owned.partition]
        return partition.erasures, partition.purged, stream.skips

    def _send_next(self, cutter: BatchCutter, frames: memoryview, max_records: int) -> None:
        if not self._may_send():  # that can change while the frames are loaded
            return
        message = cutter.take(frames, max_records, BATCH_BYTES)
        if cutter.count:
            self._check_continues(cutter.first_offset)
            self._send_records(message, cutter)
        elif (batch := api_pb2.RecordBatch.FromString(message[PREFIX_SIZE:])).skipped:
            self._check_continues(batch.offset + 1)  # a report may end at the last record that was sent
            self._last = batch.offset
            self._skip_to(batch.offset)
        elif batch.offset > max(self._last + 1, 0):
            self._send_gap(batch.offset)

    def _skip_to(self, offset: int) -> None:
        self._responses.advance(self._owned.position, offset)

    def _send_gap(self, next_offset: int) -> None:
        gap = header_of(ConsumeResponse.GAP, self._owned)
        gap.gapFirst = max(self._last + 1, 0)
        gap.gapNext = next_offset
        self._responses.add(gap)
        self._last = next_offset - 1

    def _check_continues(self, offset: int) -> None:
        if offset <= self._last:
            self._rewind(offset)


class _RelayOutlet:
    """The outlet for the records of another server. It declines them if there may have been a removal."""

    def __init__(self, feed: PartitionFeed, followers: FollowerReads) -> None:
        self._feed = feed
        self._followers = followers

    @property
    def room(self) -> int:
        return self._feed.room

    def send_at_once(self, data: bytes) -> bool:
        is_current = self._followers.knows_removals and not self._feed.has_new_removals()
        return is_current and self._feed.send_at_once(data)


def deleted_error(owned: OwnedPartition) -> RpcFailedError:
    return rpc_error(Reason.STREAM_DELETED, f"stream {shown(owned.stream)} was deleted")
