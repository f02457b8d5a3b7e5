"""Creates, replaces and deletes files durably, and names the files of a log.

A new file is durable after it and its directory were synced, and a new directory after its parent was. To
replace a file, the new content is written to a temporary file, synced, renamed, and the directory is synced.
So after any crash, the file has its old or its new content. Temporary files end in `.tmp`, and the next start
deletes them.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

SEGMENT_SUFFIX = ".log"
INDEX_SUFFIX = ".index"
SUMMARY_SUFFIX = ".summary"
TEMPORARY_SUFFIX = ".tmp"
FAILED_SYNC_NAME = "sync-failed"
FILE_MODE = 0o640
PIECE_BYTES = 1 << 20


def segment_path(directory: Path, base_offset: int) -> Path:
    return directory / f"{base_offset:020d}{SEGMENT_SUFFIX}"


def index_path(segment: Path) -> Path:
    return segment.with_suffix(INDEX_SUFFIX)


def summary_path(segment: Path) -> Path:
    return segment.with_suffix(SUMMARY_SUFFIX)


if sys.platform == "darwin":

    def sync_data(fd: int) -> None:
        """Sync the content of a file. On macOS, fsync does not empty the cache of the drive."""
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)

else:

    def sync_data(fd: int) -> None:
        """Sync the content of a file, and the metadata that is needed to read it."""
        os.fdatasync(fd)


def sync_directory(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def make_directory(directory: Path) -> None:
    """Create a directory and its missing parents durably. Only the user of this process may read them."""
    missing = []
    while not directory.is_dir():
        missing.append(directory)
        directory = directory.parent
    # Each parent is synced before its child is created. A killed process may have created the last existing
    # directory and not synced its parent. If we may not read the parent, somebody else has created it.
    with suppress(PermissionError):
        sync_directory(directory.parent)
    for path in reversed(missing):
        path.mkdir(mode=0o700, exist_ok=True)
        sync_directory(path.parent)


def note_failed_sync(directory: Path) -> None:
    """Create a file which tells the next start that an fsync in this directory has failed.

    After a failure, the kernel treats the pages in the page cache as clean. So the next fsync reports success
    for bytes that are not on the disk, also to another process. The file need not be synced: a power failure
    empties the page cache.
    """
    with suppress(OSError):
        (directory / FAILED_SYNC_NAME).touch()


def rewrite_file(path: Path) -> None:
    """Replace a file by a synced copy of itself. Raises OSError, and the file is unchanged then."""
    with path.open("rb") as file:
        replace_file(path, iter(partial(file.read, PIECE_BYTES), b""))


def write_all(fd: int, data: bytes, position: int) -> None:
    """Write data at a position. Raises OSError, and any part of it may have been written then."""
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, position)
        view = view[written:]
        position += written


def replace_file(path: Path, content: bytes | Iterable[bytes]) -> None:
    """Create a file or replace its content durably. Raises OSError, and it has its old content then."""
    temporary = path.with_name(path.name + TEMPORARY_SUFFIX)
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, FILE_MODE)
    try:
        try:
            end = 0
            for piece in (content,) if isinstance(content, bytes) else content:
                write_all(fd, piece, end)
                end += len(piece)
            sync_data(fd)
        finally:
            os.close(fd)
        temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def delete_log(directory: Path) -> None:
    """Delete the directory of a log durably. Raises OSError.

    After a crash, some files may remain, and the caller has to repeat the call. The name of the directory has
    the UUID of the stream, which is never reused, so no other log finds the remains.
    """
    if directory.exists():
        shutil.rmtree(directory)
    if directory.parent.exists():
        sync_directory(directory.parent)
