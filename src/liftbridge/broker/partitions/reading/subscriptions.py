"""Delivers the messages of a subscription, whose range `positions.py` has resolved.

A subscription moves through a log in large reads. Each read returns a buffer of complete gRPC messages, which
is sent without changes. Only committed messages are delivered. At the end of the log, commits send new
messages directly while the task of the subscription sleeps (`live.py`). `Subscribe` and `SubscribeBatches`
differ only in the `Framing` of these reads.

Retention or a purge may remove messages before a subscriber gets them. The subscription continues at the
oldest message. A client that sends the metadata `liftbridge-gaps` is notified by an empty message, followed
by a message that contains only the offset where the subscription continues.

A subscription with a filter has a `FilteredScan` (`scans.py`). Its reads return only the messages that match,
and bypass the frame cache.

The reads of a consumer group end before each message that was skipped for it (`core/metadata/skips.py`), and
continue after it.

The first response of a subscription is an empty message, called the handshake. The request is validated
completely before the handshake is sent.

If another server is the leader before the handshake, the call is forwarded or rejected with
FAILED_PRECONDITION. After the handshake, clients would interpret that code as "paused", so they get
UNAVAILABLE, which makes them resubscribe. They also get it when this server is cut off from its cluster.

Tests: tests/system/server/test_server_subscribe.py.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial

import trio

from liftbridge.broker.partitions.reading.availability import (
    interruption_error,
    serves_member,
    unreadable_error,
    wait_established,
    withholds,
)
from liftbridge.broker.partitions.reading.decoding import first_offset
from liftbridge.broker.partitions.reading.erasure_guard import ErasureGuard
from liftbridge.broker.partitions.reading.frame_cache import EncodedMessageCache, Read
from liftbridge.broker.partitions.reading.live import LiveReader
from liftbridge.broker.partitions.reading.read_limits import read_soon
from liftbridge.broker.partitions.reading.scans import FilteredScan
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.core.metadata.deletions import may_have_missed
from liftbridge.core.metadata.skips import skipped_offsets
from liftbridge.log import CorruptBatchError, LogError
from liftbridge.log.reader import Framing
from liftbridge.native._replication import DeferredReaders, may_be_read
from liftbridge.net.rpc import EncodedGrpcMessages, NonblockingResponseSender, RpcFailedError, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE, message_frame
from liftbridge.protocol.reader_state import ReaderState
from liftbridge.protocol.reasons import Reason

READ_BYTES = 262144
# How long a member waits for a follower's read or repair before it turns to the leader.
FOLLOWER_TIMEOUT = 1.0


@dataclass(slots=True)
class DeliveryPosition:
    """The delivery position of a subscription.

    `task_offset` is how far its task has come. While the task sleeps, `live` sends new messages and advances
    its own offset. `on_gap` is called with the start and end of removed offsets that delivery jumps over.
    """

    task_offset: int | None = None
    live: LiveReader | None = None
    on_gap: Callable[[int, int], None] = lambda first, end: None

    def next_offset(self, start: int) -> int:
        """Return the offset that is sent next."""
        task_offset = start if self.task_offset is None else self.task_offset
        return task_offset if self.live is None else max(task_offset, self.live.offset)


@dataclass(frozen=True, slots=True)
class SubscriptionRange:
    """The offsets that a subscription delivers.

    Attributes:
        start, stop: the first and the last offset. `stop` is None for an endless subscription.
        is_empty: whether there is nothing to deliver. The subscription then ends after the handshake.
        readonly: whether the subscription ends because the partition is readonly.
        replica: whether a follower may serve it.
        followed_epoch: the leader epoch, if a follower serves it to a member in place of the leader.
        due: the start offset that the client requested if it wants gap reports, and otherwise None.
        scan: the state of the filter, if there is one.
        for_copy: whether it continues past `stop` as far as the log is compacted.
        reader: what the subscriber has read before (`resumption.py`). None in reverse.
        group_id: the consumer group whose skipped messages it omits, or empty.
        position: how far the delivery has come, which is shown to operators.
    """

    start: int
    stop: int | None
    reverse: bool
    is_empty: bool = False
    readonly: bool = False
    replica: bool = False
    followed_epoch: int | None = None
    due: int | None = None
    scan: FilteredScan | None = None
    for_copy: bool = False
    reader: ReaderState | None = None
    group_id: str = ""
    position: DeliveryPosition = field(default_factory=DeliveryPosition, compare=False)


@dataclass(frozen=True, slots=True)
class Delivery:
    """How the messages of a subscription reach its client.

    Attributes:
        outlet: sends newly committed messages directly while the subscription's task sleeps.
        cache: the reads that the subscribers of this server share.
        tasks: for the timers of reports.
        erasures: confirms that this server has missed no erasure, purge or skip.
        deferred: where the reader of a group member waits for a moment if its window is full.
    """

    framing: Framing
    outlet: NonblockingResponseSender
    cache: EncodedMessageCache
    tasks: trio.Nursery
    erasures: ErasureGuard
    deferred: DeferredReaders | None = None


async def refuse_paused(partition: PartitionReplica) -> AsyncIterator[EncodedGrpcMessages]:
    """Send the initial empty response, and then fail the subscription because the partition is paused."""
    yield EncodedGrpcMessages(EMPTY_MESSAGE)
    raise interruption_error(partition)


async def deliver(
    partition: PartitionReplica,
    subscription: SubscriptionRange,
    delivery: Delivery,
    batches: AsyncIterator[EncodedGrpcMessages] | None = None,
) -> AsyncGenerator[EncodedGrpcMessages, None]:
    """Yield the handshake and then the messages of a range. Always end with an RpcFailedError.

    If `batches` is given, it supplies the messages instead.
    """
    partition.subscribers += 1
    try:
        yield EncodedGrpcMessages(EMPTY_MESSAGE)
        if subscription.readonly and subscription.is_empty:
            raise _readonly_end_error()
        if subscription.is_empty:
            raise rpc_error(Reason.STOP_REACHED, "there is nothing to deliver")
        if batches is None:
            batches = (
                _backward(partition, subscription, delivery)
                if subscription.reverse
                else forward(partition, subscription, delivery)
            )
        async for frames in batches:
            yield frames
        if subscription.readonly:
            raise _readonly_end_error()
        raise rpc_error(Reason.STOP_REACHED, "the stop position is reached")
    except RpcFailedError:
        if subscription.scan is not None and (report := subscription.scan.report()):
            yield EncodedGrpcMessages(report)
        raise
    finally:
        partition.subscribers -= 1
        if subscription.position.live is not None:
            subscription.position.live.close()


async def forward(
    partition: PartitionReplica,
    subscription: SubscriptionRange,
    delivery: Delivery,
) -> AsyncIterator[EncodedGrpcMessages]:
    """Yield the messages of a range in ascending order, and wait for those that are not committed yet."""
    offset = subscription.start if subscription.due is None else subscription.due
    scan = subscription.scan
    live = subscription.position.live = subscription.position.live or LiveReader(
        partition,
        delivery.tasks,
        delivery.outlet,
        delivery.framing,
        scan,
        replica=subscription.replica,
        deferred=delivery.deferred,
    )
    # A timeout costs several percent of a replay, so only the reads that need one have it.
    read = read_messages if subscription.followed_epoch is None else _read_on_follower
    while True:
        subscription.position.task_offset = offset
        if scan is not None and scan.deadline <= trio.current_time():
            yield EncodedGrpcMessages(scan.report())
        if subscription.for_copy and subscription.stop is not None and partition.replica_log.is_open:
            subscription = replace(subscription, stop=max(subscription.stop, partition.log.compacted_end - 1))
        if subscription.stop is not None and offset > subscription.stop:
            return
        check_running(partition, subscription)
        log = partition.log
        begin = _begin(partition)
        if offset < begin:
            subscription.position.on_gap(offset, begin)
            offset = begin if subscription.stop is None else min(begin, subscription.stop + 1)
            if subscription.due is not None:
                yield _gap(offset, scan)
            continue
        skip = _next_skip(partition, subscription, offset)
        end = skip
        if subscription.stop is not None and (skip is None or skip > subscription.stop):
            end = subscription.stop + 1
        limit = partition.replica_log.high_watermark + 1
        if offset >= limit:
            if partition.is_final and offset > partition.replica_log.written_offset:
                raise _readonly_end_error()
            if withholds(partition, offset):
                await wait_established(partition)
            else:
                offset = await live.follow(offset, end)
            continue
        if skip == offset:
            offset += 1
            continue
        first = offset
        limit = limit if end is None else min(limit, end)
        messages, offset = await read(partition, first, limit, scan, delivery)
        if offset == first:
            continue
        offset = offset if skip is None else min(offset, skip)
        check_deletions(partition, subscription.reader, first)
        _check_follower(partition, subscription, first)
        if subscription.due is not None and first < log.start_offset:
            # The log start moved during the read. Report a gap, but only up to the first message read.
            begin = min(log.start_offset, _first_read(bytes(messages.data), offset, scan))
            if begin > first:
                subscription.position.on_gap(first, begin)
                yield _gap(begin, scan)
                first = begin
        if scan is not None:
            scan.record_read(first, offset, len(messages.data), partition.replica_log.sent)
        elif messages.data:
            partition.replica_log.sent.add(offset - first, len(messages.data), time.monotonic())
        if messages.data:
            yield messages


async def _read_on_follower(
    partition: PartitionReplica, offset: int, limit: int, scan: FilteredScan | None, delivery: Delivery
) -> tuple[EncodedGrpcMessages, int]:
    """Call `read_messages` for a member, which can turn to the leader if that takes too long."""
    with trio.move_on_after(FOLLOWER_TIMEOUT) as wait:
        response = await read_messages(partition, offset, limit, scan, delivery)
    if wait.cancel_called:
        raise rpc_error(Reason.UNAVAILABLE, f"{partition} is slow or damaged on this follower")
    return response


def _next_skip(partition: PartitionReplica, subscription: SubscriptionRange, offset: int) -> int | None:
    """Return the first offset that the subscription must omit, from `offset` on in its direction."""
    if not (subscription.group_id and partition.stream.skips):
        return None
    skips = skipped_offsets(partition.stream, subscription.group_id, partition.metadata.id)
    if subscription.reverse:
        return max((skip for skip in skips if skip <= offset), default=None)
    return min((skip for skip in skips if skip >= offset), default=None)


def _begin(partition: PartitionReplica) -> int:
    """Return the first offset that may be delivered. The log may still contain purged messages before it."""
    return max(partition.log.start_offset, partition.metadata.purged)


def _gap(next_offset: int, scan: FilteredScan | None) -> EncodedGrpcMessages:
    """Return the frames that report a gap from the client's position up to offset `next_offset`."""
    gap = EMPTY_MESSAGE + message_frame(api_pb2.Message(offset=next_offset).SerializeToString())
    return EncodedGrpcMessages(gap if scan is None else scan.report() + gap)


def _first_read(frames: bytes, next_offset: int, scan: FilteredScan | None) -> int:
    """Return the offset of the first message that a log read scanned, even if the filter skipped it. If there
    was none, return `next_offset`, the offset of the next read."""
    if scan is not None and scan.only.first >= 0:
        return scan.only.first
    return first_offset(frames) if frames else next_offset


def _shareable(partition: PartitionReplica, offset: int) -> bool:
    """Whether other subscribers may need the same frames. Messages that expire are not shared, because the
    cache could keep them for too long."""
    replica_log = partition.replica_log
    return partition.subscribers > 1 and offset >= replica_log.start_offset and not replica_log.log.may_expire


async def _backward(
    partition: PartitionReplica, subscription: SubscriptionRange, delivery: Delivery
) -> AsyncIterator[EncodedGrpcMessages]:
    offset = subscription.start
    scan = subscription.scan
    floor = subscription.stop
    assert floor is not None, "a reverse range always has an end"
    # Retention or a purge may advance the log start during the loop. The subscription then ends there.
    while offset >= (floor := max(floor, partition.replica_log.start_offset)):
        check_running(partition, subscription)
        skip = _next_skip(partition, subscription, offset)
        if skip == offset:
            offset -= 1
            continue
        bound = floor if skip is None else max(floor, skip + 1)
        last = subscription.position.task_offset = offset
        messages, offset = await read_messages(partition, offset, bound, scan, delivery, reverse=True)
        offset = max(offset, bound - 1)  # a read that reaches its bound may return any offset beyond it
        size = len(messages.data)
        if scan is not None and scan.newest_only and size:
            if not scan.only.deleted:
                partition.replica_log.sent.add(1, size, time.monotonic())
                yield messages
            scan.report()  # discard the pending position report, which is older than this message
            return
        if scan is not None:
            scan.record_read(last, offset, size, partition.replica_log.sent)
        elif size:
            partition.replica_log.sent.add(last - offset, size, time.monotonic())
        if size:
            yield messages
        if scan is not None and scan.deadline <= trio.current_time():
            yield EncodedGrpcMessages(scan.report())


async def read_messages(
    partition: PartitionReplica,
    offset: int,
    bound: int,
    scan: FilteredScan | None,
    delivery: Delivery,
    *,
    reverse: bool = False,
) -> tuple[EncodedGrpcMessages, int]:
    """Return the next response of a subscription, and the offset at which to continue.

    If a removal overtakes the read, the response is empty and the offset unchanged.

    The filter must not change until the response is sent, because it may have to be read again.
    """
    framing = delivery.framing
    read = partial(read_batch, partition, offset, bound, scan, reverse=reverse, framing=framing)
    removals = _removals(partition)
    if scan is None and not reverse and _shareable(partition, offset):
        content = partition.replica_log.log_version, framing
        data, next_offset = await delivery.cache.read(content, offset, bound, read)
    else:
        data, next_offset = await read()
    await delivery.erasures.confirm(partition)
    if removals != _removals(partition):
        return EncodedGrpcMessages(b""), offset
    start = offset if scan is None else scan.search.read_from
    end = max(bound, next_offset + 1) if reverse else min(bound, next_offset)

    def read_same_offsets(*, nowait: bool = False) -> Read:
        reader = partition.log.reader
        read_frames = reader.read_frames_reverse if reverse else reader.read_frames
        # The size is generous, so that the read ends at the same offset as the first one.
        return read_frames(start, end, framing, 2 * READ_BYTES, nowait, None if scan is None else scan.only)

    return EncodedGrpcMessages(data, partial(reread, read_same_offsets, scan)), next_offset


def _removals(partition: PartitionReplica) -> object:
    """Return a value that changes with each erasure, purge and skip."""
    return partition.metadata.erasures, partition.metadata.purged, partition.stream.skips


async def reread(read: Callable[..., Read], scan: FilteredScan | None = None) -> bytes:
    """Repeat the read of a dropped response. If that fails, return no bytes, so that the client calls again.

    It does not wait for a repair, because the other calls of the connection may be waiting for their turn.
    """
    try:
        frames, _ = await (read_soon(read) if scan is None else scan.read(read, offsets=0))
    except (OSError, LogError):
        return b""
    return frames


async def read_batch(
    partition: PartitionReplica,
    offset: int,
    bound: int,
    scan: FilteredScan | None,
    *,
    reverse: bool,
    framing: Framing | None = None,
) -> Read:
    """Read one batch with `read_log`, by default as `Message`s."""
    if framing is None:
        framing = partition.prefix

    def read(*, nowait: bool = False) -> Read:
        reader = partition.log.reader
        if scan is not None:
            arguments = reader, offset, bound, framing, READ_BYTES
            return scan.search.read(*arguments, reverse=reverse, nowait=nowait)
        frames = reader.read_frames_reverse if reverse else reader.read_frames
        return frames(offset, bound, framing, READ_BYTES, nowait=nowait)

    run = partial(read_soon, read) if scan is None else partial(scan.read, read, abs(bound - offset))
    return await read_log(partition, offset, run)


async def read_log(partition: PartitionReplica, offset: int, read: Callable[[], Awaitable[Read]]) -> Read:
    """Run a read at an offset. If it meets damage, wait for the repair and retry. Raises RpcFailedError."""
    while True:
        try:
            return await read()
        except CorruptBatchError as error:  # noqa: PERF203 (retried after a repair)
            damaged = offset if error.first_offset < 0 else error.first_offset
            if not await partition.repaired(damaged, "reader"):
                raise unreadable_error(partition, f"at offset {damaged}", error) from error
        except (OSError, LogError) as error:
            raise unreadable_error(partition, f"at offset {offset}", error) from error


def _readonly_end_error() -> RpcFailedError:
    return rpc_error(Reason.END_OF_READONLY, "End of readonly partition")


def check_running(partition: PartitionReplica, subscription: SubscriptionRange) -> None:
    """Raise the status that ends a running subscription if the partition may not be read here any more."""
    if not may_be_read(partition, replica=subscription.replica):
        raise interruption_error(partition)
    if (
        subscription.reader is not None
        and subscription.reader.unclean_epoch != partition.metadata.unclean_epoch
    ):
        raise rpc_error(Reason.UNAVAILABLE, f"{partition} has had an unclean election; subscribe again")
    next_offset = subscription.position.next_offset(subscription.start)
    _check_follower(partition, subscription, next_offset)
    check_deletions(partition, subscription.reader, next_offset)


def _check_follower(partition: PartitionReplica, subscription: SubscriptionRange, next_offset: int) -> None:
    """Raise UNAVAILABLE if a member that reads from this follower has to continue at the leader."""
    epoch = subscription.followed_epoch
    if epoch is not None and not (
        epoch == partition.metadata.leader_epoch and serves_member(partition, next_offset)
    ):
        raise rpc_error(Reason.UNAVAILABLE, f"{partition} has to be read from its leader now")


def check_deletions(partition: PartitionReplica, reader: ReaderState | None, next_offset: int) -> None:
    """Raise DELETIONS_MISSED if a subscriber may have a value whose deletion it can no longer get."""
    if reader is not None and may_have_missed(
        partition.metadata.deletions, next_offset, reader.clean_at_start
    ):
        raise rpc_error(
            Reason.DELETIONS_MISSED,
            f"this subscriber is at offset {next_offset} of {partition}, and compaction has removed later "
            "deletions; discard the values that it has, and read the stream again. "
            "streams.compact.tombstone.retention limits how far a subscriber may fall behind",
        )
