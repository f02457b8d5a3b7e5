"""Reads and writes notes: small files in a log's directory that hold one number. They are little-endian:

    0   8s  magic
    8  i64  the number
   16  u32  CRC-32C of everything before

Invariant: a damaged note counts as a missing one.
"""

from __future__ import annotations

import struct
from pathlib import Path

from liftbridge._log import crc32c
from liftbridge.log.files import replace_log_file

_BODY = struct.Struct("<8sq")
_CHECKSUM = struct.Struct("<I")


def read_number(path: Path, magic: bytes) -> int | None:
    """Return the number that `write_number` stored, or None if it is missing or damaged. Raises OSError."""
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    body = content[: _BODY.size]
    checksum = content[_BODY.size :]
    if len(body) < _BODY.size or checksum != _CHECKSUM.pack(crc32c(body)):
        return None
    stored_magic, number = _BODY.unpack(body)
    return number if stored_magic == magic and number >= 0 else None


def write_number(path: Path, magic: bytes, number: int) -> None:
    """Durably replace a note. Raises OSError."""
    body = _BODY.pack(magic, number)
    replace_log_file(path, body + _CHECKSUM.pack(crc32c(body)))
