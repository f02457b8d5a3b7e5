"""Decides where a log starts under its retention limits. `maintenance.py` removes what precedes that.

Retention removes whole segments, the oldest first, and never the active one. The age limit removes the
leading segments whose last record is too old. For the message and byte limits, the segment sizes are summed
from the newest to the oldest. The first segment that exceeds a limit is removed with all older ones, or
shortened if it is oversized (`size_limits.py`). What remains is within the limit, or is only a small active
segment. The oldest segments are also removed if all their records have expired. A segment that was sealed
early, only to erase a record, is kept as if it were still active.

There are two upper bounds for the time at which a segment's records were stored: its last timestamp, and the
creation time of any later segment. The creation time helps if the clock was fast, because the timestamp is
then too late. If the clock was set back, the last timestamp may be inherited from a record before the
segment, and is ignored. Timestamps may also come from another server, so their age is measured by the slowest
clock of the cluster. That server may be gone, so they also count only once this one has had the segment for
the age limit, or for `MIN_SEGMENT_LIFE_NS` if that is shorter. Without the second bound, a copy of old
messages would stay for another full period.
"""

from __future__ import annotations

from collections.abc import Sequence

from liftbridge._log import (
    ATTRIBUTE_EXPIRY,
    CLOCK_TOLERANCE_NS,
    CorruptBatchError,
    LogSegment,
)
from liftbridge.log.erasure import sealed_early
from liftbridge.log.reader import LogReader
from liftbridge.log.segments import SealedSegment
from liftbridge.log.size_limits import (
    count_excess,
    exceeds,
    first_to_keep,
    is_oversized,
    total,
)
from liftbridge.log.state import LogState, SegmentSnapshot
from liftbridge.util.quantities import INT64_MAX

MIN_SEGMENT_LIFE_NS = 3600 * 10**9


class RetentionPlanner:
    """The retention of one log. Only one thread at a time may call `retained_start`."""

    __slots__ = ("_expiries", "_expiries_basis", "_reader", "_state")

    def __init__(self, state: LogState, reader: LogReader) -> None:
        self._state = state
        self._reader = reader
        self._expiries: dict[SealedSegment, int] = {}  # cached expiry times of the oldest segments
        self._expiries_basis: object = None  # a jump of the clock or an edit invalidates `_expiries`

    def retained_start(self, now_ns: int, lead_ns: int) -> int:
        """Return the start offset that retention calls for at `now_ns`. Blocks. Raises OSError, LogError."""
        segments = self._state.segments
        options = self._state.options
        sealed = segments.sealed
        count = self._count_expired(sealed, now_ns - lead_ns)
        if options.retention_max_age_ns:
            count = max(count, self._count_old(segments, now_ns, lead_ns, options.retention_max_age_ns))
        excess = count_excess(options, segments)
        if excess > count and is_oversized(options, last := sealed[excess - 1]):
            later: list[LogSegment | SealedSegment] = [*sealed[excess:], segments.active]
            try:
                return first_to_keep(options, self._state.shared.open_segments.get(last), later)
            except (CorruptBatchError, FileNotFoundError):
                # A damaged segment cannot be shortened. Keep it, so that it can be repaired, until the later
                # segments exceed the retention limit without it.
                excess -= not exceeds(options, *total(later))
        count = max(count, min(excess, len(sealed) - sealed_early(self._state, segments)))
        return sealed[count - 1].next_offset if count else segments.start

    def first_aged_ns(self) -> int:
        """Return a time before which no sealed segment is too old or has expired. Does not block."""
        state = self._state
        segments = state.segments
        if not segments.sealed:
            return INT64_MAX
        due = INT64_MAX
        if max_age_ns := state.options.retention_max_age_ns:
            bounds = [segments.active.created, *(segment.created for segment in segments.sealed[1:])]
            bounds += (segment.summary.last_timestamp for segment in segments.sealed)
            due = min(map(state.shared.clock.corrected, bounds)) + max_age_ns
        if (first := segments.sealed[0]).summary.attributes & ATTRIBUTE_EXPIRY:
            is_known = self._expiries_basis == self._basis
            due = min(due, self._expiries.get(first, 0) if is_known else 0)
        return due

    @property
    def _basis(self) -> object:
        return self._state.shared.clock.history, self._state.options.compact

    def _count_old(self, segments: SegmentSnapshot, now_ns: int, lead_ns: int, max_age_ns: int) -> int:
        corrected = self._state.shared.clock.corrected
        oldest = now_ns - max_age_ns
        newest_created = now_ns - min(max_age_ns, MIN_SEGMENT_LIFE_NS)
        created = segments.active.created
        for number in range(len(segments.sealed), 0, -1):
            last = segments.sealed[number - 1]
            if corrected(created) < oldest - CLOCK_TOLERANCE_NS:
                return number
            if (
                corrected(last.summary.last_timestamp) < oldest - lead_ns
                and corrected(last.created) < newest_created
                and self._reader.has_last_timestamp(last)
            ):
                return number
            created = last.created
        return 0

    def _count_expired(self, sealed: Sequence[SealedSegment], now_ns: int) -> int:
        if self._expiries_basis != (basis := self._basis):
            self._expiries_basis = basis
            self._expiries = {}
        known = self._expiries
        self._expiries = {}
        for number, segment in enumerate(sealed):
            if not segment.summary.attributes & ATTRIBUTE_EXPIRY:
                return number
            expiry = known[segment] if segment in known else self._reader.last_expiry(segment)
            self._expiries[segment] = expiry
            if expiry > now_ns:
                return number
        return len(sealed)
