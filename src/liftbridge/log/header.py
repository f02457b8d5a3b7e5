"""The header block of a segment file, which says to which stream and partition the file belongs.

One block of 4096 bytes in front of the batches, little-endian:

    0    8s  magic, "LBSEGMNT"
    8   u32  format version, 3
   12   u32  length of the fields before the checksum
   16  16s  UUID of the stream
   32   i64  base offset, as in the file's name
   40   i64  creation time, ns since the epoch
   48   u32  partition
   52   u32  flags: 1 for a sparse segment, one that compaction or repair has written
   56   i64  for a sparse segment, the end of its offset range, which may have gaps; otherwise -1
   64   u32  CRC-32C of everything before
 1024        slots of the wrapped data key of an encrypted segment (log/encryption_keys.py), zero in any other

The rest of the block is zero. The UUID prevents a new stream from adopting the files of a deleted one with
the same name. The slots are outside of the checksum, because a key is wrapped again while the
segment is in use.
"""

from __future__ import annotations

import struct
import uuid
from dataclasses import dataclass

from liftbridge._log import SEGMENT_HEADER_BYTES, crc32c

_MAGIC = b"LBSEGMNT"
_VERSION = 3
_FIELDS = struct.Struct("<8sII16sqqIIq")
_CHECKSUM = struct.Struct("<I")
_SPARSE = 1
KEY_SLOTS = 1024  # the byte position of the key slots in the header block
_PADDING = bytes(KEY_SLOTS - _FIELDS.size - _CHECKSUM.size)


@dataclass(frozen=True)
class SegmentHeader:
    """A segment's header block: its partition, first offset and creation time (ns).

    `end_offset` is the end of the range of a sparse segment, otherwise -1.
    """

    stream_id: uuid.UUID
    partition: int
    base_offset: int
    created: int
    end_offset: int = -1

    def encode(self, key_slots: bytes = b"") -> bytes:
        """Return the header block. An encrypted segment needs `key_slots`."""
        fields = _FIELDS.pack(
            _MAGIC,
            _VERSION,
            _FIELDS.size,
            self.stream_id.bytes,
            self.base_offset,
            self.created,
            self.partition,
            _SPARSE if self.end_offset >= 0 else 0,
            self.end_offset,
        )
        front = (fields + _CHECKSUM.pack(crc32c(fields))).ljust(KEY_SLOTS, b"\0")
        block = (front + key_slots).ljust(SEGMENT_HEADER_BYTES, b"\0")
        assert len(block) == SEGMENT_HEADER_BYTES, "the key slots are longer than the block"
        return block

    @classmethod
    def decode(cls, block: bytes) -> SegmentHeader | None:
        """Return the header in a block, None if it is damaged. Raises ValueError if its format is unknown."""
        if len(block) != SEGMENT_HEADER_BYTES:
            return None
        fields = block[: _FIELDS.size]
        (checksum,) = _CHECKSUM.unpack_from(block, _FIELDS.size)
        if checksum != crc32c(fields) or block[_FIELDS.size + _CHECKSUM.size : KEY_SLOTS] != _PADDING:
            return None
        magic, version, used, stream, base, created, partition, flags, end = _FIELDS.unpack(fields)
        if (magic, version, used) != (_MAGIC, _VERSION, _FIELDS.size) or flags & ~_SPARSE:
            raise ValueError(
                "the file was written in a format this version does not know; use the newer version"
            )
        if bool(flags & _SPARSE) != (end >= 0) or (flags and end < base):
            return None
        return cls(uuid.UUID(bytes=stream), partition, base, created, end)
