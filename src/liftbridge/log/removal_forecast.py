"""Forecasts which of the stored messages a log would remove if it had other options.

Only what the new options add counts: a limit that they lower, and compaction or tombstones that they turn on.
The forecast includes the active segment, although its messages are removed only after it has been sealed.

Invariant: the log is only read, and its maintenance is not held up.

Tests: tests/log/test_log_removal_forecast.py.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from dataclasses import replace

from liftbridge._log import CompactionKeyMap, CompactionPass, LogSegment
from liftbridge.log.options import LogOptions
from liftbridge.log.reader import LogReader
from liftbridge.log.segments import SealedSegment
from liftbridge.log.size_limits import amounts, exceeds, first_to_keep, is_oversized
from liftbridge.log.state import LogState, SegmentSnapshot


def lowered_limits(old: LogOptions, new: LogOptions) -> LogOptions:
    """Return `new` with only those retention limits that are stricter than in `old`."""

    def lowered(before: int, after: int) -> int:
        return after if after < before or not before else 0

    return replace(
        new,
        retention_max_age_ns=lowered(old.retention_max_age_ns, new.retention_max_age_ns),
        retention_max_bytes=lowered(old.retention_max_bytes, new.retention_max_bytes),
        retention_max_messages=lowered(old.retention_max_messages, new.retention_max_messages),
    )


def compacts_more(old: LogOptions, new: LogOptions) -> bool:
    """Return whether compaction removes messages under `new` that it keeps under `old`."""
    return new.compact and (not old.compact or (new.tombstones and not old.tombstones))


def removes_more(old: LogOptions, new: LogOptions) -> bool:
    """Return whether `new` can remove messages that `old` keeps."""
    limits = lowered_limits(old, new)
    return compacts_more(old, new) or any(
        (limits.retention_max_age_ns, limits.retention_max_bytes, limits.retention_max_messages)
    )


class RemovalForecast:
    """The forecasts for one log. The methods block, and raise OSError and LogError."""

    __slots__ = ("_reader", "_state")

    def __init__(self, state: LogState, reader: LogReader) -> None:
        self._state = state
        self._reader = reader

    def retained_start(self, limits: LogOptions, now_ns: int) -> int:
        """Return the lowest offset that the retention limits of `limits` let stay."""
        start = self._start_by_size(limits)
        if limits.retention_max_age_ns:
            oldest = max(0, now_ns - limits.retention_max_age_ns)
            start = max(start, self._reader.offset_at_or_after(oldest))
        return start

    def _start_by_size(self, limits: LogOptions) -> int:
        snapshot = self._state.segments
        later: list[LogSegment | SealedSegment] = []
        size = count = 0
        newest_first: list[LogSegment | SealedSegment] = [snapshot.active, *reversed(snapshot.sealed)]
        for segment in newest_first:
            more_size, more_count = amounts(segment)
            size += more_size
            count += more_count
            if exceeds(limits, size, count):
                if not isinstance(segment, SealedSegment):
                    return first_to_keep(limits, segment, later)
                if is_oversized(limits, segment):
                    return first_to_keep(limits, segment.open(), later)
                return segment.next_offset
            later.append(segment)
        return snapshot.start

    def count_compacted(
        self, new: LogOptions, first: int, limit: int, now_ns: int, checkpoint: Callable[[], None]
    ) -> int | None:
        """Count the messages in [`first`, `limit`) that compaction removes under `new`, but not at present.

        Returns None if the keys do not fit into the memory of a compaction. This reads the whole range, and
        calls `checkpoint` after each step, which may raise to end it.
        """
        snapshot = self._state.segments
        records = snapshot.active.count + sum(each.summary.count for each in snapshot.sealed)
        keys = CompactionKeyMap(new.compact_memory_bytes, records, os.urandom(16))
        for walk in _walks(snapshot, first):
            while not walk.done:
                walk.add_keys(keys, first, limit)
                checkpoint()
            if 0 <= walk.stopped < limit:
                return None

        def removed(options: LogOptions) -> int:
            keys.decide(
                limit=limit,
                tombstones=options.tombstones,
                deletions_below=limit,
                expired_at=0,
                now=now_ns,
                clock=self._state.shared.clock.certain_errors,
            )
            count = 0
            for walk in _walks(snapshot, first):
                while not walk.done:
                    walk.measure(keys)
                    checkpoint()
                count += walk.removed
            return count

        old = self._state.options
        return removed(new) - (removed(old) if old.compact else 0)


def _walks(snapshot: SegmentSnapshot, first: int) -> Iterator[CompactionPass]:
    for sealed in snapshot.sealed:
        if sealed.next_offset > first:
            yield CompactionPass(sealed.open(), 0, first)
    yield CompactionPass(snapshot.active, 0, first)
