"""Creates directories durably, and replaces files atomically.

A new file is durable once both the file and its directory have been synced, and a new directory once its
parent has. To replace a file, the new content is written to a temporary file, which is synced and then
renamed. After any crash, the file therefore has either its old or its new content.

All functions block, and raise OSError.
"""

from __future__ import annotations

import errno
import fcntl
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from liftbridge.util.sync_progress import record_sync

# An interrupted `replace_file` leaves a file with this suffix, which is always safe to delete.
TEMPORARY_SUFFIX = ".tmp"

# Called with the name of each completed step, so that tests can inspect the disk or crash at that point.
StepHook = Callable[[str], None]


def no_hook(step: str) -> None:
    """Do nothing. This is the step hook outside of tests."""


def sync_file(descriptor: int) -> None:
    """Sync the content and metadata of a file. A failure is final, because the disk's state is unknown."""
    if not _sync_through_drive_cache(descriptor):
        os.fsync(descriptor)
    record_sync()


def _sync_through_drive_cache(descriptor: int) -> bool:
    """Sync a file with F_FULLFSYNC, because fsync on macOS leaves the data in the drive's cache.

    Returns False where the call does not exist: on other systems, and on file systems such as SMB.
    """
    if not hasattr(fcntl, "F_FULLFSYNC"):
        return False
    try:
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    except OSError as error:
        if error.errno in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
            return False
        raise
    return True


def sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def make_directory(directory: Path) -> None:
    """Like `make_missing_directories`, but with a clear error message if a file is in the way."""
    if directory.exists() and not directory.is_dir():
        raise NotADirectoryError(f"{directory} exists and is not a directory")
    make_missing_directories(directory)


def make_missing_directories(directory: Path) -> None:
    """Durably create a directory and its missing parents, accessible to the current user only."""
    missing = []
    while not directory.is_dir():
        missing.append(directory)
        directory = directory.parent
    # A killed process may have created the deepest existing directory without syncing its parent. If that
    # parent is not readable, the directory was created by someone else and needs no sync.
    with suppress(PermissionError):
        sync_directory(directory.parent)
    for path in reversed(missing):
        path.mkdir(mode=0o700, exist_ok=True)
        sync_directory(path.parent)


def write_all(descriptor: int, data: bytes, position: int) -> None:
    """Write all of `data` at a file position. After an OSError, any part of it may have been written."""
    view = memoryview(data)
    while view:
        written = os.pwrite(descriptor, view, position)
        view = view[written:]
        position += written


def replace_file(
    path: Path,
    content: bytes | Iterable[bytes],
    hook: StepHook = no_hook,
    *,
    mode: int = 0o600,
    sync: Callable[[int], None] = sync_file,
    clean_up_on: tuple[type[BaseException], ...] = (),
) -> None:
    """Create or replace a file atomically and durably. The old content stays until the rename.

    The temporary file has a fixed name, so that recovery can find it, and only one writer at a time is
    allowed. It is deleted after the exceptions in `clean_up_on`, and is left behind after any other.
    """
    temporary = path.with_name(path.name + TEMPORARY_SUFFIX)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)
    with _sync_and_rename(descriptor, temporary, path, sync, clean_up_on, hook):
        end = 0
        for chunk in (content,) if isinstance(content, bytes) else content:
            write_all(descriptor, chunk, end)
            end += len(chunk)
    sync_directory(path.parent)
    hook("directory synced")


@contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """Yield a file, readable by its owner only, that atomically replaces `path` when the block ends.

    This variant is for files in users' directories. The temporary file has a unique name, so concurrent
    writers are safe, and it is deleted after any exception. The directory is not synced.
    """
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    with (
        _sync_and_rename(descriptor, Path(name), path, sync_file, (BaseException,), no_hook),
        os.fdopen(descriptor, "wb", closefd=False) as file,
    ):
        yield file


def replace_secret(path: Path, text: str) -> None:
    """Replace a secret that a server reads, and keep its owner and its group's permission to read it.

    A new file is private. If root writes it, it gets the owner of its directory.
    """
    with replacing(path) as file:
        file.write(text.encode())
        if path.exists():
            old = path.stat()
            if (old.st_uid, old.st_gid) != (os.geteuid(), os.getegid()):
                os.fchown(file.fileno(), old.st_uid, old.st_gid)
            os.fchmod(file.fileno(), 0o600 | (old.st_mode & 0o040))
        elif os.geteuid() == 0 and (directory := path.parent.stat()).st_uid != 0:
            os.fchown(file.fileno(), directory.st_uid, directory.st_gid)
    sync_directory(path.parent)


@contextmanager
def _sync_and_rename(
    descriptor: int,
    temporary: Path,
    path: Path,
    sync: Callable[[int], None],
    clean_up_on: tuple[type[BaseException], ...],
    hook: StepHook,
) -> Iterator[None]:
    """Let the block write the open file `temporary`, then sync it, close it and rename it to `path`."""
    try:
        try:
            hook("created")
            yield
            hook("written")
            sync(descriptor)
            hook("synced")
        finally:
            os.close(descriptor)
        temporary.replace(path)
    except clean_up_on:
        temporary.unlink(missing_ok=True)
        raise
    hook("renamed")
