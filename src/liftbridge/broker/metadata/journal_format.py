"""The file format of the metadata journal.

Files in `<data.dir>/metadata/`, integers in little endian:

```
journal-<20 digits>    header, then records; the digits are the index of the entry before the first one
    header: magic, version u32, cluster UUID 16 bytes, node id u64, base index u64, base term u64, CRC-32C
            u32 of these
    record: magic u32, payload length u32, sequence number u64 (from 1 in each file), CRC-32C u32 of these,
            CRC-32C u32 of these and of the payload; then the payload
    payload: items, each with kind u8, term u64, index u64, length u32 and its data
        a log entry: its kind, term, index and data
        HARD_STATE: the current term, no index; the vote as u64, or no data
    The header and each record start at a sector of 512 bytes and are padded with 0xFF to the next one. No
    write changes a sector of another record, and a sector of zeros was never written.
snapshot-<20 digits>   the state after the entry of that index
    header: magic, version u32, cluster UUID, index u64, term u64, members length u32, state length u64,
            CRC-32C u32 of these and of the rest; then the members, then the state
    The file with the highest possible index is not a snapshot (`datadir/format_version.py`).
```

Data that is stored together is one record, because a record is stored completely or not at all. If a vote and
two entries were separate records, a power failure could keep the last and lose the first, which would look
like damage.

Version 1 stored operations without terms, for a server without a cluster.
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from liftbridge._log import crc32c
from liftbridge.broker.datadir.format_version import BARRIER_INDEX
from liftbridge.core.raft import (
    EntryKind,
    MembershipDecodeError,
    RaftHardState,
    RaftLogEntry,
    RaftStateSnapshot,
    SnapshotMeta,
    decode_members,
    encode_members,
)

VERSION = 2
MAX_PAYLOAD_BYTES = 64 * 1024 * 1024
JOURNAL = "journal-"
SNAPSHOT = "snapshot-"
# The unit that a disk writes atomically.
SECTOR = 512

_JOURNAL_MAGIC = b"LBJOURNL"
_SNAPSHOT_MAGIC = b"LBSNAPSH"
_RECORD_MAGIC = b"\xa7LBR"
_CRC = struct.Struct("<I")
_START = struct.Struct("<8sI16s")  # the start of journal and snapshot headers in all versions
_JOURNAL_HEADER = struct.Struct("<8sI16sQQQ")
_SNAPSHOT_HEADER = struct.Struct("<8sI16sQQIQ")
_RECORD_HEADER = struct.Struct("<4sIQ")
_RECORD_BYTES = _RECORD_HEADER.size + 2 * _CRC.size
_ITEM = struct.Struct("<BQQI")
_VOTE = struct.Struct("<Q")
_FILLER = b"\xff"

# The item kinds as stored on disk. These numbers never change, even if the Raft core's enum does.
_HARD_STATE = 1
_KINDS = {2: EntryKind.EMPTY, 3: EntryKind.COMMAND, 4: EntryKind.MEMBERS}
_NUMBERS = {kind: number for number, kind in _KINDS.items()}

ITEM_BYTES = _ITEM.size


class JournalError(Exception):
    """The journal cannot be used. The text has the reason and the remedy."""


class JournalIncompleteError(JournalError):
    """A file of the journal is missing, or the journal ends earlier than the manifest says."""


class JournalDamagedError(JournalError):
    """A journal or snapshot file is corrupt. `position` is the byte offset of the damage."""

    def __init__(self, path: Path, position: int, reason: str) -> None:
        super().__init__(
            f"{path} is damaged at byte {position}: {reason}. Nothing was changed; restore the directory "
            f"{path.parent} from a copy, or move it away to inspect it"
        )
        self.path = path
        self.position = position


@dataclass(frozen=True, slots=True)
class JournalHeader:
    """The header of a journal file.

    Attributes:
        node_id: the Raft node that wrote the file.
        base, base_term: index and term of the entry before the first one, or 0.
    """

    cluster_id: uuid.UUID
    node_id: int
    base: int
    base_term: int

    def encode(self) -> bytes:
        """Return the first sector of the file."""
        header = _JOURNAL_HEADER.pack(
            _JOURNAL_MAGIC, VERSION, self.cluster_id.bytes, self.node_id, self.base, self.base_term
        )
        return _whole_sectors(header + _CRC.pack(crc32c(header)))

    @classmethod
    def decode(cls, path: Path, data: bytes, base: int) -> JournalHeader:
        """Decode the header of a journal file whose first entry has the index `base + 1`."""
        size = _JOURNAL_HEADER.size
        _check_version(path, data, _JOURNAL_MAGIC, "a journal", size, b"")
        if crc32c(data[:size]) != _CRC.unpack_from(data, size)[0]:
            raise JournalDamagedError(path, 0, "the checksum of its header is wrong")
        _, _, cluster, node_id, stored_base, base_term = _JOURNAL_HEADER.unpack_from(data)
        if stored_base != base:
            raise JournalDamagedError(
                path, 0, f"its header says that it is the journal that follows index {stored_base}"
            )
        return cls(uuid.UUID(bytes=cluster), node_id, base, base_term)


def encode_snapshot(snapshot: RaftStateSnapshot, cluster_id: uuid.UUID) -> bytes:
    """Return the content of a snapshot file."""
    meta = snapshot.meta
    members = encode_members(meta.members)
    header = _SNAPSHOT_HEADER.pack(
        _SNAPSHOT_MAGIC,
        VERSION,
        cluster_id.bytes,
        meta.index,
        meta.term,
        len(members),
        len(snapshot.state),
    )
    crc = crc32c(snapshot.state, crc32c(members, crc32c(header)))
    return b"".join((header, _CRC.pack(crc), members, snapshot.state))


def decode_snapshot(path: Path, data: bytes, index: int) -> tuple[RaftStateSnapshot, uuid.UUID]:
    size = _SNAPSHOT_HEADER.size
    body = data[size + _CRC.size :]
    _check_version(path, data, _SNAPSHOT_MAGIC, "a snapshot", size, body)
    _, _, cluster, stored_index, term, members_bytes, state_bytes = _SNAPSHOT_HEADER.unpack_from(data)
    if crc32c(body, crc32c(data[:size])) != _CRC.unpack_from(data, size)[0]:
        raise JournalDamagedError(path, 0, "its checksum is wrong")
    if (stored_index, members_bytes + state_bytes) != (index, len(body)):
        raise JournalDamagedError(
            path, 0, f"its header (index {stored_index}) does not match its name or size"
        )
    try:
        members = decode_members(body[:members_bytes])
    except MembershipDecodeError as error:
        raise JournalDamagedError(path, 0, str(error)) from error
    return RaftStateSnapshot(SnapshotMeta(index, term, members), body[members_bytes:]), uuid.UUID(
        bytes=cluster
    )


def journal_path(directory: Path, base: int) -> Path:
    """Return the path of the journal file whose first entry has the index `base + 1`."""
    return directory / f"{JOURNAL}{base:020}"


def snapshot_path(directory: Path, index: int) -> Path:
    return directory / f"{SNAPSHOT}{index:020}"


def listed(directory: Path, prefix: str) -> dict[int, Path]:
    """Return the files of one kind by the index in their name, in ascending order."""
    files = {}
    for path in directory.glob(prefix + "?" * 20):
        digits = path.name.removeprefix(prefix)
        if digits.isascii() and digits.isdigit() and int(digits) != BARRIER_INDEX:
            files[int(digits)] = path
    return dict(sorted(files.items()))


def encode_items(hard_state: RaftHardState | None, entries: Sequence[RaftLogEntry]) -> bytes:
    """Return the payload of a record."""
    parts = []
    if hard_state is not None:
        vote = b"" if hard_state.vote is None else _VOTE.pack(hard_state.vote)
        parts += [_ITEM.pack(_HARD_STATE, hard_state.term, 0, len(vote)), vote]
    for entry in entries:
        parts += [_ITEM.pack(_NUMBERS[entry.kind], entry.term, entry.index, len(entry.data)), entry.data]
    return b"".join(parts)


def decode_items(payload: bytes) -> Iterator[RaftHardState | RaftLogEntry]:
    """Yield the items of a record. Raises ValueError for an unknown format, as written by another version."""
    position = 0
    while position < len(payload):
        if position + _ITEM.size > len(payload):
            raise ValueError("an item is cut off")
        number, term, index, length = _ITEM.unpack_from(payload, position)
        position += _ITEM.size
        data = payload[position : position + length]
        position += length
        if len(data) != length:
            raise ValueError("an item is cut off")
        if number == _HARD_STATE:
            yield RaftHardState(term, _VOTE.unpack(data)[0] if data else None)
        elif number in _KINDS:
            yield RaftLogEntry(index, term, _KINDS[number], data)
        else:
            raise ValueError(
                f"it holds an item of kind {number}, which this version does not know; start the version "
                "that wrote it, or a newer one"
            )


def encode_record(sequence: int, payload: bytes) -> bytes:
    """Return a record, padded to complete sectors."""
    header = _RECORD_HEADER.pack(_RECORD_MAGIC, len(payload), sequence)
    header += _CRC.pack(crc32c(header))
    return _whole_sectors(header + _CRC.pack(crc32c(payload, crc32c(header))) + payload)


def parse_record(data: bytes, position: int, sequence: int) -> tuple[bytes | None, str]:
    """Return (payload, "") for the record at `position`, or (None, reason) if it is invalid."""
    header = _parse_header(data, position)
    if header is None:
        return None, "there is no record header"
    length, stored = header
    start = position + _RECORD_BYTES
    if start + length > len(data):
        return None, f"record {stored} ends beyond the file"
    payload = data[start : start + length]
    (crc,) = _CRC.unpack_from(data, start - _CRC.size)
    if crc != crc32c(payload, crc32c(data[position : start - _CRC.size])):
        return None, f"the checksum of record {stored} is wrong"
    if stored != sequence:
        return None, f"it holds record {stored} where {sequence} was expected"
    return payload, ""


def record_bytes(payload: bytes) -> int:
    """Return the size on disk of the record that holds `payload`."""
    return _sectors(_RECORD_BYTES + len(payload)) * SECTOR


def is_unfinished(data: bytes, position: int) -> bool:
    """Whether the invalid record at `position` is a torn write from a crash, as opposed to corruption.

    That is the case when no valid record follows and data is missing: the file ends within the record, or one
    of its sectors was never written and contains zeros.
    """
    for next_position in range(position + SECTOR, len(data), SECTOR):
        header = _parse_header(data, next_position)
        if header is not None and parse_record(data, next_position, header[1])[0] is not None:
            return False
    if position + _RECORD_BYTES > len(data):
        return True
    header = _parse_header(data, position)
    if header is not None and position + _RECORD_BYTES + header[0] > len(data):
        return True
    return any(not any(data[start : start + SECTOR]) for start in range(position, len(data), SECTOR))


def _parse_header(data: bytes, position: int) -> tuple[int, int] | None:
    """Return the payload length and sequence number of the record at `position`, or None if it is invalid."""
    if position + _RECORD_BYTES > len(data):
        return None
    magic, length, sequence = _RECORD_HEADER.unpack_from(data, position)
    (crc,) = _CRC.unpack_from(data, position + _RECORD_HEADER.size)
    if magic != _RECORD_MAGIC or crc != crc32c(data[position : position + _RECORD_HEADER.size]):
        return None
    return length, sequence


def _check_version(path: Path, data: bytes, magic: bytes, kind: str, size: int, body: bytes) -> None:
    """Check the part of a header that all versions share. A checksum of it and `body` follows at `size`."""
    if len(data) < size + _CRC.size:
        raise JournalDamagedError(path, 0, f"{kind} of {len(data)} bytes has no header")
    stored_magic, version, cluster = _START.unpack_from(data)
    if stored_magic != magic:
        raise JournalDamagedError(path, 0, f"it lacks the magic number of {kind}")
    # Versions count up by one, so a distant one is damage even if the rest of the file is damaged too.
    if not 0 < version < VERSION + 16:
        raise JournalDamagedError(path, 0, f"no release has its format version {version}")
    if version != VERSION:
        header = _START.pack(magic, VERSION, cluster) + data[_START.size : size]
        if crc32c(body, crc32c(header)) == _CRC.unpack_from(data, size)[0]:
            raise JournalDamagedError(path, 0, "its format version does not match its checksum")
        raise JournalError(
            f"{path} has format version {version}, this version of liftbridge knows {VERSION}; start the "
            "version that wrote it, or a newer one"
        )


def _sectors(size: int) -> int:
    return -(-size // SECTOR)


def _whole_sectors(data: bytes) -> bytes:
    return data.ljust(_sectors(len(data)) * SECTOR, _FILLER)
