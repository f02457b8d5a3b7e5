"""Counts the messages in a range of a log without reading most of them.

Each segment's summary stores its record count, so a segment without offset gaps need not be read. If
compaction or expiry has left gaps, the part of the segment within the range is read. Once `MAX_BYTES` have
been read, the remaining counts are estimated from the summaries.

`count_stored` reads nothing, so that it can be polled for all partitions. It gives an upper bound where
`count_messages` would read.
"""

from __future__ import annotations

from typing import NamedTuple

from liftbridge._log import ATTRIBUTE_EXPIRY, CorruptBatchError
from liftbridge.log.errors import LogError
from liftbridge.log.log import Log
from liftbridge.log.segments import PassThroughCodecFactory, SealedSegment
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE

MAX_BYTES = 4 << 20
READ_BYTES = 1 << 18


class MessageCount(NamedTuple):
    """A number of messages. Unless it `is_exact`, there are at most so many."""

    messages: int
    is_exact: bool


def count_stored(log: Log, offset: int) -> MessageCount:
    """Count the messages from `offset` on, including erased ones that are still in the files."""
    messages = 0
    is_exact = not log.holes
    for segment in _segments_of(log):
        summary = segment.summary
        span = segment.next_offset - segment.base_offset
        included = min(span, segment.next_offset - offset)
        if included > 0 and summary.count:
            messages += min(summary.count, included)
            has_unknown_gaps = included < span and summary.count < span
            if has_unknown_gaps or segment.damaged or summary.attributes & ATTRIBUTE_EXPIRY:
                is_exact = False
    return MessageCount(messages, is_exact)


def _segments_of(log: Log) -> tuple[SealedSegment, ...]:
    segments = log.segments
    return (*segments.sealed, SealedSegment.of(segments.active, PassThroughCodecFactory()))


def count_messages(log: Log, offset: int, limit: int) -> int | None:
    """Return the number of readable messages in [`offset`, `limit`), or None after an error. Blocks."""
    try:
        return _MessageCounter(log, limit).run(max(offset, log.start_offset))
    except (OSError, LogError):
        return None


class _MessageCounter:
    def __init__(self, log: Log, limit: int) -> None:
        self._log = log
        self._limit = limit
        self._read_budget = MAX_BYTES

    def run(self, offset: int) -> int:
        count = 0
        for segment in _segments_of(self._log):
            first = max(offset, segment.base_offset)
            end = min(self._limit, segment.next_offset)
            if first < end:
                count += self._count_segment(segment, first, end)
        return count

    def _count_segment(self, segment: SealedSegment, first: int, end: int) -> int:
        summary = segment.summary
        span = segment.next_offset - segment.base_offset
        if not summary.attributes & ATTRIBUTE_EXPIRY:
            if summary.count >= span:
                return end - first
            if end - first == span:
                return summary.count
        return self._read(first, end, summary.count * (end - first) // span)

    def _read(self, offset: int, end: int, expected: int) -> int:
        """Count messages by reading them. `expected` is the estimate for the range."""
        begin = offset
        count = 0
        while offset < end:
            if self._read_budget <= 0:
                return count + expected * (end - offset) // (end - begin)
            try:
                frames, next_offset = self._log.reader.read_frames(offset, end, b"", READ_BYTES)
            except CorruptBatchError as error:
                if error.next_offset <= offset:
                    raise
                offset = error.next_offset
                continue
            if next_offset == offset:  # the log was truncated meanwhile
                break
            offset = next_offset
            self._read_budget -= len(frames)
            count += _frames_in(frames)
        return count


def _frames_in(frames: bytes) -> int:
    count = at = 0
    while at < len(frames):
        _, length = PREFIX.unpack_from(frames, at)
        at += PREFIX_SIZE + length
        count += 1
    return count
