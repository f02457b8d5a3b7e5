"""Keeps disk space in reserve, so that the metadata journal can grow on a full disk.

Deleting a stream is the usual way to free space, and a deletion is an entry in the metadata journal. A server
that starts also writes such an entry, and a log begins a new segment before it removes its last one. All
would fail on a full disk. The file `reserve` in the data directory therefore occupies some blocks, and
shrinks whenever such a write finds no space. It grows again when enough is free (`DiskSpaceMonitor.run`).

The reserve helps, but it guarantees nothing. Another process may take the released blocks first, and a disk
that never had free space has no reserve. The content of the file has no meaning.

The calls block. Use them in worker threads.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from liftbridge.log.files import is_disk_full
from liftbridge.util.durable_files import TEMPORARY_SUFFIX, write_all

RESERVE_FILE = "reserve"
# Enough for thousands of metadata journal entries, which take a few hundred bytes each.
RESERVE_BYTES = 2 << 20
STEP_BYTES = 64 << 10
# XFS creates a file only while several hundred KiB are free, however small the file is.
NEW_FILE_BYTES = 512 << 10
# The reserve grows only when this multiple of its size is free, so that it does not fill the disk itself.
MIN_FREE_FACTOR = 8

T = TypeVar("T")


def write_with_reserve(data_dir: Path, write: Callable[[], T]) -> T:
    """Call `write`, releasing more of the reserve and retrying as long as it fails on a full disk."""
    while True:
        try:
            return write()
        except OSError as error:  # noqa: PERF203 (a retry loop)
            if not is_disk_full(error) or not _release(data_dir):
                raise


def make_room(data_dir: Path) -> None:
    """Release enough of the reserve for the small files of another program. Raises OSError."""

    def try_writing() -> None:
        with tempfile.TemporaryFile(dir=data_dir, suffix=TEMPORARY_SUFFIX, buffering=0) as file:
            write_all(file.fileno(), bytes(NEW_FILE_BYTES), 0)
            file.truncate(0)  # XFS frees a deleted file only later

    write_with_reserve(data_dir, try_writing)


def is_short(data_dir: Path, free: int) -> bool:
    """Whether the reserve is too small and `free` bytes are enough to refill it."""
    return free >= MIN_FREE_FACTOR * RESERVE_BYTES and _size(data_dir) < RESERVE_BYTES


def fill(data_dir: Path) -> None:
    """Fill the reserve. Raises OSError."""
    size = _size(data_dir)
    descriptor = os.open(data_dir / RESERVE_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        while size < RESERVE_BYTES:
            size += os.pwrite(descriptor, bytes(RESERVE_BYTES - size), size)
    finally:
        os.close(descriptor)


def _size(data_dir: Path) -> int:
    try:
        return (data_dir / RESERVE_FILE).stat().st_size
    except OSError:
        return 0


def _release(data_dir: Path) -> bool:
    """Release some blocks to the file system. Returns False when there are none left."""
    size = _size(data_dir)
    if not size:
        return False
    try:
        os.truncate(data_dir / RESERVE_FILE, max(size - STEP_BYTES, 0))
    except OSError:
        return False
    return True
