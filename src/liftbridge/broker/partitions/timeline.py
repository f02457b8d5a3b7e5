"""Remembers when an offset of a replica has moved, such as the synced one. `liftbridge explain` shows that.

No file has these times. A timeline has one entry of 16 bytes for each move, however many messages it covers.
It grows while the server's budget lasts, and then forgets its older half.

Invariants:
- The offsets of the entries rise. An entry covers the offsets from that of the entry before up to its own.
- A timeline never has a time for an offset that it has not seen pass.
- A timeline has at most `MAX_ENTRIES`. Beyond `FIRST_ENTRIES` each, all share `SHARED_ENTRIES`.

Tests: tests/broker/partitions/test_timeline.py.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from time import time_ns

FIRST_ENTRIES = 16
MAX_ENTRIES = 1 << 16
SHARED_ENTRIES = 1 << 20
UNKNOWN = 0


class Timeline:
    """The times at which an offset has passed others. Only the event loop uses it."""

    __slots__ = ("_end", "_entries", "_room")

    shared_left = SHARED_ENTRIES

    def __init__(self) -> None:
        self._entries = array("q")  # offset and time in turns
        self._end = 0
        self._room = FIRST_ENTRIES

    def __del__(self) -> None:
        Timeline.shared_left += self._room - FIRST_ENTRIES

    def note(self, end: int) -> None:
        """All offsets below `end` are passed now. The data path calls this for each batch."""
        if end > self._end:
            self._end, entries = end, self._entries
            if len(entries) >= 2 * self._room:
                self._make_room()
            entries.append(end)
            entries.append(time_ns())

    def continue_at(self, end: int) -> None:
        """Offsets from `end` on are new. Those below it keep their times, or never get one."""
        entries = self._entries
        while entries and entries[-2] > end:
            del entries[-2:]
        self._end = entries[-2] if entries else 0
        if end > self._end:
            self.note(end)
            entries[-1] = UNKNOWN

    def time_of(self, offset: int) -> int:
        """Return when an offset was passed, in ns since the epoch, or `UNKNOWN`."""
        entries, count = self._entries, len(self._entries) // 2
        at = bisect_right(range(count), offset, key=lambda number: entries[2 * number])
        return entries[2 * at + 1] if at < count else UNKNOWN

    def _make_room(self) -> None:
        if self._room < MAX_ENTRIES and self._room <= Timeline.shared_left:
            Timeline.shared_left -= self._room
            self._room *= 2
        else:
            del self._entries[: self._room]
            self._entries[1] = UNKNOWN  # it covers the forgotten offsets now
