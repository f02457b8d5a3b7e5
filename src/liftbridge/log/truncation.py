"""Truncates a log at an offset. After any crash, the log has its old end or the new one.

First, the data that stays is synced, and the manifest stops promising the rest. Then the files after the cut
are deleted, the newest first. A new active segment is created at the cut. Its file name, the base offset,
tells recovery that all lower offsets existed. Finally, the file with the cut is truncated. If recovery finds
the new segment empty and the previous file too long, it completes the truncation.

Invariants:

- At any time, there is a segment file whose name (its base offset) preserves the log's position. A crash
  thus cannot reset the log and reuse offsets. For this reason, a file with the same name as the new segment
  is replaced rather than deleted.
- An index file is deleted before the data that it describes. Otherwise recovery would report the data as
  lost.
- The log continues in a new segment. So deleted records cannot reappear after new ones, and no encryption
  nonce is used twice.

Tests: tests/core/test_epochs.py.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path

from liftbridge._log import SEGMENT_HEADER_BYTES, CorruptBatchError, LogSegment, truncation_boundary
from liftbridge.log.compaction_state import truncate_state
from liftbridge.log.erasure import forget_erased_keys
from liftbridge.log.files import index_path, remove_derived, segment_path, sync_data
from liftbridge.log.holes import LogHoles
from liftbridge.log.keys import LogKeyIndex
from liftbridge.log.maintenance import MaintenanceLock, RemovedSegments
from liftbridge.log.recovery import MISSING
from liftbridge.log.saved_producers import truncate_producers
from liftbridge.log.segments import (
    PreviousBatchInfo,
    SealedSegment,
    key_slots,
    open_segment,
    pieces,
    rescan_active,
    scan_to,
    truncate_segment,
    truncation_point,
    write_segment,
)
from liftbridge.log.set_aside import SetAsideCopies, set_aside
from liftbridge.log.state import LogState
from liftbridge.log.writer import LogWriter
from liftbridge.util.durable_files import sync_directory

# A larger copy would use up the reserve, which deleting a stream needs.
_MAX_RESERVED_BYTES = 1 << 20


@dataclass(frozen=True)
class LogTruncationOperation:
    """A truncation of a log. `unsynced` has the sealed segments that wait for a sync, and their files."""

    log: LogState
    unsynced: Sequence[tuple[SealedSegment, LogSegment]]

    def run(self, offset: int) -> tuple[list[SealedSegment], LogSegment]:
        """Remove everything from an offset on. If it is inside a batch, remove the whole batch. Blocks.

        Returns the remaining sealed segments and the new active one, all of them on disk. Raises
        CorruptBatchError or OSError. After an OSError, only recovery can restore a consistent state.
        """
        log = self.log
        active = self.log.segments.active
        files = [*log.segments.sealed, SealedSegment.of(active, log.codecs)]
        holder = next(candidate for candidate in reversed(files) if candidate.base_offset <= offset)
        log.shared.with_reserve(partial(truncate_state, log.directory, holder.base_offset))
        index_path(active.path).unlink(missing_ok=True)
        count, position, start, lost = self._find_cut(files, offset)
        truncate_producers(log, start)
        self._sync(files[:count])
        log.promise.withdraw_from(start)
        log.promise.store()  # even if the entry is unchanged, because an earlier attempt may have lowered it
        for file in reversed(files[count:]):
            self._drop(file, keep_file=file.base_offset == start)
        files = files[:count]
        log.shared.with_reserve(
            partial(write_segment, log.directory, log.header(start, time.time_ns()), log.codecs)
        )
        path = segment_path(log.directory, start)
        if files:
            before = files[-2].behind if len(files) > 1 else PreviousBatchInfo()
            files[-1] = self._cut(files[-1], before, position, start, lost=lost)
        fresh, _ = open_segment(
            path, os.O_RDWR, log.codecs, files[-1].behind if files else PreviousBatchInfo()
        )
        return files, fresh

    def set_aside(self, offset: int) -> Path | None:
        """Keep what `run` would remove in a directory of its own, and return that. Blocks.

        The log must be synced. Returns None if that is no message. Raises CorruptBatchError or OSError, and
        leaves the log unchanged.
        """
        log = self.log
        active = self.log.segments.active
        files = [*log.segments.sealed, SealedSegment.of(active, log.codecs)]
        count, position, start, _ = self._find_cut(files, offset)
        removed = [file.path for file in files[count:] if file.summary.count]
        cut = files[count - 1] if count and start < files[count - 1].next_offset else None
        if not removed and not (cut and cut.summary.count):
            return None
        if cut is None:
            return log.shared.with_reserve(partial(set_aside, log.directory, start, removed))
        old = active if cut.path == active.path else cut.open()
        header = log.header(start, cut.created, old.end_offset).encode(key_slots(old))
        end = min(old.end, old.size)

        def keep() -> Path:
            return set_aside(log.directory, start, removed, chain([header], pieces(old, position, end)))

        return log.shared.with_reserve(keep) if end - position <= _MAX_RESERVED_BYTES else keep()

    def _find_cut(self, files: list[SealedSegment], offset: int) -> tuple[int, int, int, bool]:
        """Locate the truncation point for `offset`.

        Returns how many files remain, the position at which to truncate the last one, the new next offset,
        and whether the offsets just before it are lost.
        """
        start = offset
        active = self.log.segments.active
        for count in range(len(files), 0, -1):
            last = files[count - 1]
            if last.base_offset >= start and count > 1:
                continue
            is_active = last.base_offset == active.base_offset
            try:
                position, start, lost = truncation_point(active if is_active else last.open(), start)
            except CorruptBatchError:  # only a scan finds the batches around the damage
                scanned = rescan_active(active) if is_active else last.open(believe_index=False)
                position, start, lost = truncation_point(scanned, start)
            if start > last.base_offset:
                return count, position, start, lost
        return 0, 0, start, False

    def _sync(self, staying: list[SealedSegment]) -> None:
        for path, segment in self.unsynced:
            if path in staying:
                segment.trim()
                sync_data(segment.fileno())
                self.log.try_write_index(segment)
        if len(staying) > len(self.log.segments.sealed):
            sync_data(self.log.segments.active.fileno())

    def _drop(self, sealed: SealedSegment, *, keep_file: bool) -> None:
        self.log.shared.open_segments.forget(sealed)
        index_path(sealed.path).unlink(missing_ok=True)
        sync_directory(self.log.directory)
        if not keep_file:
            sealed.path.unlink(missing_ok=True)
            sync_directory(self.log.directory)
        remove_derived(sealed.path)

    def _cut(
        self, sealed: SealedSegment, before: PreviousBatchInfo, position: int, next_offset: int, *, lost: bool
    ) -> SealedSegment:
        """Truncate a segment at byte `position`, so that it ends at the offset `next_offset`.

        `before` is the last batch of the previous segment.
        """
        self.log.shared.open_segments.forget(sealed)
        index_path(sealed.path).unlink(missing_ok=True)
        sync_directory(self.log.directory)
        truncate_segment(sealed.path, position, next_offset, lost=lost)
        remove_derived(sealed.path)
        segment, _ = open_segment(sealed.path, os.O_RDWR, self.log.codecs, before)
        scan_to(segment, segment.size, next_offset, MISSING)
        if not segment.holes:
            self.log.try_write_index(segment)
        return SealedSegment.of(segment, self.log.codecs)


def begin_anew(log: LogState, offset: int) -> LogSegment:
    """Reset an empty log so that its next offset is `offset`. Blocks.

    The manifest gets the new start after the old files are deleted, and before the new one is created. After
    a crash, recovery then finds an empty log. In any other order, it would report the offsets between the two
    starts as lost. Returns the new active segment, which is on disk. Raises OSError, after which only
    recovery can restore a consistent state.
    """
    directory = log.directory
    old = [*(segment.path for segment in log.segments.sealed), log.segments.active.path]
    truncate_state(directory, 0)
    truncate_producers(log, 0)
    log.shifted_start = 0
    for path in old:
        index_path(path).unlink(missing_ok=True)
    sync_directory(directory)
    for path in old:
        path.unlink()
        remove_derived(path)
    sync_directory(directory)
    log.promise.reset_to(offset)
    log.promise.store()
    path = write_segment(directory, log.header(offset, time.time_ns()), log.codecs)
    fresh, _ = open_segment(path, os.O_RDWR, log.codecs, PreviousBatchInfo())
    return fresh


class LogTruncator:
    """Removes the end of a log, or all of it, and keeps the log's other parts in step."""

    __slots__ = ("_copies", "_holes", "_key_index", "_lock", "_removed", "_state", "_writer")

    def __init__(
        self,
        state: LogState,
        writer: LogWriter,
        holes: LogHoles,
        lock: MaintenanceLock,
        removed: RemovedSegments,
        key_index: LogKeyIndex,
        copies: SetAsideCopies,
    ) -> None:
        self._state = state
        self._writer = writer
        self._holes = holes
        self._lock = lock
        self._removed = removed
        self._key_index = key_index
        self._copies = copies

    def set_aside(self, offset: int) -> Path | None:
        """Keep a copy of what `truncate` would remove, and return its directory, or None if that is nothing.

        Raises the errors of `truncate`, but the log stays usable unless its sync has failed.
        """
        state = self._state
        self._writer.sync()  # whole segments are linked, not copied
        with self._lock, self._writer.sync_lock, state.lock:
            state.check_usable()
            if offset >= self._writer.open_active().next_offset:
                return None
            kept = LogTruncationOperation(state, ()).set_aside(max(offset, state.segments.start))
            if kept is not None:
                self._copies.add(kept)
            return kept

    def truncate(self, offset: int) -> int:
        """Remove everything from `offset` on, and return the new next offset.

        The result is lower than `offset` if that falls inside a batch, because batches are replicated as a
        whole. What remains is on disk, and the log continues in a new segment, so removed records cannot
        reappear. The caller must not truncate below the high watermark. Raises OSError, CorruptBatchError,
        LogFailedError, LogClosedError.
        """
        with self._lock:
            try:
                return self._truncate(offset)
            finally:
                if self._state.keys is not None and self._state.keys.complete_from and not self._state.failed:
                    self._key_index.update(everything=True)

    def _ends_at_or_before(self, offset: int) -> bool:
        """Return whether a truncation would remove nothing. The caller holds the state's lock."""
        self._state.check_usable()
        active = self._writer.open_active()
        return offset > active.next_offset or (
            offset == active.next_offset
            and active.end > SEGMENT_HEADER_BYTES
            and truncation_boundary(active, offset)[0] == active.end
            and all(start < offset for _, start in self._state.promise.hidden_epochs)
        )

    @contextmanager
    def _replacing_end(self) -> Iterator[None]:
        """Hold `sync_lock` and the state's lock, while the write-ahead log has no entry of this log."""
        state = self._state
        write_ahead = state.shared.write_ahead
        key = state.stream_id, state.partition
        while True:
            if write_ahead is not None:
                write_ahead.forget(key)
            with self._writer.sync_lock, state.lock:
                state.check_usable()
                if write_ahead is None or not write_ahead.has_entries(key):
                    yield
                    return

    def _truncate(self, offset: int) -> int:
        state = self._state
        writer = self._writer
        keys = self._key_index.indexer
        offset = max(offset, state.segments.start)
        with state.lock:
            if self._ends_at_or_before(offset):
                return state.segments.active.next_offset
        with self._replacing_end():
            writer.open_active()
            if state.erased_keys.last >= offset:
                forget_erased_keys(state.directory)
            if keys is not None:
                keys.undo(offset)
            try:
                sealed, fresh = LogTruncationOperation(state, writer.unsynced).run(offset)
            except CorruptBatchError:
                if keys is not None:
                    keys.forget()
                raise
            except OSError as error:
                # Some files may be gone and others not. Only recovery can decide what that means.
                state.failed = error
                state.promise.is_frozen = True
                raise
            writer.replace_segments(tuple(sealed), fresh)
            self._holes.truncated(fresh.next_offset)
            state.compacted_end = min(state.compacted_end, fresh.next_offset)
            state.replacements += 1
            return fresh.next_offset

    def begin_at(self, offset: int) -> None:
        """Remove all records, and make `offset` the offset of the next record.

        After a crash, the log is unchanged, truncated, or empty at its old start or at `offset`. Raises
        OSError, LogFailedError, LogClosedError.
        """
        state = self._state
        writer = self._writer
        with self._lock:
            self._removed.delete()  # what a failed retention has left would become part of the new log
        self.truncate(state.segments.start)
        with self._lock, self._replacing_end():
            try:
                fresh = begin_anew(state, offset)
            except OSError as error:
                state.failed = error
                state.promise.is_frozen = True
                raise
            state.deduplication.record_removed(offset, fresh.created)
            writer.replace_segments((), fresh)
            state.replacements += 1
