"""Creates files for their owner only, such as tokens, and backups, which have messages in plain text.

Invariant: one process at a time writes a file of `open_private`. It holds a lock until it closes the file,
also when it renames or deletes it.

Tests: tests/cli/test_cli_backup.py.
"""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path
from typing import BinaryIO

OWNER = 0o600
_GROUP_READS = 0o040
# Some network file systems have no locks.
_NO_LOCKS = (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS)


def open_private(path: Path, replaced: Path | None = None) -> BinaryIO:
    """Create or empty a file that only its owner can read, and their group if it may read `replaced`.

    It can be written and read. Raises OSError, also if another process is writing it.
    """
    mode = OWNER
    if replaced is not None and replaced.exists():
        mode |= replaced.stat().st_mode & _GROUP_READS
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, OWNER)
        file = os.fdopen(descriptor, "w+b")
        try:
            _lock(descriptor)
            if _is_named(descriptor, path):
                os.ftruncate(descriptor, 0)
                os.fchmod(descriptor, mode)  # the file may have been there, and the umask does not matter
                return file
        except BaseException:
            file.close()
            raise
        file.close()  # the process that was writing it has renamed or deleted it


def _lock(descriptor: int) -> None:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        text = "another process is writing it; wait until it ends, or name another file"
        raise OSError(errno.EBUSY, text) from None
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise


def _is_named(descriptor: int, path: Path) -> bool:
    """Whether an open file still has this name."""
    try:
        return os.path.samestat(os.fstat(descriptor), path.stat())
    except FileNotFoundError:
        return False
