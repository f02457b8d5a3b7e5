"""Index files, which summarise a segment so that recovery does not have to scan it.

`<base offset>.index`, little-endian:

    0    8s  magic, "LBINDEX2"
    8   16s  UUID of the stream
   24   i64  base offset            72  u64  number of records
   32   i64  next offset            80  i64  timestamp of the first record
   40   u64  bytes of the segment   88  i64  timestamp of the last record
   48   u64  position of the        96  u64  leader epoch of the last batch
             last batch            104  i64  CRC of the last batch, -1 for none
   56   u32  partition             112  u64  bytes of the entries
   60   u32  number of epochs      120       epochs: u64 epoch, i64 first offset that can belong to it
   64   u64  attributes of all
             batches together
  ...  u32  CRC-32C of everything before
  ...       entries, in the in-memory layout: u32 offset minus base offset, u32 position,
            i64 largest timestamp of all earlier batches
  end  16s  XXH3-128 of everything before

Invariant: an index is only a cache of its segment. It is written after the data that it describes is on disk.
For a sealed segment it replaces a scan if the file has exactly the size in the index. For the active segment
it is a point from which the scan can start. If anything is wrong with an index, it is ignored, and the
segment is scanned. The bytes of a segment never change. An index therefore proves that those bytes were on
disk, and a log that lacks any of them is damaged.
"""

from __future__ import annotations

import struct
import uuid
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from xxhash import xxh3_128_digest

from liftbridge._log import SEGMENT_HEADER_BYTES, LogSegment, crc32c, restore_segment
from liftbridge.log.files import index_path, replace_log_file

_MAGIC = b"LBINDEX2"
_FIELDS = struct.Struct("<8s16sqqQQIIQQqqQqQ")
_EPOCH = struct.Struct("<Qq")
_CHECKSUM = struct.Struct("<I")
_BATCH_START = struct.Struct("<4xII")  # length and CRC (`native/shared/batch.h`)
_DIGEST_BYTES = 16
_MAX_EPOCHS = 1 << 16  # an index file that claims more is invalid


@dataclass(frozen=True)
class SegmentSummary:
    """The properties of a segment that are kept in memory while it is closed, named as in `LogSegment`."""

    next_offset: int
    end: int
    last_position: int
    count: int
    first_timestamp: int
    last_timestamp: int
    last_epoch: int
    last_crc: int
    attributes: int
    epochs: tuple[tuple[int, int], ...]

    @classmethod
    def of(cls, segment: LogSegment) -> SegmentSummary:
        return cls(**{name: getattr(segment, name) for name in cls.__dataclass_fields__})


def encode_index(segment: LogSegment, stream_id: uuid.UUID, partition: int) -> bytes:
    entries = segment.index_bytes()
    epochs = segment.epochs
    identity = (_MAGIC, stream_id.bytes, segment.base_offset)
    extent = (segment.next_offset, segment.end, segment.last_position)
    records = (segment.attributes, segment.count, segment.first_timestamp, segment.last_timestamp)
    last = (segment.last_epoch, segment.last_crc)
    fields = _FIELDS.pack(*identity, *extent, partition, len(epochs), *records, *last, len(entries))
    head = fields + b"".join(_EPOCH.pack(*each) for each in epochs)
    content = head + _CHECKSUM.pack(crc32c(head)) + entries
    return content + xxh3_128_digest(content)


def try_write_index(segment: LogSegment, stream_id: uuid.UUID, partition: int) -> None:
    """Write the index file of a synced segment. Errors are ignored, because an index only saves time."""
    with suppress(OSError):
        replace_log_file(index_path(segment.path), encode_index(segment, stream_id, partition))


def read_summary(path: Path, stream_id: uuid.UUID, partition: int, base_offset: int) -> SegmentSummary | None:
    """Return the summary in an index file, or None if it is missing or not valid."""
    try:
        with path.open("rb") as file:
            head = file.read(_FIELDS.size)
            if len(head) != _FIELDS.size or (number := _FIELDS.unpack(head)[7]) > _MAX_EPOCHS:
                return None
            head += file.read(number * _EPOCH.size + _CHECKSUM.size)
    except OSError:
        return None
    return _decode_summary(head, stream_id, partition, base_offset)


def _decode_summary(
    head: bytes, stream_id: uuid.UUID, partition: int, base_offset: int
) -> SegmentSummary | None:
    fields = _FIELDS.unpack_from(head)
    if len(head) != _FIELDS.size + fields[7] * _EPOCH.size + _CHECKSUM.size:
        return None
    if head[-_CHECKSUM.size :] != _CHECKSUM.pack(crc32c(head[: -_CHECKSUM.size])):
        return None
    magic, stream, base, next_offset, end, last_position, owner = fields[:7]
    attributes, count, first, last, epoch, crc = fields[8:14]
    if (magic, stream, owner, base) != (_MAGIC, stream_id.bytes, partition, base_offset):
        return None
    epochs = tuple(_EPOCH.iter_unpack(head[_FIELDS.size : -_CHECKSUM.size]))
    return SegmentSummary(next_offset, end, last_position, count, first, last, epoch, crc, attributes, epochs)


def ends_with(summary: SegmentSummary, segment: LogSegment) -> bool:
    """Return whether a segment file ends with the batch that its index summary lists as the last.

    The size alone is not enough, because an older copy of the file may have the same size. Raises OSError.
    """
    if summary.end <= SEGMENT_HEADER_BYTES:
        return True
    start = segment.read(summary.last_position, _BATCH_START.size)
    if len(start) < _BATCH_START.size:
        return False
    length, crc = _BATCH_START.unpack(start)
    # The summary of a sparse segment has no last CRC. Compaction may have removed the batch whose CRC the
    # next segment's first batch refers to.
    known = summary.last_crc == crc or (summary.last_crc == -1 and segment.end_offset >= 0)
    return known and bool(summary.last_position + length == summary.end)


def load_index(segment: LogSegment, summary: SegmentSummary) -> bool:
    """Load the index file of a segment that was not scanned. Returns False if there is no valid one.

    `summary` is what `read_summary` returned for this file, or the summary of the sealed segment.
    """
    try:
        content = index_path(segment.path).read_bytes()
    except OSError:
        return False
    begin = _FIELDS.size + len(summary.epochs) * _EPOCH.size + _CHECKSUM.size
    if len(content) < begin + _DIGEST_BYTES:
        return False
    body = content[:-_DIGEST_BYTES]
    if content[-_DIGEST_BYTES:] != xxh3_128_digest(body):
        return False
    fields = _FIELDS.unpack_from(content)
    if (
        fields[3:6] != (summary.next_offset, summary.end, summary.last_position)
        or fields[13] != summary.last_crc
        or fields[7] != len(summary.epochs)
    ):
        return False
    entries = body[begin:]
    if fields[14] != len(entries):
        return False
    try:
        restore_segment(segment, entries, **vars(summary))
    except (ValueError, OverflowError):
        return False
    return True
