"""Replaces small files atomically and durably: after a crash, a file has its old content or its new one.

A file is always replaced as a whole. The new content is written to a temporary file and synced, the file is
renamed, and the directory is synced. An interrupted replacement leaves a file that ends in `TEMPORARY`, which
may always be deleted.

The system calls are those of the log (`log/files.py`), with three differences: only the server's user may
read these files, their times are synced too, and tests can inspect the disk after each step.

The calls block. Use them in worker threads.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path

from liftbridge.log.files import TEMPORARY_SUFFIX as TEMPORARY
from liftbridge.log.files import make_directory as make_log_directory
from liftbridge.log.files import sync_directory, write_all

__all__ = [
    "TEMPORARY",
    "StepHook",
    "no_hook",
    "write_all",
    "sync_file",
    "sync_directory",
    "make_directory",
    "replace_file",
]

# Called after each step with its name. Tests inspect the disk, or crash, at these points.
StepHook = Callable[[str], None]


def no_hook(step: str) -> None:
    """The step hook of a real server. It does nothing."""


def sync_file(descriptor: int) -> None:
    """Sync the file's content to the disk. An error is final, because the state of the disk is unknown
    then."""
    if sys.platform == "darwin":
        import fcntl

        # fsync there leaves the data in the drive's cache.
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    else:
        os.fsync(descriptor)


def make_directory(directory: Path) -> None:
    """Create a directory and its parents durably, accessible to the server's user only. It may exist
    already."""
    if directory.exists() and not directory.is_dir():
        raise NotADirectoryError(f"{directory} exists and is not a directory")
    make_log_directory(directory)


def replace_file(path: Path, data: bytes, hook: StepHook = no_hook) -> None:
    """Replace the content of the file at `path` with `data`, durably. Only the server's user may read it.

    Raises OSError. Until the step "renamed", the old content is in place.
    """
    temporary = path.with_name(path.name + TEMPORARY)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        hook("created")
        write_all(descriptor, data, 0)
        hook("written")
        sync_file(descriptor)
        hook("synced")
    finally:
        os.close(descriptor)
    temporary.replace(path)
    hook("renamed")
    sync_directory(path.parent)
    hook("directory synced")
