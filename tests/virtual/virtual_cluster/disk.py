"""The disk of one server, whose syncs can be slow, hang or fail, and whose power can fail.

Files are real, and syncs never reach the real disk. A fault affects every sync of the server: those of
partition logs, of the metadata journal and of directories. `only` limits it to one folder of the data
directory.

After a power loss, each file has the content that it had when its last successful sync began. Creating,
renaming and deleting a file count as durable at once; the torture tests of the log cover those.

Invariants:
- A fault belongs to the machine, so it outlasts a restart of the server.
- A sync of a killed server returns at once, so that the server can unwind.
"""

from __future__ import annotations

import errno
import math
import os
import shutil
import stat
from functools import partial
from pathlib import Path

import trio

from virtual_cluster.threads import block_on
from virtual_cluster.world import CURRENT, Changes, Process, world

LOGS, JOURNAL = "streams", "metadata"  # values of `only`


class Disk:
    def __init__(self, name: str) -> None:
        self._name = name
        self._seconds = 0.0
        self._only: str | None = None
        self.fails = False
        self.boots = 1
        self.changes = Changes()
        self._synced: dict[int, bytes] = {}  # by inode

    @property
    def delays_syncs(self) -> bool:
        return self._seconds > 0

    def slow_down(self, seconds: float, *, only: str | None = None) -> None:
        """Let each sync take this long."""
        self._set(f"take {seconds:g} s", seconds=seconds, only=only)

    def hang(self, *, only: str | None = None) -> None:
        """Let no sync return until `repair`."""
        self._set("hang", seconds=math.inf, only=only)

    def fail(self, *, only: str | None = None) -> None:
        """Let each sync fail with EIO."""
        self._set("fail", fails=True, only=only)

    def repair(self) -> None:
        self._set("work")

    def _set(self, text: str, *, seconds: float = 0, fails: bool = False, only: str | None = None) -> None:
        world.log(f"syncs of {self._name}{f' in {only}' if only else ''} {text}")
        self._seconds, self.fails, self._only = seconds, fails, only
        self.changes.announce()

    def sync(self, descriptor: int) -> None:
        process, path = CURRENT.get(), Path(f"/proc/self/fd/{descriptor}")
        if not process.alive:
            return
        content = path.read_bytes() if stat.S_ISREG(os.fstat(descriptor).st_mode) else None
        if (self._seconds or self.fails) and self._affects(path):
            if self._seconds:
                block_on(partial(self._wait, process, world.now()), "a sync")
            if self.fails:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
        if content is not None and process.alive:
            self._note_synced(path, content)

    def _note_synced(self, path: Path, content: bytes) -> None:
        inode = path.stat().st_ino
        if inode not in self._synced:
            os.open(path, os.O_PATH)  # stays open, so that no other file gets this inode
        self._synced[inode] = content

    def copy(self, old: Path, new: Path, *, power_lost: bool) -> None:
        """Copy a data directory as the next start of the server will find it."""

        def copy_file(source: str, target: str) -> None:
            synced = self._synced.get(os.stat(source).st_ino, b"")
            shutil.copy2(source, target)
            if power_lost:
                Path(target).write_bytes(synced)
            self._note_synced(Path(target), synced)

        shutil.copytree(old, new, copy_function=copy_file)
        self.boots += power_lost

    def _affects(self, link: Path) -> bool:
        if self._only is None:
            return True
        path = link.readlink().relative_to(Path.cwd())
        return path.parts[1:2] == (self._only,)

    async def _wait(self, process: Process, began: float) -> None:
        while process.alive and world.now() < began + self._seconds:
            with trio.move_on_at(began + self._seconds):
                await self.changes.wait()
