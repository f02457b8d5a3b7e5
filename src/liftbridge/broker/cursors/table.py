"""A table on disk for the cursors that do not fit into memory.

It is an SQLite database in an unlinked file, which disappears with the process. The log holds all the data,
so the table needs no journal, sync or recovery. SQLite uses a small, fixed amount of memory and relies on the
page cache for the rest.

Calls may block on the disk, so make them in worker threads.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from liftbridge.stream_state.cursor_positions import CursorPosition

# The memory that SQLite uses for one table.
CACHE_BYTES = 1 << 20

_SETTINGS = (
    "PRAGMA journal_mode = OFF",
    "PRAGMA synchronous = OFF",
    "PRAGMA locking_mode = EXCLUSIVE",
    f"PRAGMA cache_size = -{CACHE_BYTES >> 10}",
    "CREATE TABLE cursors (key BLOB PRIMARY KEY, offset INT, stream BLOB, deletion INT, copied INT, "
    "time INT) WITHOUT ROWID",
    "BEGIN EXCLUSIVE",  # never committed, because the table does not have to survive the process
)


class CursorTableError(OSError):
    """The on-disk cursor table has failed and is no longer usable."""


class CursorTable:
    """An initially empty table of cursors in a temporary file in `directory`. `lookups` is for tests."""

    def __init__(self, directory: Path, name: str) -> None:
        self.lookups = 0
        self._path = directory / f"{name}.tmp"
        try:
            import sqlite3
        except ImportError as error:  # some Python builds lack it, and few servers need it
            raise CursorTableError(
                "cursors do not fit into cursors.index.max.bytes, and this Python has no sqlite3 to keep "
                "them on disk: allow more memory, or install a Python that has it"
            ) from error
        self._errors = sqlite3.Error
        with self._converting_errors():
            self._path.unlink(missing_ok=True)  # a process that was killed here may have left it behind
            self._database = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
            weakref.finalize(self, self._database.close)
            for setting in _SETTINGS:
                self._database.execute(setting)
            self._path.unlink()

    def put(self, cursors: Mapping[bytes, CursorPosition | None]) -> None:
        """Store cursors, replacing existing ones. None removes a cursor. Raises CursorTableError."""
        # Sorting the keys groups the writes to neighbouring pages.
        gone = [(key,) for key in sorted(cursors) if cursors[key] is None]
        there = [(key, *position) for key, position in sorted(cursors.items()) if position is not None]
        with self._converting_errors():
            self._database.executemany("DELETE FROM cursors WHERE key = ?", gone)
            self._database.executemany("INSERT OR REPLACE INTO cursors VALUES (?, ?, ?, ?, ?, ?)", there)

    def get(self, key: bytes) -> CursorPosition | None:
        """Return a cursor, or None. Raises CursorTableError."""
        self.lookups += 1
        query = "SELECT offset, stream, deletion, copied, time FROM cursors WHERE key = ?"
        with self._converting_errors():
            row = self._database.execute(query, (key,)).fetchone()
        return None if row is None else CursorPosition(*row)

    def page(
        self, prefix: bytes, matches: Callable[[bytes], bool], after: bytes, most: int
    ) -> dict[bytes, CursorPosition]:
        """Return up to `most` cursors after the key `after` that start with `prefix` and pass `matches`."""
        query = (
            "SELECT key, offset, stream, deletion, copied, time FROM cursors "
            "WHERE key >= ? AND key > ? AND key < ? ORDER BY key"
        )
        positions: dict[bytes, CursorPosition] = {}
        with self._converting_errors():
            # Keys are UTF-8, in which no byte is 255.
            for key, *position in self._database.execute(query, (prefix, after, prefix + b"\xff")):
                if matches(key):
                    positions[key] = CursorPosition(*position)
                    if len(positions) == most:
                        break
        return positions

    @contextmanager
    def _converting_errors(self) -> Iterator[None]:
        try:
            yield
        except (self._errors, OSError) as error:
            raise CursorTableError(
                "cursors that do not fit into cursors.index.max.bytes cannot be kept in "
                f"{self._path.parent}: {error}"
            ) from error
