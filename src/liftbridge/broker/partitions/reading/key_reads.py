"""Reads the messages of one key in a keyed partition: for `FetchKey`, and before a purge.

Invariants:
- A read returns only committed messages, and none that is older than a message of the same key that the log
  had when the read began. It therefore waits until the key's newest message is committed.
- The messages of an append are in one batch, so they are committed together.
- Each record links to the previous one of its key. A response reports a key's history as truncated only if a
  link points to a removed message. It reports the history as complete only if retention, purges and
  compaction cannot have removed any of it.

Tests: tests/system/server/test_server_keys.py.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

from liftbridge._log import UNKNOWN_OFFSET, RecordFilter
from liftbridge.broker.partitions.reading.availability import (
    confirm_leader,
    unavailable_error,
    wait_committed,
)
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.reading.frame_cache import Read
from liftbridge.broker.partitions.reading.read_limits import read_soon
from liftbridge.broker.partitions.reading.subscriptions import read_log, reread
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.log import Log
from liftbridge.log.search import FilteredLogReader
from liftbridge.net.rpc import EncodedGrpcMessages, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_frame
from liftbridge.protocol.keys import MAX_KEY_BYTES
from liftbridge.protocol.reasons import Reason

PAGE_BYTES = 1 << 20
# How many reads of the log a page may take in the event loop, and in a worker thread.
_LOOP_READS = 64
_THREAD_READS = 1024


def check_keyed(stream: StreamRecord) -> None:
    """Raise NOT_KEYED unless the stream is keyed."""
    if not stream.settings.is_keyed:
        advice = f"`liftbridge stream edit {stream.name} --keyed` changes that"
        raise rpc_error(Reason.NOT_KEYED, f"stream {stream.name!r} is not keyed; {advice}")


def needs_no_checks(partition: PartitionReplica, request: api_pb2.FetchKeyRequest) -> bool:
    """Return whether a request is valid, and this replica is the leader and the only one that could be."""
    is_valid = partition.stream.settings.is_keyed and 0 < len(request.key) <= MAX_KEY_BYTES
    leads = partition.serves_as_leader and not partition.cut_off
    return is_valid and leads and partition.replica_log.followed_at == math.inf


def newest_offset(partition: PartitionReplica, request: api_pb2.FetchKeyRequest) -> int:
    """Return the offset at which to begin reading a key backwards. It may be uncommitted."""
    log = partition.log
    newest = UNKNOWN_OFFSET if log.keys is None else log.keys.newest(request.key)
    if newest == UNKNOWN_OFFSET:
        newest = log.next_offset - 1
    return min(newest, request.before - 1) if request.before > 0 else newest


def read_page(
    partition: PartitionReplica,
    request: api_pb2.FetchKeyRequest,
    offset: int,
    max_bytes: int,
    *,
    nowait: bool,
) -> Read:
    """Return the length-prefixed response with a key's messages up to a committed offset, and their number.

    Raises the errors of `LogReader.read_frames`.
    """
    log = partition.log
    floor = max(partition.replica_log.start_offset, request.startOffset)
    offsets = range(floor, offset + 1)
    reverse = request.newestOnly or not request.oldestFirst
    only = RecordFilter(keys=[request.key])
    if request.newestOnly:
        deletes = log.options.compact
        only.keep_newest(expired_deletes=deletes, tombstone_deletes=deletes and log.options.tombstones)
    linked = FilteredLogReader(only, keys=[request.key])
    page = _Page(request.limit, max_bytes)
    # Links point backwards, so a forward read scans the log, and uses them only once a scan finds nothing.
    search, offset, bound = (
        (linked, offset, floor) if reverse else (FilteredLogReader(only), floor, offset + 1)
    )
    for _ in range(_LOOP_READS if nowait else _THREAD_READS):
        if offset not in offsets:
            break
        frames, offset = search.read(
            log.reader, offset, bound, partition.prefix, reverse=reverse, nowait=nowait
        )
        if not frames:
            if nowait and offset in offsets:
                raise BlockingIOError(f"the search for this key in {partition} may take long")
            search = linked
            continue
        if request.newestOnly:
            page.add(b"" if only.deleted else frames)
            return message_frame(bytes(page.fields)), page.count
        if reverse or not page.count:
            page.previous = only.previous
        if (left_out := page.add(frames)) is not None:
            offset = left_out
            break
    else:
        if nowait:
            raise BlockingIOError(f"the messages of this key in {partition} take long to read")
    rest = api_pb2.FetchKeyResponse()
    has_more = offset in offsets
    if reverse:
        rest.before = offset + 1 if has_more else 0
    else:
        rest.next.value = offset if has_more else 0
    # The link of the oldest message tells whether the history is truncated. An empty page has no such link,
    # and allows a conclusion only if the key has no message in the whole range.
    has_beginning = not (reverse and has_more) if page.count else not (has_more or request.before)
    if has_beginning and (truncated := _is_truncated(partition, request, page, offsets.stop)) is not None:
        rest.truncated.value = truncated
    return message_frame(bytes(page.fields) + rest.SerializeToString()), page.count


@dataclass(slots=True)
class _Page:
    """The encoded messages of a response. `previous` is the link of the oldest one."""

    limit: int
    max_bytes: int
    fields: bytearray = field(default_factory=bytearray)
    count: int = 0
    previous: int = UNKNOWN_OFFSET

    def add(self, frames: bytes) -> int | None:
        """Add gRPC messages while there is room. Return the offset of the first that is left out, if any."""
        at = 0
        while at < len(frames):
            size = int.from_bytes(frames[at + 1 : at + PREFIX_SIZE], "big")
            at += PREFIX_SIZE + size
            if len(self.fields) >= self.max_bytes or 0 < self.limit == self.count:
                return api_pb2.Message.FromString(frames[at - size : at]).offset
            # The tag of `messages`, and the length as a varint that is padded to 4 bytes.
            self.fields.extend(
                (0x0A, size & 127 | 128, size >> 7 & 127 | 128, size >> 14 & 127 | 128, size >> 21)
            )
            self.fields += frames[at - size : at]
            self.count += 1
        return None


def _is_truncated(
    partition: PartitionReplica, request: api_pb2.FetchKeyRequest, page: _Page, end: int
) -> bool | None:
    """Return whether the key had messages between the requested start and a page, or None if unknown."""
    start = max(request.startOffset, 0)
    log = partition.log
    previous = page.previous if page.count or log.keys is None else log.keys.newest(request.key)
    if previous >= end:
        return None  # a message with this key was appended during the read
    if previous >= 0:
        return previous >= start
    # A key whose messages were all removed leaves no trace.
    is_whole = previous == -1 and partition.replica_log.start_offset <= start and not log.options.compact
    return False if is_whole else None


def response_of(partition: PartitionReplica, page: Read, read: Callable[..., Read]) -> EncodedGrpcMessages:
    """Count a page as sent, and return it as a response. `read` is the call of `read_page` that made it."""
    frame, count = page
    partition.replica_log.sent.add(count, len(frame) - PREFIX_SIZE, time.monotonic())
    return EncodedGrpcMessages(frame, partial(reread, read))


async def fetch_key(
    partition: PartitionReplica, request: api_pb2.FetchKeyRequest, max_bytes: int = PAGE_BYTES
) -> EncodedGrpcMessages:
    """Return a response of about `max_bytes` at most, if this replica leads. Raises RpcFailedError."""
    await confirm_leader(partition)
    if not partition.serves_as_leader:
        raise unavailable_error(partition)
    offset = newest_offset(partition, request)
    await wait_committed(partition, offset, replica=False)
    read = partial(read_page, partition, request, offset, min(max_bytes, PAGE_BYTES))
    return response_of(partition, await read_log(partition, offset, partial(read_soon, read)), read)


def start_of_append(log: Log, offset: int, floor: int) -> int:
    """Return the first offset, from `floor` on, of the append that `offset` belongs to. Blocks."""
    for message in _backwards(log, offset - 1, floor):
        if not message.continued or message.offset != offset - 1:
            break
        offset -= 1
    return offset


def _backwards(log: Log, offset: int, floor: int) -> Iterator[api_pb2.Message]:
    search = FilteredLogReader(RecordFilter(), skips=False)
    while offset >= max(floor, log.start_offset):
        frames, offset = search.read(log.reader, offset, floor, b"", reverse=True)
        yield from messages_in(frames)
