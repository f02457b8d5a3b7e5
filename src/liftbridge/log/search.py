"""Reads a log with a filter, and skips the ranges that chunk summaries rule out (`summaries.py`).

A search consults summaries only after a read that found no match and did not reach its bound. A search that
matches often, or that follows the end of a log, therefore never builds a summary.

Invariants:

- The reads return the same messages as `LogReader` does with the filter.
- Even when it skips ranges, a read examines the last batch that it covers, so the filter can report the
  timestamp that the search has reached.
- A forecast (the ranges that may match, `CandidateOffsetRanges`) covers committed offsets only. Committed
  records can be removed but never change, so the forecast stays valid.
"""

from __future__ import annotations

from bisect import bisect_right

from liftbridge._log import RecordFilter
from liftbridge.log.reader import DEFAULT_READ_BYTES, LogReader
from liftbridge.log.summaries import CandidateOffsetRanges


class FilteredLogReader:
    """The filtered reads of one subscription, which must not run concurrently.

    `only` is the filter. `skips` says whether it tests subjects or keys; summaries do not cover headers.
    """

    def __init__(self, only: RecordFilter, *, skips: bool = True) -> None:
        self._only = only
        self._skips = skips
        self._forecast = CandidateOffsetRanges()
        self._found_nothing = False

    def read(
        self,
        reader: LogReader,
        offset: int,
        bound: int,
        prefix: bytes,
        max_bytes: int = DEFAULT_READ_BYTES,
        *,
        reverse: bool = False,
        nowait: bool = False,
    ) -> tuple[bytes, int]:
        """Read like `LogReader.read_frames` or `read_frames_reverse`, with `bound` as the limit or floor.

        All offsets between `offset` and `bound` are committed.
        """
        only = self._only
        wanted = range(bound, offset + 1) if reverse else range(offset, bound)
        if self._found_nothing and wanted and offset not in self._forecast.known:
            self._forecast = reader.forecast(wanted, only, reverse=reverse, nowait=nowait)
        is_known = offset in wanted and offset in self._forecast.known
        if reverse:
            start = max(bound, self._last_admitted(offset)) if is_known else offset
            frames, following = reader.read_frames_reverse(start, bound, prefix, max_bytes, nowait, only)
        else:
            part = self._next_admitted(offset) if is_known else wanted
            start = min(part.start, bound - 1) if is_known else offset
            frames, following = reader.read_frames(
                start, min(part.stop, bound), prefix, max_bytes, nowait, only
            )
        self._found_nothing = self._skips and not frames and following in wanted
        return frames, following

    def _next_admitted(self, offset: int) -> range:
        """Return the next offset range that may match. If there is none, skip to the last offset checked."""
        known, admitted = self._forecast.known, self._forecast.admitted
        at = bisect_right(admitted, offset, key=lambda part: part.stop)
        return range(max(offset, admitted[at].start), admitted[at].stop) if at < len(admitted) else known[-1:]

    def _last_admitted(self, offset: int) -> int:
        """Return the highest offset up to `offset` that may match, or else the lowest offset checked."""
        known, admitted = self._forecast.known, self._forecast.admitted
        at = bisect_right(admitted, offset, key=lambda part: part.start)
        return min(offset, admitted[at - 1][-1]) if at else known.start
