"""Appends messages copied from another log, preserving their offsets, timestamps, keys and headers.

Restores and mirrors use this instead of publishing, because consumers rely on the original offsets.

Invariants:
- Messages that the log already has are skipped, so appending is idempotent.
- The messages of an append stay in one batch, so they are stored atomically. Callers pass them together.
- The ids of copied messages are remembered for the rest of the dedup window, so a publisher's retry is still
  recognized as a duplicate.

Tests: tests/system/clustering/test_restoring.py.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge._log import KEYED_BATCH_BYTES
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.log import BatchBuilder, Log, LogError
from liftbridge.native._wire import ttl_of
from liftbridge.proto import api_pb2
from liftbridge.protocol.metadata_errors import invalid
from liftbridge.protocol.names import ADDED_HEADERS
from liftbridge.stream_state.messages import MAX_OFFSET_GAP

BATCH_BYTES = 256 << 10
_CONTINUED = api_pb2.Message(continued=True).SerializeToString()


def append_copies(
    leader_role: LeaderRole, log: Log, messages: Iterable[api_pb2.Message], next_offset: int = 0
) -> None:
    """Append the messages that the log lacks, in batches of consecutive offsets.

    The partition must be rejecting publishes. If `next_offset` lies beyond the last message, the log skips
    ahead to it.

    Raises OSError and LogError, and MetadataError for an invalid message.
    """
    builder = BatchBuilder()
    builder.linked = log.options.keyed
    most = KEYED_BATCH_BYTES if builder.linked else BATCH_BYTES
    base = expected = log.next_offset
    has_headers = is_continued = False

    def append() -> None:
        nonlocal has_headers
        if has_headers:
            log.deduplication.learn_ids(builder, base)
        has_headers = False
        try:
            leader_role.append_at(builder, base)
        except (OSError, LogError):
            log.deduplication.truncate(log.next_offset)
            raise

    try:
        for message in messages:
            if message.offset < expected:
                continue
            if message.offset > expected or (builder.size >= most and not is_continued):
                if builder.count:
                    append()
                base = expected = message.offset
                _check_gap(log.next_offset, base)
            leader_role.check_key(message.key)
            has_headers |= _add(builder, message)
            is_continued = message.continued
            expected += 1
        if builder.count:
            append()
        if next_offset > log.next_offset:
            _check_gap(log.next_offset, next_offset)
            leader_role.append_at(builder, next_offset)
    except ValueError as error:
        raise invalid(f"a message cannot be stored: {error}") from error


def _add(builder: BatchBuilder, message: api_pb2.Message) -> bool:
    """Add a message to a batch in its originally stored form. Return whether it has user headers."""
    headers = b""
    ttl = 0
    if not all(name in ADDED_HEADERS for name in message.headers):  # most messages have no user headers
        own = {name: value for name, value in message.headers.items() if name not in ADDED_HEADERS}
        headers = api_pb2.Message(headers=own).SerializeToString(deterministic=True)
        ttl = max(ttl_of(name, value) for name, value in own.items())
    if builder.linked and message.continued:
        headers += _CONTINUED
    key = message.key or None
    builder.add_record(
        # A key without a value is a tombstone.
        value=None if key and not message.value else message.value,
        timestamp=message.timestamp,
        subject=message.subject.encode(),
        reply=message.replySubject.encode(),
        key=key,
        headers=headers,
        expiry=message.timestamp + ttl if ttl else 0,
    )
    return bool(headers)


def _check_gap(before: int, offset: int) -> None:
    if offset - before > MAX_OFFSET_GAP:
        missing = offset - before
        raise invalid(f"{missing} offsets are missing before offset {offset}, more than {MAX_OFFSET_GAP}")
