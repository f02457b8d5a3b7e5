"""Reads the headers that delay a job: `Liftbridge-Deliver-At` and `Liftbridge-Delay` (proto/queue.proto)."""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.core.metadata.validation import shown
from liftbridge.native._wire import delay_of, deliver_at_of

SECOND = 1_000_000_000
# The latest due time, in the year 2255. It matches native/wire/delays.pxi, which parses the headers.
_LATEST = 9_000_000_000 * SECOND

_MAX_LONGEST = 16


class LongestJobDelayTracker:
    """The longest delays among the jobs that are not due yet, for comparison with the retention.

    `pairs` holds (delay, due time) in ns, with decreasing delays and increasing due times. A job is left out
    if another job has a longer delay and is also due later, because its delay can never be the longest.
    """

    def __init__(self, pairs: Iterable[tuple[int, int]] = ()) -> None:
        self.pairs = list(pairs)

    def longest(self, wall: int) -> int:
        """Return the longest delay of any job that is due after `wall`, or 0 if there is none."""
        return next((delay for delay, due in self.pairs if due > wall), 0)

    def add(self, pairs: Iterable[tuple[int, int]], wall: int) -> None:
        """Record the delays and due times of new jobs."""
        kept: list[tuple[int, int]] = []
        for pair in sorted((*self.pairs, *pairs), reverse=True):
            if pair[1] > (kept[-1][1] if kept else wall):
                kept.append(pair)
        # Limit the list's length by merging adjacent pairs. Each merge keeps the longer delay and the later
        # due time, so `longest` may overestimate but never underestimates.
        while len(kept) > _MAX_LONGEST:
            merged = [(one[0], other[1]) for one, other in zip(kept[::2], kept[1::2], strict=False)]
            kept = merged + kept[2 * len(merged) :]
        self.pairs = kept


def due_time(timestamp: int, deliver_at: bytes | None, delay: bytes | None) -> int | str:
    """Return when a job is due, in ns since the epoch, or an error message if its headers are invalid.

    The arguments are the message's timestamp and the values of the two headers, with None for a missing one.
    """
    at = 0 if deliver_at is None else deliver_at_of(deliver_at)
    if at < 0:
        return (
            f"the header Liftbridge-Deliver-At is {shown(deliver_at or b'')}; it must be seconds since 1970, "
            "or a time with a zone such as 2030-01-31T08:00:00Z"
        )
    after = 0 if delay is None else delay_of(delay)
    if after < 0:
        return (
            f"the header Liftbridge-Delay is {shown(delay or b'')}; it must be seconds, or a duration such "
            "as 1h30m"
        )
    return max(at, min(timestamp + after, _LATEST) if after else 0)
