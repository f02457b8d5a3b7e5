"""A table on disk for the cursors that do not fit into memory.

It is an SQLite database in a deleted file, which disappears with the process. The log has all the data, so
the table needs no journal, no sync and no recovery. SQLite uses a small, fixed amount of memory; the rest is
in the page cache.

All calls except the first may wait for the disk. Use them in worker threads.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from pathlib import Path

from liftbridge.broker.internal_streams.cursor_positions import Position

# The memory that SQLite uses for one table.
CACHE_BYTES = 1 << 20

_SETTINGS = (
    "PRAGMA journal_mode = OFF",
    "PRAGMA synchronous = OFF",
    "PRAGMA locking_mode = EXCLUSIVE",
    f"PRAGMA cache_size = -{CACHE_BYTES >> 10}",
    "CREATE TABLE cursors (key BLOB PRIMARY KEY, offset INT, stream BLOB, deletion INT, copied INT) "
    "WITHOUT ROWID",
    "BEGIN EXCLUSIVE",  # never committed, because nothing has to be on disk
)


class TableError(OSError):
    """The table is no longer usable. The text has the reason."""


class CursorTable:
    """A table, initially empty. Its file is in `directory`. `lookups` counts lookups, for tests."""

    def __init__(self, directory: Path, name: str) -> None:
        self.lookups = 0
        self._path = directory / f"{name}.tmp"
        try:
            import sqlite3
        except ImportError as error:  # some Python builds lack it, and few servers need it
            raise TableError(
                "cursors do not fit into cursors.index.max.bytes, and this Python has no sqlite3 to keep "
                "them on disk: allow more memory, or install a Python that has it"
            ) from error
        self._errors = sqlite3.Error
        try:
            self._path.unlink(missing_ok=True)  # left by a process that was killed in these lines
            self._database = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
            weakref.finalize(self, self._database.close)
            for setting in _SETTINGS:
                self._database.execute(setting)
            self._path.unlink()
        except (sqlite3.Error, OSError) as error:
            raise self._failed(error) from error

    def put(self, cursors: Mapping[bytes, Position | None]) -> None:
        """Store cursors, replacing existing ones. None removes a cursor. Raises TableError."""
        # Sorted keys write neighbouring pages together.
        gone = [(key,) for key in sorted(cursors) if cursors[key] is None]
        there = [(key, *position) for key, position in sorted(cursors.items()) if position is not None]
        try:
            self._database.executemany("DELETE FROM cursors WHERE key = ?", gone)
            self._database.executemany("INSERT OR REPLACE INTO cursors VALUES (?, ?, ?, ?, ?)", there)
        except self._errors as error:
            raise self._failed(error) from error

    def get(self, key: bytes) -> Position | None:
        """Return a cursor, or None. Raises TableError."""
        self.lookups += 1
        query = "SELECT offset, stream, deletion, copied FROM cursors WHERE key = ?"
        try:
            row = self._database.execute(query, (key,)).fetchone()
        except self._errors as error:
            raise self._failed(error) from error
        return None if row is None else Position(*row)

    def page(
        self, prefix: bytes, wanted: Callable[[bytes], bool], after: bytes, most: int
    ) -> dict[bytes, Position]:
        """Return the first `most` cursors whose keys begin with `prefix`, are wanted, and come behind
        `after`.
        Raises TableError."""
        query = (
            "SELECT key, offset, stream, deletion, copied FROM cursors WHERE key >= ? AND key > ? AND key < "
            "? ORDER BY key"
        )
        found: dict[bytes, Position] = {}
        try:
            # Keys are UTF-8, in which no byte is 255.
            for key, *position in self._database.execute(query, (prefix, after, prefix + b"\xff")):
                if wanted(key):
                    found[key] = Position(*position)
                    if len(found) == most:
                        break
        except self._errors as error:
            raise self._failed(error) from error
        return found

    def _failed(self, error: Exception) -> TableError:
        return TableError(
            "cursors that do not fit into cursors.index.max.bytes cannot be kept in "
            f"{self._path.parent}: {error}"
        )
