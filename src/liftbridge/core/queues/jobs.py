"""The open jobs of a queue in one partition: those that were read and are not finished.

Most jobs succeed on their first delivery. Such a "plain" job is just an offset in a set, so a batch of them
is handled by set operations without a Python loop. A job that is delayed or has failed is "tracked", with a
`TrackedJob`. Tracked jobs are stored in pages, and a write contains only the pages that have changed.

Invariants:
- An open job is either in `plain` or in `tracked`.
- An open job is either held by one worker, or in one of `ready`, `suspects`, `deferred`,
  `delayed` and `dying`.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections.abc import Collection
from dataclasses import dataclass
from itertools import takewhile

# Neighbouring offsets share a page. Page numbers wrap around, which bounds the number of keys per queue.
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
        since: the lowest offset at which the job's dead letter may already be stored.
        crashes: how many workers have died with the job since its last result. Above 0, it is a suspect.
        batch: how many suspects may run together, including this one.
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
    """Return the number of the page that stores a tracked job."""
    return offset // PAGE_OFFSETS % PAGES


class OpenJobTable:
    """The open jobs of a queue in one partition, indexed by what they are waiting for.

    Attributes:
        ready, suspects: the offsets of the jobs that are due, in ascending order.
        deferred: the jobs sent to the back, each with the offset up to which other jobs go first.
        dying: the jobs that will become dead letters, each with the number of the write that records this.
        pages: the offsets of the tracked jobs on each page.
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
        """Return a job for the caller to modify, and mark its page as changed. The job becomes tracked."""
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
            _insert(self.suspects, suspects)
            offsets = set(offsets) - suspects
        _insert(self.ready, offsets)

    def undefer(self, position: float) -> None:
        """Make deferred jobs ready once the read position has reached the offset that they wait for."""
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
        """Remove jobs from the lists in which they wait."""
        _remove(self.ready, offsets)
        _remove(self.suspects, offsets)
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
        """Make the delayed jobs ready whose due time has come."""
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


def _insert(rising: list[int], offsets: Collection[int]) -> None:
    if len(offsets) > 16:
        rising += offsets
        rising.sort()
        return
    for offset in offsets:
        insort(rising, offset)


def _remove(rising: list[int], offsets: set[int]) -> None:
    if len(offsets) > 16:
        rising[:] = [offset for offset in rising if offset not in offsets]
        return
    for offset in offsets:
        index = bisect_left(rising, offset)
        if rising[index : index + 1] == [offset]:
            del rising[index]
