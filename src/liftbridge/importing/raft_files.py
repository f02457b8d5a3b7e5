"""Reads the Raft log and the snapshots of the original server, in the directory `raft`.

    raft.db                          the log: bucket `logs` of a BoltDB file, index (u64, big-endian) to entry
    snapshots/<name>/meta.json       index and term of a snapshot, size and CRC-64 of its state
    snapshots/<name>/state.bin       u32 length (big-endian), OriginalSnapshot

An entry is a MessagePack map with the keys Index, Term, Type and Data, among others. Entries of type 0 are
operations on the metadata.

The log does not record which entries are committed. However, the server with the most up-to-date log could
win an election, which would commit all of its entries. Given the logs of several servers, the caller must
therefore use the one with the greatest `GoServerRaftState.last`.
"""

from __future__ import annotations

import base64
import json
import mmap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, NamedTuple, TypeAlias

from liftbridge.importing.bolt import BoltDatabaseReader, BoltError
from liftbridge.importing.errors import DataImportError

RAFT_DIRECTORY = "raft"
LOG_FILE = "raft.db"
SNAPSHOTS = "snapshots"

_COMMAND = 0
_ECMA = 0xC96C5795D7870F42  # the reversed polynomial of the CRC-64 of ECMA-182

_Value: TypeAlias = int | bytes | None


class GoServerRaftState(NamedTuple):
    """The Raft snapshot and log that one original server stored.

    Attributes:
        last: term and index of the last entry. The server with the greatest value has the newest metadata.
        snapshot: an encoded OriginalSnapshot, or None.
        operations: encoded OriginalEntry messages after the snapshot, in order.
    """

    last: tuple[int, int]
    snapshot: bytes | None
    operations: list[bytes]


@dataclass(frozen=True)
class _RaftEntry:
    index: int
    term: int
    kind: int
    data: bytes


def read_metadata(directory: Path) -> GoServerRaftState:
    """Read the `raft` directory of a stopped original server.

    Raises DataImportError when files are missing or damaged, and OSError.
    """
    entries = _read_log(directory / LOG_FILE)
    index, term, state = _newest_snapshot(directory / SNAPSHOTS)
    operations = []
    last = (term, index)
    for entry in entries:
        if entry.index <= index:
            continue
        if entry.index != last[1] + 1:
            raise DataImportError(
                f"{directory} lacks the entries {last[1] + 1} to {entry.index - 1} of the Raft log, or the "
                "snapshot that has them; import the directory of another server of the cluster, or a copy"
            )
        last = (entry.term, entry.index)
        if entry.kind == _COMMAND:
            operations.append(entry.data)
    if not last[1]:
        raise DataImportError(f"{directory} has no metadata: the server never belonged to a cluster")
    return GoServerRaftState(last, state, operations)


# ---- the log ----


def _read_log(path: Path) -> Iterator[_RaftEntry]:
    with path.open("rb") as file:
        try:
            content = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        except ValueError:  # it is empty
            content = memoryview(b"")
    try:
        for key, value in BoltDatabaseReader(content).items(b"logs"):
            entry = _decode_entry(value)
            if int.from_bytes(key, "big") != entry.index:
                raise BoltError(f"entry {entry.index} is stored under the key of another entry")
            yield entry
    except ValueError as error:
        raise DataImportError(
            f"{path} is damaged: {error}; import the directory of another server of the cluster, or a copy"
        ) from error


def _decode_entry(data: bytes) -> _RaftEntry:
    """Decode a MessagePack map of simple values. Raises ValueError."""
    reader = _MessagePackReader(data)
    fields: dict[_Value, _Value] = {}
    for _ in range(reader.map_length()):
        name = reader.value()
        fields[name] = reader.value()
    numbers = [fields.get(name) for name in (b"Index", b"Term", b"Type")]
    content = fields.get(b"Data") or b""
    if not all(isinstance(number, int) for number in numbers) or not isinstance(content, bytes):
        raise ValueError("an entry of the Raft log lacks its index, term or type")
    index, term, kind = (int(number or 0) for number in numbers)
    return _RaftEntry(index, term, kind, content)


class _MessagePackReader:
    """A reader for the subset of MessagePack in Raft entries: maps, integers, strings and nil."""

    # Each table maps a type byte to the size of the value, or of the length prefix of a string.
    _UNSIGNED: ClassVar[Mapping[int, int]] = {0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8}
    _SIGNED: ClassVar[Mapping[int, int]] = {0xD0: 1, 0xD1: 2, 0xD2: 4, 0xD3: 8}
    _TEXTS: ClassVar[Mapping[int, int]] = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
    _EXTENSIONS: ClassVar[Mapping[int, int]] = {0xD4: 1, 0xD5: 2, 0xD6: 4, 0xD7: 8, 0xD8: 16}

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def _take(self, length: int) -> bytes:
        taken = self._data[self._at : self._at + length]
        if len(taken) != length:
            raise ValueError("an entry of the Raft log is incomplete")
        self._at += length
        return taken

    def _number(self, size: int, *, signed: bool = False) -> int:
        return int.from_bytes(self._take(size), "big", signed=signed)

    def map_length(self) -> int:
        kind = self._number(1)
        if 0x80 <= kind <= 0x8F:
            return kind & 0x0F
        if kind == 0xDE:
            return self._number(2)
        raise ValueError("an entry of the Raft log is not a map")

    def value(self) -> _Value:
        kind = self._number(1)
        if kind < 0x80:
            return kind
        if kind >= 0xE0:
            return kind - 0x100
        if 0xA0 <= kind <= 0xBF:
            return self._take(kind & 0x1F)
        if kind in self._TEXTS:
            return self._take(self._number(self._TEXTS[kind]))
        if kind in self._UNSIGNED:
            return self._number(self._UNSIGNED[kind])
        if kind in self._SIGNED:
            return self._number(self._SIGNED[kind], signed=True)
        if kind in self._EXTENSIONS:  # an extension type, used for timestamps
            return self._take(1 + self._EXTENSIONS[kind])
        if kind == 0xC0:
            return None
        raise ValueError(f"an entry of the Raft log has a value of the unknown type {kind:#x}")


# ---- snapshots ----


def _newest_snapshot(directory: Path) -> tuple[int, int, bytes | None]:
    """Return index, term and state of the newest valid snapshot; 0, 0 and None without one."""
    snapshots = []
    # Skip directories that end in .tmp, which hold unfinished snapshots.
    for path in directory.glob("*/meta.json"):
        if not path.parent.name.endswith(".tmp"):
            try:
                meta = json.loads(path.read_bytes())
                snapshots.append((int(meta["Term"]), int(meta["Index"]), path.parent, meta))
            except (ValueError, KeyError, TypeError):
                continue  # fall back to an older snapshot or the log; a gap is reported later
    for term, index, path, meta in sorted(snapshots, key=lambda each: each[:2], reverse=True):
        state = _read_state(path / "state.bin", meta)
        if state is not None:
            return index, term, state
    return 0, 0, None


def _read_state(path: Path, meta: dict[str, object]) -> bytes | None:
    """Return the state of a snapshot, or None if it is damaged."""
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    checksum = base64.b64encode(_crc64(content).to_bytes(8, "big")).decode()
    if len(content) != meta.get("Size") or checksum != meta.get("CRC"):
        return None
    length = int.from_bytes(content[:4], "big")
    return content[4:] if len(content) == 4 + length else None


def _crc64(data: bytes) -> int:
    table = []
    for byte in range(256):
        value = byte
        for _ in range(8):
            value = value >> 1 ^ (_ECMA if value & 1 else 0)
        table.append(value)
    value = (1 << 64) - 1
    for byte in data:
        value = table[(value ^ byte) & 0xFF] ^ value >> 8
    return value ^ (1 << 64) - 1
