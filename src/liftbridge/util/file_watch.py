"""Detects changes of files such as certificates, keys, tokens and policies.

Editors and `liftbridge token` rename a new file over the old one, other programs write into it, and
Kubernetes swaps a symbolic link in the path. This module therefore polls the target of each path once per
second. Kernel events would miss changes on network file systems. It uses anyio, because
the client imports it.

Invariants:
- A file that is still being written is not reported until it has been unchanged for a second.
- Each change is reported once, also if it happened before `wait_changed` was called.
"""

from __future__ import annotations

from collections.abc import Collection
from os import PathLike
from pathlib import Path

import anyio
import anyio.to_thread

POLL_INTERVAL = 1.0

FileState = tuple[int, ...]


def state_of(path: str | PathLike[str]) -> FileState | None:
    """Return a fingerprint that changes when a file is written or replaced, or None if it is missing."""
    try:
        status = Path(path).stat()
    except (OSError, ValueError):
        return None
    return (status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)


class FileChangeWatcher:
    """A watcher that compares files with their state at the time when they were last read."""

    def __init__(self, paths: Collection[Path]) -> None:
        self._paths = list(paths)
        self._states_when_read = self._current_states()

    def add(self, paths: Collection[Path]) -> None:
        """Watch more files, from their current state on. Call it before `wait_changed`. Blocks."""
        self._paths += paths
        self._states_when_read = self._current_states() | self._states_when_read

    def record_states(self) -> None:
        """Record the files' state. Call it before reading them, so that no change is missed. Blocks."""
        self._states_when_read = self._current_states()

    async def wait_changed(self) -> None:
        """Wait until a file has changed since it was last read."""
        if not self._paths:
            await anyio.sleep_forever()
        before = self._states_when_read
        while True:
            await anyio.sleep(POLL_INTERVAL)
            now = await anyio.to_thread.run_sync(self._current_states)
            if now == before != self._states_when_read:
                return
            before = now

    def _current_states(self) -> dict[Path, FileState | None]:
        return {path: state_of(path) for path in self._paths}
