"""Reads small files that an operator names, such as settings, policies and secrets.

Invariant: a wrong path, such as that of a log or a device, cannot exhaust the memory.
"""

from __future__ import annotations

import errno
from pathlib import Path


def read_limited(path: Path, limit: int) -> bytes:
    """Return the content of a file of at most `limit` bytes. Raises OSError; its `strerror` is for users."""
    with path.open("rb") as file:
        data = file.read(limit + 1)
    if len(data) > limit:
        text = f"it has more than {limit:,} bytes; check that it is the right file"
        raise OSError(errno.EFBIG, text, str(path))
    return data
