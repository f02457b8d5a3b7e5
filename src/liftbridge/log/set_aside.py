"""Keeps messages that a replica has to remove although they might have been committed.

They go into a directory `<first offset>-<time in ns>.truncated` inside that of the log. It holds ordinary
segments, so `liftbridge log dump` and `liftbridge log restore` can read it. The `.damaged` files that
`accept_loss.py` keeps belong to the operator, and only an erasure deletes them.

Invariants:
- The segments are on disk before the log gives up its own copy.
- A directory is deleted after `KEPT_DAYS`, and earlier if retention, a purge or an erasure reaches its first
  offset. It therefore keeps no message that was meant to be gone.

All functions that change files block, and raise OSError.
"""

from __future__ import annotations

import os
import re
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path

from liftbridge.log.files import SEGMENT_SUFFIX, delete_log, replace_log_file, segment_path
from liftbridge.log.maintenance import MaintenanceLock
from liftbridge.log.state import LogState
from liftbridge.util.durable_files import sync_directory
from liftbridge.util.quantities import INT64_MAX

KEPT_DAYS = 7
DAMAGED_SUFFIX = ".damaged"

_NAME = re.compile(r"([0-9]{20})-([0-9]+)\.truncated")


def is_set_aside(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def damaged_files(directory: Path) -> dict[Path, int]:
    """Return the `.damaged` files of a log, each with its first offset."""
    paths = sorted(directory.glob("[0-9]" * 20 + SEGMENT_SUFFIX + DAMAGED_SUFFIX))
    return {path: int(path.name.partition(".")[0]) for path in paths}


def set_aside(
    directory: Path, first: int, segments: Iterable[Path], content: Iterable[bytes] | None = None
) -> Path:
    """Link `segments` of the log in `directory` into a new directory, and return that.

    `content` is that of a further segment, which begins at the offset `first`.
    """
    # Two copies can be made within one tick of the clock.
    names = (directory / f"{first:020d}-{now_ns}.truncated" for now_ns in count(time.time_ns()))
    kept = next(path for path in names if not path.exists())
    kept.mkdir(mode=0o700)
    try:
        for path in segments:
            with suppress(FileNotFoundError):  # a hole
                os.link(path, kept / path.name)
        if content is not None:
            replace_log_file(segment_path(kept, first), content)
        sync_directory(kept)
        sync_directory(directory)
    except OSError:
        shutil.rmtree(kept, ignore_errors=True)  # or each attempt would leave another one
        raise
    return kept


def discard_log(directory: Path, *, keep: bool) -> Path | None:
    """Delete the files of a log that is not open. With `keep`, set its segments aside, and return where."""
    if not (keep and directory.is_dir()):
        delete_log(directory)
        return None
    segments = sorted(path for path in directory.glob("[0-9]" * 20 + SEGMENT_SUFFIX) if path.is_file())
    kept = set_aside(directory, int(segments[0].stem), segments) if segments else None
    for path in directory.iterdir():
        if not path.is_dir():
            path.unlink()
        elif not is_set_aside(path.name):
            shutil.rmtree(path)
    sync_directory(directory)
    return kept


def deletion_time(name: str, removed_below: int) -> int:
    """Return when a directory is deleted (ns): at once if it begins below the offset `removed_below`."""
    match = _NAME.fullmatch(name)
    assert match is not None, name
    return 0 if int(match[1]) < removed_below else int(match[2]) + KEPT_DAYS * 86400 * 10**9 + 1


def delete_due(directory: Path, now_ns: int, removed_below: int) -> tuple[str, ...]:
    """Delete the copies of a log whose `deletion_time` has come, and return the names of the others.

    The directory is synced in any case, which completes a deletion that was interrupted.
    """
    names = {path.name for path in directory.iterdir() if is_set_aside(path.name)}
    for name in sorted(names):
        if deletion_time(name, removed_below) <= now_ns:
            shutil.rmtree(directory / name)
            names.remove(name)
    sync_directory(directory)
    return tuple(names)


class SetAsideCopies:
    """The directories in which one log keeps removed messages. `names` are those that it has at first."""

    __slots__ = ("_lock", "_names", "_state")

    def __init__(self, state: LogState, lock: MaintenanceLock, names: tuple[str, ...]) -> None:
        self._state = state
        self._lock = lock
        self._names = names

    def existing(self) -> list[Path]:
        """Return where messages are kept outside of the log. An operator may have deleted some."""
        directory = self._state.directory
        kept = [path for name in self._names if (path := directory / name).exists()]
        return [*kept, *damaged_files(directory)]

    def due_ns(self, purged: int) -> int:
        """Return when `drop_expired` has something to do. Does not block."""
        removed_below = max(purged, self._state.segments.start)
        return min((deletion_time(path, removed_below) for path in self._names), default=INT64_MAX)

    def drop_expired(self, now_ns: int, purged: int) -> None:
        """Delete the messages that were set aside, if their time is up. Raises OSError."""
        with self._lock:
            self.drop_due(now_ns, purged)

    # ---- for the jobs that hold the lock ----

    def drop_due(self, now_ns: int, removed_below: int) -> None:
        """Delete the copies whose time is up, or that begin below `removed_below`."""
        state = self._state
        self._names = delete_due(state.directory, now_ns, max(removed_below, state.segments.start))

    def keep(self, first: int, segments: list[Path]) -> Path:
        """Set aside whole segment files that begin at the offset `first`, and return their directory."""
        kept = set_aside(self._state.directory, first, segments)
        self.add(kept)
        return kept

    def add(self, kept: Path) -> None:
        """Take note of a directory that `set_aside` has created."""
        self._names += (kept.name,)
