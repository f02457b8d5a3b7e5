"""Creates, opens and scans segments, and limits how many sealed ones are open.

A `SealedSegment` holds only a few numbers; reads need its file and its index. All logs of a server share a
bounded LRU cache of open sealed segments. A reader has its own reference, so no file closes during a read.

A damaged segment can still be read. A scan continues after damage, up to the end of the file. The damaged
parts are the holes of the segment, and only reads in them fail.
"""

from __future__ import annotations

import errno
import os
import threading
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Protocol

from liftbridge._log import (
    SEGMENT_HEADER_BYTES,
    BatchCodec,
    LogSegment,
    add_final_hole,
    find_batch,
    restore_segment,
    scan_batches,
    skip_damage,
    truncation_boundary,
)
from liftbridge.log.encryption_keys import DamagedKeyError, key_of
from liftbridge.log.files import (
    FILE_MODE,
    READ_CHUNK_BYTES,
    index_path,
    replace_log_file,
    segment_path,
    sync_data,
)
from liftbridge.log.header import KEY_SLOTS, SegmentHeader
from liftbridge.log.index import SegmentSummary, load_index
from liftbridge.log.layout import ENCRYPTED
from liftbridge.util.durable_files import write_all

BATCH_HEADER_BYTES = 80
DEFAULT_OPEN_SEGMENTS = 512
MAX_TIMESTAMP = (1 << 63) - 1
ZEROS_REASON = "zeros in the middle of the log"
_REPLACED_REASON = "another file has replaced it"
# Written in place of lost batches in a compacted or repaired segment. Such a segment may have gaps in its
# offsets, so the loss would otherwise go unnoticed.
LOST = b"the batches that were here are lost\n"


class CodecFactory(Protocol):
    """A source of codecs for the batch bodies of segments. A codec of None leaves bodies unchanged."""

    def fresh(self) -> tuple[BatchCodec | None, bytes]:
        """Return the codec of a new segment, and the key slots for its header block."""

    def of(self, block: bytes, path: Path) -> BatchCodec | None:
        """Return the codec of an existing segment with this header block. Raises LogError without its key."""


class PassThroughCodecFactory:
    """The `CodecFactory` implementation for tools that neither decode nor encode batch bodies."""

    def fresh(self) -> tuple[None, bytes]:
        return None, b""

    def of(self, block: bytes, path: Path) -> None:
        return None


@dataclass(frozen=True)
class PreviousBatchInfo:
    """The timestamp, epoch and CRC of the batch before a segment, to validate the segment's first batch."""

    last_timestamp: int = 0
    last_epoch: int = 0
    last_crc: int = -1

    @classmethod
    def of(cls, segment: LogSegment | SegmentSummary) -> PreviousBatchInfo:
        return cls(segment.last_timestamp, segment.last_epoch, segment.last_crc)


@dataclass(eq=False)  # without slots, because the scrubber keeps weak references
class SealedSegment:
    """A segment that gets no more records.

    Attributes:
        sparse: compaction or repair wrote it, so its last batch may not be the one whose CRC the next segment
            stores.
        damaged: it has unreadable ranges (holes), and no index file.
        created: when this server created it (ns). All records of earlier segments were stored before this
            time.
        older_than: all its records are older than this time (ns), although its last timestamp may be later.
    """

    path: Path
    base_offset: int
    summary: SegmentSummary
    codecs: CodecFactory = field(default_factory=PassThroughCodecFactory, repr=False)
    sparse: bool = False
    damaged: bool = False
    created: int = MAX_TIMESTAMP
    older_than: int = field(default=MAX_TIMESTAMP, init=False)

    @classmethod
    def of(cls, segment: LogSegment, codecs: CodecFactory) -> SealedSegment:
        return cls(
            segment.path,
            segment.base_offset,
            SegmentSummary.of(segment),
            codecs,
            sparse=segment.end_offset >= 0,
            damaged=bool(segment.holes),
            created=segment.created,
        )

    @property
    def next_offset(self) -> int:
        return self.summary.next_offset

    @property
    def behind(self) -> PreviousBatchInfo:
        """The last batch of this segment, against which the next segment's first batch is validated."""
        before = PreviousBatchInfo.of(self.summary)
        return replace(before, last_crc=-1) if self.sparse else before

    @property
    def size(self) -> int:
        """Bytes of batches, without the header block."""
        return self.summary.end - SEGMENT_HEADER_BYTES

    @property
    def last_check(self) -> float:
        """The time at which the segment was last checked or written, in epoch seconds; 0 if unknown."""
        try:
            return index_path(self.path).stat().st_mtime
        except OSError:
            return 0.0

    def open(self, *, believe_index: bool = True, last_crc: int = -1) -> LogSegment:
        """Open the segment for reading. Without a valid index file, it is scanned.

        Offsets that the segment once had and the scan does not find become holes. If `last_crc` is given, the
        first batch must name it as the CRC of its predecessor. Raises OSError, FileNotFoundError if the file
        was removed or replaced, and LogError if the key of the segment is missing.
        """
        before = PreviousBatchInfo(last_crc=last_crc)
        opened, header = open_segment(self.path, os.O_RDONLY, self.codecs, before)
        if _is_another_file(header, self.created):
            raise FileNotFoundError(errno.ENOENT, _REPLACED_REASON, str(self.path))
        if believe_index and not self.damaged and load_index(opened, self.summary):
            return opened
        size = opened.size
        if not self.damaged:
            size = mark_truncated(opened, size, self.summary.end)
        scan_to(opened, size, self.next_offset)
        return opened


def _is_another_file(header: SegmentHeader | None, created: int) -> bool:
    """Whether a file only shares a segment's name, as one that a truncation has replaced does."""
    return header is not None and created not in (header.created, MAX_TIMESTAMP)


def open_segment(
    path: Path, flags: int, codecs: CodecFactory, before: PreviousBatchInfo
) -> tuple[LogSegment, SegmentHeader | None]:
    """Open a segment without scanning it. Return it and its header, or None for a damaged header.

    Raises OSError; ValueError if the format of the header is unknown; LogError if a key is missing.
    """
    fd = os.open(path, flags | os.O_CLOEXEC)
    try:
        block = os.pread(fd, SEGMENT_HEADER_BYTES, 0)
        header = SegmentHeader.decode(block)
        # This works even if the header is damaged, because the key slots have their own checksums.
        codec = codecs.of(block, path)
    except BaseException:
        os.close(fd)
        raise
    end_offset = header.end_offset if header is not None else -1
    segment = LogSegment(fd, path, int(path.stem), end_offset=end_offset, codec=codec, **vars(before))
    if header is not None:
        segment.created = header.created
    return segment, header


def rescan_active(active: LogSegment) -> LogSegment:
    """Rescan the active segment's file, and return a new `LogSegment` that lists its damaged ranges."""
    end = active.end
    next_offset = active.next_offset
    scanned = LogSegment(os.dup(active.fileno()), active.path, active.base_offset, codec=active.codec)
    if _is_another_file(SegmentHeader.decode(scanned.read(0, SEGMENT_HEADER_BYTES)), active.created):
        add_final_hole(scanned, next_offset, end, _REPLACED_REASON)
    else:
        scan_to(scanned, end, next_offset)
    return scanned


def has_valid_header(segment: LogSegment) -> bool:
    """Return whether the header block of a segment is undamaged.

    The header's checksum does not cover the key slots, so they must either hold a usable key or be empty.
    Raises OSError; ValueError if the format is unknown.
    """
    block = segment.read(0, SEGMENT_HEADER_BYTES)
    if SegmentHeader.decode(block) is None:
        return False
    return has_data_key(segment) or not block[KEY_SLOTS:].strip(b"\0")


def has_data_key(segment: LogSegment) -> bool:
    """Return whether a segment has an intact data key. Raises OSError and LogError."""
    if segment.codec is not None:
        return segment.codec.encrypted
    try:  # a tool without master keys can still verify the checksum of the wrapped key
        return key_of(segment.read(0, SEGMENT_HEADER_BYTES), segment.path) is not None
    except DamagedKeyError:
        return False


def key_slots(segment: LogSegment) -> bytes:
    if segment.attributes & ENCRYPTED or (segment.codec is not None and segment.codec.encrypted):
        return segment.read(0, SEGMENT_HEADER_BYTES)[KEY_SLOTS:]
    return b""


def create_segment(
    path: Path, header: SegmentHeader, codecs: CodecFactory, before: PreviousBatchInfo
) -> LogSegment:
    """Create a segment file without syncing it. Raises OSError, in which case no new file is left."""
    codec, key_slots = codecs.fresh()
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)
    try:
        write_all(fd, header.encode(key_slots), 0)
    except OSError:
        os.close(fd)
        path.unlink()
        raise
    segment = LogSegment(fd, path, header.base_offset, codec=codec, **vars(before))
    segment.created = header.created
    return segment


def write_segment(directory: Path, header: SegmentHeader, codecs: CodecFactory, content: bytes = b"") -> Path:
    """Write and sync a segment file with `content` after the header. Returns its path. Raises OSError."""
    path = segment_path(directory, header.base_offset)
    _, key_slots = codecs.fresh()
    replace_log_file(path, header.encode(key_slots) + content)
    return path


def truncation_point(segment: LogSegment, offset: int) -> tuple[int, int, bool]:
    """Return where to truncate a segment so that it ends at an offset.

    The result is a position in the file, the offset there, and whether the offsets before it are lost. The
    offset is lower than the wanted one if that is inside a batch. Raises CorruptBatchError, OSError.
    """
    for first, next_offset, position, _, _ in segment.holes:
        if first <= offset <= next_offset:
            return position, offset, first < offset
    position, start = truncation_boundary(segment, offset)
    return position, start, False


def truncate_segment(path: Path, position: int, next_offset: int, *, lost: bool) -> None:
    """Truncate a segment file at byte `position`, so that its next offset is `next_offset`, and sync it.

    `lost` is true if the offsets just before `next_offset` are lost to damage. Raises OSError.
    """
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        header = SegmentHeader.decode(os.pread(fd, SEGMENT_HEADER_BYTES, 0))
        if header is not None and header.end_offset >= 0:
            # A sparse segment stores its end offset in its header, so the whole file must be rewritten.
            content = os.pread(fd, position, 0)
            block = replace(header, end_offset=next_offset).encode(content[KEY_SLOTS:SEGMENT_HEADER_BYTES])
            replace_log_file(path, block + content[SEGMENT_HEADER_BYTES:] + (LOST if lost else b""))
        else:
            os.ftruncate(fd, position)
            sync_data(fd)
    finally:
        os.close(fd)


def mark_truncated(segment: LogSegment, size: int, end: int) -> int:
    """Return how many bytes to scan of a file of `size` bytes whose batches are expected to end at `end`.

    If a sparse (compacted or repaired) segment is too short, `LOST` is appended to it. Its missing batches
    would otherwise look as if compaction had removed them. Raises OSError.
    """
    if size >= end or segment.end_offset < 0:
        return min(size, end)
    with segment.path.open("r+b") as file:
        file.seek(size)
        file.write(LOST)
        file.flush()
        sync_data(file.fileno())
    return size + len(LOST)


def scan_through(segment: LogSegment, size: int, *, last: bool = True) -> str:
    """Scan all batches up to byte `size`, and record the damaged ranges in `segment.holes`.

    `last` is true if no more data follows `size`. Returns what is wrong with the bytes after the last good
    batch, or "" if there are none, or only zeros. Raises OSError.
    """
    while True:
        reason = scan_batches(segment, size, last)
        if segment.end >= size:
            return ""
        start = segment.end
        if segment.holes and segment.holes[-1][3] == start:
            start += 1  # skip this batch: it is intact, but does not continue the previous one
        position = find_batch(segment, start, size)
        if position < 0:
            return reason or ("" if is_zero(segment, size) else ZEROS_REASON)
        skip_damage(segment, position, reason or ZEROS_REASON)


def scan_to(
    segment: LogSegment, size: int, next_offset: int, missing: str = "the segment ends too early"
) -> None:
    """Like `scan_through`, for a segment that once had all offsets below `next_offset`.

    Missing offsets become a hole, with the reason `missing` if the scan finds no better one. Raises OSError.
    """
    size = min(size, segment.size)
    reason = scan_through(segment, size)
    if segment.next_offset < next_offset or reason:
        add_final_hole(segment, next_offset, max(size, segment.end), reason or missing)


def pieces(segment: LogSegment, start: int, stop: int) -> Iterator[bytes]:
    """Yield the bytes between two positions of a segment. Raises OSError, also if it ends too early."""
    while start < stop:
        piece = segment.read(start, min(stop - start, READ_CHUNK_BYTES))
        if not piece:
            raise OSError(errno.EIO, f"the file ends at byte {start}, before byte {stop}")
        yield piece
        start += len(piece)


def is_zero(segment: LogSegment, end: int) -> bool:
    """Return whether there are only zeros after the last batch, up to byte `end`. Raises OSError."""
    start = segment.end
    while start < end:
        piece = segment.read(start, min(end - start, READ_CHUNK_BYTES))
        if piece != bytes(len(piece)):
            return False
        if not piece:
            return True
        start += len(piece)
    return True


def is_in_place(segment: LogSegment) -> bool:
    """Return whether the path of an open segment still names its file. Raises OSError."""
    try:
        return os.path.samestat(os.fstat(segment.fileno()), segment.path.stat())
    except (FileNotFoundError, NotADirectoryError):
        return False


def is_unlinked(segment: LogSegment) -> bool:
    """Return whether a segment is open, and its file is known to have been removed or replaced."""
    try:
        return segment.fileno() >= 0 and not is_in_place(segment)
    except OSError:
        return False  # writes and syncs report a failing disk


def detached(segment: LogSegment) -> LogSegment:
    return _copied(segment, -1)


def reopened(segment: LogSegment) -> LogSegment:
    """Return a copy of a segment whose file was closed, with the file open for reading and writing.

    Raises OSError, also if the file has become shorter.
    """
    fd = os.open(segment.path, os.O_RDWR | os.O_CLOEXEC)
    size = os.fstat(fd).st_size
    if size < segment.end:
        os.close(fd)
        raise OSError(
            errno.EIO,
            f"the file has {size} bytes and had {segment.end} when it was closed: another process has "
            "changed it; restart the server to check the log",
            str(segment.path),
        )
    return _copied(segment, fd)


def _copied(segment: LogSegment, fd: int) -> LogSegment:
    copy = LogSegment(
        fd, segment.path, segment.base_offset, end_offset=segment.end_offset, codec=segment.codec
    )
    restore_segment(copy, segment.index_bytes(), **vars(SegmentSummary.of(segment)))
    copy.synced_offset = segment.synced_offset
    copy.created = segment.created
    return copy


class OpenSegmentCache:
    """A thread-safe LRU cache of at most `capacity` open sealed segments."""

    def __init__(self, capacity: int = DEFAULT_OPEN_SEGMENTS) -> None:
        self.capacity = capacity
        self._lock = threading.Lock()
        self._open: OrderedDict[SealedSegment, LogSegment] = OrderedDict()

    def __len__(self) -> int:
        return len(self._open)

    def get(self, sealed: SealedSegment, *, nowait: bool = False) -> LogSegment:
        """Return a segment, and open it if necessary. Raises the errors of `SealedSegment.open`.

        With `nowait`, raises BlockingIOError if it is not open.
        """
        with self._lock:
            segment = self._open.get(sealed)
            if segment is not None:
                self._open.move_to_end(sealed)
                return segment
        if nowait:
            raise BlockingIOError(f"{sealed.path} is not open")
        segment = sealed.open()
        self.keep(sealed, segment)
        return segment

    def keep(self, sealed: SealedSegment, segment: LogSegment) -> None:
        with self._lock:
            self._open[sealed] = segment
            self._open.move_to_end(sealed)
            while len(self._open) > self.capacity:
                self._open.popitem(last=False)

    def forget(self, sealed: SealedSegment) -> None:
        """Close a segment that was removed or replaced."""
        with self._lock:
            self._open.pop(sealed, None)
