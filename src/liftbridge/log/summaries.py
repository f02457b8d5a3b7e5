"""Maintains summaries of subjects and keys, which let a filtered search skip most of a segment.

Appends do not maintain summaries. The first search that needs one builds it, in place of checking the
records. A summary describes a chunk: about `CHUNK_BYTES` of a segment. So the active segment has summaries,
too, except for its last chunk. `native/log/summary.h` has their contents.

`<base offset>.summary` is a sparse file. Chunk n has the slot at n * `SLOT_BYTES`, which holds one block
(`derived_blocks.py`) with the magic "LBSUMRY1".

Summaries are not kept in the index file, because released versions treat a longer index file as damaged.

Invariants:

- A summary never decides what data exists. An invalid summary is rebuilt, so the file needs no sync and is
  always safe to delete.
- A slot is valid only for the batches that it was built from. This must be checked, because released versions
  truncate and replace segments without deleting the summary file. A chunk's identity therefore includes the
  header of the next batch, whose CRC depends on the CRCs of all earlier batches.
- A file does not outlive its segment, and no write to it follows `Log.close`.
"""

from __future__ import annotations

import os
import struct
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from liftbridge._log import CorruptBatchError, LogSegment, RecordFilter, admitted_ranges, chunk_at, summarise
from liftbridge.log.derived_blocks import DerivedBlock
from liftbridge.log.files import FILE_MODE, summary_path
from liftbridge.log.segments import BATCH_HEADER_BYTES, is_in_place
from liftbridge.log.state import LogState
from liftbridge.util.durable_files import write_all

CHUNK_BYTES = 8 << 20
SLOT_BYTES = CHUNK_BYTES // 8
SMALLEST_CHUNK_BYTES = 64 << 10  # reading a smaller chunk is faster than opening its summary
_CHUNKS_AT_ONCE = 64

_MAGIC = b"LBSUMRY1"
_IDENTITY = struct.Struct("<16sIqqqQqQqQ")
_END = struct.Struct("<Qq")


class _SegmentChunk(NamedTuple):
    number: int
    first_offset: int
    position: int
    next_offset: int
    stop: int


@dataclass
class CandidateOffsetRanges:
    """The ranges of offsets in which records may pass a filter, according to the summaries.

    `known` is the range that was checked against the summaries. `admitted` lists the parts of it that may
    match, in order; no two of them are adjacent.
    """

    known: range = range(0)
    admitted: list[range] = field(default_factory=list)

    @classmethod
    def of(cls, known: range, pairs: list[tuple[int, int]]) -> CandidateOffsetRanges:
        admitted: list[range] = []
        for first, next_offset in sorted(pairs):
            part = range(max(first, known.start), min(next_offset, known.stop))
            if part and admitted and admitted[-1].stop >= part.start:
                admitted[-1] = range(admitted[-1].start, max(admitted[-1].stop, part.stop))
            elif part:
                admitted.append(part)
        return cls(known, admitted)


class ChunkSummaryStore:
    """The thread-safe store of one log's chunk summaries. `opening` is the lock of `LogReader`."""

    __slots__ = ("_making", "_opening", "_state")

    def __init__(self, state: LogState, opening: threading.Lock) -> None:
        self._state = state
        self._opening = opening
        self._making = threading.Lock()  # keeps concurrent searches from building a summary twice

    def forecast(
        self, segment: LogSegment, offsets: range, only: RecordFilter, *, reverse: bool, nowait: bool
    ) -> CandidateOffsetRanges:
        """Return the ranges that may match `only` at the start of `offsets`, or with `reverse` at its end.

        Only offsets in `segment` are covered. At most one summary is built. A chunk without a summary counts
        as a possible match, so that the following read reports any damage or disk error. With `nowait`, may
        raise BlockingIOError.
        """
        low = max(offsets.start, segment.base_offset)
        high = min(offsets.stop, segment.next_offset)
        if low >= high or segment.holes or not segment.count or segment.fileno() < 0:
            return CandidateOffsetRanges.of(range(low, high), [(low, high)])
        offset = high - 1 if reverse else low
        pairs = list[tuple[int, int]]()
        for attempt in range(_CHUNKS_AT_ONCE):
            chunk = _SegmentChunk(*chunk_at(segment, offset, CHUNK_BYTES))
            admitted = None
            is_worthwhile = self._is_worthwhile(segment, chunk)
            if is_worthwhile:
                if nowait:
                    raise BlockingIOError(f"the summary of {segment.path} has to be read from disk")
                admitted = self._admitted(segment, chunk, only, may_make=not attempt)
            if admitted is None and attempt:
                break
            pairs += [(chunk.first_offset, chunk.next_offset)] if admitted is None else admitted
            offset = chunk.first_offset - 1 if reverse else chunk.next_offset
            if admitted is None or not low <= offset < high:
                break
        known = range(max(low, offset + 1), high) if reverse else range(low, min(offset, high))
        return CandidateOffsetRanges.of(known, pairs)

    def _is_worthwhile(self, segment: LogSegment, chunk: _SegmentChunk) -> bool:
        """Return whether a chunk is complete, and large enough to be worth summarizing."""
        is_sealed = segment.base_offset < self._state.segments.active.base_offset
        is_complete = is_sealed or (chunk.number + 1) * CHUNK_BYTES <= chunk.stop < segment.end
        return is_complete and chunk.stop - chunk.position >= SMALLEST_CHUNK_BYTES

    def _admitted(
        self, segment: LogSegment, chunk: _SegmentChunk, only: RecordFilter, *, may_make: bool
    ) -> list[tuple[int, int]] | None:
        try:
            block = self._block(segment, chunk)
            summary = _load(block, chunk)
            if summary is None and may_make:
                with self._making:
                    summary = _load(block, chunk) or self._make(block, chunk)
            return None if summary is None else admitted_ranges(summary, chunk.first_offset, only)
        except (CorruptBatchError, OSError, ValueError):
            return None

    def _block(self, segment: LogSegment, chunk: _SegmentChunk) -> DerivedBlock:
        log = self._state.stream_id.bytes, self._state.partition
        identity = _IDENTITY.pack(*log, segment.base_offset, segment.created, segment.end_offset, *chunk)
        if chunk.stop < segment.end:
            identity += segment.read(chunk.stop, BATCH_HEADER_BYTES)
        else:
            identity += _END.pack(segment.count, segment.last_crc)
        place = {"base_offset": chunk.first_offset, "max_timestamp": chunk.next_offset, "count": 0}
        place |= {"base_timestamp": segment.created, "epoch": chunk.stop, "last_delta": 0}
        return DerivedBlock(_MAGIC, segment, identity, place)

    def _make(self, block: DerivedBlock, chunk: _SegmentChunk) -> bytes:
        summary = summarise(block.segment, chunk.position, chunk.stop)
        content = block.encode(summary)
        with self._opening, suppress(OSError):  # the disk may be full
            if len(content) <= SLOT_BYTES and not self._state.closed:
                _store(block.segment, chunk, content)
        return summary


def _load(block: DerivedBlock, chunk: _SegmentChunk) -> bytes | None:
    """Return the summary in the slot of a chunk, or None if it is missing or not valid."""
    try:
        fd = os.open(summary_path(block.segment.path), os.O_RDONLY | os.O_CLOEXEC)
        try:
            return block.read(fd, chunk.number * SLOT_BYTES, SLOT_BYTES)[0]
        finally:
            os.close(fd)
    except (OSError, ValueError):
        return None


def _store(segment: LogSegment, chunk: _SegmentChunk, content: bytes) -> None:
    path = summary_path(segment.path)
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
    try:
        write_all(fd, content, chunk.number * SLOT_BYTES)
    finally:
        os.close(fd)
        # If the segment was removed concurrently, its summary file may have been deleted before this write.
        if not is_in_place(segment):
            path.unlink(missing_ok=True)
