"""The retention limits by bytes and by messages: which segments exceed them, and how to shorten a large one.

Retention normally removes whole segments, and a segment is sealed when it holds a quarter of the retention
limit (`LogOptions`). But a segment that was written before the limit was set, or under a very small limit,
may hold most of what the log should keep. Such a segment is oversized. It is not removed as a whole: its
newest batches are copied to a new segment, which then begins the log.

The copy is written as a `.cleaned` file, which recovery would delete. The log's new start offset is stored
next, and only then is the copy renamed. If recovery finds both files, it deletes the old one, as after any
interrupted retention. If the copy does not fit on the disk, `segment_shift.py` gets the same result in place.

Invariant: the copy has the same bytes and the same data key, and is verified before the
old segment is deleted.
"""

from __future__ import annotations

import errno
import os
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from math import ceil
from pathlib import Path

from liftbridge._log import SEGMENT_HEADER_BYTES, LogSegment, scan_batches, truncation_boundary
from liftbridge.log.files import FILE_MODE, segment_path, sync_data
from liftbridge.log.options import SEGMENTS_PER_LIMIT, LogOptions
from liftbridge.log.segment_swap import cleaned_path
from liftbridge.log.segments import SealedSegment, key_slots, pieces
from liftbridge.log.state import LogState, SegmentSnapshot
from liftbridge.util.durable_files import write_all

# Up to this size, a segment is only removed as a whole. Copying its newest batches is not worth the cost.
SMALL_SEGMENT_BYTES = 64 << 10
# When retention replaces an oversized segment with a copy of its newest batches, it reduces the log to this
# fraction of the limit. Without that headroom, every further message would cause another copy.
_KEPT_FRACTION = 1 - 1 / SEGMENTS_PER_LIMIT


def amounts(segment: LogSegment | SealedSegment) -> tuple[int, int]:
    """Return the bytes of batches and the number of messages in a segment."""
    if isinstance(segment, SealedSegment):
        return segment.size, segment.summary.count
    return segment.end - SEGMENT_HEADER_BYTES, segment.count


def total(segments: Sequence[LogSegment | SealedSegment]) -> tuple[int, int]:
    """Return the sums of the `amounts` of segments."""
    sizes = [amounts(segment) for segment in segments]
    return sum(size for size, _ in sizes), sum(count for _, count in sizes)


def exceeds(options: LogOptions, size: int, count: int) -> bool:
    """Return whether `size` bytes or `count` messages exceed the retention limits."""
    return 0 < options.retention_max_bytes < size or 0 < options.retention_max_messages < count


def is_oversized(options: LogOptions, segment: LogSegment | SealedSegment) -> bool:
    """Return whether a segment holds more than half of a retention limit."""
    size, count = amounts(segment)
    return size > SMALL_SEGMENT_BYTES and exceeds(options, 2 * size, 2 * count)


def count_excess(options: LogOptions, segments: SegmentSnapshot) -> int:
    """Return how many of the oldest sealed segments must be removed to meet the size limits."""
    if not (options.retention_max_bytes or options.retention_max_messages):
        return 0
    size, count = amounts(segments.active)
    for number in range(len(segments.sealed), 0, -1):
        size += segments.sealed[number - 1].size
        count += segments.sealed[number - 1].summary.count
        if exceeds(options, size, count):
            return number
    return 0


def first_to_keep(
    options: LogOptions, segment: LogSegment, later: Sequence[LogSegment | SealedSegment]
) -> int:
    """Return the first offset of `segment` that retention keeps, given the `later` segments. Blocks.

    If nothing fits, the result is the end of the segment, but the last message of a log is always kept.
    Raises CorruptBatchError or OSError.
    """
    later_size, later_count = total(later)
    offsets = range(segment.base_offset, segment.next_offset)
    first = offsets.start
    if options.retention_max_bytes:
        position = segment.end - (options.retention_max_bytes * _KEPT_FRACTION - later_size)
        first += bisect_left(offsets, position, key=lambda offset: truncation_boundary(segment, offset)[0])
    if options.retention_max_messages:
        # A compacted segment has fewer messages than offsets, so scale the count to an offset range.
        share = (options.retention_max_messages * _KEPT_FRACTION - later_count) / max(segment.count, 1)
        first = max(first, offsets.stop - ceil(share * len(offsets)))
    return min(first, offsets.stop if later_count else offsets.stop - 1)


def copy_end(log: LogState, old: LogSegment, position: int, base_offset: int) -> tuple[Path, LogSegment]:
    """Copy the tail of a segment, from the batch at `position` with the offset `base_offset`. Blocks.

    Returns the synced `.cleaned` file, and its segment with the final path. Raises OSError, in which case no
    file is left.
    """
    path = segment_path(log.directory, base_offset)
    cleaned = cleaned_path(path)
    fd = os.open(cleaned, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, FILE_MODE)
    new = LogSegment(fd, path, base_offset, end_offset=old.end_offset, codec=old.codec)
    new.created = old.created
    try:
        write_all(fd, log.header(base_offset, old.created, old.end_offset).encode(key_slots(old)), 0)
        end = SEGMENT_HEADER_BYTES
        for piece in pieces(old, position, old.end):
            write_all(fd, piece, end)
            end += len(piece)
        _verify(new, end, cleaned)
        sync_data(fd)
    except BaseException:
        with suppress(OSError):
            cleaned.unlink()
        raise
    return cleaned, new


def _verify(new: LogSegment, end: int, path: Path) -> None:
    if (reason := scan_batches(new, end)) or new.end != end:
        raise OSError(
            errno.EIO,
            f"the shortened segment does not read back as it was written ({reason or new})",
            str(path),
        )
