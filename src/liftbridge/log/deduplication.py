"""Rebuilds a log's deduplication state when it opens: recent message ids and producer sequence numbers.

Invariants:

- The state knows every producer that has stored a message since the time `complete_since`. A damaged range
  may have held the last messages of any producer. All producers that last wrote before the end of that range
  therefore count as forgotten, and a message that they retry is refused rather than stored twice.
- The same holds for a retry that may repeat a message which retention, compaction or an erasure has removed.
- It knows the ids of all intact messages in the deduplication window. Those of a damaged range are added when
  the range is repaired.

Tests: tests/native/test_wire_producer_numbers.py, tests/native/test_wire_message_ids.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import partial

from liftbridge._log import (
    ATTRIBUTE_MESSAGE_IDS,
    ATTRIBUTE_NUMBERS,
    CorruptBatchError,
    DeduplicationState,
    LogError,
    LogSegment,
    restore_deduplication,
)
from liftbridge.log.range_repair import ReplicaBatchRange, damage_of
from liftbridge.log.recovery import DamagedLogRange
from liftbridge.log.segments import SealedSegment, rescan_active
from liftbridge.log.state import LogState
from liftbridge.util.quantities import INT64_MAX

# Producer sequence numbers are loaded only from the messages of this period at the end of the log. A client
# that retries an older message gets an error saying that the message may have been stored.
_PRODUCERS_READ_NS = 120 * 10**9


def load_deduplication(state: LogState) -> list[DamagedLogRange]:
    """Load the message ids of the deduplication window, the last message's id, and recent producers.

    Blocks. Returns the damage that the index files have hidden from recovery.
    """
    segments = state.segments
    deduplication = state.deduplication
    window = state.options.dedup_window_ns
    now = time.time_ns()
    newest = segments.active.last_timestamp
    ids_since = min(now - window, newest) if window else INT64_MAX
    # The period to load normally ends at the newest timestamp. If the clock was set back, that timestamp is
    # in the future and more recent messages have lower ones, so the period ends at the current time instead.
    deduplication.complete_since = max(min(newest, now) - _PRODUCERS_READ_NS, 0)
    numbers_since = state.shared.clock.history.smallest_since(deduplication.complete_since)
    damage: list[DamagedLogRange] = []

    def learn(open_segment: Callable[[], LogSegment], scan: Callable[[], LogSegment]) -> bool:
        """Load the intact batches of a segment, and return whether those are all."""
        try:
            try:
                segment = open_segment()
                restore_deduplication(segment, deduplication, ids_since, numbers_since)
            except CorruptBatchError:
                segment = scan()
                damage.extend(damage_of(segment))
                restore_deduplication(segment, deduplication, ids_since, numbers_since)
        except (LogError, OSError):
            return False
        return not segment.holes

    files: list[SealedSegment | LogSegment] = [*segments.sealed, segments.active]
    deduplication.record_removed(segments.start, segments.active.created)
    for sealed, next_segment in zip(segments.sealed, files[1:], strict=True):
        summary = sealed.summary
        is_recent = summary.last_timestamp >= min(ids_since, numbers_since)
        complete = not sealed.damaged
        if is_recent and summary.attributes & (ATTRIBUTE_MESSAGE_IDS | ATTRIBUTE_NUMBERS):
            complete = learn(sealed.open, partial(sealed.open, believe_index=False))
        if summary.count < sealed.next_offset - sealed.base_offset:
            deduplication.record_removed(sealed.next_offset, next_segment.created)
        elif summary.count:
            deduplication.limit_removal_time(summary.first_timestamp)
        if not complete:
            # The segment is damaged, so its last messages and their timestamps may be lost. Use the latest
            # time at which they can have been stored.
            end = max(segments.stored_until(sealed, state.shared.clock), summary.last_timestamp + 1)
            deduplication.complete_since = max(deduplication.complete_since, end)
    deduplication.limit_removal_time(
        min(now, segments.active.first_timestamp) if segments.active.count else now
    )
    if not learn(lambda: segments.active, partial(rescan_active, segments.active)):
        deduplication.complete_since = max(now, newest + 1)
    return damage


def limit_producers(tables: Iterable[DeduplicationState], max_bytes: int, now: int) -> None:
    """Forget the producers that have been idle longest, until all tables together fit into `max_bytes`.

    Those that a restart would load stay, because they may still resend. `now` is a monotonic time in ns.
    """
    idle = {table: table.longest_idle(now) for table in tables if table.producers_count}
    size = sum(table.producers_size for table in idle)
    while size > max_bytes and (longest := max(idle.values())) >= _PRODUCERS_READ_NS:
        threshold = max(longest * 9 // 10, _PRODUCERS_READ_NS)
        for table in [each for each in idle if idle[each] >= threshold]:
            size -= table.producers_size
            table.forget_idle(now, threshold)
            size += table.producers_size
            idle[table] = table.longest_idle(now)


def ids_of(state: LogState, copied: Iterable[ReplicaBatchRange]) -> DeduplicationState:
    """Return the unexpired message ids of batches that another replica has sent for a repair."""
    ids = DeduplicationState()
    opener = state.codecs.plain()
    ids.configure(state.options.dedup_window_ns, state.options.dedup_max_bytes)
    for each in copied:
        if each.batches is not None:
            each.batches.learn(ids, None, 0, len(each.batches), opener)
    ids.expire(time.time_ns())
    return ids
