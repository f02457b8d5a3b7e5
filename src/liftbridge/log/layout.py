"""A second implementation of the format of log files, for the tools that inspect logs.

The server reads and writes this format with the C core (`native/shared/batch.h`, `native/log/segment.h`),
`header.py` and `index.py`. This module shares no code with them except the checksums and the conversion of
headers that older releases stored, so that a defect in one of the two shows as a difference. The fields are
documented there, and this module has the constants.

Invariants: the input may be arbitrary bytes. No length is used before it was compared with the available
data, and invalid bytes raise nothing but LogFormatError.
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Iterator
from dataclasses import dataclass

from xxhash import xxh3_128_digest, xxh64_intdigest

from liftbridge._log import crc32c, with_canonical_headers

HEADER_BLOCK = 4096
FIRST_POSITION = HEADER_BLOCK
_SEGMENT_MAGIC = b"LBSEGMNT"
_HEADER_START = struct.Struct("<8sII")  # the same in every version: magic, version, bytes in use
_SEGMENT_VERSION = 3
_HEADER_FIELDS = struct.Struct("<8sII16sqqIIq")
_KEY_SLOTS = 1024  # position of the wrapped keys
_KEY_SLOT_POSITIONS = (1024, 2048)
_KEY_SLOT_BYTES = 88  # excluding the checksum that follows
_SPARSE = 1

BATCH_MAGIC = struct.pack("<I", 0x4C42AB0E)
BATCH_VERSION = 1
BATCH_HEADER = 80
BATCH_MAX = 128 * 1024 * 1024
_CRC_FROM = 12  # the checksum covers everything from this position on
_BATCH = struct.Struct("<4sIIHHqIIQqqqihHII")

CODEC_MASK = 0x07
CODECS = {0: "none", 1: "lz4", 2: "zstd"}
ENCRYPTED = 0x08
CONTROL = 0x10
HAS_TOMBSTONES = 0x20
HAS_EXPIRY = 0x40
HAS_IDS = 0x80
HAS_NUMBERS = 0x100
_ATTRIBUTES = CODEC_MASK | ENCRYPTED | CONTROL | HAS_TOMBSTONES | HAS_EXPIRY | HAS_IDS | HAS_NUMBERS
_LZ4_MAX_RATIO = 255  # the best compression ratio that LZ4 can reach
_SEALED_EXTRA = 12 + 16  # nonce and tag of an encrypted body

MARK_NO_ACK = 1  # see native/shared/no_ack.h
_RECORD = struct.Struct("<IIHHHH")
_RECORD_KEY = struct.Struct("<QI")
_RECORD_EXPIRY = struct.Struct("<q")
_RECORD_LINK = struct.Struct("<Q")
_RECORD_NUMBER = struct.Struct("<QQ")
_PLACE_BITS = 40
_RECORD_MIN = _RECORD.size + 2  # the smallest record has only a timestamp: one tag byte and one value byte
HAS_KEY = 1
HAS_VALUE = 2
HAS_EXPIRES = 4
HAS_NUMBER = 8
HAS_LINK = 16
_FIELD_TIMESTAMP = 0x20
_FIELD_SUBJECT = 0x3A
_FIELD_REPLY = 0x42
_FIELD_KEY = 0x12
_FIELD_VALUE = 0x1A
_FIELD_HEADERS = 0x4A
_FIELD_CONTINUED = b"\x90\x46\x01"  # with its value
_ENTRY_NAME = 0x0A
_ENTRY_VALUE = 0x12

_INDEX_MAGIC = b"LBINDEX2"
_INDEX = struct.Struct("<8s16sqqQQIIQQqqQqQ")
_INDEX_EPOCH = struct.Struct("<Qq")
_INDEX_ENTRY = struct.Struct("<IIq")
_INDEX_DIGEST = 16
INDEX_MAX = 64 * 1024 * 1024  # four times the index of the largest segment


_CHECKSUM = struct.Struct("<I")
_I64_MAX = (1 << 63) - 1


class LogFormatError(Exception):
    """The bytes do not follow the log format."""


class UnknownVersionError(LogFormatError):
    """The bytes are undamaged, but of a version that this program does not know."""


# ---- the header block of a segment ----


@dataclass(frozen=True)
class SegmentHeaderBlock:
    """The header block of a segment file. `end_offset` is None unless the segment is sparse."""

    version: int
    stream_id: uuid.UUID
    partition: int
    base_offset: int
    created: int
    end_offset: int | None = None

    @property
    def sparse(self) -> bool:
        """Whether batches may be missing, because compaction or repair has written the segment."""
        return self.end_offset is not None


def parse_header_block(block: bytes) -> SegmentHeaderBlock:
    """Parse the header block of a segment. Raises LogFormatError or UnknownVersionError."""
    if len(block) < HEADER_BLOCK:
        raise LogFormatError("the file ends inside its header block")
    magic, version, used = _HEADER_START.unpack_from(block)
    if magic != _SEGMENT_MAGIC:
        raise LogFormatError("the segment's header block has a wrong magic number")
    if not _HEADER_START.size <= used <= _KEY_SLOTS - _CHECKSUM.size:
        raise LogFormatError("the segment's header block has an impossible length")
    if _CHECKSUM.unpack_from(block, used) != (crc32c(block[:used]),):
        raise LogFormatError("the checksum of the segment's header block does not match")
    if (version, used) != (_SEGMENT_VERSION, _HEADER_FIELDS.size):
        raise UnknownVersionError(f"the segment's header block has format version {version}")
    *_, stream, base, created, partition, flags, end = _HEADER_FIELDS.unpack_from(block)
    if flags & ~_SPARSE:
        raise UnknownVersionError("the segment's header block has flags of a later version")
    if block[used + _CHECKSUM.size : _KEY_SLOTS].strip(b"\0"):
        raise LogFormatError("the segment's header block has non-zero bytes in its padding")
    if end < base if flags else end != -1:
        raise LogFormatError("the segment's header block has an impossible end offset")
    return SegmentHeaderBlock(
        version, uuid.UUID(bytes=stream), partition, base, created, end if flags else None
    )


def check_key_slots(block: bytes) -> None:
    """Check that the key slots have a wrapped key or are empty. Raises LogFormatError."""
    for position in _KEY_SLOT_POSITIONS:
        slot = block[position : position + _KEY_SLOT_BYTES]
        if slot.strip(b"\0") and _CHECKSUM.unpack_from(block, position + len(slot)) == (crc32c(slot),):
            return
    if block[_KEY_SLOTS:HEADER_BLOCK].strip(b"\0"):
        raise LogFormatError(
            "the key slots of the segment's header block are not empty, but contain no intact key"
        )


# ---- batches ----


@dataclass(frozen=True)
class BatchHeader:
    """The header of a batch. Timestamps are in ns since the epoch, lengths in bytes."""

    length: int
    crc: int
    attributes: int
    version: int
    base_offset: int
    last_delta: int
    count: int
    epoch: int
    base_timestamp: int
    max_timestamp: int
    producer_id: int
    first_sequence: int
    producer_epoch: int
    unsynced: int
    prev_crc: int
    raw_length: int

    @property
    def control(self) -> bool:
        """Whether this is a control batch, which has no records and marks a new epoch or skipped offsets."""
        return bool(self.attributes & CONTROL)

    @property
    def encrypted(self) -> bool:
        return bool(self.attributes & ENCRYPTED)

    @property
    def codec(self) -> str:
        code = self.attributes & CODEC_MASK
        return CODECS.get(code, f"unknown ({code})")

    @property
    def next_offset(self) -> int:
        return self.base_offset + self.last_delta + (0 if self.control else 1)


def parse_batch_header(data: bytes) -> BatchHeader:
    """Return the fields of a header. Checks only magic number and length. Raises LogFormatError."""
    if len(data) < BATCH_HEADER:
        raise LogFormatError("the file ends inside a batch header")
    magic, *fields = _BATCH.unpack_from(data)
    if magic != BATCH_MAGIC:
        raise LogFormatError("the batch's magic number is wrong")
    header = BatchHeader(*fields)
    if not BATCH_HEADER <= header.length <= BATCH_MAX:
        raise LogFormatError("the batch's length is impossible")
    return header


def check_checksum(data: bytes) -> None:
    """Check the CRC of a whole batch. Raises LogFormatError."""
    if _CHECKSUM.unpack_from(data, _CRC_FROM - _CHECKSUM.size) != (crc32c(memoryview(data)[_CRC_FROM:]),):
        raise LogFormatError("its checksum does not match")


def damaged_batch_length(header: BatchHeader, data: bytes) -> int:
    """Return the length of a damaged batch. `data` is the batch as its header states it, and four more bytes.

    The checksum does not cover the length. If it matches up to a magic number before the stated end, the
    length is damaged and the batch ends there.
    """
    crc = 0
    checked = _CRC_FROM
    length = data.find(BATCH_MAGIC, BATCH_HEADER)
    while length >= 0:
        crc = crc32c(data[checked:length], crc)
        if crc == header.crc:
            return length
        checked = length
        length = data.find(BATCH_MAGIC, length + 1)
    return header.length


def check_batch_header(header: BatchHeader) -> None:
    """Check that the fields of a header are consistent. Raises LogFormatError."""
    body = header.length - BATCH_HEADER
    codec = header.attributes & CODEC_MASK
    sealed = _SEALED_EXTRA if header.encrypted else 0
    if header.version != BATCH_VERSION:
        raise LogFormatError("the batch's header version is unknown")
    if header.attributes & ~_ATTRIBUTES or codec not in CODECS:
        raise LogFormatError("the batch has attributes this version does not know")
    if not 0 <= header.base_offset <= _I64_MAX - 1 - header.last_delta:
        raise LogFormatError("the batch's offsets are impossible")
    if header.control:
        content = (header.count, header.raw_length, body)
        if header.attributes != CONTROL or any(content):
            raise LogFormatError("a control batch has content")
        return
    compressed = body - sealed < header.raw_length <= BATCH_MAX
    if not (compressed if codec else body - sealed == header.raw_length):
        raise LogFormatError("the batch's body length does not match its header")
    if not 1 <= header.count <= header.raw_length // _RECORD_MIN or header.last_delta < header.count - 1:
        raise LogFormatError("the batch's record count is impossible")
    if header.max_timestamp < header.base_timestamp:
        raise LogFormatError("the batch's timestamps are impossible")


def open_body(header: BatchHeader, body: bytes) -> bytes | None:
    """Return the decompressed body of a validated batch, or None if it is encrypted.

    Raises LogFormatError if the body cannot be decompressed.
    """
    if header.encrypted:
        return None
    codec = CODECS[header.attributes & CODEC_MASK]
    records = body if codec == "none" else _decompressed(codec, body, header.raw_length)
    if len(records) != header.raw_length:
        raise LogFormatError("the batch's body length does not match its header")
    return records


def _decompressed(codec: str, body: bytes, length: int) -> bytes:
    """Decompress a body of `length` uncompressed bytes, allocating no more memory than that."""
    import cramjam
    import zstandard

    try:
        if codec == "zstd":
            if zstandard.frame_content_size(body) != length:
                raise LogFormatError("the batch's Zstandard frame does not have the declared length")
            return zstandard.ZstdDecompressor().decompress(body, allow_extra_data=False)
        if length > _LZ4_MAX_RATIO * len(body):
            raise LogFormatError("the batch's LZ4 block is too short for the declared length")
        records = bytearray(length)
        return bytes(records[: cramjam.lz4.decompress_block_into(body, records)])
    except (zstandard.ZstdError, cramjam.DecompressionError):
        raise LogFormatError(f"the batch's body is not valid {codec} data") from None


# ---- records ----


@dataclass(frozen=True)
class ParsedLogRecord:
    """One record. Without a value, it is a tombstone. `expiry` and `timestamp` are in ns since the epoch."""

    offset: int
    timestamp: int
    flags: int
    key: bytes | None
    value: bytes | None
    subject: bytes
    reply: bytes
    headers: tuple[tuple[str, bytes], ...]
    expiry: int | None
    producer: int | None
    number: int  # the producer's sequence number
    continued: bool = False  # the next record belongs to the same append


def parse_records(header: BatchHeader, body: bytes) -> Iterator[ParsedLogRecord]:
    """Yield the records of a checked batch. Raises LogFormatError at the first invalid one."""
    at = 0
    last_delta = -1
    for number in range(header.count):
        size, delta = _record_bounds(body, at)
        if not last_delta < delta <= header.last_delta:
            raise LogFormatError(f"the offset of record {number} in the batch is impossible")
        try:
            record = _parse_record(memoryview(body)[at : at + size], header.base_offset + delta)
        except LogFormatError as error:
            raise LogFormatError(f"record {number} in the batch is malformed: {error}") from None
        if record.timestamp > header.max_timestamp:
            raise LogFormatError(f"the timestamp of record {number} in the batch is impossible")
        yield record
        at = at + size
        last_delta = delta
    if at != len(body):
        raise LogFormatError("bytes are left over after the last record of the batch")


def _record_bounds(body: bytes, at: int) -> tuple[int, int]:
    if len(body) - at < _RECORD_MIN:
        raise LogFormatError("the batch ends before its last record")
    size, delta, *_ = _RECORD.unpack_from(body, at)
    if not _RECORD_MIN <= size <= len(body) - at:
        raise LogFormatError("a record in the batch has an impossible length")
    return size, delta


def _parse_record(data: memoryview, offset: int) -> ParsedLogRecord:
    _, _, flags, subject_size, reply_size, marks = _RECORD.unpack_from(data)
    if flags & ~(HAS_KEY | HAS_VALUE | HAS_EXPIRES | HAS_NUMBER | HAS_LINK) or marks & ~MARK_NO_ACK:
        raise LogFormatError("the record has flags this version does not know")
    fields = _ProtobufFieldReader(data, _RECORD.size)
    key_hash, key_size = fields.unpack(_RECORD_KEY) if flags & HAS_KEY else (0, 0)
    (expiry,) = fields.unpack(_RECORD_EXPIRY) if flags & HAS_EXPIRES else (None,)
    if flags & HAS_LINK:
        fields.unpack(_RECORD_LINK)
    producer, place = fields.unpack(_RECORD_NUMBER) if flags & HAS_NUMBER else (None, 0)
    timestamp = fields.number(_FIELD_TIMESTAMP)
    subject = fields.bytes_of(_FIELD_SUBJECT)
    reply = fields.bytes_of(_FIELD_REPLY)
    key = fields.bytes_of(_FIELD_KEY)
    value = fields.bytes_of(_FIELD_VALUE)
    if fields.at < len(data):
        fields = _ProtobufFieldReader(memoryview(with_canonical_headers(bytes(data[fields.at :]))), 0)
    headers = []
    while (entry := fields.bytes_of(_FIELD_HEADERS)) is not None:
        headers.append(_parse_entry(entry))
    continued = fields.data[fields.at :] == _FIELD_CONTINUED
    if not continued:
        fields.end()
    if (len(subject or b""), len(reply or b"")) != (subject_size, reply_size):
        raise LogFormatError("the record's subjects do not have the declared lengths")
    if (key is not None) != bool(flags & HAS_KEY) or len(key or b"") != key_size:
        raise LogFormatError("the record's key does not have the declared length")
    if key is not None and xxh64_intdigest(key) != key_hash:
        raise LogFormatError("the hash of the record's key does not match")
    if value is not None and not flags & HAS_VALUE:
        raise LogFormatError("the record has a value, but its flags say that it has none")
    stored = (value or b"") if flags & HAS_VALUE else None
    number = place & (1 << _PLACE_BITS) - 1
    texts = (subject or b"", reply or b"")
    return ParsedLogRecord(
        offset, timestamp, flags, key, stored, *texts, tuple(headers), expiry, producer, number, continued
    )


def _parse_entry(entry: bytes) -> tuple[str, bytes]:
    fields = _ProtobufFieldReader(memoryview(entry), 0)
    name = fields.bytes_of(_ENTRY_NAME) or b""
    value = fields.bytes_of(_ENTRY_VALUE) or b""
    fields.end()
    try:
        return name.decode(), value
    except UnicodeDecodeError:
        raise LogFormatError("the name of a header is not UTF-8") from None


class _ProtobufFieldReader:
    """A reader of protobuf fields that appear in a fixed order, from `at` to the end of `data`."""

    def __init__(self, data: memoryview, at: int) -> None:
        self.data = data
        self.at = at

    def unpack(self, layout: struct.Struct) -> tuple[int, ...]:
        if len(self.data) - self.at < layout.size:
            raise LogFormatError("the record ends too early")
        self.at += layout.size
        values: tuple[int, ...] = layout.unpack_from(self.data, self.at - layout.size)
        return values

    def _varint(self) -> int:
        value = 0
        for shift in range(0, 70, 7):
            if self.at >= len(self.data):
                break
            byte = self.data[self.at]
            self.at += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value & 0xFFFF_FFFF_FFFF_FFFF
        raise LogFormatError("a varint in the record is not terminated")

    def _is_next(self, tag: int) -> bool:
        if self.at < len(self.data) and self.data[self.at] == tag:
            self.at += 1
            return True
        return False

    def number(self, tag: int) -> int:
        if not self._is_next(tag):
            raise LogFormatError("the record does not begin with a timestamp")
        value = self._varint()
        return value - (1 << 64) if value > _I64_MAX else value

    def bytes_of(self, tag: int) -> bytes | None:
        if not self._is_next(tag):
            return None
        length = self._varint()
        if length > len(self.data) - self.at:
            raise LogFormatError("a protobuf field extends past the end of the record")
        self.at += length
        return bytes(self.data[self.at - length : self.at])

    def end(self) -> None:
        if self.at != len(self.data):
            raise LogFormatError("the record has an unexpected field")


# ---- index files ----


@dataclass(frozen=True)
class IndexEntry:
    """An index entry: a batch's relative offset, its file position, and the largest earlier timestamp."""

    relative: int
    position: int
    before: int


@dataclass(frozen=True)
class IndexFile:
    """An index file. If `problem` is not None, the entries are invalid.

    The summary at the start of the file has its own checksum, so it is valid even if the entries are not.
    `attributes` is the bitwise OR of the attributes of all batches. `start` is the position of the entries in
    the file.
    """

    stream_id: uuid.UUID
    partition: int
    base_offset: int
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
    start: int
    data: bytes
    problem: str | None

    def entries(self) -> Iterator[IndexEntry]:
        for fields in _INDEX_ENTRY.iter_unpack(b"" if self.problem else self.data):
            yield IndexEntry(*fields)


def parse_index(content: bytes) -> IndexFile:
    """Parse an index file. Raises LogFormatError if its summary is damaged."""
    if len(content) < _INDEX.size:
        raise LogFormatError("the index file ends inside its summary")
    (magic, stream, base, next_offset, end, last, partition, number, attributes, *rest) = _INDEX.unpack_from(
        content
    )
    count, first_timestamp, last_timestamp, epoch, crc, size = rest
    summary = _INDEX.size + number * _INDEX_EPOCH.size
    start = summary + _CHECKSUM.size
    if len(content) < start:
        raise LogFormatError("the index file ends inside its summary")
    if _CHECKSUM.unpack_from(content, summary) != (crc32c(content[:summary]),):
        raise LogFormatError("the checksum of the index file's summary does not match")
    if magic != _INDEX_MAGIC:
        raise LogFormatError("the index file has a format that this version does not know")
    data = content[start : max(start, len(content) - _INDEX_DIGEST)]
    problem = None
    if len(data) != size or size % _INDEX_ENTRY.size:
        problem = "its length does not match"
    elif content[start + size :] != xxh3_128_digest(content[: start + size]):
        problem = "its checksum does not match"
    return IndexFile(
        uuid.UUID(bytes=stream),
        partition,
        base,
        next_offset,
        end,
        last,
        count,
        first_timestamp,
        last_timestamp,
        epoch,
        crc,
        attributes,
        tuple(_INDEX_EPOCH.iter_unpack(content[_INDEX.size : summary])),
        start,
        data,
        problem,
    )
