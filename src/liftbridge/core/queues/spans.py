"""Stores delayed jobs without per-job memory, so that a queue can have millions of them.

The log already records each job's due time in its headers. A span therefore stores only a range of offsets,
the number of jobs in it that are still delayed, and the earliest due time. At that time the leader reads the
range again and takes the earliest jobs out of the span.

Invariants:
- The jobs of a span are exactly the messages in its range whose headers name a time later than `after`.
- Spans do not overlap, and end at or before the first unread offset.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from liftbridge.util.quantities import SECOND

# A span lies within one aligned block of this many offsets, which limits the cost of reading it again.
BLOCK_OFFSETS = 1024
# All spans (ranges of delayed jobs) within this many offsets are stored together in one record, called a
# part. Part numbers wrap around at `PARTS`.
PART_OFFSETS = 64 * BLOCK_OFFSETS
PARTS = 4096
# Jobs are taken out of their span this long before they are due.
LEAD_TIME = SECOND
# Reading a span also loads up to this many jobs that are not due yet, to avoid rereading it for each job.
READ_AHEAD = 32


@dataclass(slots=True)
class DelayedJobOffsetRange:
    """The delayed jobs among the offsets from `first` up to `end`. Times are in ns since the epoch.

    Attributes:
        after: only messages that are due after this time belong to the span.
        earliest, latest: bounds on the due times of its jobs.
    """

    first: int
    end: int
    count: int
    after: int
    earliest: int
    latest: int


class DelayedJobRangeIndex:
    """An index of a queue's spans in one partition. A span is an offset range with delayed jobs.

    Attributes:
        count: the number of jobs in all spans.
        parts: the spans of each stored part, by first offset.
        changed_parts: the parts that the next write has to store.
    """

    def __init__(self) -> None:
        self.count = 0
        self.parts: dict[int, dict[int, DelayedJobOffsetRange]] = {}
        self.changed_parts: set[int] = set()
        self._timers: list[tuple[int, int]] = []  # a heap of (due time, first offset), with stale entries
        self._growing: DelayedJobOffsetRange | None = None  # the span that newly read jobs may join

    def __iter__(self) -> Iterator[DelayedJobOffsetRange]:
        return (span for part in self.parts.values() for span in part.values())

    def starting_at(self, offset: int) -> DelayedJobOffsetRange | None:
        """Return the span that starts at an offset, if any."""
        return self.parts.get(_part_of(offset), {}).get(offset)

    def containing(self, offset: int) -> DelayedJobOffsetRange | None:
        """Return the span whose range contains an offset, if any."""
        spans = self.parts.get(_part_of(offset), {}).values()
        return next((span for span in spans if span.first <= offset < span.end), None)

    def add(self, span: DelayedJobOffsetRange) -> None:
        part = _part_of(span.first)
        self.parts.setdefault(part, {})[span.first] = span
        self.changed_parts.add(part)
        self.count += span.count
        heapq.heappush(self._timers, (span.earliest, span.first))

    def remove(self, span: DelayedJobOffsetRange) -> None:
        part = _part_of(span.first)
        del self.parts[part][span.first]
        if not self.parts[part]:
            del self.parts[part]
        self.changed_parts.add(part)
        self.count -= span.count
        if span is self._growing:
            self._growing = None

    def offer(self, offset: int, due: int, wall: int, *, eligible: bool) -> bool:
        """Try to store a newly read delayed job in a span (an offset range), and return whether it was.

        The job is refused unless it is `eligible`, and also if it is due soon.

        Every delayed job must be offered, in offset order.
        """
        span = self._growing
        if not eligible or due <= wall + LEAD_TIME:
            # This job is not added to the span, so stop extending the span. Otherwise its offset range would
            # come to cover this job, which would then be loaded again when the range is reread.
            if span is not None and due > span.after:
                self._growing = None
            return False
        if span is None or due <= span.after or offset // BLOCK_OFFSETS != span.first // BLOCK_OFFSETS:
            self._growing = DelayedJobOffsetRange(offset, offset + 1, 1, wall + LEAD_TIME, due, due)
            self.add(self._growing)
            return True
        if due < span.earliest:
            span.earliest = due
            heapq.heappush(self._timers, (due, span.first))
        span.end = offset + 1
        span.latest = max(span.latest, due)
        span.count += 1
        self.count += 1
        self.changed_parts.add(_part_of(offset))
        return True

    def next_due(self, wall: int) -> DelayedJobOffsetRange | None:
        """Return a span with jobs that are about to be due, if any."""
        while self._timers:
            earliest, first = self._timers[0]
            span = self.starting_at(first)
            if span is not None and span.earliest == earliest:
                return span if earliest <= wall + LEAD_TIME else None
            heapq.heappop(self._timers)
        return None

    def take(
        self, span: DelayedJobOffsetRange, next_offset: int, dues: Mapping[int, int | str], until: int
    ) -> tuple[dict[int, int], int]:
        """Remove the jobs that are due by `until`, and a few later ones, from a span.

        Arguments:
            next_offset: the offset up to which the span was read. The rest becomes a span of its own.
            dues: the result of `delays.due_time` for the messages that were read.

        Returns the removed jobs with their due times, and the number of jobs whose messages are gone.
        """
        stop = min(next_offset, span.end)
        due_times = {
            offset: due
            for offset, due in dues.items()
            if span.first <= offset < stop and isinstance(due, int) and due > span.after
        }
        self.remove(span)
        missing = max(0, span.count - len(due_times))
        if missing and stop < span.end:
            self.add(replace(span, first=stop, count=missing))
            missing = 0
        later = sorted(due for due in due_times.values() if due > until)
        if len(later) <= READ_AHEAD:
            return due_times, missing
        after = later[READ_AHEAD] - 1
        kept = [offset for offset, due in due_times.items() if due > after]
        self.add(DelayedJobOffsetRange(min(kept), max(kept) + 1, len(kept), after, after + 1, later[-1]))
        return {offset: due for offset, due in due_times.items() if due <= after}, missing


def _part_of(offset: int) -> int:
    return offset // PART_OFFSETS % PARTS
