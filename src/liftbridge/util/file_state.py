"""Tells whether a file is still the one that was read.

Tests: tests/util/test_file_watch.py, tests/client/test_client_renewal.py.
"""

from __future__ import annotations

from os import PathLike
from pathlib import Path

FileState = tuple[int, ...]


def state_of(path: str | PathLike[str]) -> FileState | None:
    """Return what changes whenever a file is written or replaced, also behind a link. None without a file."""
    try:
        found = Path(path).stat()
    except (OSError, ValueError):
        return None
    return (found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns)
