"""The commit log of one partition.

A log is a directory of segments. `Log` holds the components that work on them:

- `writer` appends messages and syncs them (`writer.py`).
- `reader` reads messages and batches (`reader.py`).
- `retention`, `truncation`, `compaction`, `erasure`, `repair`, `key_index` and `copies` change what it
  already contains, one at a time (`maintenance.py`).

The manifest says what the log must contain (`promise.py`), and what its files lack are holes (`holes.py`).

Each component documents which threads may call it. The attributes of `Log` can be read in any thread.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from liftbridge._log import (
    ATTRIBUTE_EXPIRY,
    SEGMENT_HEADER_BYTES,
    DeduplicationState,
    ErasedKeys,
    KeyTable,
    LogBase,
)
from liftbridge.core.epochs import Epochs
from liftbridge.core.offset_ranges import OffsetRanges
from liftbridge.log.compaction import LogCompactor
from liftbridge.log.compaction_state import STATE_NAME, read_state
from liftbridge.log.deduplication import ids_of, load_deduplication, load_with_producers
from liftbridge.log.encryption_keys import MasterKeyring
from liftbridge.log.erasure import LogEraser
from liftbridge.log.holes import LogHoles
from liftbridge.log.keys import LogKeyIndex
from liftbridge.log.maintenance import MaintenanceLock, RemovedSegments
from liftbridge.log.manifest import ManifestEntry
from liftbridge.log.migration import OLD_NOTES
from liftbridge.log.old_segments import reject_old_segments, reject_truncated_records
from liftbridge.log.options import LogOptions
from liftbridge.log.promise import LogPromise
from liftbridge.log.range_repair import ReplicaBatchRange
from liftbridge.log.reader import LogReader
from liftbridge.log.recovery import DamagedLogRange, RecoveredLog, begin_encryption, recover
from liftbridge.log.removal_forecast import RemovalForecast
from liftbridge.log.repair import LogRepairer
from liftbridge.log.resources import SharedLogResources
from liftbridge.log.retention import LogRetention
from liftbridge.log.saved_producers import decode_producers, encode_producers, read_producers
from liftbridge.log.segment_codecs import SegmentCodecFactory
from liftbridge.log.set_aside import SetAsideCopies, is_set_aside
from liftbridge.log.state import LogState, SegmentSnapshot
from liftbridge.log.truncation import LogTruncator
from liftbridge.log.writer import LogWriter


class Log(LogBase):
    """The commit log of one partition, created by `Log.open`.

    `scanned_bytes` is how much recovery had to scan, and `truncated_bytes` how much of an incomplete last
    write it removed.
    """

    __slots__ = (
        "__weakref__",
        "_has_closed",
        "_holes",
        "_maintenance",
        "_removed",
        "copies",
        "key_index",
        "reader",
        "retention",
        "scanned_bytes",
        "truncated_bytes",
    )

    _state: LogState
    writer: LogWriter

    def __init__(self, state: LogState, recovered: RecoveredLog) -> None:
        super().__init__(state, LogWriter(state))
        self.scanned_bytes = recovered.scanned_bytes
        self.truncated_bytes = recovered.truncated_bytes
        self._has_closed = False  # unlike `state.closed`, set after the last write of `close`
        writer = self.writer
        holes = self._holes = LogHoles(state, recovered)
        reader = self.reader = LogReader(state, writer)
        lock = self._maintenance = MaintenanceLock(state)
        removed = self._removed = RemovedSegments(state, writer)
        self.key_index = LogKeyIndex(state, writer, lock)
        self.copies = SetAsideCopies(state, lock, tuple(filter(is_set_aside, recovered.names)))
        self.retention = LogRetention(state, writer, reader, holes, lock, removed)

    # These five components have no state. They are created for each use, so that idle logs need less memory.

    @property
    def truncation(self) -> LogTruncator:
        return LogTruncator(
            self._state,
            self.writer,
            self._holes,
            self._maintenance,
            self._removed,
            self.key_index,
            self.copies,
        )

    @property
    def compaction(self) -> LogCompactor:
        return LogCompactor(self._state, self.writer, self.reader, self._maintenance)

    @property
    def forecast(self) -> RemovalForecast:
        return RemovalForecast(self._state, self.reader)

    @property
    def erasure(self) -> LogEraser:
        state, writer, reader = self._state, self.writer, self.reader
        return LogEraser(
            state,
            writer,
            reader,
            self._maintenance,
            self._removed,
            self.key_index,
            self.copies,
            self.compaction,
        )

    @property
    def repair(self) -> LogRepairer:
        return LogRepairer(
            self._state, self.writer, self.reader, self._holes, self._maintenance, self.key_index, self.copies
        )

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        stream_id: uuid.UUID,
        partition: int,
        options: LogOptions,
        keyring: MasterKeyring | None = None,
        replicated: bool = False,
        create: bool = True,
        power_lost: bool = False,
        shared: SharedLogResources | None = None,
    ) -> Log:
        """Open the log in a directory. Blocks.

        Arguments:
            keyring: the master keys for encrypted segments.
            replicated: whether other replicas may have messages that this log lacks.
            create: create the log if it has no segments, instead of raising LogMissingError.
            power_lost: the machine may have lost power since the log was last open, losing unsynced data.

        Everything found is on disk when this returns. Raises LogDamagedError, LogIdentityMismatchError,
        MissingKeyError, LogError, OSError.
        """
        codecs = SegmentCodecFactory(stream_id, partition, options, keyring)
        shared = shared or SharedLogResources()
        if shared.write_ahead is not None:
            shared.write_ahead.forget((stream_id, partition))
        recover_files = partial(
            recover,
            directory,
            stream_id,
            partition,
            codecs,
            shared.manifest,
            replicated=replicated,
            create=create,
            power_lost=power_lost,
            with_reserve=shared.with_reserve,
        )
        recovered = recover_files()
        if rejected := reject_truncated_records(recovered, codecs):
            recovered = recover_files(promised=recovered.promised, power_lost=False)
        if STATE_NAME in recovered.names and (
            uncompacted := reject_old_segments(directory, recovered.sealed)
        ):
            recovered = recover_files(promised=recovered.promised, power_lost=False)
            rejected += uncompacted
        recovered.damage += rejected
        if options.encryption:
            begin_encryption(recovered, stream_id, partition, codecs)
        segments = SegmentSnapshot(tuple(recovered.sealed), recovered.active)
        old_notes_in = None if OLD_NOTES.keys().isdisjoint(recovered.names) else directory
        promise = LogPromise(shared.manifest, (stream_id, partition), recovered.promised, old_notes_in)
        state = LogState(directory, stream_id, partition, options, codecs, segments, shared, promise)
        state.shared.clock.check()  # recovery may have created a segment
        recovered.damage = sorted(
            [*recovered.damage, *load_deduplication(state)], key=lambda damaged: damaged.first_offset
        )
        if STATE_NAME in recovered.names:
            state.compacted_end = read_state(directory).compacted_end
        log = cls(state, recovered)
        log.record_commit(recovered.promised.committed, trusted=recovered.promised.trusted)
        log.key_index.refresh()
        return log

    def close(self) -> None:
        """Sync everything and close the log. Blocks. Raises LogFailedError. A second call has no effect."""
        state = self._state
        try:
            self.repair.restore_unlinked()
            if state.failed is None:
                with state.lock, suppress(OSError):  # saves recovery from reading preallocated zeros
                    state.segments.active.trim()
                self.writer.sync()
        finally:
            with self.reader.opening, self.writer.sync_lock, state.lock:
                if not state.closed:
                    state.closed = True
                    try:
                        self.writer.close()
                    finally:
                        self._has_closed = True
                    for sealed in state.segments.sealed:
                        state.shared.open_segments.forget(sealed)

    def __repr__(self) -> str:
        return f"<Log {self.directory} offsets {self.start_offset} to {self.next_offset}>"

    def configure(self, options: LogOptions) -> None:
        """Change the options. Compression applies to new segments only, and `encryption` must not change."""
        state = self._state
        assert options.encryption == state.options.encryption, f"{self.directory}: encryption cannot change"
        state.options = options
        state.codecs.configure(options)
        state.deduplication.configure(options.dedup_window_ns, options.dedup_max_bytes)
        self.key_index.configure()

    def export_producers(self) -> bytes:
        """Return the saved producer table for a follower, or b"" if there is none. Blocks."""
        saved = read_producers(self._state)
        is_usable = saved is not None and saved.describes(self._state.segments)
        return encode_producers(self._state, saved) if saved and is_usable else b""

    def import_producers(self, content: bytes, removed_end: int) -> DeduplicationState | None:
        """Return the argument for `take_producers`, if the leader's table covers the offsets below
        `removed_end`. Nothing may be appended meanwhile. Blocks. Raises OSError, LogError."""
        state = self._state
        saved = decode_producers(state, content)
        if saved is None or saved.end < removed_end:
            return None
        with self._maintenance.preempting_compaction():
            with state.lock:
                state.check_usable()
                self.writer.open_active()
            return load_with_producers(state, saved)

    def record_commit(self, committed: int, *, trusted: bool) -> bool:
        """Promise in the manifest that the log has all offsets below `committed`. Does not block.

        Returns whether the call is worth repeating, because the log is busy or still syncs its offsets.
        """
        state = self._state
        if not state.lock.acquire(blocking=self._has_closed):
            return True
        try:
            if state.promise.is_frozen:
                return False
            before = state.promise.entry
            committed = min(committed, self.next_offset)
            entry = self._holes.promise(before, committed, self.synced_offset, trusted=trusted)
            state.promise.update(entry)
            return entry.synced < entry.committed and entry != before
        finally:
            state.lock.release()

    def hide(
        self, offsets: tuple[int, ...], purged: int = 0, keys: bytes | Collection[tuple[int, ...]] = ()
    ) -> None:
        """Set the offsets (ascending) that reads skip, and add erased keys. The files do not change.

        The key table ignores these records too, and those below `purged`.
        """
        state = self._state
        state.erased = offsets
        if keys:
            state.erased_keys = state.erased_keys.union(ErasedKeys(keys))
        if state.keys is not None:
            state.keys.hide(purged, offsets, state.erased_keys)

    @property
    def compacted_end(self) -> int:
        """No record at or above this offset has made compaction remove an older one from this log."""
        return min(self._state.compacted_end, self.next_offset)

    def ids_of(self, copied: Iterable[ReplicaBatchRange]) -> DeduplicationState:
        """Return the message ids of repaired batches, for `known.merge_ids`. Any thread may call this."""
        return ids_of(self._state, copied)

    @property
    def replacements(self) -> int:
        """A counter of truncations and repairs, either of which may bring erased records back."""
        return self._state.replacements

    @property
    def directory(self) -> Path:
        return self._state.directory

    @property
    def options(self) -> LogOptions:
        return self._state.options

    @property
    def failed(self) -> Exception | None:
        """The error that stopped the log from accepting changes, or None."""
        return self._state.failed

    @property
    def damage(self) -> tuple[DamagedLogRange, ...]:
        """The damage that opening the log found and that is still in it."""
        return self._holes.damage

    @property
    def holes(self) -> OffsetRanges:
        """The offsets that are lost to that damage."""
        return self._holes.ranges

    @property
    def unrecorded_holes(self) -> OffsetRanges:
        """The part of `holes` whose leader epochs are unknown."""
        return self._holes.unrecorded

    @property
    def doubtful_end(self) -> int:
        """The end of a first hole that retention may explain, because the start is unknown; 0 for none."""
        return self._holes.doubtful_end

    @property
    def promised(self) -> ManifestEntry:
        """What the log must contain, according to the manifest."""
        return self._state.promise.entry

    @property
    def deduplication(self) -> DeduplicationState:
        """The ids and sequence numbers of recent messages, which a leader uses to detect duplicates."""
        return self._state.deduplication

    @property
    def keys(self) -> KeyTable | None:
        """The offset of each key's newest record, or None unless the log is keyed."""
        return self._state.keys

    @property
    def segments(self) -> SegmentSnapshot:
        return self._state.segments

    @property
    def last_timestamp(self) -> int:
        """The largest timestamp of all records ever appended (ns since the epoch), 0 for none."""
        return self._state.segments.active.last_timestamp

    @property
    def epochs(self) -> Epochs:
        """The leader epochs and the first offset that can belong to each, the oldest first."""
        return self._holes.epochs

    @property
    def epoch_ends(self) -> Epochs:
        """The leader epochs and the offset up to which each is known to reach, the oldest first."""
        return self._holes.epoch_ends

    @property
    def may_expire(self) -> bool:
        """Whether the log has or had records that expire. If so, repeating a read may give another result."""
        return bool((self._state.attributes | self._state.segments.active.attributes) & ATTRIBUTE_EXPIRY)

    @property
    def size_bytes(self) -> int:
        """Bytes of batches in the log."""
        segments = self._state.segments
        return sum(segment.size for segment in segments.sealed) + segments.active.end - SEGMENT_HEADER_BYTES
