"""Describes what a partition has stored, for `DescribeStreams`.

Tests: tests/system/server/test_server_stream_changes.py.
"""

from __future__ import annotations

import time

import trio

from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.reading.inventory import inventory_of_leader
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.log import LogError
from liftbridge.proto import api_pb2, cluster_pb2
from liftbridge.protocol.coverage import Cause, Period, find_uncovered

UNKNOWN = -1


async def add_partition(
    entry: cluster_pb2.StreamDescription, partition: PartitionReplica, *, reads: bool, is_erasing: bool
) -> None:
    """Add a locally led partition to the description of its stream.

    Unless `reads` is true, the log is not read, and the time of the oldest message is reported as unknown.
    `is_erasing` is whether its files may still contain erased messages.
    """
    replica_log = partition.replica_log
    first, next_offset = replica_log.bounds or (UNKNOWN, UNKNOWN)
    count = replica_log.message_count
    oldest, newest = await _times(replica_log, first, next_offset, reads=reads)
    entry.partitions.append(partition.metadata.id)
    entry.first.append(first)
    entry.next.append(next_offset)
    entry.high_watermark.append(replica_log.high_watermark)
    entry.received.append(replica_log.received.latest)
    entry.bytes.append(replica_log.log.size_bytes if replica_log.is_open else UNKNOWN)
    entry.oldest_time.append(oldest)
    entry.newest_time.append(newest)
    entry.messages.append(UNKNOWN if count is None else count.messages)
    entry.messages_exact.append(count is not None and count.is_exact and not is_erasing)
    entry.erasures.append(partition.metadata.erasures.count)
    if partition.stream.mirror is not None:
        progress = None if partition.leader_role is None else partition.leader_role.mirror
        lag = None if progress is None else progress.lag(replica_log.high_watermark)
        entry.mirror_lag.append(UNKNOWN if lag is None else lag)
        entry.mirror_time.append(UNKNOWN if progress is None else progress.complete_ns)
        followed = partition.stream.mirror.followed
        state_ns = max(progress.state_ns if progress else 0, followed.state_ns if followed else 0)
        entry.mirror_state_time.append(state_ns if partition.metadata.id == 0 else UNKNOWN)
    now = time.monotonic()
    for meter, messages, size in (
        (replica_log.stored, entry.messages_in, entry.bytes_in),
        (replica_log.sent, entry.messages_out, entry.bytes_out),
    ):
        rates = meter.rates(now)
        messages.append(rates[0])
        size.append(rates[1])


def add_follower(response: cluster_pb2.DescribeStreamsResponse, partition: PartitionReplica) -> None:
    """Add the rates at which a follower sends messages to readers, if it does."""
    messages, size = partition.replica_log.sent.rates(time.monotonic())
    if messages:
        response.followed.add(
            stream_id=str(partition.stream.stream_id),
            partitions=[partition.metadata.id],
            messages_out=[messages],
            bytes_out=[size],
        )


def merge_followers(response: cluster_pb2.DescribeStreamsResponse) -> None:
    """Move the rates of followers to the entries of their leaders."""
    if not response.followed:
        return
    rows = {
        (entry.stream_id, partition): (entry, row)
        for entry in response.streams
        for row, partition in enumerate(entry.partitions[: len(entry.messages_out)])
    }
    for follower in response.followed:
        if (key := (follower.stream_id, follower.partitions[0])) in rows:
            entry, row = rows[key]
            entry.messages_out[row] += follower.messages_out[0]
            entry.bytes_out[row] += follower.bytes_out[0]
    response.ClearField("followed")


async def _times(replica_log: ReplicaLog, first: int, next_offset: int, *, reads: bool) -> tuple[int, int]:
    """Return when the oldest and the newest message were stored: 0 without messages, `UNKNOWN` if unknown."""
    if not replica_log.is_open:
        return UNKNOWN, UNKNOWN
    if first == next_offset:
        return 0, 0
    newest = replica_log.log.last_timestamp
    if not reads:
        return UNKNOWN, newest
    oldest = await _oldest_message(replica_log, first, next_offset)
    return UNKNOWN if oldest is None else oldest.timestamp, newest


async def removed_until(partition: PartitionReplica) -> int:
    """Return the time up to which messages may have been removed from the beginning of a log, or 0.

    This is `removedUntil` of api.proto, for programs that use plain stubs. Our clients fetch the inventory.
    """
    if not partition.replica_log.is_open:
        return 0
    try:
        inventory = await inventory_of_leader(partition)
    except (OSError, LogError):
        return time.time_ns()  # the read error is reported separately, as a problem of the partition
    uncovered = find_uncovered(inventory, Period(since=0))
    return next((each.until for each in uncovered if each.cause == Cause.REMOVED.label), 0)


async def _oldest_message(replica_log: ReplicaLog, first: int, next_offset: int) -> api_pb2.Message | None:
    try:
        frames, _ = await trio.to_thread.run_sync(
            replica_log.log.reader.read_frames, first, next_offset, b"", 1
        )
    except (OSError, LogError):
        return None  # the read error is reported separately, as a problem of the partition
    return next(iter(messages_in(frames)), None)
