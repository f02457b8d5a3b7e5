"""Checks whether a subscriber can continue where it left off (`protocol/reader_state.py`).

It cannot if compaction has removed deletions that it has not read yet, or if offsets that it has read now
belong to other messages, as after an unclean election or a recovery.

Invariant: a subscription that does not continue an earlier one is never refused.

Tests: tests/virtual/test_virtual_deletions.py.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import trio

from liftbridge.broker.partitions.reading.frame_cache import Read
from liftbridge.broker.partitions.reading.subscriptions import SubscriptionRange, check_deletions, read_log
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.core.epochs import Epochs, agreed_end, ends_of
from liftbridge.log import Log
from liftbridge.net.rpc import rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.reader_state import (
    DELETIONS_REMOVED_HEADER,
    MAX_EPOCHS,
    MOVED_START_HEADER,
    STATE_HEADER,
    ReaderState,
)
from liftbridge.protocol.reasons import Reason


async def with_reader_state(
    partition: PartitionReplica, request: api_pb2.SubscribeRequest, subscription: SubscriptionRange
) -> SubscriptionRange:
    """Add the reader's state to a subscription. Raises RpcFailedError if the reader cannot continue."""
    if request.reverse:
        return subscription
    metadata = partition.metadata
    stream_id = partition.stream.stream_id.int
    state = ReaderState(
        metadata.deletions.clean, stream_id, metadata.unclean_epoch, _epochs(partition)[-MAX_EPOCHS:]
    )
    before = ReaderState.decode(request.readerState)
    if before is None and request.readerState:
        text = f"readerState must be the value of the response header {STATE_HEADER}"
        raise rpc_error(Reason.INVALID_ARGUMENT, text)
    # A promoted mirror and a restored backup have the same offsets, but other epochs and another compaction.
    if before is not None and (
        not before.stream_id or (before.stream_id == stream_id and _has_start_offset(request))
    ):
        if before.stream_id and before.unclean_epoch != metadata.unclean_epoch:
            await _check_offsets(partition, before, request.startOffset)
        state = state._replace(clean_at_start=before.clean_at_start)
        check_deletions(partition, state, request.startOffset)
    elif request.startPosition == api_pb2.LATEST_PER_KEY and not _has_start_offset(request):
        state = state._replace(clean_at_start=partition.replica_log.high_watermark + 1)
    return replace(subscription, reader=state)


def response_headers(
    partition: PartitionReplica, request: api_pb2.SubscribeRequest, subscription: SubscriptionRange
) -> tuple[tuple[str, str], ...]:
    """Return the response headers for a subscriber that has requested gap reports."""
    if subscription.reader is None or subscription.due is None:
        return ()
    state = STATE_HEADER, subscription.reader.encode()
    is_new = not request.readerState and _has_start_offset(request)
    if is_new and request.startOffset < partition.metadata.deletions.removed:
        return state, (DELETIONS_REMOVED_HEADER, "1")
    if is_new and request.startPosition == api_pb2.OFFSET and subscription.start < request.startOffset:
        return state, (MOVED_START_HEADER, str(subscription.start))
    return (state,)


def _has_start_offset(request: api_pb2.SubscribeRequest) -> bool:
    return request.startPosition in (api_pb2.OFFSET, api_pb2.LATEST_PER_KEY) and request.startOffset > 0


def _epochs(partition: PartitionReplica) -> Epochs:
    """Return the epochs of a log, with the current one even if a single replica has not written it."""
    log = partition.log
    epoch = partition.metadata.leader_epoch
    if partition.serves_as_leader and log.last_epoch < epoch:
        return (*log.epochs, (epoch, log.next_offset))
    return log.epochs


async def _check_offsets(partition: PartitionReplica, before: ReaderState, next_offset: int) -> None:
    """Raise OFFSETS_REUSED if offsets that the reader has read belong or will belong to other messages."""
    log = partition.log
    agreed = agreed_end(ends_of(before.epochs, next_offset), ends_of(log.epochs, log.next_offset))
    first = max(agreed, partition.replica_log.start_offset)
    read = partial(trio.to_thread.run_sync, _first_digests, log, first, next_offset)
    if next_offset > log.next_offset or (await read_log(partition, first, read))[0]:
        error = rpc_error(
            Reason.OFFSETS_REUSED,
            f"{partition} has lost messages in an unclean election or a recovery, and uses the offsets from "
            f"{first} on again; subscribe again from there, or reload the current values",
        )
        error.status.damaged_offsets = first, next_offset - 1
        raise error


def _first_digests(log: Log, offset: int, limit: int) -> Read:
    """Return the digests of the first messages in a range. A recovery may have left it empty. Blocks."""
    digests = b""
    while not digests and offset < limit:
        digests, offset, _ = log.reader.digests(offset, limit, 1)
    return digests, offset
