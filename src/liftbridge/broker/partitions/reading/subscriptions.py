"""Subscriptions: resolves their start and stop positions, and delivers the messages in between.

A subscription moves through a log in large reads. Each read returns a buffer of complete gRPC messages, which
is sent without changes. Only committed messages are delivered. At the end of the log, commits send new
messages directly while the task of the subscription sleeps (`_LiveMessageSender`). `Subscribe` and
`SubscribeBatches` differ only in the `Framing` of these reads.

Retention or a purge may remove messages before a subscriber gets them. The subscription continues at the
oldest message. A client that sends the metadata `liftbridge-gaps` is notified by an empty message, followed
by a message that contains only the offset where the subscription continues.

A subscription with a filter has a `FilteredScan` (`scans.py`). Its reads return only the messages that match,
and bypass the frame cache. At the end of the log, a filter by key or subject waits in `watchers.py`.

The first response of a subscription is an empty message, called the handshake. The request is validated
completely before the handshake is sent.

If another server is the leader before the handshake, the call is forwarded or rejected with
FAILED_PRECONDITION. After the handshake, clients would interpret that code as "paused", so they get
UNAVAILABLE, which makes them resubscribe. They also get it when this server is cut off from its cluster.

Tests: tests/system/server/test_server_subscribe.py.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol

import trio

from liftbridge.broker.forwarding.errors import CutOffError, not_leader
from liftbridge.broker.partitions.reading.decoding import first_offset
from liftbridge.broker.partitions.reading.frame_cache import EncodedMessageCache, Read
from liftbridge.broker.partitions.reading.read_limits import read_soon
from liftbridge.broker.partitions.reading.scans import FilteredScan, scan_of
from liftbridge.broker.partitions.reading.watchers import Watcher, WatcherRegistry
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.core.metadata.deletions import may_have_missed
from liftbridge.log import CorruptBatchError, LogClosedError, LogError
from liftbridge.log.reader import Framing
from liftbridge.net.rpc import (
    EncodedGrpcMessages,
    NonblockingResponseSender,
    RpcFailedError,
    rpc_error,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE, message_frame
from liftbridge.protocol.reader_state import ReaderState
from liftbridge.protocol.reasons import Reason

# An empty message, as a gRPC frame. It tells the client that the subscription is active.
HANDSHAKE = EncodedGrpcMessages(EMPTY_MESSAGE)
READ_BYTES = 262144
# The maximum number of bytes that a commit callback sends to one subscriber. Larger amounts are left to the
# subscription's task, so that commits stay short.
MAX_SERVED_BYTES = 65536
# How long a reader waits for a new leader's followers before it is told why it gets nothing. This must exceed
# 5 s, because Python clients give up on calls that keep failing sooner.
ESTABLISH_TIMEOUT = 6.0

_logger = logging.getLogger("liftbridge.subscriptions")


@dataclass(slots=True)
class DeliveryPosition:
    """The delivery position of a subscription, which both its task and its `_LiveMessageSender` advance."""

    noted: int | None = None
    tail: _LiveMessageSender | Watcher | None = None

    def next_offset(self, start: int) -> int:
        """Return the offset that is sent next."""
        noted = start if self.noted is None else self.noted
        return noted if self.tail is None else max(noted, self.tail.offset)


@dataclass(frozen=True, slots=True)
class SubscriptionRange:
    """The offsets that a subscription delivers.

    Attributes:
        start, stop: the first and the last offset. `stop` is None for an endless subscription.
        is_empty: whether there is nothing to deliver. The subscription then ends after the handshake.
        readonly: whether the subscription ends because the partition is readonly.
        replica: whether a follower may serve it.
        due: the start offset that the client requested if it wants gap reports, and otherwise None.
        scan: the state of the filter, if there is one.
        for_copy: whether it continues past `stop` as far as the log is compacted.
        reader: what the subscriber has read before (`resumption.py`). None in reverse.
        sent: the delivery position, which is shown to operators.
    """

    start: int
    stop: int | None
    reverse: bool
    is_empty: bool = False
    readonly: bool = False
    replica: bool = False
    due: int | None = None
    scan: FilteredScan | None = None
    for_copy: bool = False
    reader: ReaderState | None = None
    sent: DeliveryPosition = field(default_factory=DeliveryPosition, compare=False)


@dataclass(frozen=True, slots=True)
class Delivery:
    """How the messages of a subscription reach its client.

    Attributes:
        outlet: sends newly committed messages directly while the subscription's task sleeps.
        cache: the reads that the subscribers of this server share.
    """

    framing: Framing
    outlet: NonblockingResponseSender
    cache: EncodedMessageCache
    watchers: WatcherRegistry


async def confirm_leader(partition: PartitionReplica, *, established: bool = False) -> None:
    """Make sure that a replica which leads has not been deposed. Raises RpcFailedError if that is unknown.

    The replica may learn of its successor meanwhile, so check its state afterwards. With `established`, also
    wait until its high watermark is as high as that of earlier leaders, or fail if it cannot commit.
    """
    replica_log = partition.replica_log
    if partition.cut_off:
        raise unavailable_error(partition)
    if (
        partition.serves_as_leader
        and not await replica_log.services.confirmer.confirm([replica_log])
        and partition.serves_as_leader
    ):
        text = f"this server cannot confirm that it still leads {partition}; try again"
        raise rpc_error(Reason.UNAVAILABLE, text)
    if established and partition.serves_as_leader and not partition.established:
        if len(partition.metadata.isr) < partition.metadata.required_isr(partition.stream.guarantees):
            raise _not_established_error(partition)
        await wait_established(partition)


async def wait_established(partition: PartitionReplica) -> None:
    """Wait until a new leader knows which messages are committed, or stops leading. Raises RpcFailedError.

    Until then it withholds messages that may have been acked, and after a restart all of them.
    """
    with trio.move_on_after(ESTABLISH_TIMEOUT):
        while partition.serves_as_leader and not partition.established:
            if partition.cut_off:
                raise unavailable_error(partition)
            await partition.waiters.wait()
        return
    raise _not_established_error(partition)


def _not_established_error(partition: PartitionReplica) -> RpcFailedError:
    text = (
        f"the new leader of {partition} cannot tell which messages are committed until enough "
        "replicas are in sync; start the servers that `liftbridge cluster status` names"
    )
    return rpc_error(Reason.UNAVAILABLE, text)


def _withholds(partition: PartitionReplica, offset: int) -> bool:
    """Whether a leader has this offset, but cannot tell yet whether an earlier leader has committed it."""
    return partition.serves_as_leader and not partition.established and offset < partition.log.next_offset


async def resolve(
    partition: PartitionReplica, request: api_pb2.SubscribeRequest, *, report_gaps: bool = False
) -> SubscriptionRange:
    """Return the range for a request. Raises RpcFailedError."""
    replica = request.readISRReplica
    scan = scan_of(request, partition.settings.log, partition.stream)
    try:
        start = await _start(partition, request)
        if not _may_be_read(partition, replica=replica):
            raise unavailable_error(partition)
        stop = await _stop(partition, request)
    except (OSError, LogError) as error:  # a search for a timestamp reads the log
        if partition.state not in (ReplicaState.LEADING, ReplicaState.FOLLOWING):
            raise unavailable_error(partition) from error
        raise _unreadable_error(partition, "to find a timestamp", error) from error
    if request.newestOnly:
        await wait_committed(partition, min(start, partition.replica_log.newest_offset), replica=replica)
    due = None
    if report_gaps:
        due = start
        if request.startPosition == api_pb2.OFFSET:
            due = min(start, max(0, request.startOffset))
    readonly_end = partition.is_final and request.stopPosition == api_pb2.STOP_ON_CANCEL
    if request.reverse:
        return replace(_reversed(partition, start, stop), replica=replica, scan=scan)
    if readonly_end:
        stop = partition.replica_log.newest_offset
        return SubscriptionRange(
            start,
            stop,
            reverse=False,
            is_empty=start > stop,
            readonly=True,
            replica=replica,
            due=due,
            scan=scan,
        )
    if stop is not None and request.forCopy:
        stop = max(stop, partition.log.compacted_end - 1)
    if stop is not None and stop < start:
        raise rpc_error(
            Reason.EMPTY_RANGE, f"the subscription would stop at {stop}, before it starts at {start}"
        )
    return SubscriptionRange(
        start, stop, reverse=False, replica=replica, due=due, scan=scan, for_copy=request.forCopy
    )


async def wait_committed(partition: PartitionReplica, offset: int, *, replica: bool) -> None:
    """Wait until an offset is committed on this replica.

    A client may ask for an offset that is not committed here yet, because its publisher was acked under the
    ack policy LEADER, or by a former leader whose high watermark was further ahead.
    """
    while _may_be_read(partition, replica=replica):
        if partition.replica_log.high_watermark >= offset:
            return
        await (wait_established(partition) if _withholds(partition, offset) else partition.waiters.wait())
    raise unavailable_error(partition)


async def _start(partition: PartitionReplica, request: api_pb2.SubscribeRequest) -> int:
    newest = partition.replica_log.newest_offset
    position = request.startPosition
    if position == api_pb2.NEW_ONLY:
        start = partition.log.next_offset
    elif position == api_pb2.OFFSET:
        start = request.startOffset
    elif position == api_pb2.EARLIEST:
        start = partition.replica_log.oldest_offset
    elif position == api_pb2.LATEST:
        start, erased = newest, set(partition.metadata.erasures.offsets)
        while start in erased:
            start -= 1
    elif position == api_pb2.TIMESTAMP:
        start = await _search(partition, partition.log.reader.offset_at_or_after, request.startTimestamp)
    else:
        raise rpc_error(Reason.INVALID_ARGUMENT, f"unknown start position {position}")
    # Clamp the start offset to the bounds of the log. The exception is an explicit offset that is read from a
    # follower: the follower may be lagging, so the subscription waits for that offset.
    if not (position == api_pb2.OFFSET and request.readISRReplica):
        start = min(start, partition.log.next_offset)
    return max(0, partition.replica_log.start_offset, start)


async def _stop(partition: PartitionReplica, request: api_pb2.SubscribeRequest) -> int | None:
    position = request.stopPosition
    if position == api_pb2.STOP_ON_CANCEL:
        return None
    if position == api_pb2.STOP_OFFSET:
        return None if request.stopOffset == -1 else request.stopOffset
    if position == api_pb2.STOP_LATEST:
        if partition.replica_log.newest_offset == -1:
            raise rpc_error(Reason.STOP_REACHED, "the partition is empty")
        return partition.replica_log.newest_offset
    if position == api_pb2.STOP_TIMESTAMP:
        stop = await _search(partition, partition.log.reader.offset_at_or_before, request.stopTimestamp)
        if stop < partition.replica_log.start_offset:
            raise rpc_error(
                Reason.EMPTY_RANGE, "the stop timestamp is before the first message", Reason.INTERNAL
            )
        return stop
    raise rpc_error(Reason.INVALID_ARGUMENT, f"unknown stop position {position}")


class _TimestampSearch(Protocol):
    """A timestamp search in a log. With `strict`, it raises CorruptBatchError if damage may
    affect the result."""

    def __call__(self, timestamp_ns: int, *, strict: bool = False) -> int: ...


async def _search(partition: PartitionReplica, search: _TimestampSearch, timestamp: int) -> int:
    """Search for a timestamp in a worker thread. Damaged offsets are repaired first if possible."""
    while True:
        try:
            return await trio.to_thread.run_sync(partial(search, timestamp, strict=True))
        except CorruptBatchError as error:  # noqa: PERF203 (retried after a repair)
            if error.first_offset < 0 or not await partition.repaired(error.first_offset, "reader"):
                return await trio.to_thread.run_sync(search, timestamp)


def _reversed(partition: PartitionReplica, start: int, stop: int | None) -> SubscriptionRange:
    start = min(start, partition.replica_log.high_watermark)
    if stop is not None and stop > start:
        raise rpc_error(
            Reason.EMPTY_RANGE,
            f"a reverse subscription would stop at {stop}, before it reaches its start at {start}",
        )
    floor = max(partition.replica_log.oldest_offset, 0 if stop is None else stop)
    return SubscriptionRange(
        start, floor, reverse=True, is_empty=start < floor or partition.replica_log.oldest_offset == -1
    )


async def refuse_paused(partition: PartitionReplica) -> AsyncIterator[EncodedGrpcMessages]:
    """Send the initial empty response, and then fail the subscription because the partition is paused."""
    yield HANDSHAKE
    raise interruption_error(partition)


async def deliver(
    partition: PartitionReplica,
    wanted: SubscriptionRange,
    delivery: Delivery,
    batches: AsyncIterator[EncodedGrpcMessages] | None = None,
) -> AsyncGenerator[EncodedGrpcMessages, None]:
    """Yield the handshake and then the messages of a range. Always end with an RpcFailedError.

    `batches` has the messages, if they are not simply those of the range.
    """
    partition.subscribers += 1
    try:
        yield HANDSHAKE
        if wanted.readonly and wanted.is_empty:
            raise _readonly_end_error()
        if wanted.is_empty:
            raise rpc_error(Reason.STOP_REACHED, "there is nothing to deliver")
        if batches is None:
            batches = (
                _backward(partition, wanted, delivery.framing)
                if wanted.reverse
                else forward(partition, wanted, delivery)
            )
        async for frames in batches:
            yield frames
        if wanted.readonly:
            raise _readonly_end_error()
        raise rpc_error(Reason.STOP_REACHED, "the stop position is reached")
    except RpcFailedError:
        if wanted.scan is not None and (report := wanted.scan.report()):
            yield EncodedGrpcMessages(report)
        raise
    finally:
        partition.subscribers -= 1
        if isinstance(wanted.sent.tail, Watcher):
            wanted.sent.tail.close()


async def forward(
    partition: PartitionReplica,
    wanted: SubscriptionRange,
    delivery: Delivery,
) -> AsyncIterator[EncodedGrpcMessages]:
    """Yield the messages of a range in ascending order, and wait for those that are not committed yet."""
    offset = wanted.start if wanted.due is None else wanted.due
    scan = wanted.scan
    tail = wanted.sent.tail = _tail_of(partition, wanted, delivery)
    while True:
        wanted.sent.noted = offset
        if scan is not None and scan.deadline <= trio.current_time():
            yield EncodedGrpcMessages(scan.report())
        if wanted.for_copy and wanted.stop is not None and partition.replica_log.is_open:
            wanted = replace(wanted, stop=max(wanted.stop, partition.log.compacted_end - 1))
        if wanted.stop is not None and offset > wanted.stop:
            return
        check_running(partition, wanted)
        log, begin = partition.log, _begin(partition)
        if offset < begin:
            offset = begin if wanted.stop is None else min(begin, wanted.stop + 1)
            if wanted.due is not None:
                yield _gap(offset, scan)
            continue
        limit = partition.replica_log.high_watermark + 1
        if wanted.stop is not None:
            limit = min(limit, wanted.stop + 1)
        if offset >= limit:
            if partition.is_final and offset > partition.replica_log.written_offset:
                raise _readonly_end_error()
            if _withholds(partition, offset):
                await wait_established(partition)
            elif scan is not None and not isinstance(tail, Watcher):
                offset = await _wait_filtered(partition, scan, tail, offset)
            elif tail is None:
                await partition.waiters.wait()
            else:
                offset = await tail.follow(offset)
            continue
        first = offset
        read = partial(read_batch, partition, offset, limit, scan, reverse=False, framing=delivery.framing)
        if scan is None and _shareable(partition, offset):
            content = partition.replica_log.log_version, delivery.framing
            data, next_offset = await delivery.cache.read(content, offset, limit, read)
        else:
            data, next_offset = await read()
        check_deletions(partition, wanted.reader, offset)
        if wanted.due is not None and offset < log.start_offset:
            # The log start moved during the read. Report a gap, but only up to the first message read.
            begin = min(log.start_offset, _first_read(data, next_offset, scan))
            if begin > offset:
                yield _gap(begin, scan)
                first = begin
        offset = next_offset
        if scan is not None:
            scan.note(first, offset, len(data), partition.replica_log.sent)
        elif data:
            partition.replica_log.sent.add(offset - first, len(data), time.monotonic())
        if data:
            yield EncodedGrpcMessages(data)


def _tail_of(
    partition: PartitionReplica, wanted: SubscriptionRange, delivery: Delivery
) -> _LiveMessageSender | Watcher | None:
    """Return what follows the end of the log while the task sleeps. `deliver` closes a watcher."""
    if wanted.stop is not None:
        return None
    scan, sender = wanted.scan, _LiveMessageSender(partition, wanted, delivery)
    if scan is not None and scan.is_indexable:
        return delivery.watchers.watch(partition, scan, sender, delivery.outlet)
    return None if scan is not None and scan.slow else sender


async def _wait_filtered(
    partition: PartitionReplica, scan: FilteredScan, tail: _LiveMessageSender | None, offset: int
) -> int:
    """Wait at the end of a partition, at most until a report is due. Returns the offset to continue at."""
    with trio.move_on_at(scan.deadline):
        await (partition.waiters.wait() if tail is None else tail.follow(offset))
    return offset if tail is None else tail.offset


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


class _LiveMessageSender:
    """The sender for a subscription that has caught up. It sends on each commit while the task sleeps.

    Attributes:
        offset: the next offset to read.
    """

    __slots__ = ("_delivery", "_partition", "_replica", "_scan", "offset")

    def __init__(self, partition: PartitionReplica, wanted: SubscriptionRange, delivery: Delivery) -> None:
        self._partition = partition
        self._replica = wanted.replica
        self._scan = wanted.scan
        self._delivery = delivery
        self.offset = 0

    async def follow(self, offset: int) -> int:
        """Send messages from `offset` on each commit until the task is woken. Return the next offset."""
        self.offset = offset
        await self._partition.waiters.wait(self.serve)
        return self.offset

    def serve(self) -> bool:
        """Send the committed messages, or return False to leave that to the task."""
        partition, offset = self._partition, self.offset
        limit = partition.replica_log.high_watermark + 1
        # In these cases the subscription ends, and its task has to send the reason.
        if not _may_be_read(partition, replica=self._replica) or partition.is_final:
            return False
        if offset < _begin(partition):
            return False  # messages were removed, and the task reports the gap
        if offset >= limit:
            return True
        most = min(self._delivery.outlet.room, MAX_SERVED_BYTES)
        if most <= 0:
            return False
        try:
            read = partial(
                partition.log.reader.read_frames,
                offset,
                limit,
                self._delivery.framing,
                most,
                nowait=True,
            )
            if self._scan is not None:
                return self._serve_filtered(self._scan, read, limit)
            if _shareable(partition, offset):
                content = partition.replica_log.log_version, self._delivery.framing
                data, next_offset = self._delivery.cache.read_at_once(content, offset, limit, read)
            else:
                data, next_offset = read()
        except (OSError, LogError):  # the subscription's task repeats the read and handles the error
            return False
        if data:
            if not self._delivery.outlet.send_at_once(data):
                return False
            partition.replica_log.sent.add(next_offset - offset, len(data), time.monotonic())
        self.offset = next_offset
        return next_offset >= limit

    def _serve_filtered(self, scan: FilteredScan, read: Callable[..., Read], limit: int) -> bool:
        scan.only.reset()
        data, next_offset = read(only=scan.only)
        if data and not self._delivery.outlet.send_at_once(data):
            return False
        deadline = scan.deadline
        scan.note(self.offset, next_offset, len(data), self._partition.replica_log.sent)
        self.offset = next_offset
        # Unless it is a watcher, the task has a timer for reports, and must be woken to reset it.
        return next_offset >= limit and (scan.is_indexable or scan.deadline == deadline)


def _shareable(partition: PartitionReplica, offset: int) -> bool:
    """Whether other subscribers may need the same frames. Messages that expire are not shared, because the
    cache could keep them for too long."""
    replica_log = partition.replica_log
    return partition.subscribers > 1 and offset >= replica_log.start_offset and not replica_log.log.may_expire


async def _backward(
    partition: PartitionReplica, wanted: SubscriptionRange, framing: Framing
) -> AsyncIterator[EncodedGrpcMessages]:
    offset, scan = wanted.start, wanted.scan
    floor = wanted.stop
    assert floor is not None, "a reverse range always has an end"
    # Retention or a purge may advance the log start during the loop. The subscription then ends there.
    while offset >= (floor := max(floor, partition.replica_log.start_offset)):
        check_running(partition, wanted)
        last = wanted.sent.noted = offset
        data, offset = await read_batch(partition, offset, floor, scan, reverse=True, framing=framing)
        if scan is not None and scan.newest_only and data:
            if not scan.only.deleted:
                partition.replica_log.sent.add(1, len(data), time.monotonic())
                yield EncodedGrpcMessages(data)
            scan.report()  # discard the pending position report, which is older than this message
            return
        if scan is not None:
            scan.note(last, max(offset, floor - 1), len(data), partition.replica_log.sent)
            if scan.deadline <= trio.current_time():
                data += scan.report()
        elif data:
            partition.replica_log.sent.add(last - offset, len(data), time.monotonic())
        if data:
            yield EncodedGrpcMessages(data)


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
                raise _unreadable_error(partition, f"at offset {offset}", error) from error
        except (OSError, LogError) as error:
            raise _unreadable_error(partition, f"at offset {offset}", error) from error


def _unreadable_error(partition: PartitionReplica, where: str, error: Exception) -> RpcFailedError:
    """Return the status for a failed read."""
    if partition.state not in (ReplicaState.LEADING, ReplicaState.FOLLOWING):
        return interruption_error(partition)
    if isinstance(error, LogClosedError):  # the server is stopping
        return rpc_error(Reason.UNAVAILABLE, f"partition {partition} is closing; try again")
    _logger.error("%s: reading %s failed: %s", partition, where, error)
    if isinstance(error, CorruptBatchError):
        failure = rpc_error(Reason.DATA_LOSS, f"the log is damaged {where}: {error}")
        if error.first_offset >= 0:
            failure.status.damaged_offsets = error.first_offset, error.next_offset - 1
        return failure
    return rpc_error(Reason.INTERNAL, f"reading {where} failed: {error}")


def _readonly_end_error() -> RpcFailedError:
    return rpc_error(Reason.END_OF_READONLY, "End of readonly partition")


def check_running(partition: PartitionReplica, wanted: SubscriptionRange) -> None:
    """Raise the status that ends a running subscription if the partition may not be read here any more."""
    if not _may_be_read(partition, replica=wanted.replica):
        raise interruption_error(partition)
    if wanted.reader is not None and wanted.reader.unclean_epoch != partition.metadata.unclean_epoch:
        raise rpc_error(Reason.UNAVAILABLE, f"{partition} has had an unclean election; subscribe again")
    check_deletions(partition, wanted.reader, wanted.sent.next_offset(wanted.start))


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


def _may_be_read(partition: PartitionReplica, *, replica: bool) -> bool:
    return not partition.cut_off and (partition.readable if replica else partition.serves_as_leader)


def unavailable_error(partition: PartitionReplica) -> RpcFailedError:
    """Return the status that explains to a client why this server cannot serve the partition."""
    name = f"partition {partition.metadata.id} of stream {partition.stream.name!r}"
    if partition.state is ReplicaState.DELETED:
        return rpc_error(Reason.STREAM_DELETED, f"stream {partition.stream.name!r} was deleted")
    if partition.cut_off:
        return CutOffError(partition.metadata.leader, f"{name} {partition.cut_off}")
    leader = partition.metadata.leader
    if partition.state in (ReplicaState.FOLLOWING, ReplicaState.MOVED) or (
        partition.state in (ReplicaState.OFFLINE, ReplicaState.OPENING) and leader in partition.successors
    ):
        return led_elsewhere_error(leader, name)
    if partition.state is ReplicaState.PAUSED:
        return rpc_error(Reason.PARTITION_PAUSED, f"{name} is paused")
    if partition.state is ReplicaState.OFFLINE:
        return rpc_error(Reason.INTERNAL, f"{name} is offline: {partition.offline_reason}")
    return rpc_error(Reason.UNAVAILABLE, f"{name} is {partition.state.value}; try again")


def interruption_error(partition: PartitionReplica) -> RpcFailedError:
    """Return the status that ends a running subscription. It is UNAVAILABLE if the client should resubscribe
    on another server."""
    if not partition.cut_off and (
        partition.state in (ReplicaState.FOLLOWING, ReplicaState.MOVED)
        or (partition.state in (ReplicaState.OFFLINE, ReplicaState.OPENING) and partition.successors)
    ):
        name = f"partition {partition.metadata.id} of stream {partition.stream.name!r}"
        return rpc_error(Reason.UNAVAILABLE, f"{name} has another leader now; subscribe again")
    return unavailable_error(partition)


def led_elsewhere_error(leader: str, name: str) -> RpcFailedError:
    """Return the status for a partition that another broker leads."""
    who = f"{leader!r} leads" if leader else "nobody leads"
    return not_leader(leader, f"{who} {name}")
