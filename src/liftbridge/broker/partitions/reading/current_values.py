"""Subscriptions that start with LATEST_PER_KEY: the newest message of each key, and then every change.

The key table gives the offsets of the current values, so the time to send them does not depend on how many
older messages the log has. Publishers are not blocked meanwhile, so a key that changes may be missing from
the current values, and arrive as a change instead. A reader holds these offsets as a bitmap, for one window
of the log at a time.

Invariant: the report that the reader has caught up follows all messages that the log had when the last
current value was sent. By then the reader has a value of every key that is not deleted.

Tests: tests/system/server/test_server_keys.py.
"""

from __future__ import annotations

import time
from array import array
from bisect import bisect_left
from collections.abc import AsyncIterator, Collection, Iterable
from dataclasses import replace
from functools import partial

from liftbridge._log import KeyTable, NewestOffsets
from liftbridge.broker.partitions.reading.availability import wait_committed
from liftbridge.broker.partitions.reading.key_reads import check_keyed
from liftbridge.broker.partitions.reading.read_limits import read_limits
from liftbridge.broker.partitions.reading.scans import FilteredScan, scan_of
from liftbridge.broker.partitions.reading.subscriptions import (
    Delivery,
    SubscriptionRange,
    check_running,
    forward,
    read_messages,
)
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.net.poller import run_in_thread
from liftbridge.net.rpc import EncodedGrpcMessages, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.filters import SubscriptionFilter
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE, message_frame
from liftbridge.protocol.reasons import Reason

# One read covers at most this many offsets, so that it scans little between values that are far apart.
_OFFSETS_PER_READ = 2048
# A window takes one pass over the key table, and at most 512 KiB.
_OFFSETS_PER_WINDOW = 1 << 22


def resolve_current(
    partition: PartitionReplica, request: api_pb2.SubscribeRequest, *, report_gaps: bool
) -> SubscriptionRange:
    """Return the range for a request. Raises RpcFailedError."""
    check_keyed(partition.stream)
    has_plain_stop = request.stopPosition in (api_pb2.STOP_ON_CANCEL, api_pb2.STOP_LATEST)
    if request.reverse or request.readISRReplica or request.consumer.groupId or not has_plain_stop:
        raise rpc_error(
            Reason.INVALID_ARGUMENT,
            "LATEST_PER_KEY cannot be combined with reverse, readISRReplica, a consumer group, or a stop "
            "position other than STOP_LATEST",
        )
    _key_table(partition)
    start = max(request.startOffset, 0)
    scan = scan_of(request, partition.settings.log, partition.stream)
    return SubscriptionRange(start, None, reverse=False, due=start if report_gaps else None, scan=scan)


async def current_values(
    partition: PartitionReplica,
    request: api_pb2.SubscribeRequest,
    subscription: SubscriptionRange,
    delivery: Delivery,
) -> AsyncIterator[EncodedGrpcMessages]:
    """Yield the current values, the report that the reader has caught up, and later messages."""

    def changes(start: int, stop: int | None) -> AsyncIterator[EncodedGrpcMessages]:
        due = None if subscription.due is None else start
        return forward(partition, replace(subscription, start=start, stop=stop, due=due), delivery)

    log = partition.log
    end = log.next_offset
    async for frames in _values_below(end, partition, request.keys, subscription, delivery):
        yield frames
    caught_up = log.next_offset
    async for frames in changes(max(end, subscription.start), caught_up - 1):
        yield frames
    skipped = b"" if subscription.scan is None else subscription.scan.report()
    report = api_pb2.Message(offset=caught_up, caughtUp=True).SerializeToString()
    yield EncodedGrpcMessages(skipped + EMPTY_MESSAGE + message_frame(report))
    if request.stopPosition == api_pb2.STOP_ON_CANCEL:
        async for frames in changes(caught_up, None):
            yield frames


async def _values_below(
    end: int,
    partition: PartitionReplica,
    keys: Collection[bytes],
    subscription: SubscriptionRange,
    delivery: Delivery,
) -> AsyncIterator[EncodedGrpcMessages]:
    scan = subscription.scan or FilteredScan(SubscriptionFilter(), reports=False)
    offset = subscription.start
    while offset < end:
        check_running(partition, subscription)
        log = partition.log
        # A reader that continues after an interruption may have a value of a key that was deleted since.
        tombstones = subscription.start > 0 or not (log.options.compact and log.options.tombstones)
        window = await _newest_offsets(_key_table(partition), keys, range(offset, end), tombstones=tombstones)
        # Skip a value in favor of a newer one only after the newer one is committed, so that it cannot be
        # lost.
        await wait_committed(partition, log.next_offset - 1, replica=False)
        check_running(partition, subscription)
        while part := window.part(max(offset, partition.replica_log.start_offset), _OFFSETS_PER_READ):
            subscription.position.task_offset = part[0]
            scan.only.keep_offsets(part)
            messages, offset = await read_messages(partition, part[0], part[-1] + 1, scan, delivery)
            if messages.data:
                partition.replica_log.sent.add(scan.only.passed, len(messages.data), time.monotonic())
                yield messages
            scan.only.keep_offsets(None)
            check_running(partition, subscription)
        offset = window.next_offset


class _ListedOffsets:
    """A few offsets, with the interface of `NewestOffsets`."""

    def __init__(self, offsets: Iterable[int], next_offset: int) -> None:
        self._offsets = memoryview(array("q", sorted(offsets)))
        self.next_offset = next_offset

    def part(self, offset: int, span: int) -> memoryview:
        rest = self._offsets[bisect_left(self._offsets, offset) :]
        return rest[: bisect_left(rest, rest[0] + span)] if rest else rest


async def _newest_offsets(
    table: KeyTable, keys: Collection[bytes], offsets: range, *, tombstones: bool
) -> NewestOffsets | _ListedOffsets:
    """Return the offsets in the first window of a range that are the newest of these keys, or of any key."""
    if keys:
        newest = {table.newest(key, tombstones) for key in keys}
        return _ListedOffsets((offset for offset in newest if offset in offsets), offsets.stop)
    window = offsets[:_OFFSETS_PER_WINDOW]
    find = partial(NewestOffsets, table, window.start, window.stop, tombstones=tombstones)
    return await run_in_thread(find, limiter=read_limits().key_tables)


def _key_table(partition: PartitionReplica) -> KeyTable:
    """Return the key table of a partition. Raises RpcFailedError unless it knows every key."""
    if (table := partition.log.keys) is None or not table.is_complete:
        raise rpc_error(
            Reason.UNAVAILABLE,
            f"the newest messages of {partition} are not known, because its index is being built or its log "
            "is damaged; try again, or see `liftbridge cluster status`",
        )
    return table
