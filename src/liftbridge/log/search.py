"""Reads a log with a filter, and skips the ranges that chunk summaries rule out (`summaries.py`).

In a keyed log, a filter by keys follows the links between the records of each key instead (`keys.py`). It
uses summaries only below a link that is missing or leads to a removed record.

A search consults summaries only after a read that found no match and did not reach its bound. A search that
matches often, or that follows the end of a log, therefore never builds a summary.

Invariants:

- The reads return the same messages as `LogReader` does with the filter.
- Even when it skips ranges, a forward read examines the last batch that it covers, so the filter can report
  the timestamp that the search has reached.
- A forecast (the ranges that may match, `CandidateOffsetRanges`) covers committed offsets only. Committed
  records can be removed but never change, so the forecast stays valid.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection
from contextlib import suppress

from liftbridge._log import DEFAULT_READ_BYTES, UNKNOWN_OFFSET, CorruptBatchError, KeyTable, RecordFilter
from liftbridge.log.reader import Framing, LogReader
from liftbridge.log.summaries import CandidateOffsetRanges

_LINKED_READ_BYTES = 16384
# Following a link costs about as much as scanning this many records. A forecast follows no more links than
# that pays for, and at most `_MAX_LINKS`.
_RECORDS_PER_LINK = 256
_MAX_LINKS = 16384


class FilteredLogReader:
    """The filtered reads of one subscription, which must not run concurrently.

    `only` is the filter. `skips` says whether it tests subjects or keys; summaries do not cover headers.
    `keys` are the filter's keys. `read_from` is the offset to which the last read has skipped.
    """

    def __init__(self, only: RecordFilter, *, skips: bool = True, keys: Collection[bytes] = ()) -> None:
        self._keys = () if b"" in keys else tuple(keys)  # records without a key have no links
        self._linked: CandidateOffsetRanges | None = None  # the forecast from the links, once it is made
        self._previous = UNKNOWN_OFFSET  # where the last reverse read has found the next record to be
        self._only = only
        self._skips = skips
        self._forecast = CandidateOffsetRanges()
        self._found_nothing = False
        self.read_from = 0

    def read(
        self,
        reader: LogReader,
        offset: int,
        bound: int,
        framing: Framing,
        max_bytes: int = DEFAULT_READ_BYTES,
        *,
        reverse: bool = False,
        nowait: bool = False,
    ) -> tuple[bytes, int]:
        """Read like `LogReader.read_frames` or `read_frames_reverse`, with `bound` as the limit or floor.

        All offsets between `offset` and `bound` are committed.
        """
        table = reader.keys if self._keys else None
        if table is None or not reverse or len(self._keys) > 1:
            remaining = range(bound, offset + 1) if reverse else range(offset, bound)
            if table is not None and self._linked is None and len(remaining) >= _RECORDS_PER_LINK:
                if nowait:
                    raise BlockingIOError("following the links of keys may take long")
                self._linked = _follow_links(reader, table, self._keys, remaining)
            return self._search(reader, offset, bound, framing, max_bytes, reverse, nowait)
        if offset != self._previous and UNKNOWN_OFFSET != (newest := table.newest(self._keys[0])) <= offset:
            offset = self._previous = newest
        if offset == self._previous:
            self.read_from = offset
            read = reader.read_frames_reverse
            frames, next_offset = read(offset, bound, framing, _LINKED_READ_BYTES, nowait, self._only)
        else:
            frames, next_offset = self._search(reader, offset, bound, framing, max_bytes, reverse, nowait)
        if frames and self._only.previous != UNKNOWN_OFFSET:
            next_offset = self._previous = self._only.previous
        return frames, next_offset

    def _search(
        self,
        reader: LogReader,
        offset: int,
        bound: int,
        framing: Framing,
        max_bytes: int,
        reverse: bool,
        nowait: bool,
    ) -> tuple[bytes, int]:
        only = self._only
        remaining = range(bound, offset + 1) if reverse else range(offset, bound)
        if self._linked is not None and offset in self._linked.known:
            self._forecast = self._linked
        elif self._found_nothing and remaining and offset not in self._forecast.known:
            self._forecast = reader.forecast(remaining, only, reverse=reverse, nowait=nowait)
        is_known = offset in remaining and offset in self._forecast.known
        if reverse:
            start = max(bound, self._last_admitted(offset)) if is_known else offset
            frames, next_offset = reader.read_frames_reverse(start, bound, framing, max_bytes, nowait, only)
        else:
            part = self._next_admitted(offset) if is_known else remaining
            start = min(part.start, bound - 1) if is_known else offset
            frames, next_offset = reader.read_frames(
                start, min(part.stop, bound), framing, max_bytes, nowait, only
            )
        self.read_from = start
        self._found_nothing = self._skips and not frames and next_offset in remaining
        return frames, next_offset

    def _next_admitted(self, offset: int) -> range:
        """Return the next offset range that may match. If there is none, skip to the last offset checked."""
        known = self._forecast.known
        admitted = self._forecast.admitted
        at = bisect_right(admitted, offset, key=lambda part: part.stop)
        return range(max(offset, admitted[at].start), admitted[at].stop) if at < len(admitted) else known[-1:]

    def _last_admitted(self, offset: int) -> int:
        """Return the highest offset up to `offset` that may match, or else the lowest offset checked."""
        known = self._forecast.known
        admitted = self._forecast.admitted
        at = bisect_right(admitted, offset, key=lambda part: part.start)
        return min(offset, admitted[at - 1][-1]) if at else known.start


def _follow_links(
    reader: LogReader, table: KeyTable, keys: Collection[bytes], offsets: range
) -> CandidateOffsetRanges:
    """Return the ranges with records of these keys, as far back from the end of `offsets` as links reach."""
    first = offsets.start
    left = min(len(offsets) // _RECORDS_PER_LINK + len(keys), _MAX_LINKS)
    pairs = []
    for key in keys:
        only = RecordFilter(keys=[key])
        offset = table.newest(key)
        if offset == UNKNOWN_OFFSET:
            return CandidateOffsetRanges()
        while offset >= first:
            frames = b""
            left = left - 1
            with suppress(CorruptBatchError):  # the read that gets there reports it
                if left >= 0:
                    frames, before = reader.read_frames_reverse(
                        offset, first, b"", _LINKED_READ_BYTES, only=only
                    )
            if not frames or only.previous == UNKNOWN_OFFSET:
                first = offset + 1
                break
            pairs.append((before + 1, offset + 1))
            offset = only.previous
    return CandidateOffsetRanges.of(range(first, offsets.stop), pairs)
