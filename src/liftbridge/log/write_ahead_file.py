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

Invariants:

- The file may have arbitrary bytes. Reading it takes time in proportion to its size.
- Memory holds one frame, which has at most 8 MiB, and eight bytes for each entry. The bytes of the entries
  stay in the file until they are used, and are checked again then.
"""

from __future__ import annotations

import errno
import os
import struct
import uuid
from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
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
from liftbridge.log.files import FILE_MODE, READ_CHUNK_BYTES, LogKey, sync_data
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
_MAX_CAPACITY = 1 << 32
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
    """Where a file has intact entries. `pieces` reads them.

    Attributes:
        capacity: the size of the ring, as far as the file has it.
        logs: the entries of each log by `identity_of`, the oldest first. Each is the place where it begins
            in the `_Ring`, followed by its checksum.
        end: the position after the newest intact frame.
        damage: why entries may be missing, or "".
        changed: the logs of which `pieces` has left out entries, because the file no longer had them.
    """

    path: Path
    file_id: bytes = b""
    capacity: int = 0
    logs: dict[bytes, array[int]] = field(default_factory=dict)
    end: int = 0
    damage: str = ""
    changed: set[bytes] = field(default_factory=set)

    def pieces(self, identity: bytes) -> Iterator[SegmentBytes]:
        """Yield the bytes of a log, the oldest first, with adjacent entries joined. Raises OSError."""
        piece = None
        for entry in self._entries(identity):
            _, _, base_offset, created, position = _ENTRY.unpack_from(entry)
            if (
                piece is None
                or len(piece.data) >= READ_CHUNK_BYTES
                or piece.position + len(piece.data) != position
                or (piece.base_offset, piece.created) != (base_offset, created)
            ):
                if piece is not None:
                    yield piece
                piece = SegmentBytes(base_offset, created, position, bytearray())
            piece.data.extend(entry[_ENTRY.size :])
        if piece is not None:
            yield piece

    def _entries(self, identity: bytes) -> Iterator[bytes]:
        if identity not in self.logs:
            return
        try:
            file = self.path.open("rb", buffering=0)
        except FileNotFoundError:
            self.changed.add(identity)
            return
        with file:
            ring = _Ring(file.fileno(), self.capacity)
            numbers = iter(self.logs[identity])
            for place, checksum in zip(numbers, numbers, strict=True):
                # Most entries are short, so the sector or two with the header often have all of it.
                entry = ring.read_at_least(place, _ENTRY.size)
                found, length, *_ = _ENTRY.unpack_from(entry)
                size = _ENTRY.size + length
                if found == identity and len(entry) < size <= ring.size:
                    entry = ring.read_at_least(place, size)
                if crc32c(entry := entry[:size]) == checksum:
                    yield entry
                else:
                    self.changed.add(identity)

    def has_grown(self) -> bool:
        """Return whether a server has added a frame since the file was read. Blocks. Raises OSError."""
        if not self.capacity:
            return False
        try:
            file = self.path.open("rb", buffering=0)
        except FileNotFoundError:
            return False
        with file:
            ring = _Ring(file.fileno(), self.capacity, skips_bad_pages=True)
            frame = ring.read_frame(self.end % self.capacity // WRITE_AHEAD_PAGE, self.file_id, ring.size)
        return frame is not None and frame.position >= self.end


class _Frame(NamedTuple):
    position: int
    previous: int
    data: bytes  # with the header


class _Ring:
    """Reads the ring of an open file. A *place* counts its bytes without the checksums of the sectors.

    Attributes:
        size: the number of places.
        bad_pages: the pages that could not be read, and that were replaced by zeros.
        checked: how many bytes `read_frame` has had to check.
    """

    def __init__(self, fd: int, capacity: int, *, skips_bad_pages: bool = False) -> None:
        self._fd = fd
        self._skips_bad_pages = skips_bad_pages
        self.capacity = capacity
        self.size = capacity // _SECTOR * _SECTOR_CONTENT
        self.bad_pages: set[int] = set()
        self.checked = 0

    def read_stored(self, position: int, length: int) -> bytes:
        """Return bytes of the file. Raises OSError for a bad page, or if the whole disk seems to fail."""
        try:
            return os.pread(self._fd, length, position).ljust(length, b"\0")
        except OSError as error:
            if error.errno != errno.EIO or not self._skips_bad_pages:
                raise
            page = position // WRITE_AHEAD_PAGE
            if page == (position + length - 1) // WRITE_AHEAD_PAGE:
                self.bad_pages.add(page)
                if len(self.bad_pages) > (self.capacity // WRITE_AHEAD_PAGE + 1) // 2:
                    raise
                return bytes(length)
        end = position + length
        starts = [position, *range((page + 1) * WRITE_AHEAD_PAGE, end, WRITE_AHEAD_PAGE)]
        stops = [*starts[1:], end]
        return b"".join(self.read_stored(at, stop - at) for at, stop in zip(starts, stops, strict=True))

    def read_at_least(self, place: int, length: int) -> bytes:
        """Return the bytes from a place on, up to the end of a sector. They may wrap around."""
        first, skipped = divmod(place, _SECTOR_CONTENT)
        start = first * _SECTOR
        size = -(-(skipped + length) // _SECTOR_CONTENT) * _SECTOR
        stored = self.read_stored(WRITE_AHEAD_PAGE + start, min(size, self.capacity - start))
        if len(stored) < size:
            stored += self.read_stored(WRITE_AHEAD_PAGE, size - len(stored))
        if size == _SECTOR:
            return stored[skipped:_SECTOR_CONTENT]
        return b"".join([stored[at : at + _SECTOR_CONTENT] for at in range(0, size, _SECTOR)])[skipped:]

    def read_frame(self, page: int, file_id: bytes, max_length: int) -> _Frame | None:
        """Return the frame that begins on a page, if it is intact."""
        sector = self.read_stored((1 + page) * WRITE_AHEAD_PAGE, _SECTOR)
        found_id, checksum = _FRAME_START.unpack_from(sector)
        length, position, previous = _FRAME_FIELDS.unpack_from(sector, _FRAME_START.size)
        if not _is_intact(sector):
            max_length = min(max_length, READ_CHUNK_BYTES)  # a damaged length must not exhaust the memory
        if found_id != file_id or not _FRAME_BYTES <= length <= min(self.size, max_length):
            return None
        self.checked += length
        data = self.read_at_least(page * _PAGE_CONTENT, length)[:length]
        is_intact = crc32c(memoryview(data)[_FRAME_START.size :]) == checksum
        return _Frame(position, previous, data) if is_intact else None


def identity_of(key: LogKey) -> bytes:
    return _IDENTITY.pack(key[0].bytes, key[1])


def key_of_identity(identity: bytes) -> LogKey:
    stream_id, partition = _IDENTITY.unpack(identity)
    return uuid.UUID(bytes=stream_id), partition


def create_ring(path: Path, file_id: bytes, capacity: int) -> WriteAheadRing:
    """Durably create a file with all of its space, and return its writer. Blocks. Raises OSError."""
    # Where the file system has no `fallocate`, glibc imitates it, and has to read the file for that.
    ring = WriteAheadRing(
        os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, FILE_MODE), file_id, capacity
    )
    write_all(ring.fd, _encode_header(file_id, capacity), 0)
    if not _try_fallocate(ring.fd, WRITE_AHEAD_PAGE + capacity):
        for at in range(0, capacity, READ_CHUNK_BYTES):
            write_all(ring.fd, bytes(min(READ_CHUNK_BYTES, capacity - at)), WRITE_AHEAD_PAGE + at)
    sync_data(ring.fd)
    sync_directory(path.parent)
    return ring


def _try_fallocate(fd: int, size: int) -> bool:
    """Allocate the space of a file. Returns False if the system or the file system cannot do that."""
    if not hasattr(os, "posix_fallocate"):
        return False
    try:
        os.posix_fallocate(fd, 0, size)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS):
            raise
        return False
    return True


def encode_content(content: WriteAheadContent) -> Iterator[bytes]:
    """Yield the parts of a file that has only the entries in `content.logs`, and no room for more."""
    capacity = sum(stored_frame_size(_FRAME_BYTES + len(entries)) for entries in _entries_of_frames(content))
    yield _encode_header(content.file_id, capacity)
    position, previous = 0, -1
    for entries in _entries_of_frames(content):
        rest = _FRAME_FIELDS.pack(_FRAME_BYTES + len(entries), position, previous) + entries
        frame = _FRAME_START.pack(content.file_id, crc32c(rest)) + rest
        size = stored_frame_size(len(frame))
        starts = range(0, len(frame), _SECTOR_CONTENT)
        yield b"".join(_encode_sector(frame[at : at + _SECTOR_CONTENT]) for at in starts).ljust(size, b"\0")
        position, previous = position + size, position


def _entries_of_frames(content: WriteAheadContent) -> Iterator[bytes]:
    entries = bytearray()
    for identity in content.logs:
        for piece in content.pieces(identity):
            if len(entries) >= READ_CHUNK_BYTES:
                yield bytes(entries)
                entries.clear()
            entries += _ENTRY.pack(
                identity, len(piece.data), piece.base_offset, piece.created, piece.position
            )
            entries += piece.data
    yield bytes(entries)


def _encode_header(file_id: bytes, capacity: int) -> bytes:
    fields = _HEADER.pack(_MAGIC, file_id, capacity)
    return (fields + _CHECKSUM.pack(crc32c(fields))).ljust(WRITE_AHEAD_PAGE, b"\0")


def _encode_sector(content: bytes) -> bytes:
    content = content.ljust(_SECTOR_CONTENT, b"\0")
    return content + _CHECKSUM.pack(crc32c(content))


def _is_intact(sector: bytes) -> bool:
    return sector == _UNUSED_SECTOR or sector == _encode_sector(sector[:_SECTOR_CONTENT])


def read_content(path: Path, expected_id: bytes) -> WriteAheadContent:
    """Find all intact entries of a file, which may be missing. Blocks. Raises OSError.

    `expected_id` is that of the file in use, or empty if none is known to be. Without that id only a read
    error counts as damage, because the creation of the file may have been interrupted.
    """
    try:
        file = path.open("rb", buffering=0)
    except FileNotFoundError:
        return WriteAheadContent(path, expected_id, damage="it is missing" if expected_id else "")
    with file:
        available = min(max(0, os.fstat(file.fileno()).st_size - WRITE_AHEAD_PAGE), _MAX_CAPACITY)
        whole = _Ring(file.fileno(), available, skips_bad_pages=True)
        file_id, capacity, damage = _parse_header(whole.read_stored(0, _SECTOR), expected_id, available)
        ring = _Ring(file.fileno(), -(-capacity // _SECTOR) * _SECTOR, skips_bad_pages=True)
        content = WriteAheadContent(path, file_id, ring.capacity)
        pages, has_bad_sector = _find_frames(ring, file_id)
        if has_bad_sector:
            damage = damage or "a sector is damaged"
        if not _add_frames(content, ring, pages):
            damage = damage or "a frame is damaged"
    if whole.bad_pages or ring.bad_pages:
        content.damage = "a part of it cannot be read"
    elif expected_id:
        content.damage = damage
    return content


def _parse_header(data: bytes, expected_id: bytes, available: int) -> tuple[bytes, int, str]:
    """Return the id of the frames, how many of the `available` bytes are the ring, and the damage or ""."""
    _, file_id, capacity = _HEADER.unpack_from(data)
    if not data.startswith(_encode_header(file_id, capacity)[: _HEADER.size + _CHECKSUM.size]):
        return expected_id, available, "its header is damaged"
    if file_id != expected_id:
        # Its entries still count, because the manifest may be what is outdated. If instead they extend a
        # segment that was truncated since, recovery cuts off what overlaps the next one.
        return file_id, available, "another file has replaced it"
    if available < capacity:
        return file_id, available, "it is too short"
    return file_id, capacity, ""


def _find_frames(ring: _Ring, file_id: bytes) -> tuple[Iterable[tuple[int, int]], bool]:
    """Return the sorted positions and pages of what look like frames, and whether a sector is damaged."""
    found: list[int] = []  # the position and the page in one number, which takes less memory than a pair
    has_bad_sector = False
    for start in range(0, ring.capacity, READ_CHUNK_BYTES):
        chunk = ring.read_stored(WRITE_AHEAD_PAGE + start, min(READ_CHUNK_BYTES, ring.capacity - start))
        sectors = (chunk[at : at + _SECTOR] for at in range(0, len(chunk), _SECTOR))
        has_bad_sector = has_bad_sector or not all(map(_is_intact, sectors))
        for at in range(0, len(chunk), WRITE_AHEAD_PAGE):
            if file_id and chunk.startswith(file_id, at):
                _, position, _ = _FRAME_FIELDS.unpack_from(chunk, at + _FRAME_START.size)
                found.append(position * _MAX_CAPACITY + (start + at) // WRITE_AHEAD_PAGE)
    found.sort()
    return (divmod(each, _MAX_CAPACITY) for each in found), has_bad_sector


def _add_frames(content: WriteAheadContent, ring: _Ring, pages: Iterable[tuple[int, int]]) -> bool:
    """Add the intact frames. Returns False if one is malformed, or missing without an interrupted write."""
    logs = defaultdict[bytes, "array[int]"](partial(array, "I"))
    is_well_formed = True
    last = newest_missing = -1
    for position, page in pages:
        # Frames do not overlap, except that an interrupted write leaves the header of one that it has not
        # completed. The limit keeps a file full of such headers from taking quadratic time.
        frame = ring.read_frame(page, content.file_id, 3 * ring.size - ring.checked)
        if frame is None or frame.position != position:  # a running server may overwrite pages meanwhile
            continue
        if frame.previous != last:
            newest_missing = max(newest_missing, frame.previous)
        last = position
        content.end = position + stored_frame_size(len(frame.data))
        is_well_formed = is_well_formed and _add_entries(logs, frame.data, page * _PAGE_CONTENT, ring.size)
    content.logs = dict(logs)
    protected = max(0, content.end - (ring.capacity - ring.capacity // WRITE_AHEAD_FRAMES))
    return is_well_formed and newest_missing < protected


def _add_entries(logs: defaultdict[bytes, array[int]], frame: bytes, place: int, ring_size: int) -> bool:
    """Add the entries of the frame at a place. Returns False if one is malformed despite its checksum."""
    at = _FRAME_BYTES
    while at < len(frame):
        if at + _ENTRY.size > len(frame):
            return False
        identity, length, _, _, position = _ENTRY.unpack_from(frame, at)
        end = at + _ENTRY.size + length
        if end > len(frame) or not SEGMENT_HEADER_BYTES <= position <= _MAX_SEGMENT_END - length:
            return False
        logs[identity].extend(((place + at) % ring_size, crc32c(frame[at:end])))
        at = end
    return True
