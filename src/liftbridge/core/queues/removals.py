"""Finds the waiting jobs of an ordered queue whose messages have expired, or were erased or compacted.

The log announces no such removal, so a queue notices it when it reads the job for delivery. In an ordered
queue, that is too late for a delayed job, which holds back its key. It is also too slow for a long line,
because each removal is stored before the next delivery. So the queue reads such jobs ahead of their turn, in
rounds, and one write covers all that a round has found.

Invariants:
- The search goes further into a line only while it finds removed jobs, so its cost is proportional to them.
- Nothing here is stored.

Tests: tests/core/queues/test_queue_order.py.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence

from liftbridge.core.queues.jobs import OpenJobTable, remove_sorted
from liftbridge.core.queues.order import NO_KEY, KeyOrder
from liftbridge.util.quantities import SECOND

# How many jobs at the front of a line are read first, and the factor by which that grows with each round.
DEPTH_STEP = 8
# A round takes no further lines once it has this many jobs. It is also the greatest depth.
ROUND_JOBS = 8192
# Delayed jobs that hold back others are read in turn, this many per second while none of them is removed.
DELAYED_PER_ROUND = 64
# The pause after all of them were read. It grows with the delayed jobs, because listing them takes time.
PASS_INTERVAL = 3 * SECOND
PASS_INTERVAL_PER_JOB = SECOND // 20_000


class RemovedJobSearch:
    """The search in one queue. `unread` has the jobs that the current round still needs, ascending."""

    def __init__(self, jobs: OpenJobTable, order: KeyOrder) -> None:
        self.unread: list[int] = []
        self._jobs = jobs
        self._order = order
        self._missing: set[int] = set()
        # How many jobs to read of each key's line. NO_KEY stands for the waiting jobs that are in no line.
        self._depths: dict[int, int] = {}
        self._last_in_round: dict[int, int] = {}  # by key
        self._delayed: list[int] = []  # those that remain of the current pass
        self._delayed_in_round: list[int] = []
        self._delayed_due = 0

    def look_behind(self, removed: Iterable[int]) -> None:
        """Have the jobs read that follow removed ones. Call this while those still own their keys."""
        for key in (NO_KEY, *map(self._order.key_of, removed)):
            self._depths.setdefault(key, DEPTH_STEP)

    def begin_round(self, now: int) -> None:
        """Fill `unread`, if any job is due to be read at this monotonic time."""
        self._delayed_in_round = self._take_delayed(now)
        self._last_in_round = {}
        offsets = set(self._delayed_in_round)
        for key, depth in list(self._depths.items()):
            if len(offsets) >= ROUND_JOBS:
                break
            if front := self._line(key)[:depth]:
                offsets.update(front)
                self._last_in_round[key] = front[-1]
            else:
                del self._depths[key]
        self.unread = sorted(offsets)

    def _line(self, key: int) -> Sequence[int]:
        return (
            (self._jobs.ready or self._order.backlog_without_keys)
            if key == NO_KEY
            else self._order.line_of(key)
        )

    def _take_delayed(self, now: int) -> list[int]:
        order = self._order
        delayed = self._jobs.delayed
        if now < self._delayed_due or not delayed or not order.waiting:
            return []
        if not self._delayed:
            self._delayed = sorted(each for each in delayed if order.line_of(order.key_of(each)))
        taken = self._delayed[:DELAYED_PER_ROUND]
        del self._delayed[:DELAYED_PER_ROUND]
        self._pause(now)
        return taken

    def _pause(self, now: int) -> None:
        between_passes = PASS_INTERVAL + len(self._jobs.delayed) * PASS_INTERVAL_PER_JOB
        self._delayed_due = now + (SECOND if self._delayed else between_passes)

    def record_read(self, next_offset: int, offsets: Iterable[int], now: int) -> set[int]:
        """Take a read of `unread` up to `next_offset`. Returns the missing jobs if the round ends."""
        count = bisect_left(self.unread, next_offset)
        self._missing |= set(self.unread[:count]).difference(offsets)
        del self.unread[:count]
        return set() if self.unread else self._end_round(now)

    def skip(self, unreadable: set[int], now: int) -> set[int]:
        """Count jobs that cannot be read now as present. Returns the missing jobs if the round ends."""
        if not self.unread:
            return set()
        remove_sorted(self.unread, unreadable)
        return set() if self.unread else self._end_round(now)

    def _end_round(self, now: int) -> set[int]:
        missing = self._missing
        self._missing = set()
        for key, last in self._last_in_round.items():
            depth = self._depths.pop(key)
            if last in missing:
                self._depths[key] = min(depth * DEPTH_STEP, ROUND_JOBS)
        if self._delayed and not missing.isdisjoint(self._delayed_in_round):
            self._delayed_due = now
        elif self._delayed_in_round:
            self._pause(now)  # from the end of the round, so that slow reads leave time for deliveries
        return missing

    @property
    def keys_in_round(self) -> Iterable[int]:
        """The keys whose lines the latest round has searched."""
        return self._last_in_round.keys()
