"""Names the files of logs, and syncs, replaces and deletes them durably (see `util/durable_files.py`)."""

from __future__ import annotations

import errno
import os
import shutil
import sys
import uuid
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeAlias

from liftbridge.util.durable_files import replace_file, sync_directory, sync_file
from liftbridge.util.sync_progress import record_sync

SEGMENT_SUFFIX = ".log"
INDEX_SUFFIX = ".index"
SUMMARY_SUFFIX = ".summary"
KEYS_SUFFIX = ".keys"
DERIVED_SUFFIXES = (SUMMARY_SUFFIX, KEYS_SUFFIX)  # of the files in `derived_blocks.py`
FAILED_SYNC_NAME = "sync-failed"
FILE_MODE = 0o640
READ_CHUNK_BYTES = 1 << 20

LogKey: TypeAlias = tuple[uuid.UUID, int]  # a stream and a partition


def log_directory(data_dir: Path, key: LogKey) -> Path:
    return data_dir / "streams" / str(key[0]) / str(key[1])


def log_key(directory: Path) -> LogKey | None:
    """Return the partition that the path of a log names, or None."""
    try:
        return uuid.UUID(directory.parent.name), int(directory.name)
    except ValueError:
        return None


def stored_logs(data_dir: Path) -> Iterator[LogKey]:
    return filter(None, map(log_key, data_dir.glob("streams/*/*")))


def segment_path(directory: Path, base_offset: int) -> Path:
    return directory / f"{base_offset:020d}{SEGMENT_SUFFIX}"


def index_path(segment: Path) -> Path:
    return segment.with_suffix(INDEX_SUFFIX)


def summary_path(segment: Path) -> Path:
    return segment.with_suffix(SUMMARY_SUFFIX)


def keys_path(segment: Path) -> Path:
    return segment.with_suffix(KEYS_SUFFIX)


def is_disk_full(error: OSError) -> bool:
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def remove_derived(segment: Path) -> None:
    """Remove the summaries and the keys of a segment, if it has any."""
    for suffix in DERIVED_SUFFIXES:
        segment.with_suffix(suffix).unlink(missing_ok=True)


def remove_segment(segment: Path) -> None:
    """Remove a segment and then the files that describe it, durably. Missing files are not an error."""
    for path in (segment, index_path(segment)):
        path.unlink(missing_ok=True)
    remove_derived(segment)
    sync_directory(segment.parent)


if sys.platform == "darwin":
    sync_data = sync_file
else:

    def sync_data(fd: int) -> None:
        """Sync the content of a file, and the metadata that is needed to read it."""
        os.fdatasync(fd)
        record_sync()


def mark_failed_sync(directory: Path) -> None:
    """Create a marker file, so that the next recovery knows that an fsync in this directory failed.

    After a failure, the kernel treats the pages in the page cache as clean. So the next fsync reports success
    for bytes that are not on the disk, also to another process. The file need not be synced: a power failure
    empties the page cache.
    """
    with suppress(OSError):
        (directory / FAILED_SYNC_NAME).touch()


def rewrite_file(path: Path) -> None:
    """Replace a file with a synced copy of itself. Raises OSError, in which case the file is unchanged."""
    with path.open("rb") as file:
        replace_log_file(path, iter(partial(file.read, READ_CHUNK_BYTES), b""))


def replace_log_file(path: Path, content: bytes | Iterable[bytes]) -> None:
    """Create or replace a file of a log durably. Raises OSError, in which case the old content stays."""
    replace_file(path, content, mode=FILE_MODE, sync=sync_data, clean_up_on=(OSError,))


def delete_log(directory: Path) -> None:
    """Delete the directory of a log durably. Raises OSError.

    After a crash, some files may remain, and the caller has to repeat the call. The path contains the
    stream's UUID, which is never reused, so no other log can pick up leftover files.
    """
    if directory.exists():
        shutil.rmtree(directory)
    if directory.parent.exists():
        sync_directory(directory.parent)
