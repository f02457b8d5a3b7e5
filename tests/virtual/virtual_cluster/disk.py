"""The disk of one server, whose syncs can be slow, hang or fail, and whose power can fail.

Files are real, and syncs never reach the real disk. A fault affects every sync of the server: those of
partition logs, of the metadata journal and of directories. `only` limits it to one folder of the data
directory. The write-ahead log counts as part of the logs.

A power loss uses the simulated disk of the torture tests (tests/log/disk). Its preloaded library records each
change of a file in a journal, and its model computes from that and from the syncs what is left.

Invariants:
- A fault belongs to the machine, so it outlasts a restart of the server.
- A sync covers only what was written before it began, and only once it has returned.
- If a scenario changes files while their server is down, all files of that server count as synced.
"""

from __future__ import annotations

import ctypes
import errno
import math
import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio
from disk import powerloss
from disk.powerloss import Event, Kind

from virtual_cluster.threads import block_on
from virtual_cluster.world import Changes, world

LOGS, JOURNAL = "streams", "metadata"  # values of `only`
BLOCKS, INODES = 1 << 26, 1 << 24

_CHANGES = Path("../changes")  # the library's journal, which must be outside of the watched directory


def watch_working_directory() -> None:
    ctypes.CDLL(None).disk_start(os.getcwdb(), bytes(_CHANGES))


class Disk:
    """`directory` is the data directory, which the server creates."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._seconds = self._journal_lag = 0.0
        self._only: str | None = None
        self.fails = self._is_full = False
        self.before_truncation: Callable[[Path, int], None] | None = None
        self._changes = Changes()
        self._root = Path("disks", name)
        self._root.mkdir(parents=True)
        self.directory = self._root / "data"
        self._forget_history()

    # Faults.

    @property
    def delays_syncs(self) -> bool:
        return self._seconds > 0 or self._journal_lag > 0

    def slow_down(self, seconds: float, *, only: str | None = None) -> None:
        """Let each sync take this long."""
        self._set(f"take {seconds:g} s", seconds=seconds, only=only)

    def delay_journal(self, seconds: float) -> None:
        """Add this time to each sync of the metadata journal, whatever fault begins or ends."""
        world.log(f"the journal of {self._name} is delayed by {seconds:g} s")
        self._journal_lag = seconds

    def hang(self, *, only: str | None = None) -> None:
        """Let no sync return until `repair`."""
        self._set("hang", seconds=math.inf, only=only)

    def fail(self, *, only: str | None = None) -> None:
        """Let each sync fail with EIO."""
        self._set("fail", fails=True, only=only)

    def fill(self) -> None:
        """Report no free space until `repair`. Writes still succeed."""
        world.log(f"the disk of {self._name} is full")
        self._is_full = True

    def repair(self) -> None:
        self._is_full = False
        self._set("work")

    def _set(self, text: str, *, seconds: float = 0, fails: bool = False, only: str | None = None) -> None:
        world.log(f"syncs of {self._name}{f' in {only}' if only else ''} {text}")
        self._seconds, self.fails, self._only = seconds, fails, only
        self._changes.announce()

    # System calls of the server.

    def usage(self) -> os.statvfs_result:
        free = 0 if self._is_full else BLOCKS // 2
        return os.statvfs_result((4096, 4096, BLOCKS, free, free, INODES, INODES // 2, INODES // 2, 0, 255))

    def sync(self, descriptor: int) -> None:
        position, error = _CHANGES.stat().st_size, 0
        if self._journal_lag and self._is_in(descriptor, JOURNAL):
            block_on(partial(trio.sleep, self._journal_lag), "a sync")
        if (self._seconds or self.fails) and self._is_in(descriptor, self._only):
            if self._seconds:
                block_on(partial(self._wait, world.now()), "a sync")
            error = errno.EIO if self.fails else 0
        self._syncs.append((position, Event(Kind.SYNC, os.fstat(descriptor).st_ino, 0, "", b"", error)))
        if error:
            raise OSError(error, os.strerror(error))

    def note_truncation(self, descriptor: int, length: int) -> None:
        if self.before_truncation is not None:
            self.before_truncation(Path(f"/proc/self/fd/{descriptor}").readlink(), length)

    def _is_in(self, descriptor: int, folder: str | None) -> bool:
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        if folder == LOGS and path.name == "write-ahead":
            return True
        return folder is None or path.is_relative_to(self.directory.absolute() / folder)

    async def _wait(self, began: float) -> None:
        while world.now() < began + self._seconds:
            with trio.move_on_at(began + self._seconds):
                await self._changes.wait()

    # What survives.

    def note_stop(self) -> None:
        self._at_stop = self._files()

    def note_start(self) -> None:
        if self._files() != self._at_stop:
            self._forget_history()

    def lose_power(self, time_ns: int, *, torn: bool) -> None:
        """Drop all that was not synced, or with `torn` a random part of it. The server must be down."""
        self.note_start()
        self._replay()
        if torn:
            tree = self._model.lose_power(world.choices.random(), world.choices.choice(list(powerloss.Order)))
        else:
            tree = self._model.synced()
        shutil.rmtree(self._root)
        powerloss.materialise(tree, self._root)
        for path in tree:  # the server learns from these times when it last ran
            os.utime(self._root / path, ns=(time_ns, time_ns))
        self._forget_history()

    def _files(self) -> tuple[powerloss.Tree, set[int]]:
        inodes = {path.stat().st_ino for path in (self._root, *self._root.rglob("*"))}
        return powerloss.tree_of(self._root), inodes

    def _forget_history(self) -> None:
        self.note_stop()
        self._model = powerloss.Disk(self._root)
        self._inodes = set(self._at_stop[1])
        self._position = _CHANGES.stat().st_size
        self._syncs: list[tuple[int, Event]] = []  # each with the end of the journal when it began

    def _replay(self) -> None:
        journal, position = _CHANGES.read_bytes(), self._position
        for end, sync in [*sorted(self._syncs, key=lambda each: each[0]), (len(journal), None)]:
            for event in powerloss.parse_journal(journal[position:end]):
                self._apply(event)
            if sync is not None:
                self._apply(sync)
            position = end

    def _apply(self, event: Event) -> None:
        """Pass an event to the model if it concerns this disk. All servers share the journal."""
        prefix = f"{self._root}/"
        if event.name.startswith(prefix):
            self._inodes.add(event.inode)
            self._model.apply(replace(event, name=event.name.replace(prefix, "")))
        elif event.name:
            self._inodes.discard(event.inode)
        elif event.inode in self._inodes:
            self._model.apply(event)
