"""Rebuilds a log's deduplication state when it opens: recent message ids and producer sequence numbers.

Before retention, compaction or an erasure removes messages, the producer table up to them is saved
(`saved_producers.py`). A log that opens begins with that table, and a follower that meets a gap gets its
leader's. Both then learn the rest from their batches.

Invariants:

- The state knows every producer that has stored a message since the time `complete_since`. A damaged range
  may have held the last messages of any producer. All producers that last wrote before the end of that range
  therefore count as forgotten, and a message that they retry is refused rather than stored twice.
- The same holds for a retry that may repeat a removed message which no saved table covers.
- It knows the ids of all intact messages in the deduplication window. Those of a damaged range are added when
  the range is repaired.

Tests: tests/native/test_wire_producer_numbers.py, tests/native/test_wire_message_ids.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from liftbridge._log import (
    ATTRIBUTE_MESSAGE_IDS,
    ATTRIBUTE_NUMBERS,
    CorruptBatchError,
    DeduplicationState,
    LogError,
    LogSegment,
    has_gaps_from,
    restore_deduplication,
)
from liftbridge.log.range_repair import ReplicaBatchRange, damage_of
from liftbridge.log.recovery import DamagedLogRange
from liftbridge.log.saved_producers import SavedProducers, epoch_below, read_producers, write_producers
from liftbridge.log.segments import SealedSegment, rescan_active
from liftbridge.log.state import LogState, SegmentSnapshot
from liftbridge.util.quantities import INT64_MAX

# Producer sequence numbers are loaded only from the messages of this period at the end of the log. A client
# that retries an older message gets an error saying that the message may have been stored.
_PRODUCERS_READ_NS = 120 * 10**9


def load_deduplication(state: LogState) -> list[DamagedLogRange]:
    """Load the message ids of the deduplication window, the last message's id, and recent producers.

    Blocks. Returns the damage that the index files have hidden from recovery.
    """
    saved = read_producers(state)
    loader = _Loader(state, state.deduplication, saved if saved and saved.describes(state.segments) else None)
    loader.load_all()
    return loader.damage


def save_producers(state: LogState, offset: int) -> None:
    """Save the producer table, because messages of sealed segments below `offset` are about to be removed.

    The table is read from the log, so appends can continue. Blocks. Raises OSError.
    """
    segments = state.segments
    saved = read_producers(state)
    if saved is not None and saved.end > segments.active.next_offset:
        return  # it is the leader's, which this log is catching up with
    if saved is not None and not saved.describes(segments):
        saved = None
    if saved is None or saved.end < offset:
        table = DeduplicationState()
        end = _Loader(state, table, saved).load_sealed(offset)
        write_producers(state, SavedProducers(end, epoch_below(segments, end), *table.save_producers()))


def load_with_producers(state: LogState, saved: SavedProducers) -> DeduplicationState:
    """Store the table of this log's leader, and return it together with the producers of later messages.

    Blocks. Nothing may be appended meanwhile, and the active segment has to be open.
    """
    with suppress(OSError):  # the table is asked for again when the log opens
        write_producers(state, saved)
    table = DeduplicationState()
    _Loader(state, table, saved).load_all()
    return table


class _Loader:
    """Fills an empty deduplication state from a saved table and the end of a log."""

    def __init__(self, state: LogState, known: DeduplicationState, saved: SavedProducers | None) -> None:
        self._clock = state.shared.clock
        self._segments: SegmentSnapshot = state.segments
        self._known = known
        self._saved_end = 0 if saved is None else saved.end
        self._now = time.time_ns()
        self.damage: list[DamagedLogRange] = []
        newest = self._segments.active.last_timestamp
        self._ids_since = min(self._now - known.window, newest) if known.window else INT64_MAX
        # The period to load normally ends at the newest timestamp. If the clock was set back, that timestamp
        # is in the future and more recent messages have lower ones, so the period ends at the current time.
        known.complete_since = max(min(newest, self._now) - _PRODUCERS_READ_NS, 0)
        self._numbers_since = self._clock.history.smallest_since(known.complete_since)
        if saved is not None:
            known.load_producers(saved, self._numbers_since)
        known.record_removed(self._segments.start, self._segments.active.created)

    def load_all(self) -> None:
        active = self._segments.active
        self.load_sealed(active.base_offset)
        stored_by = min(self._now, active.first_timestamp) if active.count else self._now
        self._known.limit_removal_time(active.base_offset, stored_by)
        if not self._learn(lambda: active, partial(rescan_active, active)):
            self._known.complete_since = max(self._now, active.last_timestamp + 1)

    def load_sealed(self, offset: int) -> int:
        """Load the sealed segments that begin below an offset, and return where they end."""
        segments = self._segments
        files: list[SealedSegment | LogSegment] = [*segments.sealed, segments.active]
        for sealed, next_segment in zip(segments.sealed, files[1:], strict=True):
            if sealed.base_offset >= offset:
                return sealed.base_offset
            self._load_segment(sealed, next_segment.created)
        return segments.active.base_offset

    def _load_segment(self, sealed: SealedSegment, sealed_at: int) -> None:
        known = self._known
        summary = sealed.summary
        since = self._ids_since
        if sealed.next_offset > self._saved_end:
            since = min(since, self._numbers_since)
        complete = not sealed.damaged
        if summary.last_timestamp >= since and summary.attributes & (
            ATTRIBUTE_MESSAGE_IDS | ATTRIBUTE_NUMBERS
        ):
            complete = self._learn(sealed.open, partial(sealed.open, believe_index=False))
        if self._has_unsaved_gaps(sealed):
            known.record_removed(sealed.next_offset, sealed_at)
        elif summary.count:
            known.limit_removal_time(sealed.base_offset, summary.first_timestamp)
        if not complete:
            # The segment is damaged, so its last messages and their timestamps may be lost. Use the latest
            # time at which they can have been stored.
            end = max(self._segments.stored_until(sealed, self._clock), summary.last_timestamp + 1)
            known.complete_since = max(known.complete_since, end)

    def _has_unsaved_gaps(self, sealed: SealedSegment) -> bool:
        has_gaps = sealed.summary.count < sealed.next_offset - sealed.base_offset
        if has_gaps and sealed.base_offset < self._saved_end < sealed.next_offset:
            with suppress(LogError, OSError):
                return has_gaps_from(sealed.open(), self._saved_end)
        return has_gaps

    def _learn(self, open_segment: Callable[[], LogSegment], scan: Callable[[], LogSegment]) -> bool:
        """Load the intact batches of a segment, and return whether those are all."""
        try:
            try:
                segment = open_segment()
                restore_deduplication(segment, self._known, self._ids_since, self._numbers_since)
            except CorruptBatchError:
                segment = scan()
                self.damage.extend(damage_of(segment))
                restore_deduplication(segment, self._known, self._ids_since, self._numbers_since)
        except (LogError, OSError):
            return False
        return not segment.holes


def limit_producers(tables: Iterable[DeduplicationState], max_bytes: int, now: int) -> None:
    """Forget the producers that have been idle longest, until all tables together fit into `max_bytes`.

    Those that a restart would load stay, because they may still resend. `now` is a monotonic time in ns.
    """
    idle = {table: table.longest_idle(now) for table in tables if table.producers_count}
    size = sum(table.producers_size for table in idle)
    while size > max_bytes and (longest := max(idle.values())) >= _PRODUCERS_READ_NS:
        threshold = max(longest * 9 // 10, _PRODUCERS_READ_NS)
        for table in [producer for producer in idle if idle[producer] >= threshold]:
            size -= table.producers_size
            table.forget_idle(now, threshold)
            size += table.producers_size
            idle[table] = table.longest_idle(now)


def ids_of(state: LogState, copied: Iterable[ReplicaBatchRange]) -> DeduplicationState:
    """Return the unexpired message ids of batches that another replica has sent for a repair."""
    ids = DeduplicationState()
    ids.configure(state.options.dedup_window_ns, state.options.dedup_max_bytes)
    for copy in copied:
        if copy.batches is not None:
            copy.batches.learn(ids, None, 0, len(copy.batches))
    ids.expire(time.time_ns())
    return ids
