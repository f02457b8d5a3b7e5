"""The order of the jobs of each key, in an ordered queue.

One open job *owns* its key, whether it is ready, held by a worker, delayed or awaiting its dead letter. The
other jobs of the key wait in its *line*. They are not open jobs yet, and cost eight bytes of memory each, so
the queue can read past a long line.

Only the offsets of the jobs in lines are stored. A new leader reads the keys from the log again, first those
of the open jobs and then those of the others. A key is a 64-bit hash here, and two keys with the same hash
merely share a line.

Invariants:
- A key passes to the next job only when the end of its owner is stored. Otherwise a new leader could run the
  owner again, after its successor.
- A line is in offset order, and its key is taken.
- An offset in `backlog` is not open, and is either in one line or in `backlog_without_keys`.

Tests: tests/core/queues/test_queue_order.py.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse

from liftbridge.core.queues.jobs import insert_sorted, remove_sorted

NO_KEY = 0
WORD_OFFSETS = 64
# The backlog is stored in one record for each range of this many offsets. The numbers wrap around at `PARTS`.
PART_OFFSETS = 64 * WORD_OFFSETS
PARTS = 4096


class OffsetBitmap:
    """A sparse set of offsets that is stored in parts.

    Attributes:
        parts: for each part, its words that are not zero. Bit b of word w is the offset `64 * w + b`.
        changed_parts: the parts that the next write has to store.
    """

    def __init__(self, parts: Mapping[int, dict[int, int]]) -> None:
        self.parts = dict(parts)
        self.changed_parts: set[int] = set()
        self._count = sum(bits.bit_count() for words in parts.values() for bits in words.values())

    def __len__(self) -> int:
        return self._count

    def __contains__(self, offset: int) -> bool:
        words = self.parts.get(offset // PART_OFFSETS % PARTS, {})
        return bool(words.get(offset // WORD_OFFSETS, 0) >> offset % WORD_OFFSETS & 1)

    def __iter__(self) -> Iterator[int]:
        """Yield the offsets in ascending order."""
        for word, bits in sorted(item for words in self.parts.values() for item in words.items()):
            while bits:
                yield word * WORD_OFFSETS + (bits & -bits).bit_length() - 1
                bits &= bits - 1

    def add(self, offsets: Collection[int]) -> None:
        """Add offsets, none of which may be in the set."""
        self._flip(offsets)
        self._count += len(offsets)

    def remove(self, offsets: Collection[int]) -> None:
        """Remove offsets, all of which must be in the set."""
        self._flip(offsets)
        self._count -= len(offsets)

    def _flip(self, offsets: Iterable[int]) -> None:
        masks: dict[int, int] = {}
        for offset in offsets:
            word = offset // WORD_OFFSETS
            masks[word] = masks.get(word, 0) | 1 << offset % WORD_OFFSETS
        for word, mask in masks.items():
            part = word * WORD_OFFSETS // PART_OFFSETS % PARTS
            self.changed_parts.add(part)
            words = self.parts.setdefault(part, {})
            if bits := words.pop(word, 0) ^ mask:
                words[word] = bits
            elif not words:
                del self.parts[part]


class KeyOrder:
    """The owners and the lines of a queue's keys. It stays empty in a queue that is not ordered.

    Attributes:
        backlog: the jobs that wait for their key and are not open. Nothing else is stored.
        backlog_without_keys: those of `backlog` whose keys this leader has not read yet, in ascending order.
        open_without_keys: the open jobs whose keys it has not read yet, in ascending order. They could have
            any key, so nothing may be delivered while there are any.
        parked: the keys of the open jobs that wait in a line, such as retried dead jobs, by offset.
    """

    def __init__(self, stored_backlog: Mapping[int, dict[int, int]] | None = None) -> None:
        self.backlog = OffsetBitmap(stored_backlog or {})
        self.backlog_without_keys = array("q", self.backlog)
        self.open_without_keys: list[int] = []
        self.parked: dict[int, int] = {}
        self._taken: set[int] = set()
        self._owned: dict[int, int] = {}  # the key of each owner, by offset
        self._lines: dict[int, array[int]] = {}
        # The keys whose owners have ended, according to the next write and to the write in progress.
        self._ending: set[int] = set()
        self._ending_in_write: set[int] = set()

    @property
    def waiting(self) -> int:
        """The number of jobs that wait for their key."""
        return len(self.backlog) + len(self.parked)

    @property
    def awaits_write(self) -> bool:
        """Whether the next write will pass a key to a waiting job."""
        return not self._lines.keys().isdisjoint(self._ending)

    def count_below(self, stop: int) -> int:
        """Return the number of jobs in the backlog below an offset."""
        in_lines = sum(bisect_left(line, stop) for line in (self.backlog_without_keys, *self._lines.values()))
        return in_lines - sum(offset < stop for offset in self.parked)

    def first_in_lines(self) -> list[int]:
        """Return the lowest offset of each line, and of `backlog_without_keys`."""
        return [line[0] for line in (self.backlog_without_keys, *self._lines.values()) if line]

    def key_of(self, offset: int) -> int:
        """Return the key that a job owns, or NO_KEY."""
        return self._owned.get(offset, NO_KEY)

    def line_of(self, key: int) -> Sequence[int]:
        return self._lines.get(key, ())

    # -- jobs that arrive --------------------------------------------------------------------------------

    def admit(self, jobs: Iterable[tuple[int, int]], most: int) -> tuple[list[int], int]:
        """Take (offset, key) of new jobs in offset order, until `most` of them can be opened.

        Returns the offsets of those, and how many other jobs have joined the backlog.
        """
        free, behind = self._line_up(jobs, most)
        self.backlog.add(behind)
        return free, len(behind)

    def rebuild_lines(self, stop: int, keys: Mapping[int, int]) -> tuple[list[int], list[int]]:
        """Put the jobs of `backlog_without_keys` below `stop` into lines, given their keys by offset.

        Returns the jobs that leave the backlog: those that can be opened, and those without a message.
        """
        offsets = self.backlog_without_keys[: bisect_left(self.backlog_without_keys, stop)]
        del self.backlog_without_keys[: len(offsets)]
        free, _ = self._line_up(((each, keys[each]) for each in offsets if each in keys), len(offsets))
        missing = [each for each in offsets if each not in keys]
        self.backlog.remove(free + missing)
        return free, missing

    def _line_up(self, jobs: Iterable[tuple[int, int]], most: int) -> tuple[list[int], list[int]]:
        taken = self._taken
        owned = self._owned
        lines = self._lines
        free: list[int] = []
        behind: list[int] = []
        for offset, key in jobs if most else ():
            if key in taken:
                behind.append(offset)
                if key in lines:
                    lines[key].append(offset)
                else:
                    lines[key] = array("q", (offset,))
                continue
            if key != NO_KEY:
                taken.add(key)
                owned[offset] = key
            free.append(offset)
            if len(free) == most:
                break
        return free, behind

    def add_without_keys(self, offsets: Collection[int]) -> None:
        """Record jobs that were opened without reading their messages."""
        insert_sorted(self.open_without_keys, offsets)

    def lacks_key(self, offset: int) -> bool:
        index = bisect_left(self.open_without_keys, offset)
        return self.open_without_keys[index : index + 1] == [offset]

    def acquire(self, offset: int, key: int) -> bool:
        """Make an open job the owner of its key. Returns False if the key is taken."""
        return key not in self._taken and bool(self._line_up([(offset, key)], 1)[0])

    def park(self, offset: int, key: int) -> None:
        """Put an open job into the line of a key that is taken."""
        self.parked[offset] = key
        insort(self._lines.setdefault(key, array("q")), offset)

    # -- jobs that leave ---------------------------------------------------------------------------------

    def finish(self, offsets: set[int]) -> bool:
        """Record the end of open jobs. Returns False if one of them was parked or had no known key."""
        self._ending.update(map(self._owned.pop, self._owned.keys() & offsets))
        before = len(self.open_without_keys) + len(self.parked)
        if before:
            remove_sorted(self.open_without_keys, offsets)
            for key in {self.parked.pop(offset) for offset in self.parked.keys() & offsets}:
                if line := array("q", (each for each in self._lines.pop(key) if each not in offsets)):
                    self._lines[key] = line
        return before == len(self.open_without_keys) + len(self.parked)

    def discard(self, first: int, stop: int) -> int:
        """Remove the jobs in a range of offsets from the backlog, and return how many."""
        removed: list[int] = []
        for line in (self.backlog_without_keys, *self._lines.values()):
            if line and line[0] < stop:
                inside = slice(bisect_left(line, first), bisect_left(line, stop))
                removed += [each for each in line[inside] if each not in self.parked]
                line[inside] = array("q", filter(self.parked.__contains__, line[inside]))
        if removed:
            self._lines = {key: line for key, line in self._lines.items() if line}
            self.backlog.remove(removed)
        return len(removed)

    def discard_from_lines(self, keys: Iterable[int], offsets: set[int]) -> int:
        """Remove jobs from the backlog if their key is unknown or in `keys`, and return how many."""
        offsets = {each for each in offsets if each not in self.parked}
        stop = max(offsets, default=-1) + 1
        lines = {key: self._lines[key] for key in keys if key in self._lines}
        removed: list[int] = []
        for line in (self.backlog_without_keys, *lines.values()):
            front = line[: bisect_left(line, stop)]
            removed += offsets.intersection(front)
            line[: len(front)] = array("q", filterfalse(offsets.__contains__, front))
        for key, line in lines.items():
            if not line:
                del self._lines[key]
        self.backlog.remove(removed)
        return len(removed)

    def begin_write(self) -> None:
        self._ending_in_write = self._ending
        self._ending = set()
        self.backlog.changed_parts.clear()

    def end_write(self) -> tuple[list[int], list[int]]:
        """Pass on the keys whose owners' ends are now stored.

        Returns the new owners: those that leave the backlog, and those that were parked.
        """
        lines = self._lines
        ended = self._ending_in_write
        self._ending_in_write = set()
        awaited = lines.keys() & ended
        self._taken -= ended - awaited
        opened: list[int] = []
        unparked: list[int] = []
        for key in awaited:
            line = lines[key]
            offset = line.pop(0)
            if not line:
                del lines[key]
            self._owned[offset] = key
            (opened if self.parked.pop(offset, None) is None else unparked).append(offset)
        self.backlog.remove(opened)
        return opened, unparked
