"""The format of the write-ahead log (`write_ahead.py`): creates the file, and reads it.

A header page is followed by a ring of frames, which `native/log/write_ahead.pxi` writes. Integers are
little-endian:

    header   "LBAHEAD1", 16s random id of the file, u64 capacity of the ring, u32 CRC-32C of those fields
    frame    16s id of the file, u32 CRC-32C of the rest, u32 length with this header, u64 position,
             i64 position of the previous frame or -1, entries
    entry    16s UUID of the stream, u32 partition, u32 length of the bytes, i64 base offset and i64 creation
             time of the segment, u64 position in the segment, the bytes

A position counts the bytes since the file was created, and the frame is stored at that position modulo the
capacity. Frames begin on a page of their own, so an interrupted write cannot harm the preceding ones. No
publisher knows the id, so a message cannot pass for a frame.

Each sector of 512 bytes holds 508 bytes of a frame and their CRC-32C. A power failure leaves every sector
either old or new, so a sector with a wrong checksum is damage even in the newest frame.

A frame takes at most an eighth of the capacity. An interrupted write can therefore destroy only frames that
began more than seven eighths before the end of the newest intact one. Any other missing frame is damage.

Invariant: the file may have arbitrary bytes. Reading it takes time and memory in proportion to its size.
"""

from __future__ import annotations

import errno
import os
import struct
import uuid
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from liftbridge._log import (
    SEGMENT_HEADER_BYTES,
    WRITE_AHEAD_FRAMES,
    WRITE_AHEAD_PAGE,
    WriteAheadRing,
    crc32c,
    stored_frame_size,
)
from liftbridge.log.files import FILE_MODE, LogKey, sync_data
from liftbridge.util.durable_files import sync_directory, write_all

WRITE_AHEAD_FILE = "write-ahead"
CAPACITY_UNIT = WRITE_AHEAD_FRAMES * WRITE_AHEAD_PAGE

_MAGIC = b"LBAHEAD1"
_HEADER = struct.Struct("<8s16sQ")
_CHECKSUM = struct.Struct("<I")
_FRAME_START = struct.Struct("<16sI")
_FRAME_FIELDS = struct.Struct("<IQq")
_FRAME_BYTES = _FRAME_START.size + _FRAME_FIELDS.size
_IDENTITY = struct.Struct("<16sI")
_ENTRY = struct.Struct("<20sIqqQ")
_MAX_SEGMENT_END = 1 << 32
_SECTOR = 512
_SECTOR_CONTENT = _SECTOR - _CHECKSUM.size
_UNUSED_SECTOR = bytes(_SECTOR)
_PAGE_CONTENT = WRITE_AHEAD_PAGE // _SECTOR * _SECTOR_CONTENT


class SegmentBytes(NamedTuple):
    """Bytes that belong at a position of the segment with this base offset and creation time."""

    base_offset: int
    created: int
    position: int
    data: bytearray


@dataclass
class WriteAheadContent:
    """What a file contains.

    Attributes:
        logs: the bytes of each log by `identity_of`, the oldest first. Adjacent entries are joined.
        damage: why entries may be missing, or "".
    """

    file_id: bytes = b""
    logs: dict[bytes, list[SegmentBytes]] = field(default_factory=dict)
    damage: str = ""


class _Frame(NamedTuple):
    position: int
    previous: int
    entries: bytes

    @property
    def end(self) -> int:
        return self.position + stored_frame_size(_FRAME_BYTES + len(self.entries))


def identity_of(key: LogKey) -> bytes:
    return _IDENTITY.pack(key[0].bytes, key[1])


def key_of_identity(identity: bytes) -> LogKey:
    stream_id, partition = _IDENTITY.unpack(identity)
    return uuid.UUID(bytes=stream_id), partition


def create_ring(path: Path, file_id: bytes, capacity: int) -> WriteAheadRing:
    """Durably create a file with all of its space, and return its writer. Blocks. Raises OSError."""
    ring = WriteAheadRing(
        os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, FILE_MODE), file_id, capacity
    )
    write_all(ring.fd, _encode_header(file_id, capacity), 0)
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(ring.fd, 0, WRITE_AHEAD_PAGE + capacity)
    else:
        os.ftruncate(ring.fd, WRITE_AHEAD_PAGE + capacity)
    sync_data(ring.fd)
    sync_directory(path.parent)
    return ring


def encode_content(content: WriteAheadContent) -> bytes:
    """Return a file that has all of the content in one frame, and no room for more."""
    entries = b"".join(
        _ENTRY.pack(identity, len(piece.data), piece.base_offset, piece.created, piece.position) + piece.data
        for identity, pieces in content.logs.items()
        for piece in pieces
    )
    rest = _FRAME_FIELDS.pack(_FRAME_BYTES + len(entries), 0, -1) + entries
    frame = _FRAME_START.pack(content.file_id, crc32c(rest)) + rest
    capacity = stored_frame_size(len(frame))
    sectors = (
        _encode_sector(frame[at : at + _SECTOR_CONTENT]) for at in range(0, len(frame), _SECTOR_CONTENT)
    )
    return _encode_header(content.file_id, capacity) + b"".join(sectors).ljust(capacity, b"\0")


def _encode_header(file_id: bytes, capacity: int) -> bytes:
    fields = _HEADER.pack(_MAGIC, file_id, capacity)
    return (fields + _CHECKSUM.pack(crc32c(fields))).ljust(WRITE_AHEAD_PAGE, b"\0")


def _encode_sector(content: bytes) -> bytes:
    content = content.ljust(_SECTOR_CONTENT, b"\0")
    return content + _CHECKSUM.pack(crc32c(content))


def read_content(path: Path, expected_id: bytes) -> WriteAheadContent:
    """Like `parse_content`, for a file that may be missing. Blocks. Raises OSError."""
    try:
        return parse_content(path.read_bytes(), expected_id)
    except FileNotFoundError:
        return WriteAheadContent(expected_id, damage="it is missing" if expected_id else "")
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    content = parse_content(b"".join(_readable_pages(path)), expected_id)
    return replace(content, damage="a part of it cannot be read")


def _readable_pages(path: Path) -> Iterator[bytes]:
    """Yield the pages of a file, with zeros for bad ones. Raises OSError if the whole disk seems to fail."""
    with path.open("rb", buffering=0) as file:
        positions = range(0, os.fstat(file.fileno()).st_size, WRITE_AHEAD_PAGE)
        bad_pages = 0
        for position in positions:
            try:
                yield os.pread(file.fileno(), WRITE_AHEAD_PAGE, position)
            except OSError:  # noqa: PERF203 (continue with the other pages)
                bad_pages += 1
                if bad_pages > len(positions) // 2:
                    raise
                yield bytes(WRITE_AHEAD_PAGE)


def parse_content(data: bytes, expected_id: bytes) -> WriteAheadContent:
    """Return all intact entries. `expected_id` is that of the file in use, or empty if none is known to be.

    Without that id nothing counts as damage, because the creation of the file may have been interrupted.
    """
    ring = data[WRITE_AHEAD_PAGE:]
    _, file_id, capacity = _HEADER.unpack(data[: _HEADER.size].ljust(_HEADER.size))
    damage = ""
    if not data.startswith(_encode_header(file_id, capacity)[: _HEADER.size + _CHECKSUM.size]):
        file_id = expected_id
        damage = "its header is damaged"
    elif file_id != expected_id:
        # Its entries still count, because the manifest may be what is outdated. If instead they extend a
        # segment that was truncated since, recovery cuts off what overlaps the next one.
        damage = "another file has replaced it"
    elif len(ring) < capacity:
        damage = "it is too short"
    else:
        ring = ring[:capacity]
    sectors = [ring[at : at + _SECTOR] for at in range(0, len(ring), _SECTOR)]
    if any(
        sector != _UNUSED_SECTOR and sector != _encode_sector(sector[:_SECTOR_CONTENT]) for sector in sectors
    ):
        damage = damage or "a sector is damaged"
    stored = memoryview(b"".join(sector[:_SECTOR_CONTENT] for sector in sectors))
    frames = sorted(_intact_frames(stored, file_id)) if file_id else []
    content = WriteAheadContent(file_id)
    if not _add_entries(content, frames) or _has_gap(frames, len(ring)):
        damage = damage or "a frame is damaged"
    content.damage = damage if expected_id else ""
    return content


def _intact_frames(ring: memoryview, file_id: bytes) -> Iterator[_Frame]:
    """Yield the frames of a ring from which the checksums of the sectors have been removed."""
    # Frames do not overlap, except that an interrupted write leaves the header of one that it has not
    # completed. The budget keeps a file full of such headers from taking quadratic time.
    budget = 3 * len(ring)
    for start in range(0, len(ring) - _FRAME_BYTES + 1, _PAGE_CONTENT):
        found_id, checksum = _FRAME_START.unpack_from(ring, start)
        length, position, previous = _FRAME_FIELDS.unpack_from(ring, start + _FRAME_START.size)
        if found_id != file_id or not _FRAME_BYTES <= length <= min(len(ring), budget):
            continue
        budget -= length
        wrapped = ring[: max(0, start + length - len(ring))]
        rest = b"".join((ring[start + _FRAME_START.size : start + length], wrapped))
        if crc32c(rest) == checksum:
            yield _Frame(position, previous, rest[_FRAME_FIELDS.size :])


def _has_gap(frames: list[_Frame], capacity: int) -> bool:
    if not frames:
        return False
    protected = max(0, frames[-1].end - (capacity - capacity // WRITE_AHEAD_FRAMES))
    positions = {frame.position for frame in frames}
    return any(frame.previous >= protected and frame.previous not in positions for frame in frames)


def _add_entries(content: WriteAheadContent, frames: Iterable[_Frame]) -> bool:
    """Add the entries of frames. Returns False if one is malformed despite its checksum."""
    for frame in frames:
        entries = frame.entries
        at = 0
        while at < len(entries):
            if at + _ENTRY.size > len(entries):
                return False
            identity, length, base_offset, created, position = _ENTRY.unpack_from(entries, at)
            at += _ENTRY.size + length
            if at > len(entries) or not SEGMENT_HEADER_BYTES <= position <= _MAX_SEGMENT_END - length:
                return False
            pieces = content.logs.setdefault(identity, [])
            last = pieces[-1] if pieces else None
            if last and (*last[:2], last.position + len(last.data)) == (base_offset, created, position):
                last.data.extend(entries[at - length : at])
            else:
                pieces.append(
                    SegmentBytes(base_offset, created, position, bytearray(entries[at - length : at]))
                )
    return True
