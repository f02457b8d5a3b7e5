"""The manifest: a durable record of what each log of a server must contain, kept apart from the logs.

A log cannot tell from its own files whether some are missing. Its entry in the manifest says where it starts,
how far it is committed, and which leader epochs those messages have (`promise.py`). The same is true of the
metadata journal, so the manifest also says where that ends.

After a header, each write appends a frame with the entries that have changed, so its cost does not grow with
the number of logs. Integers are little-endian:

    header   "LBMANIF1", the end of the journal (u64 node id, u64 base, u64 records), u32 CRC-32C of that end
    frame    u32 length of the rest after the checksum, u32 CRC-32C of that rest, u64 revision, entries
    entry    u8 kind, 16s UUID of the stream, u32 partition, i64 committed, i64 synced, i64 timestamp
             Kind 0 removes the entry, and kind 1 changes only these three numbers. Kind 2 continues:
             i64 start, u8 trusted, u32 number of epochs, u32 number of accepted ranges,
             the epochs (i64 epoch, i64 first offset), the ranges (i64 first offset, i64 next offset)
             Kind 3 has the id of the write-ahead log in place of the UUID, or zeros if none is in use.

The manifest also says how far each log is copied to NATS. Unless that equals `committed`, the log's entry is
followed by one of kind 0 with a UUID of zeros, whose first number has it. Release 0.9.0 reads this as the
removal of a log that does not exist.

Invariants:
- Every prefix of the frames describes an earlier state of the logs.
- A frame is appended only to a file that this process has written and synced without an error. In any other
  case, the whole file is replaced.
- The header is overwritten without a sync. It lies within one sector, so a power failure leaves an older one.

Any thread may call any method. Those that do not say that they block never wait for the disk.
"""

from __future__ import annotations

import os
import struct
import threading
import uuid
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from liftbridge._log import crc32c
from liftbridge.core.epochs import Epochs
from liftbridge.core.offset_ranges import OffsetRanges
from liftbridge.log.files import LogKey, is_disk_full, sync_data
from liftbridge.util.durable_files import replace_file, sync_directory, write_all

MANIFEST_FILE = "manifest"
UNKNOWN_START = -1
# The file is replaced when its appended frames exceed both this size and that of its first frame.
MAX_APPENDED_BYTES = 256 << 10

_MAGIC = b"LBMANIF1"
_FRAME = struct.Struct("<II")
_REVISION = struct.Struct("<Q")
_ENTRY = struct.Struct("<B16sIqqq")
_DETAILS = struct.Struct("<q?II")
_PAIR = struct.Struct("<qq")
_HEADER = struct.Struct("<8s24sI")
_JOURNAL_END = struct.Struct("<QQQ")
_REMOVED, _PROGRESS, _COMPLETE, _WRITE_AHEAD = range(4)
_NO_STREAM = bytes(16)


class ManifestEntry(NamedTuple):
    """What a log must contain.

    Attributes:
        committed: all offsets below it are committed.
        synced: the same, but only as far as they were on disk. It replaces `committed` after a power failure.
        timestamp: no committed batch has a later timestamp (ns).
        start: the first offset. Only retention, a purge or a reset of the log changes it.
        trusted: false if the log may have been longer, because the manifest or the last batch was damaged.
        epochs: the leader epochs of the committed offsets; empty if they are unknown.
        accepted: the lost offsets that an operator has agreed to give up, until the cluster has done that.
    """

    committed: int = 0
    synced: int = 0
    timestamp: int = 0
    start: int = UNKNOWN_START
    trusted: bool = True
    epochs: Epochs = ()
    accepted: OffsetRanges = ()


class JournalEnd(NamedTuple):
    """The newest journal file of a Raft node, and its number of records. For one node, it only increases."""

    node_id: int = 0
    base: int = 0
    records: int = 0


NO_JOURNAL_END = JournalEnd()
_Change = tuple[int, LogKey, ManifestEntry | None]  # the kind of an entry, and its content


@dataclass
class ManifestContent:
    """The entries in the intact frames of a file, and the revision in the last of those frames.

    `is_torn` means that the file ends in an unfinished frame, and `is_damaged` that anything else is wrong.
    `copied` omits the logs that are copied to NATS exactly as far as they are committed.
    """

    entries: dict[LogKey, ManifestEntry] = field(default_factory=dict)
    revision: int = 0
    is_torn: bool = False
    is_damaged: bool = False
    journal: JournalEnd = NO_JOURNAL_END
    write_ahead_id: bytes = b""
    copied: dict[LogKey, int] = field(default_factory=dict)


class Manifest:
    """The entries of all logs of a server. Without a `path`, they are kept only in memory.

    Attributes:
        revision: the revision of the data directory, by which an outdated copy of the file is recognized.
        is_intact: whether the file could be trusted at the start. Then a log without an entry is a new one.
        journal: how far the metadata journal must reach.
        write_ahead_id: the id of the write-ahead log that the logs depend on, or b"".
        copied: for each log, the offset below which NATS is owed no copies. `record_copied` changes it.
    """

    def __init__(
        self,
        path: Path | None = None,
        entries: Mapping[LogKey, ManifestEntry] | None = None,
        *,
        revision: int = 0,
        is_intact: bool = True,
        journal: JournalEnd = NO_JOURNAL_END,
        copied: Mapping[LogKey, int] | None = None,
    ) -> None:
        self.path = path
        self.revision = revision
        self.is_intact = is_intact
        self.journal = journal
        self.write_ahead_id = self._stored_write_ahead_id = b""
        self.copied = dict(copied or {})
        self._entries = dict(entries or {})
        self._changed: dict[LogKey, int] = {}  # the kind of entry that the next frame needs
        self._torn: set[LogKey] = set()
        self._size = self._first_size = 0  # of the file and its first frame; 0 if it has to be replaced
        self._lock = threading.Lock()
        self._writing = threading.Lock()
        self._writing_header = threading.Lock()

    def logs(self) -> list[LogKey]:
        with self._lock:
            return list(self._entries)

    def get(self, key: LogKey) -> ManifestEntry | None:
        return self._entries.get(key)

    def promise_of(self, key: LogKey) -> ManifestEntry:
        """Return the entry of a log, or the one that it starts with."""
        return self.get(key) or ManifestEntry(trusted=self.is_intact)

    def mark_torn(self, key: LogKey) -> None:
        """Stop trusting a log that is about to lose a batch that may be committed. Blocks. Raises OSError."""
        entry = self.promise_of(key)
        if entry.trusted:
            self._torn.add(key)
        self.put(key, entry._replace(trusted=False))
        self.flush_before_deletion()

    def is_torn(self, key: LogKey) -> bool:
        """Whether a log is untrusted only because of `mark_torn`, so that just its end is in doubt.

        The file does not have the reason, so the next process treats such an entry like a lost one.
        """
        return key in self._torn

    def distrust(self, keys: Iterable[LogKey]) -> None:
        """Stop trusting logs that may have been longer than their files. That is durable after a `flush`."""
        with self._lock:
            for key in keys:
                self._entries[key] = self.promise_of(key)._replace(trusted=False)
                self._changed[key] = _COMPLETE
                self._torn.discard(key)

    def set_write_ahead_id(self, file_id: bytes) -> None:
        """Record which write-ahead log is in use. That is durable after the next `flush`."""
        with self._lock:
            self.write_ahead_id = file_id

    def put(self, key: LogKey, entry: ManifestEntry) -> None:
        """Set an entry. It is durable after the next `flush`."""
        with self._lock:
            before = self._entries.get(key)
            self._entries[key] = entry
            if self._torn and entry.trusted:
                self._torn.discard(key)
            if before is None or before[3:] != entry[3:]:
                self._changed[key] = _COMPLETE
            elif before != entry:
                self._changed.setdefault(key, _PROGRESS)

    def record_copied(self, key: LogKey, offset: int) -> None:
        """Set how far a log is copied to NATS, if it has an entry. That is durable after the next `flush`."""
        with self._lock:
            if self.copied.get(key) != offset and key in self._entries:
                self.copied[key] = offset
                self._changed.setdefault(key, _PROGRESS)

    def remove(self, keys: Iterable[LogKey]) -> None:
        """Remove entries. That is durable after the next `flush`."""
        with self._lock:
            for key in keys:
                self._torn.discard(key)
                self.copied.pop(key, None)
                if self._entries.pop(key, None) is not None:
                    self._changed[key] = _REMOVED

    def record_journal(self, end: JournalEnd) -> None:
        """Record how far the journal is synced. Blocks, but does not wait for a sync.

        The record survives a crash of the process at once, and a power failure after the next frame.
        """
        if end != self.journal:
            self.journal = end
            with suppress(OSError):  # the older end is still true, and `flush` reports a failing disk
                self._write_header()

    def _write_header(self) -> None:
        if self.path is not None:
            with self._writing_header, self.path.open("r+b", buffering=0) as file:
                write_all(file.fileno(), _encode_header(self.journal), 0)

    @property
    def needs_flush(self) -> bool:
        return bool(self._changed) or not self._size or self.write_ahead_id != self._stored_write_ahead_id

    def flush(self, revision: int = 0) -> None:
        """Make all changes durable, and with them a new `revision`. Blocks. Raises OSError.

        Threads that call this at the same time share one sync.
        """
        with self._writing:
            if self.path is None or not (self.needs_flush or revision):
                return
            self.revision = revision or self.revision
            size = self._size
            self._size = 0
            if size - self._first_size > max(MAX_APPENDED_BYTES, self._first_size) or not (
                size and self._append(self.path, size)
            ):
                self._replace(self.path)

    def flush_before_deletion(self) -> None:
        """Make sure that the file promises no more than the entries do. Blocks. Raises OSError.

        If the disk is full, the file is deleted instead, because only the caller's deletion can make room.
        The next `flush` writes it again.
        """
        try:
            self.flush()
        except OSError as error:
            if self.path is None or not is_disk_full(error):
                raise
            with self._writing:
                if not self._size:
                    self.path.unlink(missing_ok=True)
                    sync_directory(self.path.parent)

    def _append(self, path: Path, size: int) -> bool:
        """Append the changes to the file. Returns False if something else has changed or deleted it."""
        try:
            fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return False
        try:
            if os.fstat(fd).st_size != size:
                return False
            with self._lock:
                changes = [(kind, key, self._entries.get(key)) for key, kind in self._changed.items()]
                self._changed = {}
                changes += self._write_ahead_changes(self._stored_write_ahead_id)
            frame = self._next_frame(changes)
            write_all(fd, frame, size)
            sync_data(fd)
        finally:
            os.close(fd)
        self._size = size + len(frame)
        return True

    def _replace(self, path: Path) -> None:
        with self._lock:
            changes: list[_Change] = [(_COMPLETE, *item) for item in self._entries.items()]
            self._changed = {}
            changes += self._write_ahead_changes(b"")
        journal = self.journal
        content = _encode_header(journal) + self._next_frame(changes)
        replace_file(path, content, sync=sync_data, clean_up_on=(OSError,))
        if self.journal != journal:  # `record_journal` may have written to the old file
            self._write_header()
        self._size = self._first_size = len(content)

    def _write_ahead_changes(self, before: bytes) -> list[_Change]:
        """Return the entry that a file with the id `before` needs. Earlier releases cannot read it."""
        file_id = self._stored_write_ahead_id = self.write_ahead_id
        return (
            [] if file_id == before else [(_WRITE_AHEAD, (uuid.UUID(bytes=file_id or _NO_STREAM), 0), None)]
        )

    def _next_frame(self, changes: Iterable[_Change]) -> bytes:
        parts = [_REVISION.pack(self.revision)]
        for kind, (stream_id, partition), entry in changes:
            parts.append(_ENTRY.pack(kind, stream_id.bytes, partition, *(entry or ManifestEntry())[:3]))
            if entry is not None and kind == _COMPLETE:
                parts.append(
                    _DETAILS.pack(entry.start, entry.trusted, len(entry.epochs), len(entry.accepted))
                )
                parts += [_PAIR.pack(*pair) for pair in (*entry.epochs, *entry.accepted)]
            copied = self.copied.get((stream_id, partition))
            if entry is not None and copied not in (None, entry.committed):
                parts.append(_ENTRY.pack(_REMOVED, _NO_STREAM, 0, copied, 0, 0))
        body = b"".join(parts)
        return _FRAME.pack(len(body), crc32c(body)) + body


def _encode_header(journal: JournalEnd) -> bytes:
    end = _JOURNAL_END.pack(*journal)
    return _HEADER.pack(_MAGIC, end, crc32c(end))


def read_manifest(path: Path) -> ManifestContent:
    """Read as much of a file as is intact. A missing or unreadable file counts as damaged. Blocks."""
    try:
        data = path.read_bytes()
    except OSError:
        data = b""
    magic, end, checksum = _HEADER.unpack_from(data.ljust(_HEADER.size))
    if magic != _MAGIC or crc32c(end) != checksum or len(data) <= _HEADER.size:
        return ManifestContent(is_damaged=True)
    content = ManifestContent(journal=JournalEnd(*_JOURNAL_END.unpack(end)))
    position = _HEADER.size
    while position < len(data) and not content.is_damaged:
        start = position + _FRAME.size
        length, checksum = _FRAME.unpack(data[position:start].ljust(_FRAME.size, b"\0"))
        body = data[start : start + length]
        if _REVISION.size <= len(body) == length and crc32c(body) == checksum:
            content.is_damaged = not _apply_frame(content, body)
            position = start + length
            continue
        # The first frame is written atomically. Of a later one, a power failure can leave any part.
        is_last = start + length >= len(data) or not length
        content.is_torn = is_last and position > _HEADER.size and not _ends_with_frame(data, start)
        content.is_damaged = not content.is_torn
        break
    return content


def _ends_with_frame(data: bytes, first: int) -> bool:
    """Whether an intact frame begins at or after the byte `first`, and ends the file."""
    for start in range(first + _FRAME.size, len(data) - _REVISION.size + 1):
        length, checksum = _FRAME.unpack_from(data, start - _FRAME.size)
        if start + length == len(data) and crc32c(data[start:]) == checksum:
            return True
    return False


def _apply_frame(content: ManifestContent, body: bytes) -> bool:
    """Apply the entries of a frame. Returns False if it is malformed despite its checksum."""
    (content.revision,), position = _REVISION.unpack_from(body), _REVISION.size
    entries = content.entries
    key: LogKey | None = None
    try:
        while position < len(body):
            kind, stream_id, partition, committed, synced, timestamp = _ENTRY.unpack_from(body, position)
            position = position + _ENTRY.size
            if kind == _REMOVED and stream_id == _NO_STREAM and key is not None:
                content.copied[key] = committed
                continue
            key = (uuid.UUID(bytes=stream_id), partition)
            content.copied.pop(key, None)
            if kind == _REMOVED:
                entries.pop(key, None)
            elif kind == _WRITE_AHEAD:
                content.write_ahead_id = stream_id if any(stream_id) else b""
            elif kind == _PROGRESS:
                entries[key] = ManifestEntry(committed, synced, timestamp, *entries[key][3:])
            elif kind == _COMPLETE:
                start, trusted, epochs, ranges = _DETAILS.unpack_from(body, position)
                first = position + _DETAILS.size
                position = first + (epochs + ranges) * _PAIR.size
                pairs = tuple(_PAIR.iter_unpack(body[first:position]))
                details = start, trusted, pairs[:epochs], pairs[epochs:]
                entries[key] = ManifestEntry(committed, synced, timestamp, *details)
            else:
                return False
    except (struct.error, KeyError):
        return False
    return position == len(body)
