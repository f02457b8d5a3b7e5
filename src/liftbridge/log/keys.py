"""Maintains the index of a keyed log, which finds the records of a key without a search.

The index has three parts:

- The key table (`native/log/keys.h`), in memory, has the offset of each key's newest record. Every append
  updates it, on the leader and on the followers.
- Each record has a link to the previous record of its key, which the leader takes from the table when it
  appends. `search.py` follows these links, and searches where one is missing or leads to a removed record.
- `<base offset>.keys` has the key table of one sealed segment, as blocks (`derived_blocks.py`) with the magic
  "LBKEYS01", or "LBKEYS02" with expiry times. Opening a log merges these files and scans only the active
  segment.

Invariants:

- The table depends only on the records in the log. A file that is missing, damaged or stale is rebuilt from
  its segment, and is deleted with it.
- The table never guesses. If damage may hide a key's newest record, that key is unknown until the damage is
  repaired or the key gets a new record.

Tests: tests/log/test_log_keys.py.
"""

from __future__ import annotations

import struct
from contextlib import suppress

from liftbridge._log import ATTRIBUTE_EXPIRY, CorruptBatchError, KeyTable, LogSegment
from liftbridge.log.derived_blocks import DerivedBlock
from liftbridge.log.files import keys_path, replace_log_file
from liftbridge.log.maintenance import MaintenanceLock
from liftbridge.log.segments import SealedSegment
from liftbridge.log.state import LogState
from liftbridge.log.writer import LogWriter
from liftbridge.util.quantities import INT64_MAX

_MAGIC = b"LBKEYS01"
_EXPIRING_MAGIC = b"LBKEYS02"
_IDENTITY = struct.Struct("<16sIqqqQQqI")
_BLOCK_BYTES = 16 << 20


class KeyIndexer:
    """Keeps the key table of a log (`LogState.keys`) in step with changes other than appends.

    Unless they say otherwise, the methods block, and need the `MaintenanceLock`.
    """

    __slots__ = ("_losses", "_merged", "_start", "_state", "_writer", "table")

    def __init__(self, state: LogState, writer: LogWriter) -> None:
        self._state = state
        self._writer = writer
        self.table = state.keys = KeyTable(state.stream_id.bytes)
        self._merged: tuple[SealedSegment, ...] | None = None  # the segments at the last refresh
        self._start = self._losses = 0

    def configure(self) -> None:
        """Track the expiry of keys if the log's options call for that. Does not block."""
        if self.table.tracks_expiry != (needs_expiry := self._state.options.deletes_expired_keys):
            self.table.tracks_expiry = self.table.lacks_expiries = needs_expiry

    def is_outdated(self) -> bool:
        """Return whether `refresh` has something to do, such as reporting damage again. Does not block."""
        table = self.table
        return (
            not table.is_complete
            or table.lacks_expiries
            or self._merged != self._state.segments.sealed
            or self._losses != table.losses
        )

    def refresh(self, *, everything: bool = False) -> list[int]:
        """Update the table after segments were sealed, replaced or removed, and write the missing files.

        `everything` merges all segments again, which finds the older records of keys that have lost their
        newest one. Returns offsets that are damaged, if they keep the table from being complete.
        """
        if not (everything or self.is_outdated()):
            return []
        state = self._state
        table = self.table
        with state.lock:
            state.check_usable()
            segments = state.segments
            losses = table.losses
            is_complete = table.complete_from == 0
            may_expire = bool((state.attributes | segments.active.attributes) & ATTRIBUTE_EXPIRY)
            lacks_expiries = table.lacks_expiries and may_expire
            active = None if is_complete and not lacks_expiries else self._writer.open_active()
            table.lacks_expiries = False
        if self._start < segments.start:
            table.remove(0, segments.start)
        known = set(self._merged or ())
        damaged = []
        complete_from = 0
        for sealed in reversed(segments.sealed):  # a removed record gives way before an older one is merged
            if sealed in known and is_complete and not (everything or lacks_expiries):
                continue
            is_replacement = sealed.sparse and self._merged is not None and sealed not in known
            try:
                self._merge(sealed, sealed.next_offset if is_replacement else 0)
            except (CorruptBatchError, OSError):
                damaged.append(sealed.base_offset)
                complete_from = max(complete_from, sealed.next_offset)
        if active is not None:
            try:
                table.add(active)
            except (CorruptBatchError, OSError):
                damaged.append(active.base_offset)
                complete_from = active.next_offset
            with state.lock:
                if table.losses == losses:
                    table.complete_from = complete_from
        self._merged = segments.sealed
        self._start = segments.start
        self._losses = losses
        return [] if active is None else damaged

    def undo(self, offset: int) -> None:
        """Prepare for a truncation at `offset`, after which the caller calls `refresh` if the table is not
        complete. The caller also holds the state lock."""
        segments = self._state.segments
        self._start = 0  # the links may lead to records that retention has removed
        if offset > segments.start:
            with suppress(CorruptBatchError, OSError):
                for sealed in segments.sealed:
                    if sealed.next_offset > offset:
                        self.table.undo(sealed.open(), offset)
                self.table.undo(segments.active, offset)
                return
        self.forget()

    def forget(self) -> None:
        """Empty the table, so that the next refresh builds it again. The caller also holds the state lock."""
        self.table.complete_from = INT64_MAX
        self.table.remove(0, INT64_MAX)
        self._merged = None

    def _merge(self, sealed: SealedSegment, replaced_until: int) -> None:
        """Merge the keys of a segment, in place of the table's entries from its start to `replaced_until`."""
        segment = self._state.shared.open_segments.get(sealed)
        with suppress(OSError, ValueError):
            self.table.merge(self._load(segment), sealed.base_offset, replaced_until)
            return
        own = KeyTable(self._state.stream_id.bytes)
        own.tracks_expiry = bool(segment.attributes & ATTRIBUTE_EXPIRY)
        own.add(segment)
        content = own.dump()
        self.table.merge(content, sealed.base_offset, replaced_until)
        blocks = (
            self._block(segment, number).encode(content[at : at + _BLOCK_BYTES])
            for number, at in enumerate(range(0, len(content), _BLOCK_BYTES))
        )
        self._state.check_usable()
        with suppress(OSError):  # the disk may be full
            replace_log_file(keys_path(sealed.path), blocks)

    def _load(self, segment: LogSegment) -> bytes:
        """Return the content of a segment's file. Raises OSError and ValueError."""
        with keys_path(segment.path).open("rb") as file:
            pieces = list[bytes]()
            position = 0
            size = file.seek(0, 2)
            while position < size:
                block = self._block(segment, len(pieces))
                piece, position = block.read(file.fileno(), position, 2 * _BLOCK_BYTES)
                pieces.append(piece)
        return b"".join(pieces)

    def _block(self, segment: LogSegment, number: int) -> DerivedBlock:
        log = self._state.stream_id.bytes, self._state.partition
        extent = segment.base_offset, segment.next_offset, segment.created, segment.end, segment.count
        place = {"base_offset": segment.base_offset, "max_timestamp": segment.next_offset, "count": number}
        place |= {"base_timestamp": segment.created, "epoch": segment.end, "last_delta": 1}
        magic = _EXPIRING_MAGIC if segment.attributes & ATTRIBUTE_EXPIRY else _MAGIC
        return DerivedBlock(magic, segment, _IDENTITY.pack(*log, *extent, segment.last_crc, number), place)


class LogKeyIndex:
    """The index of a log's keys. `indexer` is None while the log is not keyed."""

    __slots__ = ("_lock", "_state", "_writer", "indexer")

    def __init__(self, state: LogState, writer: LogWriter, lock: MaintenanceLock) -> None:
        self._state = state
        self._writer = writer
        self._lock = lock
        self.indexer: KeyIndexer | None = None
        self.configure()

    def configure(self) -> None:
        """Create an empty key table if the log has become keyed, or drop it if not. Does not block."""
        if not self._state.options.keyed:
            self.indexer = self._state.keys = None
        else:
            self.indexer = self.indexer or KeyIndexer(self._state, self._writer)
            self.indexer.configure()

    def is_outdated(self) -> bool:
        """Return whether `refresh` has work to do. Does not block."""
        return self.indexer is not None and self.indexer.is_outdated()

    def refresh(self) -> list[int]:
        """Bring the index of a keyed log up to date. See `KeyIndexer.refresh`. Raises OSError, LogError."""
        with self._lock:
            return self.update()

    def update(self, *, everything: bool = False) -> list[int]:
        """Do the work of `refresh` for a job that holds the lock."""
        indexer = self.indexer
        return [] if indexer is None else indexer.refresh(everything=everything)
