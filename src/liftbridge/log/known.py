"""Rebuilds a log's deduplication state when it opens: recent message ids and producer sequence numbers.

Invariant: the state knows every producer that has stored a message since the time `complete_since`. A damaged
range may have held the last messages of any producer. All producers that last wrote before the end of that
range therefore count as forgotten, and a message that they retry is refused rather than stored twice.

Tests: tests/native/test_wire_producer_numbers.py, tests/native/test_wire_message_ids.py.
"""

from __future__ import annotations

import time

from liftbridge._log import ATTRIBUTE_MESSAGE_IDS, ATTRIBUTE_NUMBERS, LogError
from liftbridge.log.state import LogState
from liftbridge.util.quantities import INT64_MAX

# Producer sequence numbers are loaded only from the messages of this period at the end of the log. A client
# that retries an older message gets an error saying that the message may have been stored.
_PRODUCERS_READ_NS = 120 * 10**9


def learn_known(state: LogState) -> None:
    """Load the message ids of the deduplication window, the last message's id, and recent producers.

    Blocks. Ids in damaged parts stay unknown. Reads of those parts report the damage.
    """
    segments, known, window = state.segments, state.known, state.options.dedup_window_ns
    now, newest = time.time_ns(), segments.active.last_timestamp
    ids_since = min(now - window, newest) if window else INT64_MAX
    # The period to load normally ends at the newest timestamp. If the clock was set back, that timestamp is
    # in the future and more recent messages have lower ones, so the period ends at the current time instead.
    known.complete_since = max(min(newest, now) - _PRODUCERS_READ_NS, 0)
    numbers_since = state.shared.clock.history.smallest_since(known.complete_since)
    for sealed in segments.sealed:
        summary = sealed.summary
        wanted = summary.last_timestamp >= min(ids_since, numbers_since)
        complete = not sealed.damaged
        if wanted and summary.attributes & (ATTRIBUTE_MESSAGE_IDS | ATTRIBUTE_NUMBERS):
            try:
                opened = sealed.open()
                opened.learn_known(known, ids_since, numbers_since)
                complete = not opened.holes
            except (LogError, OSError):
                complete = False
        if not complete:
            # The segment is damaged, so its last messages and their timestamps may be lost. Use the latest
            # time at which they can have been stored.
            end = max(segments.stored_until(sealed, state.shared.clock), summary.last_timestamp + 1)
            known.complete_since = max(known.complete_since, end)
    try:
        segments.active.learn_known(known, ids_since, numbers_since)
    except (LogError, OSError):
        known.complete_since = max(now, newest + 1)
