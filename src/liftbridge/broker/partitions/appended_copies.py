"""Appends messages copied from another log, preserving their offsets, timestamps, keys and headers.

Restores and mirrors use this instead of publishing, because consumers rely on the original offsets.

Invariants:
- Messages that the log already has are skipped, so appending is idempotent.
- The messages of an append stay in one batch, so they are stored atomically. Callers pass them together.
- The ids of copied messages are remembered for the rest of the dedup window, so a publisher's retry is still
  recognized as a duplicate.

Tests: tests/log/test_log_copied_messages.py, tests/system/clustering/test_restoring.py.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge._log import KEYED_BATCH_BYTES, CopiedMessages
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.log import BatchBuilder, Log, LogError
from liftbridge.native._wire import ttl_of
from liftbridge.protocol.metadata_errors import invalid
from liftbridge.stream_state.messages import MAX_OFFSET_GAP

BATCH_BYTES = 256 << 10


def copies_of(encoded: Iterable[bytes] = ()) -> CopiedMessages:
    """Check encoded `Message`s for `append_copies`. Raises ValueError."""
    messages = CopiedMessages(ttl_of)
    messages.add_messages(encoded)
    return messages


def append_copies(leader_role: LeaderRole, log: Log, messages: CopiedMessages, next_offset: int = 0) -> None:
    """Append the messages that the log lacks, in batches of consecutive offsets.

    The partition must be rejecting publishes. If `next_offset` lies beyond the last message, the log skips
    ahead to it.

    Raises OSError and LogError, and MetadataError for an invalid message.
    """
    builder = BatchBuilder()
    builder.linked = log.options.keyed
    most = KEYED_BATCH_BYTES if builder.linked else BATCH_BYTES
    index = messages.index_of(log.next_offset)
    try:
        leader_role.check_keys(messages, index)
        while index < len(messages):
            base = messages.offset(index)
            _check_gap(log.next_offset, base)
            if messages.fill(builder, index, most):
                log.deduplication.learn_ids(builder, base)
            index += builder.count
            leader_role.append_at(builder, base)
        if next_offset > log.next_offset:
            _check_gap(log.next_offset, next_offset)
            leader_role.append_at(builder, next_offset)
    except (OSError, LogError):
        log.deduplication.truncate(log.next_offset)
        raise
    except ValueError as error:
        raise invalid(f"a message cannot be stored: {error}") from error


def _check_gap(before: int, offset: int) -> None:
    if offset - before > MAX_OFFSET_GAP:
        missing = offset - before
        raise invalid(f"{missing} offsets are missing before offset {offset}, more than {MAX_OFFSET_GAP}")
