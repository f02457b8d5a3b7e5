"""Retention: `RetentionPlanner` decides where a log starts, and `LogRetention` removes what precedes that.

The manifest gets the new start before any file is deleted (`promise.py`).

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

Tests: tests/log/test_log_retention.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from liftbridge._log import (
    ATTRIBUTE_EXPIRY,
    CLOCK_TOLERANCE_NS,
    CorruptBatchError,
    LogSegment,
)
from liftbridge.log.deduplication import save_producers
from liftbridge.log.erasure import sealed_early
from liftbridge.log.files import is_disk_full
from liftbridge.log.holes import LogHoles
from liftbridge.log.maintenance import MaintenanceLock, RemovedSegments
from liftbridge.log.reader import LogReader
from liftbridge.log.segments import SealedSegment, write_segment
from liftbridge.log.shortening import SegmentShortener
from liftbridge.log.size_limits import (
    amounts,
    count_excess,
    exceeds,
    first_to_keep,
    is_oversized,
    total,
)
from liftbridge.log.state import LogState, SegmentSnapshot
from liftbridge.log.writer import LogWriter
from liftbridge.util.quantities import INT64_MAX

MIN_SEGMENT_LIFE_NS = 3600 * 10**9


class RetentionPlanner:
    """Computes the start of one log. Only one thread at a time may call `retained_start`."""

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


class LogRetention:
    """Removes the oldest segments of a log, for its retention limits or to match another start."""

    __slots__ = ("_holes", "_lock", "_planner", "_reader", "_removed", "_state", "_writer")

    def __init__(
        self,
        state: LogState,
        writer: LogWriter,
        reader: LogReader,
        holes: LogHoles,
        lock: MaintenanceLock,
        removed: RemovedSegments,
    ) -> None:
        self._state = state
        self._writer = writer
        self._reader = reader
        self._holes = holes
        self._lock = lock
        self._removed = removed
        self._planner = RetentionPlanner(state, reader)

    def due_ns(self, now_ns: int) -> int:
        """Return a time before which `retain` has nothing to do, unless the log or its options change.

        Does not block, and also works on a closed log.
        """
        active = self._state.segments.active
        max_age_ns = self._state.options.segment_max_age_ns
        if (
            self._writer.unsynced
            or self._removed
            or self.exceeds_limits()
            or active.is_old(now_ns, max_age_ns)
        ):
            return 0
        due = self._planner.first_aged_ns()
        if not (active.count and max_age_ns):
            return due
        is_from_future = active.first_timestamp > now_ns + CLOCK_TOLERANCE_NS
        return min(due, (active.created if is_from_future else active.first_timestamp) + max_age_ns)

    def exceeds_limits(self) -> bool:
        """Return whether the log exceeds its retention limits in bytes or messages. Does not block."""
        return bool(count_excess(self._state.options, self._state.segments)) or self._active_exceeds_limits()

    def _active_exceeds_limits(self) -> bool:
        options = self._state.options
        active = self._state.segments.active
        return exceeds(options, *amounts(active)) and is_oversized(options, active)

    def retain(self, now_ns: int, limit_offset: int, *, lead_ns: int = 0) -> int:
        """Remove the segments below `limit_offset` that exceed the retention limits, and return how many.

        An active segment that is too old or too large is sealed first, so that an idle log shrinks too.
        `lead_ns` is how far this machine's clock may be ahead of the one that wrote the timestamps.

        Raises LogFailedError, LogClosedError, or OSError if a file cannot be deleted; the next call retries
        the deletion.
        """

        def is_due(active: LogSegment) -> bool:
            return (
                active.is_old(now_ns, self._state.options.segment_max_age_ns) or self._active_exceeds_limits()
            )

        with self._lock:
            return self._remove(
                is_due, now_ns, lambda: min(self._planner.retained_start(now_ns, lead_ns), limit_offset)
            )

    def _remove(
        self, must_seal: Callable[[LogSegment], bool], now_ns: int, new_start: Callable[[], int]
    ) -> int:
        """Seal the active segment if `must_seal` says so, and call `_remove_before` with `new_start()`."""
        state = self._state

        def seal() -> None:
            with state.lock:
                state.check_usable()
                if must_seal(state.segments.active):
                    self._writer.roll(now_ns)

        def remove() -> int:
            self._writer.sync_sealed()
            return self._remove_before(new_start())

        count = 0
        try:
            state.shared.with_reserve(seal)
        except OSError as error:
            if not is_disk_full(error):
                raise
            count = remove()  # the older segments may make room for the new one
            seal()
        return count + remove()

    def ends_before(self, offset: int) -> bool:
        """Return whether `drop_before` may have something to do. Does not block."""
        segments = self._state.segments
        return bool(self._removed) or self._is_cut_by(
            segments.sealed[0] if segments.sealed else segments.active, offset
        )

    def _is_cut_by(self, segment: LogSegment | SealedSegment, offset: int) -> bool:
        """Return whether a segment must be removed or shortened for the log to begin at `offset`."""
        if segment.base_offset >= min(segment.next_offset, offset):
            return False
        return segment.next_offset <= offset or is_oversized(self._state.options, segment)

    def drop_before(self, offset: int) -> int:
        """Remove the segments that end at or before an offset, and return how many.

        A follower calls this to match its leader's start offset. Raises the errors of `retain`.
        """

        def is_cut(active: LogSegment) -> bool:
            return active.count > 0 and self._is_cut_by(active, offset)

        with self._lock:
            return self._remove(is_cut, time.time_ns(), lambda: offset)

    def _remove_before(self, offset: int) -> int:
        """Remove the segments that end at or before `offset`, and return how many.

        If the first remaining segment is oversized, it is shortened.
        """
        state = self._state
        if ends := [
            segment.next_offset for segment in state.segments.sealed if self._is_cut_by(segment, offset)
        ]:
            with suppress(OSError):  # a full disk must not keep retention from freeing it
                save_producers(state, ends[-1])
        with state.lock:
            state.check_usable()
            sealed = state.segments.sealed
            # The new start of the log must be on disk before the segments in front of it are deleted.
            unsynced = self._writer.unsynced
            durable = unsynced[0][0].base_offset if unsynced else state.segments.active.base_offset
            count = sum(segment.next_offset <= min(offset, durable) for segment in sealed)
            self._removed.add(*sealed[:count])
            state.segments = SegmentSnapshot(sealed[count:], state.segments.active)
            if count:
                state.promise.advance_start(state.segments.start)
        self._removed.delete()
        first = sealed[count] if count < len(sealed) else None
        if first is not None and offset < first.next_offset <= durable and self._is_cut_by(first, offset):
            SegmentShortener(state, self._writer, self._reader, self._removed).shorten(first, offset)
        return count

    def shorten_first_hole(self, offset: int) -> None:
        """Let a log that begins with a hole begin at `offset`, which is inside the hole or at its end.

        This is for offsets that retention or a purge has removed. Raises the errors of `retain`.
        """
        state = self._state
        with self._lock.preempting_compaction():
            self._remove_before(offset)
            first = next(iter(state.segments.sealed), None)
            if first is None or first.base_offset >= offset:
                return
            state.store_start(offset)
            if first.size:
                return  # a repair marks the offsets as removed, and keeps the batches after them
            path = write_segment(state.directory, state.header(offset, first.created), state.codecs)
            with state.lock:
                rest = replace(first, path=path, base_offset=offset, sparse=False)
                state.segments = SegmentSnapshot((rest, *state.segments.sealed[1:]), state.segments.active)
            self._holes.repaired(first.path, self._reader.damage_at(offset))
            self._removed.add(first)
            self._removed.delete()
