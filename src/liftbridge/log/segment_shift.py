"""Shortens a segment inside its own file, on a disk that has no room for the copy of `size_limits.py`.

The batches that stay are shifted to the front, over those that are removed. Then the header gets the new base
offset, and the file is truncated. The result has the same bytes as the copy.

The segment gets its new name first. Until the shift is complete, the note `<new base>.shift` is beside it,
and is overwritten after each step. It is little-endian:

    "LBSHIFT1", u64 position at which the bytes began, u64 their length, u64 how many are at the front,
    u32 CRC-32C of those fields

Release 0.8.0 had these numbers in the name of the segment, `<new base>.log.shift-<position>-<length>-<done>`.
Recovery gives such a file a note and its new name, and continues in the same way.

Invariants:

- Everything that needs space happens before the first byte is moved: creating the note, renaming the segment,
  which XFS refuses on a full disk, and a trial of overwriting it, which copy-on-write would refuse. If any of
  these fails, the segment is unchanged. Afterwards, files are only overwritten, truncated and deleted.
- A step overwrites only bytes that are removed, or that an earlier step has durably copied. Recovery can
  therefore repeat the step that a crash has interrupted, and completes the shift.

All functions block, and raise OSError.
"""

from __future__ import annotations

import os
import re
import struct
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from liftbridge._log import SEGMENT_HEADER_BYTES, LogSegment, crc32c
from liftbridge.log.files import (
    READ_CHUNK_BYTES,
    SEGMENT_SUFFIX,
    is_disk_full,
    replace_log_file,
    segment_path,
    sync_data,
)
from liftbridge.log.header import KEY_SLOTS, SegmentHeader
from liftbridge.log.segments import has_valid_header
from liftbridge.util.durable_files import sync_directory, write_all

# Each step moves as many bytes as are removed, and needs two syncs. A shift with more steps frees too little.
MAX_STEPS = 256

_NOTE_SUFFIX = ".shift"
_NOTE_NAME = re.compile(r"[0-9]{20}\.shift")
_OLD_NAME = re.compile(r"([0-9]{20})\.log\.shift-([0-9]+)-([0-9]+)-([0-9]+)")
_MAGIC = b"LBSHIFT1"
_FIELDS = struct.Struct("<8sQQQ")
_CHECKSUM = struct.Struct("<I")


class _Progress(NamedTuple):
    """The content of a note: `length` bytes began at `position`, and `done` of them are at the front."""

    position: int
    length: int
    done: int

    def encode(self) -> bytes:
        fields = _FIELDS.pack(_MAGIC, *self)
        return fields + _CHECKSUM.pack(crc32c(fields))

    @classmethod
    def decode(cls, data: bytes) -> _Progress | None:
        progress = cls(*_FIELDS.unpack_from(data.ljust(_FIELDS.size))[1:])
        return progress if progress.encode() == data and progress.position > SEGMENT_HEADER_BYTES else None


def is_shift_name(name: str) -> bool:
    """Return whether a file shows that a shift is unfinished, so that the first segment cannot be read."""
    return bool(_NOTE_NAME.fullmatch(name) or _OLD_NAME.fullmatch(name))


def without_shifted(names: list[str]) -> list[str]:
    """Return the names of a log's files without that of a segment whose shift is unfinished."""
    shifted = {name.replace(_NOTE_SUFFIX, SEGMENT_SUFFIX) for name in filter(_NOTE_NAME.fullmatch, names)}
    return [name for name in names if name not in shifted]


def why_no_shift(segment: LogSegment, position: int) -> str:
    """Return why the bytes before `position` cannot be removed by a shift, or "" if they can."""
    if os.fstat(segment.fileno()).st_nlink > 1:
        return f"{segment.path} has other hard links, which keep its space in use until you delete them"
    if segment.end - position > MAX_STEPS * (position - SEGMENT_HEADER_BYTES):
        return "that would free too little"
    if not has_valid_header(segment):
        return "its header is damaged"
    try:
        _try_overwriting(segment)
    except OSError as error:
        if not is_disk_full(error):
            raise
        return "this file system needs free space to overwrite a file"
    return ""


def _try_overwriting(segment: LogSegment) -> None:
    """Write a segment's own bytes again. On a full disk, that fails wherever a shift would fail halfway."""
    with segment.path.open("r+b", buffering=0) as file:
        for at in range(0, segment.end, READ_CHUNK_BYTES):
            write_all(file.fileno(), os.pread(file.fileno(), READ_CHUNK_BYTES, at), at)
        sync_data(file.fileno())


def begin_shift(segment: LogSegment, position: int, base_offset: int) -> Path:
    """Prepare a segment for `finish_shift`, and return its new path. After an error, it is unchanged.

    The batch at `position` has the offset `base_offset`.
    """
    return _begin(segment.path, base_offset, _Progress(position, segment.end - position, 0))


def _begin(path: Path, base_offset: int, progress: _Progress) -> Path:
    final = segment_path(path.parent, base_offset)
    note = final.with_suffix(_NOTE_SUFFIX)
    try:
        replace_log_file(note, progress.encode())
        return path.rename(final)
    except OSError:
        if path.exists():
            note.unlink(missing_ok=True)
        raise


def finish_shifts(directory: Path) -> None:
    """Complete the interrupted shifts of a log. The call can be repeated."""
    shifts = [each.name for each in directory.glob("*") if is_shift_name(each.name)]
    for name in shifts:
        if match := _OLD_NAME.fullmatch(name):
            base_offset, *numbers = map(int, match.groups())
            _begin(directory / name, base_offset, _Progress(*numbers))
    for base_offset in {int(name[:20]) for name in shifts}:
        finish_shift(segment_path(directory, base_offset))


def finish_shift(path: Path) -> None:
    """Complete the shift of the segment with this new path, if it has a note. The call can be repeated."""
    note = path.with_suffix(_NOTE_SUFFIX)
    if not note.exists():
        return
    sync_directory(path.parent)
    # Without the segment, the shift has not begun. Without a valid note, recovery reports the segment.
    if path.exists() and (progress := _Progress.decode(note.read_bytes())) is not None:
        with path.open("r+b", buffering=0) as segment, note.open("r+b", buffering=0) as note_file:
            _move_to_front(segment.fileno(), note_file.fileno(), int(path.stem), progress)
    note.unlink()
    sync_directory(path.parent)


def _move_to_front(fd: int, note_fd: int, base_offset: int, progress: _Progress) -> None:
    position, length, done = progress
    header = SegmentHeader.decode(os.pread(fd, SEGMENT_HEADER_BYTES, 0))
    if header is not None and header.base_offset == base_offset and done < length:
        return  # the note of a failed attempt could not be deleted, and a copy has shortened the segment
    while True:
        # This comes first, because after a crash or a failed sync only the page cache may have the progress.
        write_all(note_fd, progress._replace(done=done).encode(), 0)
        sync_data(note_fd)
        if done >= length:
            break
        stop = min(length, done + position - SEGMENT_HEADER_BYTES)
        for at in range(done, stop, READ_CHUNK_BYTES):
            piece = os.pread(fd, min(READ_CHUNK_BYTES, stop - at), position + at)
            write_all(fd, piece, SEGMENT_HEADER_BYTES + at)
        sync_data(fd)
        done = stop
    if header is not None:
        write_all(fd, replace(header, base_offset=base_offset).encode()[:KEY_SLOTS], 0)
    os.ftruncate(fd, SEGMENT_HEADER_BYTES + length)
    sync_data(fd)
