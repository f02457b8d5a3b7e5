"""A simulated disk that loses what was not synced.

A file is a sequence of records, the units in which its owner writes. A damaged record reads as `DAMAGED`,
which stands for a wrong checksum. A process sees its own writes at once. What survives depends on the kind of
crash:

- **The process is killed**: nothing is lost, and nothing more becomes durable. Unsynced writes stay in the
  page cache, so a restarted process has to sync the data that it reads before relying on it.
- **The power fails**: each write after the last sync has reached the medium or not, in any combination. A
  lost record before a kept one is a hole, and the last kept one may be incomplete. Both read as `DAMAGED`. A
  replaced file is the old or the new one, never a mixture. If the replacement is lost, so are the later
  writes to the new file.

A sync covers the writes made before it began. It takes virtual time, and its callback runs only if the
process is still alive. `crash_after` kills the process within a sequence of writes, so that a crash can fall
between any two of them.

Invariant: data that a finished sync has covered is never lost, except through `flip` and `wipe`, which
damage the disk on purpose.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from raft_simulator.scheduler import EventScheduler


class _DamagedRecord:
    def __repr__(self) -> str:
        return "DAMAGED"


DAMAGED: Final = _DamagedRecord()
"""The value of a record that is torn, missing or corrupted, and therefore fails its checksum."""


class DiskFullError(Exception):
    """A write failed because the disk is full. Nothing was written."""


class InjectedCrashError(Exception):
    """A simulated crash, raised in place of the write or sync that `crash_after` has selected."""


@dataclass
class FsyncLatencySettings:
    """The duration of a sync in microseconds; may be changed at any time."""

    sync_from: int = 300
    sync_to: int = 3_000
    slow: float = 0.0
    """The probability that a sync takes up to `slow_to` instead."""
    slow_to: int = 500_000


_APPEND, _REPLACE, _CUT = range(3)
Files = dict[str, list[Any]]
_Write = tuple[int, str, int, Any]  # kind, file, position, record or records


class SimulatedDisk:
    """The files of one host."""

    def __init__(self, scheduler: EventScheduler, random: Random, speed: FsyncLatencySettings) -> None:
        self.speed = speed
        self.full = False
        self._scheduler = scheduler
        self._random = random
        self._seen: Files = {}
        self._medium: Files = {}
        self._unsynced: list[_Write] = []
        self._synced = 0  # total number of writes that have reached the medium
        self._process = 0  # incremented at each crash, so that pending syncs skip their callbacks
        self._writes_until_crash = -1

    # ---- operations of the process ----

    def read(self, name: str) -> Sequence[Any]:
        """Return the records of a file as the process sees them. The next write may change the result."""
        return self._seen.get(name, ())

    def append(self, name: str, record: Any) -> None:
        """Append a record. Raises DiskFullError, InjectedCrashError."""
        self._write(_APPEND, name, len(self._seen.get(name, ())), record)

    def replace(self, name: str, records: Iterable[Any]) -> None:
        """Replace a file atomically, by writing a new one and renaming it.

        The new content is synced before the rename, but the rename is not. Raises DiskFullError,
        InjectedCrashError.
        """
        self._write(_REPLACE, name, 0, tuple(records))

    def cut(self, name: str, length: int) -> None:
        """Shorten a file to `length` records. Raises InjectedCrashError."""
        self._write(_CUT, name, length, None)

    def sync(self, done: Callable[[], None]) -> None:
        """Start syncing all files, and call `done` when all earlier writes are durable."""
        self._count_down_to_crash()
        speed = self.speed
        random = self._random.random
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
        self._count_down_to_crash()
        write = (kind, name, position, value)
        self._unsynced.append(write)
        _apply(self._seen, write)

    def _count_down_to_crash(self) -> None:
        if self._writes_until_crash >= 0:
            self._writes_until_crash -= 1
            if self._writes_until_crash < 0:
                raise InjectedCrashError

    def _sync_over(self, process: int, mark: int, done: Callable[[], None]) -> None:
        if process != self._process:
            return
        count = mark - self._synced
        if count > 0:  # otherwise a later sync has finished first
            for write in self._unsynced[:count]:
                _apply(self._medium, write)
            del self._unsynced[:count]
            self._synced = mark
        done()

    # ---- faults ----

    def crash_after(self, writes: int) -> None:
        """Crash the process after `writes` more successful writes or syncs. -1 cancels the crash."""
        self._writes_until_crash = writes

    def kill(self) -> None:
        """Kill the process. Unsynced writes stay in the kernel's page cache."""
        self._process += 1
        self._writes_until_crash = -1

    def power_loss(self) -> None:
        """Cut the power. Any subset of the unsynced writes may survive."""
        self.kill()
        random = self._random
        keep = random.choice((0.0, 0.0, 0.5, 0.9, 1.0))
        # Keep either a prefix, as journaling file systems tend to do, or an arbitrary subset.
        ordered = random.random() < 0.5
        gone = set[str]()  # files whose replacement was lost
        last: _Write | None = None
        for write in self._unsynced:
            kind = write[0]
            name = write[1]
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

    def copy(self) -> Files:
        return {name: list(records) for name, records in self._seen.items()}

    def restore(self, copy: Files) -> None:
        """Replace all files by a backup made with `copy`. The process must be down."""
        self.wipe()
        self._seen = {name: list(records) for name, records in copy.items()}
        self._medium = {name: list(records) for name, records in copy.items()}

    def wipe(self) -> None:
        """Replace the disk by an empty one."""
        self.kill()
        self.full = False
        self._synced += len(self._unsynced)
        self._unsynced.clear()
        self._seen = {}
        self._medium = {}

    def durable(self, name: str) -> Sequence[Any]:
        """Return the records of a file that would survive a power loss."""
        return self._medium.get(name, ())


def _apply(files: Files, write: _Write) -> None:
    """Apply a write to `files`, even if an earlier write was lost."""
    kind, name, position, value = write
    if kind == _APPEND:
        records = files.setdefault(name, [])
        while len(records) < position:
            records.append(DAMAGED)
        if position < len(records):  # an earlier truncation was lost, so old records are still there
            records[position] = value
        else:
            records.append(value)
    elif kind == _REPLACE:
        files[name] = list(value)
    elif name in files:
        del files[name][position:]
