"""Delayed jobs that take no memory of their own, so that a queue can have millions of them.

The log already stores when each job is due, in its headers. A span therefore records only a range of offsets,
how many jobs in it are still delayed, and when the first of them is due. At that time the leader reads the
range again and takes the earliest jobs out.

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
# The spans of neighbouring blocks share a stored part. The numbers of parts repeat, as those of pages do.
PART_OFFSETS = 64 * BLOCK_OFFSETS
PARTS = 4096
# Jobs leave their span this long before they are due.
LEAD_TIME = SECOND
# A read takes out up to this many later jobs too, so that a span is not read once for each job.
READ_AHEAD = 32


@dataclass(slots=True)
class Span:
    """The delayed jobs among the offsets from `first` up to `end`. Times are ns since the epoch.

    Attributes:
        after: see the module.
        earliest, latest: none of its jobs is due outside of these times.
    """

    first: int
    end: int
    count: int
    after: int
    earliest: int
    latest: int


class Spans:
    """The spans of a queue in one partition.

    Attributes:
        count: the jobs in all spans.
        parts: the spans of each stored part, by their first offsets.
        changed_parts: those that the next write has to store.
    """

    def __init__(self) -> None:
        self.count = 0
        self.parts: dict[int, dict[int, Span]] = {}
        self.changed_parts: set[int] = set()
        self._timers: list[tuple[int, int]] = []  # a heap of times and first offsets; some may be outdated
        self._growing: Span | None = None  # the span that newly read jobs may join

    def __iter__(self) -> Iterator[Span]:
        return (span for part in self.parts.values() for span in part.values())

    def starting_at(self, offset: int) -> Span | None:
        """Return the span whose first offset this is."""
        return self.parts.get(_part_of(offset), {}).get(offset)

    def containing(self, offset: int) -> Span | None:
        """Return the span whose range has an offset."""
        spans = self.parts.get(_part_of(offset), {}).values()
        return next((span for span in spans if span.first <= offset < span.end), None)

    def add(self, span: Span) -> None:
        """Add a span whose jobs are known."""
        part = _part_of(span.first)
        self.parts.setdefault(part, {})[span.first] = span
        self.changed_parts.add(part)
        self.count += span.count
        heapq.heappush(self._timers, (span.earliest, span.first))

    def remove(self, span: Span) -> None:
        """Remove a span with its jobs."""
        part = _part_of(span.first)
        del self.parts[part][span.first]
        if not self.parts[part]:
            del self.parts[part]
        self.changed_parts.add(part)
        self.count -= span.count
        if span is self._growing:
            self._growing = None

    def offer(self, offset: int, due: int, wall: int, *, wanted: bool) -> bool:
        """Take a newly read job if that is `wanted` and it is not due soon. Returns whether it was taken.

        Every job with a delay has to be offered, in the order of the offsets.
        """
        span = self._growing
        if not wanted or due <= wall + LEAD_TIME:
            if span is not None and due > span.after:  # a later read would take it for a job of the span
                self._growing = None
            return False
        if span is None or due <= span.after or offset // BLOCK_OFFSETS != span.first // BLOCK_OFFSETS:
            self._growing = Span(offset, offset + 1, 1, wall + LEAD_TIME, due, due)
            self.add(self._growing)
            return True
        if due < span.earliest:
            span.earliest = due
            heapq.heappush(self._timers, (due, span.first))
        span.end, span.latest = offset + 1, max(span.latest, due)
        span.count += 1
        self.count += 1
        self.changed_parts.add(_part_of(offset))
        return True

    def next_due(self, wall: int) -> Span | None:
        """Return a span that has to be read now."""
        while self._timers:
            earliest, first = self._timers[0]
            span = self.starting_at(first)
            if span is not None and span.earliest == earliest:
                return span if earliest <= wall + LEAD_TIME else None
            heapq.heappop(self._timers)
        return None

    def take(
        self, span: Span, following: int, dues: Mapping[int, int | str], until: int
    ) -> tuple[dict[int, int], int]:
        """Take the jobs out of a span that are due up to a time, and a few later ones.

        Arguments:
            following: the offset up to which the span was read. The rest becomes a span of its own.
            dues: the result of `delays.due_time` for the messages that were read.

        Returns these jobs with their times, and the number of jobs whose messages are gone.
        """
        stop = min(following, span.end)
        found = {
            offset: due
            for offset, due in dues.items()
            if span.first <= offset < stop and isinstance(due, int) and due > span.after
        }
        self.remove(span)
        missing = max(0, span.count - len(found))
        if missing and stop < span.end:
            self.add(replace(span, first=stop, count=missing))
            missing = 0
        later = sorted(due for due in found.values() if due > until)
        if len(later) <= READ_AHEAD:
            return found, missing
        after = later[READ_AHEAD] - 1
        kept = [offset for offset, due in found.items() if due > after]
        self.add(Span(min(kept), max(kept) + 1, len(kept), after, after + 1, later[-1]))
        return {offset: due for offset, due in found.items() if due <= after}, missing


def _part_of(offset: int) -> int:
    return offset // PART_OFFSETS % PARTS
