"""Notices when files are replaced: certificates, keys, tokens and policies.

Editors and `liftbridge token` rename a new file over the old one, other programs write into it, and
Kubernetes exchanges a symbolic link in the path. So this module compares what the paths lead to, once per
second. Events of the kernel would not tell of changes on network file systems.

Invariants:
- A file that is still being written is left alone until it has stayed the same for a second.
- Each change is reported once, also if it happened before `wait_changed` was called.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

import anyio
import anyio.to_thread

from liftbridge.util.file_state import FileState, state_of

LOOK_SECONDS = 1.0

_Found = dict[Path, "FileState | None"]


class FileWatch:
    """Compares files with what they were when they were read."""

    def __init__(self, paths: Collection[Path]) -> None:
        self._paths = paths
        self._read = self._look()

    def note_reading(self) -> None:
        """Take the files as they are now for read. To be called before they are read, so that a change
        meanwhile is noticed. This blocks."""
        self._read = self._look()

    async def wait_changed(self) -> None:
        """Return when a file differs from what was read."""
        if not self._paths:
            await anyio.sleep_forever()
        before = self._read
        while True:
            await anyio.sleep(LOOK_SECONDS)
            now = await anyio.to_thread.run_sync(self._look)
            if now == before != self._read:
                return
            before = now

    def _look(self) -> _Found:
        return {path: state_of(path) for path in self._paths}
