"""The open jobs of a queue in one partition: those that were read and are not finished.

Most jobs succeed on their first delivery. Such a "plain" job is just an offset in a set, so a batch of them
is handled by set operations without a Python loop. A job that is delayed or has failed is "tracked", with a
`TrackedJob`. Tracked jobs are stored in pages, and a write contains only the pages that have changed.

Invariants:
- An open job is either in `plain` or in `tracked`.
- An open job is either held by one worker, or in one of `ready`, `suspects`, `deferred`,
  `delayed` and `dying`, or parked behind another job of its key (`order.py`).
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections.abc import Collection
from dataclasses import dataclass
from itertools import takewhile

# Job details are stored in pages, one record for each range of this many offsets. Page numbers wrap around
# at `PAGES`, which limits the number of records per queue.
PAGE_OFFSETS = 32
PAGES = 4096
NO_LETTER = -1
# A job goes to the back of the queue once workers have started it and given it back this many times.
DEFERRING_RELEASES = 2


@dataclass(slots=True)
class TrackedJob:
    """The details of an open job that is delayed, has failed or was released.

    Attributes:
        failures: the number of failed deliveries, not counting the current one.
        due: when the job may be delivered, in ns since the epoch.
        letter: the offset of the dead letter from which the job was retried. That copy is used if the
            original message is removed.
        reason: why the job has failed for good. It may quote the job, so it is never stored in the queue's
            state, where an erasure could not remove it.
        since: the offset in the dead-letter stream from which to search for an existing copy of the job.
        crashes: how many workers have died while running the job since its last result. If any have, the job
            is suspected of crashing them (`isolation.py`).
        batch: the maximum number of suspect jobs, including this one, that may run together on one worker.
        releases: how often a worker has returned the job after starting it.
    """

    failures: int = 0
    due: int = 0
    letter: int = NO_LETTER
    reason: str = ""
    since: int = 0
    crashes: int = 0
    batch: int = 0
    releases: int = 0


def page_of(offset: int) -> int:
    """Return the number of the page (stored record) that holds the details of the job at `offset`."""
    return offset // PAGE_OFFSETS % PAGES


class OpenJobTable:
    """The open jobs of a queue in one partition, indexed by what they are waiting for.

    Attributes:
        ready: the offsets of the ordinary jobs that can be delivered now, in ascending order.
        suspects: like `ready`, for the jobs that are suspected of crashing workers.
        deferred: maps each job sent to the back of the queue to the read position at which it becomes ready.
        dying: maps each job awaiting its dead letter to the number of the state write that marks it as such.
        pages: the offsets of the tracked jobs, grouped by the stored record ("page") that holds them.
        changed_pages: the pages that the next write has to store.
    """

    def __init__(self) -> None:
        self.plain: set[int] = set()
        self.tracked: dict[int, TrackedJob] = {}
        self.ready: list[int] = []
        self.suspects: list[int] = []
        self.deferred: dict[int, int] = {}
        self.delayed: set[int] = set()
        self.dying: dict[int, int] = {}
        self.pages: dict[int, set[int]] = {}
        self.changed_pages: set[int] = set()
        self._timers: list[tuple[int, int]] = []  # a heap of (due time, offset), with stale entries

    def __len__(self) -> int:
        return len(self.plain) + len(self.tracked)

    def __contains__(self, offset: int) -> bool:
        return offset in self.plain or offset in self.tracked

    def failures(self, offset: int) -> int:
        """Return how many deliveries of an open job have failed."""
        job = self.tracked.get(offset)
        return 0 if job is None else job.failures

    def change(self, offset: int) -> TrackedJob:
        """Return a job's `TrackedJob` for modification, creating it if needed, and mark it for storing."""
        page = page_of(offset)
        self.changed_pages.add(page)
        job = self.tracked.get(offset)
        if job is None:
            self.plain.discard(offset)
            self.pages.setdefault(page, set()).add(offset)
            job = self.tracked[offset] = TrackedJob()
        return job

    def finish(self, offsets: set[int]) -> None:
        """Remove finished jobs. They must already have been withdrawn from the waiting lists."""
        for offset in offsets - self.plain if self.tracked else ():
            del self.tracked[offset]
            page = page_of(offset)
            self.changed_pages.add(page)
            self.pages[page].remove(offset)
            if not self.pages[page]:
                del self.pages[page]
        self.plain -= offsets

    def make_ready(self, offsets: Collection[int]) -> None:
        """Make open jobs available for delivery."""
        tracked = self.tracked
        if suspects := {offset for offset in tracked.keys() & offsets if tracked[offset].crashes}:
            insert_sorted(self.suspects, suspects)
            offsets = set(offsets) - suspects
        insert_sorted(self.ready, offsets)

    def undefer(self, position: float) -> None:
        """Make ready the jobs that were sent to the back of the queue and whose turn has come.

        `position` is the queue's read position in the log.
        """
        due = list(takewhile(lambda offset: self.deferred[offset] <= position, self.deferred))
        for offset in due:
            del self.deferred[offset]
        self.make_ready(due)

    def delay(self, offset: int, due: int) -> None:
        """Delay a job until the wall-clock time `due`."""
        self.change(offset).due = due
        self.delayed.add(offset)
        heapq.heappush(self._timers, (due, offset))

    def withdraw(self, offsets: set[int]) -> None:
        """Remove jobs from the ready, suspect, deferred and delayed lists. The jobs stay open."""
        remove_sorted(self.ready, offsets)
        remove_sorted(self.suspects, offsets)
        for offset in self.deferred.keys() & offsets:
            del self.deferred[offset]
        self.delayed -= offsets
        if len(self._timers) > 2 * len(self.delayed) + 64:
            self._timers = sorted((self.tracked[offset].due, offset) for offset in self.delayed)

    @property
    def next_due(self) -> int | None:
        """A lower bound on the due time of all delayed jobs, or None if there are none."""
        return self._timers[0][0] if self._timers else None

    def wake(self, wall: int) -> None:
        """Move the delayed jobs that are due at the time `wall` to the ready list."""
        woken = []
        while self._timers and self._timers[0][0] <= wall:
            due, offset = heapq.heappop(self._timers)
            if offset in self.delayed and self.tracked[offset].due == due:
                self.delayed.remove(offset)
                woken.append(offset)
        self.make_ready(woken)


def between(rising: list[int], first: int, stop: int) -> list[int]:
    """Return the offsets of an ascending list that are in a range."""
    return rising[bisect_left(rising, first) : bisect_left(rising, stop)]


def insert_sorted(rising: list[int], offsets: Collection[int]) -> None:
    """Add offsets to an ascending list."""
    if len(offsets) > 16:
        rising += offsets
        rising.sort()
        return
    for offset in offsets:
        insort(rising, offset)


def remove_sorted(rising: list[int], offsets: set[int]) -> None:
    """Remove offsets from an ascending list, if it has them."""
    if len(offsets) > 16:
        inside = slice(bisect_left(rising, min(offsets)), bisect_left(rising, max(offsets) + 1))
        rising[inside] = [offset for offset in rising[inside] if offset not in offsets]
        return
    for offset in offsets:
        index = bisect_left(rising, offset)
        if rising[index : index + 1] == [offset]:
            del rising[index]
