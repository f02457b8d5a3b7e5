"""A simulated disk that loses what was not synced.

A file is a sequence of records. A record is the unit that its owner writes, with or without a checksum. A
damaged record reads as `DAMAGED`, which stands for a wrong checksum. A process sees its own writes at once.
The medium has what was synced, and a random part of the rest:

- **The process is killed**: nothing is lost, and nothing more becomes durable. Writes without a sync still
  need one. So a process that starts has to sync what it reads before it relies on it.
- **The power fails**: each write after the last sync has reached the medium or not, in any combination. A
  lost record before a kept one is a hole, and the last kept one may be incomplete. Both read as `DAMAGED`. A
  replaced file is the old or the new one, never a mixture. If the replacement is lost, so are the later
  writes to the new file.

A sync covers what was written before it began. It takes virtual time, and reports its end unless the process
is gone. `fuse` kills the process within a sequence of writes, so that crashes happen between any two of them.

Invariant: data that a finished sync has covered is never lost, except through `flip`, `shorten` and `wipe`,
which damage the disk on purpose.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from liftbridge.sim.scheduler import Scheduler


class _Damaged:
    def __repr__(self) -> str:
        return "DAMAGED"


DAMAGED: Final = _Damaged()
"""A record that is torn, missing or damaged reads as this: its checksum is wrong."""


class DiskFullError(Exception):
    """The disk has no room for a write; nothing of it was written."""


class FuseError(Exception):
    """The process ends here. Raised by the write or sync that a fuse was set for; it did not happen."""


@dataclass
class Speed:
    """The duration of a sync in microseconds; may be changed at any time."""

    sync_from: int = 300
    sync_to: int = 3_000
    slow: float = 0.0
    """The probability that a sync takes up to `slow_to` instead."""
    slow_to: int = 500_000


_APPEND, _REPLACE, _CUT, _DELETE = range(4)
Files = dict[str, list[Any]]
_Write = tuple[int, str, int, Any]  # kind, file, position, record or records


class Disk:
    """The files of one host."""

    def __init__(self, scheduler: Scheduler, random: Random, speed: Speed) -> None:
        self.speed = speed
        self.full = False
        self._scheduler = scheduler
        self._random = random
        self._seen: Files = {}
        self._medium: Files = {}
        self._unsynced: list[_Write] = []
        self._synced = 0  # writes that are on the medium, since the beginning
        self._process = 0  # a sync of an earlier process calls nobody
        self._fuse = -1

    # ---- what a process does ----

    def read(self, name: str) -> Sequence[Any]:
        """Return the records of a file as the process sees them, with DAMAGED for a bad one; none if the file
        does not exist. The sequence may change with the next write.
        """
        return self._seen.get(name, ())

    def names(self) -> list[str]:
        """Return the names of all files, sorted."""
        return sorted(self._seen)

    def append(self, name: str, record: Any) -> None:
        """Append a record. Raises DiskFullError, FuseError."""
        self._write(_APPEND, name, len(self._seen.get(name, ())), record)

    def replace(self, name: str, records: Iterable[Any]) -> None:
        """Write a new file and rename it to `name`, so that later reads find the old or the new content. The
        new content is synced before the rename, the rename is not. Raises DiskFullError, FuseError.
        """
        self._write(_REPLACE, name, 0, tuple(records))

    def cut(self, name: str, length: int) -> None:
        """Shorten a file to `length` records. Raises FuseError."""
        self._write(_CUT, name, length, None)

    def delete(self, name: str) -> None:
        """Remove a file, if it exists. Raises FuseError."""
        self._write(_DELETE, name, 0, None)

    def sync(self, done: Callable[[], None]) -> None:
        """Begin to sync all files; call `done` when all that was written before is on the medium. Raises
        FuseError."""
        self._burn()
        speed, random = self.speed, self._random.random
        if speed.slow and random() < speed.slow:
            duration = speed.sync_to + int(random() * max(0, speed.slow_to - speed.sync_to))
        else:
            duration = speed.sync_from + int(random() * (speed.sync_to - speed.sync_from))
        mark = self._synced + len(self._unsynced)
        self._scheduler.after(duration, self._sync_over, self._process, mark, done)

    @property
    def unsynced(self) -> int:
        """The number of writes that no sync has covered yet."""
        return len(self._unsynced)

    def _write(self, kind: int, name: str, position: int, value: Any) -> None:
        if self.full and kind in (_APPEND, _REPLACE):
            raise DiskFullError(f"no room on the disk for {name}")
        self._burn()
        write = (kind, name, position, value)
        self._unsynced.append(write)
        _apply(self._seen, write)

    def _burn(self) -> None:
        if self._fuse >= 0:
            self._fuse -= 1
            if self._fuse < 0:
                raise FuseError

    def _sync_over(self, process: int, mark: int, done: Callable[[], None]) -> None:
        if process != self._process:
            return
        count = mark - self._synced
        if count > 0:  # else a sync that began later has ended earlier
            for write in self._unsynced[:count]:
                _apply(self._medium, write)
            del self._unsynced[:count]
            self._synced = mark
        done()

    # ---- what happens to it ----

    def fuse(self, writes: int) -> None:
        """End the process at a write or sync, after `writes` more that succeed."""
        self._fuse = writes

    def kill(self) -> None:
        """End the process. The machine runs on, so the kernel still has what was written."""
        self._process += 1
        self._fuse = -1

    def power_loss(self) -> None:
        """End process and kernel. Any part of the unsynced writes may be left."""
        self.kill()
        random = self._random
        keep = random.choice((0.0, 0.0, 0.5, 0.9, 1.0))
        ordered = (
            random.random() < 0.5
        )  # a prefix, as a journalling file system tends to leave, or any subset
        gone = set[str]()  # files whose replacement was lost
        last: _Write | None = None
        for write in self._unsynced:
            kind, name = write[0], write[1]
            if name in gone:
                continue
            if random.random() < keep:
                _apply(self._medium, write)
                last = write
            elif ordered:
                break
            elif kind == _REPLACE:
                gone.add(name)
        if last is not None and last[0] == _APPEND and random.random() < 0.3:
            _apply(self._medium, (_APPEND, last[1], last[2], DAMAGED))
        self._synced += len(self._unsynced)
        self._unsynced.clear()
        self._seen = {name: list(records) for name, records in self._medium.items()}

    def flip(self, name: str, position: int) -> None:
        """Damage a record on the medium."""
        for files in (self._seen, self._medium):
            if position < len(files.get(name, ())):
                files[name][position] = DAMAGED

    def shorten(self, name: str, length: int) -> None:
        """Lose the records of a file from `length` on, as if they had never been written. No process may
        run."""
        self._synced += len(self._unsynced)
        self._unsynced.clear()
        del self._seen[name][length:]
        self._medium = {each: list(records) for each, records in self._seen.items()}

    def copy(self) -> Files:
        return {name: list(records) for name, records in self._seen.items()}

    def restore(self, copy: Files) -> None:
        """Replace all files by a copy. No process may run."""
        self.wipe()
        self._seen = {name: list(records) for name, records in copy.items()}
        self._medium = {name: list(records) for name, records in copy.items()}

    def wipe(self) -> None:
        """Replace the disk by an empty one."""
        self.kill()
        self.full = False
        self._synced += len(self._unsynced)
        self._unsynced.clear()
        self._seen, self._medium = {}, {}

    def durable(self, name: str) -> Sequence[Any]:
        """Return the records of a file that survive any loss of power; for checks."""
        return self._medium.get(name, ())


def _apply(files: Files, write: _Write) -> None:
    """Apply a write, possibly after one that is missing."""
    kind, name, position, value = write
    if kind == _APPEND:
        records = files.setdefault(name, [])
        while len(records) < position:
            records.append(DAMAGED)
        if position < len(records):  # the cut before was lost, so the old records follow
            records[position] = value
        else:
            records.append(value)
    elif kind == _REPLACE:
        files[name] = list(value)
    elif kind == _CUT:
        if name in files:
            del files[name][position:]
    else:
        files.pop(name, None)
