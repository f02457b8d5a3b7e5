"""The messages that operators have skipped for consumer groups.

The replica that serves a group's subscription omits them, so a skip needs no member and moves no position.
Skips are part of their stream's record, and end with it.

Invariants:
- A skip never hides another message than the chosen one. An unclean election may give its offset to another
  message, so it ends the skips of that partition.
- A stream has at most `MAX_SKIPS`. One more replaces the oldest skip of the group that has the most. That
  loses nothing: a group that has not passed the message yet receives it.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from liftbridge.core.metadata.model import SkippedMessage, StreamRecord
from liftbridge.core.metadata.stream_operations import ClearSkipsOperation, SkipMessageOperation

MAX_SKIPS = 1_000


def skipped_offsets(stream: StreamRecord, group_id: str, partition: int) -> tuple[int, ...]:
    """Return the offsets of a partition that a group does not receive, in ascending order."""
    own = (skip for skip in stream.skips if skip.partition == partition and skip.group_id == group_id)
    return tuple(sorted(skip.offset for skip in own if _is_valid(stream, skip)))


def with_skip(stream: StreamRecord, operation: SkipMessageOperation) -> StreamRecord:
    if operation.offset in skipped_offsets(stream, operation.group_id, operation.partition):
        return stream
    skips = [skip for skip in stream.skips if _is_valid(stream, skip)]
    if len(skips) >= MAX_SKIPS:
        counts = Counter(skip.group_id for skip in skips)
        skips.remove(max(skips, key=lambda skip: counts[skip.group_id]))  # the first of equals
    added = SkippedMessage(operation.group_id, operation.partition, operation.offset, operation.leader_epoch)
    return replace(stream, skips=(*skips, added))


def without_skips(stream: StreamRecord, operation: ClearSkipsOperation) -> StreamRecord:
    cleared = set(operation.partitions or range(len(stream.partitions)))
    kept = (
        skip for skip in stream.skips if skip.group_id != operation.group_id or skip.partition not in cleared
    )
    return replace(stream, skips=tuple(kept))


def _is_valid(stream: StreamRecord, skip: SkippedMessage) -> bool:
    return stream.partitions[skip.partition].unclean_epoch <= skip.leader_epoch
