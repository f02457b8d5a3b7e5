"""Stores the start offset of a log beside its segments, so that the loss of its first files is noticed.

Retention deletes the oldest files, but so can an operator's mistake. The start note, a small file with the
log's start offset, distinguishes the two. A log gets its note with its second segment, and retention advances
the note before it deletes anything. Files before the noted offset are therefore obsolete, and files missing
after it are lost.

There are two notes, because one fault may destroy a note together with the first segment: `start`, and
`start.copy`. The higher offset wins, because the start of a log never moves back. Both are little-endian:

    0   8s  magic, "LBSTART1"
    8  i64  start offset
   16  u32  CRC-32C of everything before

Invariant: losing both notes is harmless. The log then starts with its first file.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from pathlib import Path

from liftbridge._log import crc32c
from liftbridge.log.files import replace_log_file
from liftbridge.util.durable_files import sync_directory

START_NAME = "start"
NOTES = (START_NAME, "start.copy")

_MAGIC = b"LBSTART1"
_BODY = struct.Struct("<8sq")
_CHECKSUM = struct.Struct("<I")


def read_start(directory: Path) -> int | None:
    """Return the log's stored start offset, or None if neither copy is intact. Raises OSError."""
    return _newest(_read_all(directory))


def recover_start(directory: Path) -> int | None:
    """Like `read_start`, but also rewrite both copies if the file `start` is lost or outdated."""
    noted = _read_all(directory)
    start = _newest(noted)
    if start is not None and noted[0] != start:
        note_start(directory, start)
    return start


def _read_all(directory: Path) -> list[int | None]:
    return [read_number(directory / name, _MAGIC) for name in NOTES]


def _newest(noted: list[int | None]) -> int | None:
    return max((offset for offset in noted if offset is not None), default=None)


def read_number(path: Path, magic: bytes) -> int | None:
    """Return the number that `write_number` stored, or None if it is missing or damaged. Raises OSError."""
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    body, checksum = content[: _BODY.size], content[_BODY.size :]
    if len(body) < _BODY.size or checksum != _CHECKSUM.pack(crc32c(body)):
        return None
    found, number = _BODY.unpack(body)
    return number if found == magic and number >= 0 else None


def write_number(path: Path, magic: bytes, number: int) -> None:
    """Durably replace a small file that holds one number and a checksum. Raises OSError."""
    body = _BODY.pack(magic, number)
    replace_log_file(path, body + _CHECKSUM.pack(crc32c(body)))


def note_start(directory: Path, offset: int) -> None:
    """Store durably that the log begins at an offset. Blocks.

    If that fails, both start offset files are deleted. Retention must continue even on a full disk, and with
    an outdated start offset, the segments that it deletes would count as lost. Raises OSError if the files
    cannot be deleted either.
    """
    try:
        for name in NOTES:
            write_number(directory / name, _MAGIC, offset)
    except OSError:
        remove_notes(directory)


def remove_notes(directory: Path) -> None:
    for name in reversed(NOTES):
        with suppress(FileNotFoundError):
            (directory / name).unlink()
    sync_directory(directory)
