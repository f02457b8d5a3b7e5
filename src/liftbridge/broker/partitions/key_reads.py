"""Reads the messages of one key in a keyed partition: for `FetchKey`, and before a purge.

Invariants:
- A read returns only committed messages, and none that is older than a message of the same key that the log
  had when the read began. It therefore waits until the key's newest message is committed.
- The messages of an append are in one batch, so they are committed together.

Tests: tests/system/server/test_server_keys.py.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from functools import partial

from liftbridge._log import UNKNOWN_OFFSET, RecordFilter
from liftbridge.broker.partitions.decoding import messages_in
from liftbridge.broker.partitions.frame_cache import Read
from liftbridge.broker.partitions.partition import PartitionReplica
from liftbridge.broker.partitions.subscriptions import (
    confirm_leader,
    ended,
    read_log,
    read_soon,
    wait_committed,
)
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.log import Log
from liftbridge.log.search import FilteredLogReader
from liftbridge.net.rpc import rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_frame
from liftbridge.protocol.keys import MAX_KEY_BYTES
from liftbridge.protocol.reasons import Reason

PAGE_BYTES = 1 << 20
# How many reads of the log a page may take in the event loop, and in a worker thread.
_LOOP_READS, _THREAD_READS = 64, 1024


def check_keyed(stream: StreamRecord) -> None:
    """Raise NOT_KEYED unless the stream is keyed."""
    if not stream.settings.is_keyed:
        advice = f"`liftbridge stream edit {stream.name} --keyed` changes that"
        raise rpc_error(Reason.NOT_KEYED, f"stream {stream.name!r} is not keyed; {advice}")


def needs_no_checks(partition: PartitionReplica, request: api_pb2.FetchKeyRequest) -> bool:
    """Return whether a request is valid, and this replica leads while no other one could."""
    is_valid = partition.stream.settings.is_keyed and 0 < len(request.key) <= MAX_KEY_BYTES
    leads = partition.serves_as_leader and not partition.cut_off
    return is_valid and leads and partition.data.followed_at == math.inf


def newest_offset(partition: PartitionReplica, request: api_pb2.FetchKeyRequest) -> int:
    """Return the offset at which to begin reading a key backwards. It may be uncommitted."""
    log = partition.data.log
    newest = UNKNOWN_OFFSET if log.keys is None else log.keys.newest(request.key)
    if newest == UNKNOWN_OFFSET:
        newest = log.next_offset - 1
    return min(newest, request.before - 1) if request.before > 0 else newest


def read_page(
    partition: PartitionReplica, request: api_pb2.FetchKeyRequest, offset: int, *, nowait: bool
) -> Read:
    """Return a key's messages from a committed offset downwards, and the offset at which to continue, or -1.

    Raises the errors of `LogReader.read_frames`.
    """
    log, floor = partition.data.log, partition.data.start_offset
    only = RecordFilter(keys=[request.key])
    if request.newestOnly:
        deletes = log.options.compact
        only.keep_newest(expired_deletes=deletes, tombstone_deletes=deletes and log.options.tombstones)
    search, page = FilteredLogReader(only, keys=[request.key]), b""
    for _ in range(_LOOP_READS if nowait else _THREAD_READS):
        if offset < floor or len(page) >= PAGE_BYTES:
            return page, offset if offset >= floor else -1
        frames, offset = search.read(log.reader, offset, floor, partition.prefix, reverse=True, nowait=nowait)
        if frames and request.newestOnly:
            return b"" if only.deleted else frames, -1
        if nowait and not frames:
            break  # a link is missing, and a search may take long
        page += frames
    if nowait:
        raise BlockingIOError(f"the messages of this key in {partition} take long to read")
    return page, max(offset, -1)


def encode_page(partition: PartitionReplica, page: Read) -> bytes:
    """Convert a result of `read_page` to a length-prefixed FetchKeyResponse, and count it as sent."""
    frames, offset = page
    fields, at, count = bytearray(frames), 0, 0
    while at < len(frames):
        # Overwrite each gRPC prefix with the tag of `messages` and the length, padded to a varint of 4 bytes.
        size = int.from_bytes(frames[at + 1 : at + PREFIX_SIZE], "big")
        padded = size & 127 | 128, size >> 7 & 127 | 128, size >> 14 & 127 | 128, size >> 21
        fields[at : at + PREFIX_SIZE] = 0x0A, *padded
        at, count = at + PREFIX_SIZE + size, count + 1
    if offset >= 0:
        fields += api_pb2.FetchKeyResponse(before=offset + 1).SerializeToString()
    partition.data.sent.add(count, len(fields), time.monotonic())
    return message_frame(bytes(fields))


async def fetch_key(partition: PartitionReplica, request: api_pb2.FetchKeyRequest) -> bytes:
    """Return the length-prefixed response to a request, if this replica leads. Raises RpcFailedError."""
    await confirm_leader(partition)
    if not partition.serves_as_leader:
        raise ended(partition)
    offset = newest_offset(partition, request)
    await wait_committed(partition, offset, replica=False)
    read = partial(read_soon, partial(read_page, partition, request, offset))
    return encode_page(partition, await read_log(partition, offset, read))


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
