"""Shortens a segment inside its own file, on a disk that has no room for the copy of `size_limits.py`.

The batches that stay are shifted to the front, over those that are removed. Then the header gets the new base
offset, and the file is truncated. The result has the same bytes as the copy.

Meanwhile the file is named `<new base>.log.shift-<position>-<length>-<done>`: `length` bytes began at
`position`, and `done` of them are at the front. A rename records the progress because it needs no space.

Invariants:

- A step overwrites only bytes that are removed, or that an earlier step has durably copied. Recovery can
  therefore repeat the step that a crash has interrupted, and completes the shift.
- A shift begins only if the file can be overwritten. With copy-on-write, that needs free space.
- Releases before 0.8.0 do not know the name, so only a directory of format version 9 may have such a file.

All functions block, and raise OSError.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from liftbridge._log import SEGMENT_HEADER_BYTES, LogSegment
from liftbridge.log.files import READ_CHUNK_BYTES, is_disk_full, segment_path, sync_data
from liftbridge.log.header import KEY_SLOTS, SegmentHeader
from liftbridge.log.segments import has_valid_header
from liftbridge.util.durable_files import sync_directory, write_all

# Each step moves as many bytes as are removed, and needs two syncs. A shift with more steps frees too little.
MAX_STEPS = 256

_NAME = re.compile(r"([0-9]{20})\.log\.shift-([0-9]+)-([0-9]+)-([0-9]+)")


def is_shift_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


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
    """Rename a segment for `finish_shift`. The batch at `position` has the offset `base_offset`."""
    final = segment_path(segment.path.parent, base_offset)
    return segment.path.rename(_shift_path(final, position, segment.end - position, 0))


def finish_shifts(directory: Path, names: Iterable[str]) -> bool:
    """Complete the interrupted shifts among the `names` of a log's files. Return whether there were any."""
    shifts = list(filter(is_shift_name, names))
    for name in shifts:
        finish_shift(directory / name)
    return bool(shifts)


def finish_shift(path: Path) -> Path:
    """Complete a shift, and return the path of the segment. After an error, only recovery can continue."""
    match = _NAME.fullmatch(path.name)
    assert match is not None, path
    base_offset, position, length, done = map(int, match.groups())
    final = segment_path(path.parent, base_offset)
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        sync_directory(path.parent)
        while done < length:
            stop = min(length, done + position - SEGMENT_HEADER_BYTES)
            for at in range(done, stop, READ_CHUNK_BYTES):
                piece = os.pread(fd, min(READ_CHUNK_BYTES, stop - at), position + at)
                write_all(fd, piece, SEGMENT_HEADER_BYTES + at)
            sync_data(fd)
            done = stop
            path = path.rename(_shift_path(final, position, length, done))
            sync_directory(path.parent)
        if (header := SegmentHeader.decode(os.pread(fd, SEGMENT_HEADER_BYTES, 0))) is not None:
            write_all(fd, replace(header, base_offset=base_offset).encode()[:KEY_SLOTS], 0)
        os.ftruncate(fd, SEGMENT_HEADER_BYTES + length)
        sync_data(fd)
    finally:
        os.close(fd)
    path.rename(final)
    sync_directory(final.parent)
    return final


def _shift_path(final: Path, position: int, length: int, done: int) -> Path:
    return final.with_name(f"{final.name}.shift-{position}-{length}-{done}")
