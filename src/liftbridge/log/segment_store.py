"""The interface through which the segments of a log are read and removed, and its implementation for files.

Each sealed segment refers to its store (`SealedSegment.store`). Readers ask the store for ranges of bytes, so
segments on another disk or machine need only another store. The active segment, and what compaction and
repair write, are always files in the directory of the log.

Invariant: a store never changes the bytes of a segment.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from liftbridge.log.files import index_path, summary_path
from liftbridge.util.durable_files import sync_directory

if TYPE_CHECKING:
    from liftbridge._log import ByteSource


class SegmentStore(Protocol):
    """A storage backend for segments and their index files, addressed by their paths in the log directory.

    The methods may block, and several threads may call them at the same time. They raise OSError, and
    FileNotFoundError if the store does not have the segment.
    """

    def open(self, path: Path) -> int | ByteSource:
        """Return a source for the segment's bytes: a new file descriptor or a `ByteSource`."""

    def read_index(self, path: Path) -> bytes:
        """Return the content of the index file of a segment."""

    def remove(self, path: Path) -> None:
        """Remove a segment, then its index file, durably. Missing files are not an error."""


class LocalSegmentStore:
    """The `SegmentStore` that keeps segments as files in the log directory."""

    def open(self, path: Path) -> int:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def read_index(self, path: Path) -> bytes:
        return index_path(path).read_bytes()

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        index_path(path).unlink(missing_ok=True)
        summary_path(path).unlink(missing_ok=True)
        sync_directory(path.parent)


local_files = LocalSegmentStore()
