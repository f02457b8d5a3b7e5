"""Changes a token file, whose format is in `protocol/token_file.py`.

Invariants:
- Only the file's owner and group may read it.
- The file is replaced atomically, and concurrent updates are serialized by a lock.

Tests: tests/protocol/test_tokens.py.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from liftbridge.protocol.token_file import TokenEntry, TokenFileError, is_entry, parse_entry, read, read_lines
from liftbridge.util.durable_files import replace_secret


def change_token_file(path: Path, edit: Callable[[tuple[TokenEntry, ...]], tuple[TokenEntry, ...]]) -> None:
    """Replace a file's entries with the result of `edit`, keeping comments. A missing file counts as empty.

    Raises TokenFileError and the errors of `edit`, and then leaves the file unchanged.
    """
    path = path.resolve()
    try:
        with _locked(path.parent):
            old = read(path) if path.exists() else ()
            new = edit(old)
            replace_secret(path, _rewritten(path, old, new))
    except OSError as error:
        raise TokenFileError(f"cannot write {path}: {error.strerror or error}") from None


def _rewritten(path: Path, old: Sequence[TokenEntry], new: Sequence[TokenEntry]) -> str:
    """Return the file's new text: the old lines without the removed entries, followed by the new entries."""
    kept = set(new)
    lines = read_lines(path) if path.exists() else []
    while lines and not lines[-1]:
        lines.pop()
    texts = [line for line in lines if not is_entry(line) or parse_entry(line) in kept]
    return "".join([*(f"{text}\n" for text in texts), *(entry.line() for entry in new if entry not in old)])


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Lock a directory against concurrent updates, without leaving a lock file behind."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
