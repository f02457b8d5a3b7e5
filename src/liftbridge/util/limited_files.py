"""Reads small files that an operator names, such as settings, policies and secrets.

Invariants: a wrong path, such as that of a log or a device, cannot exhaust the memory. Text is UTF-8, and a
file in any other encoding is refused. Errors never show the content, which may be a secret.
"""

from __future__ import annotations

import errno
import io
from pathlib import Path


def read_limited(path: Path, limit: int) -> bytes:
    """Return the content of a file of at most `limit` bytes. Raises OSError; its `strerror` is for users."""
    with path.open("rb") as file:
        data = file.read(limit + 1)
    if len(data) > limit:
        text = f"it has more than {limit:,} bytes; check that it is the right file"
        raise OSError(errno.EFBIG, text, str(path))
    return data


def read_text(path: Path, limit: int) -> str:
    """Return `utf8_text` of a file of at most `limit` bytes. Raises OSError; its `strerror` is for users."""
    data = read_limited(path, limit)
    try:
        return utf8_text(data)
    except ValueError as error:
        raise OSError(errno.EILSEQ, str(error), str(path)) from None


def utf8_text(data: bytes) -> str:
    """Return UTF-8 as text, without a byte order mark and with `\\n` ending each line. Raises ValueError."""
    if b"\0" in data:  # UTF-16 can be valid UTF-8 too, with a NUL beside each letter
        raise ValueError("it has NUL bytes, as UTF-16 and binary files do; save the file as UTF-8")
    try:
        return io.TextIOWrapper(io.BytesIO(data), "utf-8-sig").read()
    except UnicodeDecodeError as error:
        line = len(error.object[: error.end].splitlines())
        raise ValueError(f"line {line} is not UTF-8; save the file as UTF-8") from None
