"""An index by key of the cursors in one partition of `__cursors`.

The index reads the log once from the beginning and then follows it. After `catch_up` it reflects every
committed message, whoever wrote it. Positions that `SetCursor` has just stored are added directly (`stored`),
so normally nothing is read after startup. An index belongs to one open log; a partition that is closed and
reopened gets a new index.

Beyond `max_bytes`, the least recently used cursors are evicted to an on-disk table (`table.py`), which
is created on demand. A cursor that is not in memory, or was never set, therefore costs one lookup however
long the log is.

Damage in the log may hide the latest position of any cursor, and returning an older one would be wrong.
Fetching a cursor from before the damage therefore fails until the cursor is set again.

Invariants:
- Every message before `next_offset` has been processed in offset order, so the last one for a key wins.
- The value of a removed cursor is None. A lookup checks memory first, then the cursors that are being
  evicted, and then the table.
- The event loop never waits for the disk. Worker threads read the log and use the table, and only one task at
  a time changes the index.
"""

from __future__ import annotations

import logging
import time
from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import filterfalse, takewhile
from pathlib import Path

import trio
from google.protobuf.message import DecodeError

from liftbridge.broker.cursors.table import CACHE_BYTES, CursorTable, CursorTableError
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.log import CorruptBatchError, Log
from liftbridge.stream_state.cursor_positions import CursorPosition, decode

# The memory that one entry uses, excluding its key, measured with CPython 3.11.
ENTRY_BYTES = 290
# How many cursors are evicted to the table at a time. Selecting them blocks the event loop.
CURSORS_PER_EVICTION = 4096
# Concurrent `SetCursor` calls can finish out of log order. Up to this many of their positions are buffered
# until the index reaches their offsets; any others are read back from the log.
MAX_EARLY = 1024
READ_BYTES = 262_144
# How many keys `page` examines before yielding to other tasks.
KEYS_PER_SLICE = 4096
# Up to this many new keys are inserted into the sorted ones singly, because sorting compares all of them.
_MAX_INSERTED = 256

_logger = logging.getLogger("liftbridge.cursors")


class CursorsDamagedError(Exception):
    """The log is damaged in a range that may have contained the cursor. The message gives the remedy."""


class CursorIndex:
    """The index for the current log of `partition`. Cursors beyond `max_bytes` are stored in `directory`.

    Attributes:
        next_offset: the first offset that has not been processed.
        damage: why cursors may be missing. Empty if the log is intact.
        reads: the number of log reads, for tests.
        table: the cursors that do not fit into memory, or None while all fit.
    """

    def __init__(self, partition: PartitionReplica, max_bytes: int, directory: Path) -> None:
        self.log: Log = partition.log
        self.next_offset = self.log.start_offset
        self.reads = 0
        self.table: CursorTable | None = None
        self._partition = partition
        self._directory = directory
        self._max_bytes = max(max_bytes - CACHE_BYTES, max_bytes // 2)
        self._cursors: OrderedDict[bytes, CursorPosition | None] = OrderedDict()
        # Each key of `_cursors` is in one of these lists, so that a page reads only the keys with its prefix.
        self._sorted_keys: list[bytes] = []
        self._new_keys: list[bytes] = []
        self._bytes = 0
        self._evicting: dict[bytes, CursorPosition | None] = {}  # being evicted to the table
        self.damage = ""
        self._broken = False
        self._early: dict[int, tuple[bytes, CursorPosition]] = {}
        self._changing = trio.Lock()

    def __len__(self) -> int:
        return len(self._cursors)

    def is_of(self, partition: PartitionReplica) -> bool:
        """Return whether the index is still valid: this server leads the partition and has the same log."""
        return partition.state is ReplicaState.LEADING and self.log is partition.log and not self._broken

    def keep_active(self) -> None:
        """Postpone the partition's auto-pause.

        Pausing is pointless while a mirror polls the cursors, because the next poll would resume it.
        """
        self._partition.replica_log.active_at = time.monotonic()

    def stored(self, log_offset: int, cursors: Iterable[tuple[bytes, CursorPosition]]) -> None:
        """Add committed keys and positions that this server has stored from `log_offset` on.

        This is only an optimization: a position that is not added here is read from the log before
        the next fetch.
        """
        if log_offset < self.next_offset or self._bytes > self._max_bytes:
            return
        if len(self._early) < MAX_EARLY:
            self._early.update(enumerate(cursors, log_offset))
        if not self._changing.locked():
            self._take_early()

    def _take_early(self) -> None:
        while self.next_offset in self._early:
            key, position = self._early.pop(self.next_offset)
            self._put(key, position)
            self.next_offset += 1

    async def fetch(self, key: bytes) -> CursorPosition | None:
        """Return the latest position, or None.

        Raises CursorsDamagedError. Raises LogError or OSError when the log or the table cannot be read.
        """
        await self.catch_up()
        if key in self._cursors:
            self._cursors.move_to_end(key)
            return self._cursors[key]
        if key in self._evicting:
            return self._evicting[key]
        position = None
        before = self.next_offset
        if self.table is not None:
            position = await trio.to_thread.run_sync(self.table.get, key)
        if position is None:
            if self.damage:
                raise CursorsDamagedError(self.damage)
        elif self.next_offset == before and self._bytes <= self._max_bytes:
            self._put(key, position)  # it will probably be fetched again
        return position

    async def page(
        self, prefix: bytes, matches: Callable[[bytes], bool], after: bytes, most: int
    ) -> tuple[dict[bytes, CursorPosition], bytes]:
        """Return up to `most` cursors in key order, whose keys start with `prefix` and satisfy `matches`.

        The page starts after the key `after`. The second result is the value of `after` for the next page, or
        b"" on the last page. Raises LogError or OSError.
        """
        await self.catch_up()
        async with self._changing:  # prevents evictions while the page is collected
            positions: dict[bytes, CursorPosition | None] = {}
            for number, key in enumerate(self._keys_after(prefix, after), 1):
                if matches(key):
                    positions[key] = self._cursors[key]
                    if len(positions) == most:
                        break
                if number % KEYS_PER_SLICE == 0:
                    await trio.lowlevel.checkpoint()
            if self.table is not None:
                stored = await trio.to_thread.run_sync(self.table.page, prefix, matches, after, most)
                positions = {**stored, **positions}
        keys = sorted(positions)
        chosen = {key: position for key in keys[:most] if (position := positions[key]) is not None}
        # After a full page, always return a continuation key, because the table may hold more cursors.
        return chosen, keys[most - 1] if len(keys) >= most else b""

    def _keys_after(self, prefix: bytes, after: bytes) -> Iterator[bytes]:
        """Return the keys in memory that have a prefix and follow `after`, in order. Needs the lock."""
        keys = self._sorted_keys
        if len(self._new_keys) <= _MAX_INSERTED:
            for key in self._new_keys:
                insort(keys, key)
        else:
            keys += self._new_keys
            keys.sort()
        self._new_keys.clear()
        places = range(max(bisect_left(keys, prefix), bisect_right(keys, after)), len(keys))
        return takewhile(lambda key: key.startswith(prefix), map(keys.__getitem__, places))

    async def catch_up(self) -> None:
        """Process the committed messages that are not in the index yet. Raises LogError or OSError."""
        end = self._partition.replica_log.high_watermark + 1
        if self.next_offset >= end:
            return
        async with self._changing:
            while self.next_offset < end:
                await self._read_on(end)
                await self._make_room()

    async def _read_on(self, end: int) -> None:
        start = self.next_offset
        self.reads += 1
        try:
            positions, next_offset = await trio.to_thread.run_sync(self._read, start, end)
        except CorruptBatchError as error:
            if await self._partition.repaired(max(start, error.first_offset), "reader"):
                return
            if error.next_offset <= start:
                raise
            self._skip_damage(error)
            return
        for key, position in positions.items():
            self._put(key, position)
        self.next_offset = next_offset
        self._early = {offset: entry for offset, entry in self._early.items() if offset >= next_offset}
        self._take_early()

    def _skip_damage(self, error: CorruptBatchError) -> None:
        _logger.error("%s: cursors are lost: %s", self._partition, error)
        self.damage = (
            f"the log of the cursors is damaged and may have lost this cursor; set it again: {error}"
        )
        self._cursors.clear()
        self._sorted_keys.clear()
        self._new_keys.clear()
        self._bytes = 0
        self.table = None
        self._early.clear()
        self.next_offset = error.next_offset

    def _put(self, key: bytes, position: CursorPosition | None) -> None:
        if key not in self._cursors:
            self._bytes += len(key) + ENTRY_BYTES
            self._new_keys.append(key)
        self._cursors[key] = position
        self._cursors.move_to_end(key)

    async def _make_room(self) -> None:
        """Move the least recently used cursors to the table until the memory limit is met."""
        while self._bytes > self._max_bytes and len(self._cursors) > 1:
            for _ in range(min(CURSORS_PER_EVICTION, len(self._cursors) // 2)):
                key, position = self._cursors.popitem(last=False)
                self._bytes -= len(key) + ENTRY_BYTES
                self._evicting[key] = position
            for keys in self._sorted_keys, self._new_keys:
                keys[:] = filterfalse(self._evicting.__contains__, keys)
            await trio.to_thread.run_sync(self._evict)
            self._evicting = {}

    def _evict(self) -> None:
        """Write the evicted cursors to the table. This blocks."""
        try:
            if self.table is None:
                self.table = CursorTable(self._directory, f"cursors-{self._partition.metadata.id}")
            self.table.put(self._evicting)
        except CursorTableError:
            self._broken = True  # the next fetch creates a new index
            raise

    def _read(self, start: int, end: int) -> tuple[dict[bytes, CursorPosition | None], int]:
        """Read cursors from `start` on. Returns them and the next offset. This blocks."""
        frames, next_offset = self.log.reader.read_frames(start, end, self._partition.prefix, READ_BYTES)
        return dict(cursors_in(frames)), next_offset


def cursors_in(frames: bytes) -> Iterator[tuple[bytes, CursorPosition | None]]:
    """Yield the key and the position of every cursor in the result of `Log.read_frames`.

    The position is None for a message without a value, which removes the cursor. Invalid messages are
    skipped, because anybody who can publish to the subject can store them.
    """
    for message in messages_in(frames):
        if not message.key:
            continue
        if not message.value:
            yield message.key, None
            continue
        try:
            yield message.key, decode(message.value, message.timestamp)
        except DecodeError:
            continue
