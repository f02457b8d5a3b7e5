"""Resolves the start and stop positions of a subscription to the range of offsets that it delivers."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Protocol

import trio

from liftbridge.broker.partitions.reading.availability import (
    unavailable_error,
    unreadable_error,
    wait_committed,
)
from liftbridge.broker.partitions.reading.scans import scan_of
from liftbridge.broker.partitions.reading.subscriptions import SubscriptionRange
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.log import CorruptBatchError, LogError
from liftbridge.native._replication import may_be_read
from liftbridge.net.rpc import rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.reasons import Reason


async def resolve(
    partition: PartitionReplica, request: api_pb2.SubscribeRequest, *, report_gaps: bool = False
) -> SubscriptionRange:
    """Return the range for a request. Raises RpcFailedError."""
    replica = request.readISRReplica
    group_id = request.consumer.groupId
    scan = scan_of(request, partition.settings.log, partition.stream)
    try:
        start = await _start(partition, request)
        if not may_be_read(partition, replica=replica):
            raise unavailable_error(partition)
        stop = await _stop(partition, request)
    except (OSError, LogError) as error:  # a search for a timestamp reads the log
        if partition.state not in (ReplicaState.LEADING, ReplicaState.FOLLOWING):
            raise unavailable_error(partition) from error
        raise unreadable_error(partition, "to find a timestamp", error) from error
    if request.newestOnly:
        await wait_committed(partition, min(start, partition.replica_log.newest_offset), replica=replica)
    due = None
    if report_gaps:
        due = start
        if request.startPosition == api_pb2.OFFSET:
            due = min(start, max(0, request.startOffset))
    readonly_end = partition.is_final and request.stopPosition == api_pb2.STOP_ON_CANCEL
    if request.reverse:
        return replace(_reversed(partition, start, stop), replica=replica, scan=scan, group_id=group_id)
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
            group_id=group_id,
        )
    if stop is not None and request.forCopy:
        stop = max(stop, partition.log.compacted_end - 1)
    if stop is not None and stop < start:
        raise rpc_error(
            Reason.EMPTY_RANGE, f"the subscription would stop at {stop}, before it starts at {start}"
        )
    return SubscriptionRange(
        start,
        stop,
        reverse=False,
        replica=replica,
        due=due,
        scan=scan,
        for_copy=request.forCopy,
        group_id=group_id,
    )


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
        start = newest
        erased = set(partition.metadata.erasures.offsets)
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
