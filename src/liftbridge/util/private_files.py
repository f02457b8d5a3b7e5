"""Creates files that only their owner can read, for backups, which contain messages in plain text.

Invariant: only one process at a time writes a file opened with `open_private`. It holds a lock until it
closes the file, even while it renames or deletes it.

Tests: tests/cli/transfer/test_cli_backup.py.
"""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path
from typing import BinaryIO

_OWNER_ONLY = 0o600
_GROUP_READS = 0o040
# Some network file systems have no locks.
_NO_LOCKS = (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS)


def open_private(path: Path, replaced: Path | None = None) -> BinaryIO:
    """Create or truncate a file that only its owner can access.

    If the file that it will replace (`replaced`) is group-readable, the new file is too.

    The file is opened for reading and writing. Raises OSError, including when another process is writing it.
    """
    mode = _OWNER_ONLY
    if replaced is not None and replaced.exists():
        mode |= replaced.stat().st_mode & _GROUP_READS
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _OWNER_ONLY)
        file = os.fdopen(descriptor, "w+b")
        try:
            _lock(descriptor)
            if _is_named(descriptor, path):
                os.ftruncate(descriptor, 0)
                os.fchmod(descriptor, mode)  # the file may have existed, and the umask must not apply
                return file
        except BaseException:
            file.close()
            raise
        file.close()  # the previous lock holder renamed or deleted the file, so open the path again


def _lock(descriptor: int) -> None:
    if not try_lock(descriptor):
        raise OSError(errno.EBUSY, "another process is writing it; wait until it ends, or name another file")


def try_lock(descriptor: int) -> bool:
    """Lock a file exclusively if its file system has locks. Return False if it is locked already."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise
    return True


def _is_named(descriptor: int, path: Path) -> bool:
    """Return whether `path` still refers to the open file."""
    try:
        return os.path.samestat(os.fstat(descriptor), path.stat())
    except FileNotFoundError:
        return False
