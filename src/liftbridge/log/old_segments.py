"""Recognizes an earlier version of a segment file, such as one that an operator has put back.

Such a file is intact, but has records that were removed. One from before a compaction is set aside if their
deletions may be gone too, and otherwise only has to be compacted again. One from before a truncation has
other leader epochs than the manifest, and is set aside from there on. What is set aside becomes a hole.

Invariant: damage, an erasure or an interrupted compaction never makes a file look old, because none of them
adds records to a segment or shortens the range in its header.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

from liftbridge._log import SEGMENT_HEADER_BYTES, LogSegment, batch_at
from liftbridge.core.epochs import ends_of, is_superseded
from liftbridge.log.compaction_state import STATE_NAME, CompactedSegment, read_state, truncate_state
from liftbridge.log.erasure import forget_erased_keys
from liftbridge.log.files import index_path, remove_derived, remove_segment
from liftbridge.log.header import SegmentHeader
from liftbridge.log.manifest import ManifestEntry
from liftbridge.log.range_repair import undamaged_parts
from liftbridge.log.recovery import DamagedLogRange, RecoveredLog
from liftbridge.log.segments import (
    BATCH_HEADER_BYTES,
    CodecFactory,
    SealedSegment,
    key_slots,
    pieces,
    truncate_segment,
)
from liftbridge.log.set_aside import set_aside
from liftbridge.util.durable_files import sync_directory


def reject_old_segments(directory: Path, sealed: Sequence[SealedSegment]) -> list[DamagedLogRange]:
    """Check the segments of a recovered log. Blocks. Raises OSError.

    Returns a description of each file that was set aside. If there is any, recover the log again.
    """
    state = read_state(directory)
    rejected = []
    compacted = {(each.base_offset, each.created): each for each in state.segments}
    old = [each for each in sealed if _is_older(each, compacted.get((each.base_offset, each.created)))]
    for segment in old:
        if segment.base_offset < state.removed_below:
            kept = set_aside(directory, segment.base_offset, [segment.path])
            remove_segment(segment.path)
            reason = (
                f"it is from before a compaction and may have deleted values, so it is now in {kept.name}; "
                f"to use it anyway, stop the server, move it back and delete the file `{STATE_NAME}`"
            )
            rejected.append(
                DamagedLogRange(segment.path, 0, segment.base_offset, segment.base_offset, reason)
            )
    if usable := old[len(rejected) :]:
        forget_erased_keys(directory)
        truncate_state(directory, usable[0].base_offset, is_repair=True)
    return rejected


def _is_older(sealed: SealedSegment, compacted: CompactedSegment | None) -> bool:
    if compacted is None or (not sealed.damaged and CompactedSegment.of(sealed) == compacted):
        return False
    with sealed.path.open("rb") as file:
        header = SegmentHeader.decode(file.read(SEGMENT_HEADER_BYTES))
    if header is None or header.end_offset > compacted.next_offset:
        return False
    return sealed.summary.count > (compacted.records if header.end_offset == compacted.next_offset else 0)


def reject_truncated_records(recovered: RecoveredLog, codecs: CodecFactory) -> list[DamagedLogRange]:
    """Set aside the records that a truncation had removed. The result is that of `reject_old_segments`."""
    promised = recovered.promised
    rejected = []
    for sealed in (*recovered.sealed, SealedSegment.of(recovered.active, codecs)):
        epochs = sealed.summary.epochs
        spans = zip(epochs, ends_of(epochs, sealed.next_offset), strict=False)
        if not any(_was_truncated(promised, epoch, first, end) for (epoch, first), (_, end) in spans):
            continue
        # The summary also attributes holes and gaps to an epoch, so only the batches can tell.
        segment = sealed.open(believe_index=False)
        if cut := _before_truncated_records(segment, promised):
            rejected.append(_set_aside_from(segment, *cut))
    return rejected


def _was_truncated(promised: ManifestEntry, epoch: int, first: int, next_offset: int) -> bool:
    end = min(next_offset, promised.committed)
    return first < end and is_superseded(promised.epochs, epoch, end - 1)


def _before_truncated_records(segment: LogSegment, promised: ManifestEntry) -> tuple[int, int] | None:
    """Return the position and the offset after the last valid record, if truncated records follow it."""
    valid_end = SEGMENT_HEADER_BYTES, segment.base_offset
    for start, stop, _ in undamaged_parts(segment):
        position = start
        while position < stop:
            first, next_offset, epoch, _, size = batch_at(segment, position)
            position += size
            if size > BATCH_HEADER_BYTES:  # it has records
                if _was_truncated(promised, epoch, first, next_offset):
                    return valid_end
                valid_end = position, next_offset
    return None


def _set_aside_from(segment: LogSegment, position: int, offset: int) -> DamagedLogRange:
    path = segment.path
    block = segment.read(0, SEGMENT_HEADER_BYTES)
    if header := SegmentHeader.decode(block):
        block = replace(header, base_offset=offset).encode(key_slots(segment))
    kept = set_aside(path.parent, offset, [], chain([block], pieces(segment, position, segment.size)))
    index_path(path).unlink(missing_ok=True)
    remove_derived(path)
    sync_directory(path.parent)
    truncate_segment(path, position, offset, lost=False)
    reason = f"it is an earlier copy with messages that were truncated, which are now in {kept.name}"
    return DamagedLogRange(path, position, offset, offset, reason)
