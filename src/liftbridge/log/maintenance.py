"""Modifies the existing content of a log: retention, truncation, compaction, erasure and repair.

Retention removes the oldest segments, up to the offset that `retention.py` computes. The manifest gets the
new start or end of the log before any file is deleted (`promise.py`).

Threads: all methods that change something block, and belong in worker threads. Appends and reads continue
meanwhile. Only one of these methods runs at a time.

Locks are taken in this order: that of `LogMaintenance`, `LogReader.opening`, that of `WriteAheadLog`,
`LogWriter.sync_lock`, and `LogState.lock`.

Tests: tests/log/test_log_retention.py, tests/core/test_epochs.py.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from math import ceil
from pathlib import Path

from liftbridge._log import (
    CLOCK_TOLERANCE_NS,
    SEGMENT_HEADER_BYTES,
    CorruptBatchError,
    DeduplicationState,
    LogSegment,
    truncation_boundary,
)
from liftbridge.core.offset_ranges import joined, without
from liftbridge.log.compaction import NO_REMOVAL, CompactionResult, CompactionRun, DeletionRemoval
from liftbridge.log.compaction_state import read_state, truncate_state, write_state
from liftbridge.log.deduplication import load_with_producers, save_producers
from liftbridge.log.erasure import (
    ErasureResult,
    erase_keys,
    erase_records,
    forget_erased_keys,
    last_doubtful,
    unerased_keys,
)
from liftbridge.log.errors import CleaningStoppedError
from liftbridge.log.files import is_disk_full, remove_segment
from liftbridge.log.holes import LogHoles
from liftbridge.log.keys import KeyIndexer
from liftbridge.log.range_repair import ReplicaBatchRange, SegmentRepairOperation, first_bounds
from liftbridge.log.reader import LogReader
from liftbridge.log.recovery import DamagedLogRange
from liftbridge.log.retention import RetentionPlanner
from liftbridge.log.saved_producers import decode_producers, encode_producers, read_producers
from liftbridge.log.segment_shift import begin_shift, finish_shift, why_no_shift
from liftbridge.log.segment_swap import swap_steps
from liftbridge.log.segments import PreviousBatchInfo, SealedSegment, open_segment, scan_to, write_segment
from liftbridge.log.set_aside import damaged_files, delete_due, deletion_time, set_aside
from liftbridge.log.size_limits import (
    amounts,
    copy_end,
    count_excess,
    exceeds,
    is_oversized,
)
from liftbridge.log.state import LogState, SegmentSnapshot
from liftbridge.log.throttle import DiskBandwidthThrottle
from liftbridge.log.truncation import LogTruncationOperation, begin_anew
from liftbridge.log.unlinked import SegmentRestoreOperation, needs_restoring
from liftbridge.log.writer import LogWriter
from liftbridge.util.durable_files import sync_directory
from liftbridge.util.quantities import INT64_MAX


class LogMaintenance:
    """The maintenance operations of one log."""

    __slots__ = (
        "_holes",
        "_keys",
        "_lock",
        "_reader",
        "_removed",
        "_retention",
        "_set_aside",
        "_state",
        "_urgent",
        "_writer",
    )

    def __init__(
        self, state: LogState, writer: LogWriter, reader: LogReader, holes: LogHoles, kept: tuple[str, ...]
    ) -> None:
        self._state = state
        self._writer = writer
        self._reader = reader
        self._holes = holes
        self._set_aside = kept  # the directories of `set_aside.py`
        self._retention = RetentionPlanner(state, reader)
        self._removed: tuple[SealedSegment, ...] = ()  # segments whose files are not deleted yet
        self._lock = threading.Lock()
        self._urgent = 0  # number of running or waiting repairs and erasures
        self._keys: KeyIndexer | None = None
        self.configure_keys()

    # ---- the index of keys ----

    def configure_keys(self) -> None:
        """Create an empty key table if the log has become keyed, or drop it if not. Does not block."""
        if not self._state.options.keyed:
            self._keys = self._state.keys = None
        else:
            self._keys = self._keys or KeyIndexer(self._state, self._writer)
            self._keys.configure()

    def has_outdated_keys(self) -> bool:
        """Return whether `index_keys` has work to do. Does not block."""
        return self._keys is not None and self._keys.is_outdated()

    def index_keys(self) -> list[int]:
        """Bring the index of a keyed log up to date. See `KeyIndexer.refresh`. Raises OSError, LogError."""
        with self._lock:
            return self._index_keys()

    def _index_keys(self, *, everything: bool = False) -> list[int]:
        keys = self._keys
        return [] if keys is None else keys.refresh(everything=everything)

    # ---- retention ----

    def retention_due_ns(self, now_ns: int) -> int:
        """Return a time before which `retain` has nothing to do, unless the log or its options change.

        Does not block, and also works on a closed log.
        """
        active = self._state.segments.active
        max_age_ns = self._state.options.segment_max_age_ns
        if (
            self._writer.unsynced
            or self._removed
            or self.exceeds_limits()
            or active.is_old(now_ns, max_age_ns)
        ):
            return 0
        due = self._retention.first_aged_ns()
        if not (active.count and max_age_ns):
            return due
        is_from_future = active.first_timestamp > now_ns + CLOCK_TOLERANCE_NS
        return min(due, (active.created if is_from_future else active.first_timestamp) + max_age_ns)

    def exceeds_limits(self) -> bool:
        """Return whether the log exceeds its retention limits in bytes or messages. Does not block."""
        return bool(count_excess(self._state.options, self._state.segments)) or self._active_exceeds_limits()

    def _active_exceeds_limits(self) -> bool:
        options = self._state.options
        active = self._state.segments.active
        return exceeds(options, *amounts(active)) and is_oversized(options, active)

    def retain(self, now_ns: int, limit_offset: int, *, lead_ns: int = 0) -> int:
        """Remove the segments below `limit_offset` that exceed the retention limits, and return how many.

        An active segment that is too old or too large is sealed first, so that an idle log shrinks too.
        `lead_ns` is how far this machine's clock may be ahead of the one that wrote the timestamps.

        Raises LogFailedError, LogClosedError, or OSError if a file cannot be deleted; the next call retries
        the deletion.
        """

        def is_due(active: LogSegment) -> bool:
            return (
                active.is_old(now_ns, self._state.options.segment_max_age_ns) or self._active_exceeds_limits()
            )

        with self._lock:
            return self._remove(
                is_due, now_ns, lambda: min(self._retention.retained_start(now_ns, lead_ns), limit_offset)
            )

    def _remove(
        self, must_seal: Callable[[LogSegment], bool], now_ns: int, new_start: Callable[[], int]
    ) -> int:
        """Seal the active segment if `must_seal` says so, and call `_remove_before` with `new_start()`."""
        state = self._state

        def seal() -> None:
            with state.lock:
                state.check_usable()
                if must_seal(state.segments.active):
                    self._writer.roll(now_ns)

        def remove() -> int:
            self._writer.sync_sealed()
            return self._remove_before(new_start())

        count = 0
        try:
            state.shared.with_reserve(seal)
        except OSError as error:
            if not is_disk_full(error):
                raise
            count = remove()  # the older segments may make room for the new one
            seal()
        return count + remove()

    def ends_before(self, offset: int) -> bool:
        """Return whether `drop_before` may have something to do. Does not block."""
        segments = self._state.segments
        return bool(self._removed) or self._is_cut_by(
            segments.sealed[0] if segments.sealed else segments.active, offset
        )

    def _is_cut_by(self, segment: LogSegment | SealedSegment, offset: int) -> bool:
        """Return whether a segment must be removed or shortened for the log to begin at `offset`."""
        if segment.base_offset >= min(segment.next_offset, offset):
            return False
        return segment.next_offset <= offset or is_oversized(self._state.options, segment)

    def drop_before(self, offset: int) -> int:
        """Remove the segments that end at or before an offset, and return how many.

        A follower calls this to match its leader's start offset. Raises the errors of `retain`.
        """

        def is_cut(active: LogSegment) -> bool:
            return active.count > 0 and self._is_cut_by(active, offset)

        with self._lock:
            return self._remove(is_cut, time.time_ns(), lambda: offset)

    def _remove_before(self, offset: int) -> int:
        """Remove the segments that end at or before `offset`, and return how many.

        If the first remaining segment is oversized, it is shortened.
        """
        state = self._state
        if ends := [
            segment.next_offset for segment in state.segments.sealed if self._is_cut_by(segment, offset)
        ]:
            with suppress(OSError):  # a full disk must not keep retention from freeing it
                save_producers(state, ends[-1])
        with state.lock:
            state.check_usable()
            sealed = state.segments.sealed
            # The new start of the log must be on disk before the segments in front of it are deleted.
            unsynced = self._writer.unsynced
            durable = unsynced[0][0].base_offset if unsynced else state.segments.active.base_offset
            count = sum(segment.next_offset <= min(offset, durable) for segment in sealed)
            self._removed += sealed[:count]
            state.segments = SegmentSnapshot(sealed[count:], state.segments.active)
            if count:
                state.promise.advance_start(state.segments.start)
        self._delete_removed()
        first = sealed[count] if count < len(sealed) else None
        if first is not None and offset < first.next_offset <= durable and self._is_cut_by(first, offset):
            self._shorten(first, offset)
        return count

    def _shorten(self, sealed: SealedSegment, offset: int) -> None:
        """Replace an intact first segment with one that starts at the batch containing `offset`."""
        state = self._state
        old = self._state.shared.open_segments.get(sealed)
        try:
            position, start = truncation_boundary(old, offset)
        except CorruptBatchError:
            return
        if old.holes or start <= sealed.base_offset:
            return
        self._store_start(start)
        try:
            state.shared.manifest.flush()  # without the file, recovery would find two overlapping segments
            cleaned, new = copy_end(state, old, position, start)
        except OSError as error:
            if not is_disk_full(error):
                raise
            cause = why_no_shift(old, position) if state.shared.may_shift() else "an upgrade is unfinished"
            shifted = None if cause else self._shift(sealed, old, position, start)
            if shifted is None:
                cause = cause or "even that needs about 1 MiB, and the server has used up its reserve"
                raise OSError(
                    error.errno,
                    f"{error.strerror}: shortening a segment needs {ceil((old.end - position) / 2**20)} MiB "
                    f"for a copy, and cannot be done in place because {cause}",
                ) from error
            new = shifted
        else:
            self._install_copy(cleaned, new)
        if not new.holes:
            state.try_write_index(new)
        self._removed += (sealed,)
        self._delete_removed()

    def _shift(self, sealed: SealedSegment, old: LogSegment, position: int, start: int) -> LogSegment | None:
        """Shorten the first segment in place, while its readers wait. Returns None if there is no room."""
        state = self._state
        with self._reader.opening:
            state.check_usable()
            try:
                path = state.shared.with_reserve(partial(begin_shift, old, position, start))
            except OSError as error:
                if not is_disk_full(error):
                    raise
                return None
            state.shifted_start = start
            state.shared.open_segments.forget(sealed)
            try:
                state.shared.with_reserve(partial(finish_shift, path))
                new, _ = open_segment(path, os.O_RDONLY, state.codecs, PreviousBatchInfo())
                scan_to(new, new.size, sealed.next_offset)
            except OSError as error:
                state.failed = error
                state.check_usable()
            self._replace_first(new)
        return new

    def _install_copy(self, cleaned: Path, new: LogSegment) -> None:
        state = self._state
        with self._writer.sync_lock:
            state.check_usable()
            try:
                cleaned.rename(new.path)
                sync_directory(state.directory)
            except OSError as error:
                state.failed = error  # only recovery can tell which file begins the log
                state.check_usable()
            self._replace_first(new)

    def _replace_first(self, new: LogSegment) -> None:
        state = self._state
        with state.lock:
            sealed = (SealedSegment.of(new, state.codecs), *state.segments.sealed[1:])
            state.segments = SegmentSnapshot(sealed, state.segments.active)

    def _store_start(self, offset: int) -> None:
        with self._state.lock:
            self._state.promise.advance_start(offset)
        self._state.promise.store()

    def _delete_removed(self) -> None:
        """Delete the files of removed segments, the oldest first, so that a crash leaves no gap."""
        if self._removed:
            self._state.promise.store()
        with self._writer.sync_lock:
            deleted = 0
            try:
                for sealed in self._removed:
                    self._state.shared.open_segments.forget(sealed)
                    remove_segment(sealed.path)
                    deleted += 1
            finally:
                self._removed = self._removed[deleted:]

    def shorten_first_hole(self, offset: int) -> None:
        """Let a log that begins with a hole begin at `offset`, which is inside the hole or at its end.

        This is for offsets that retention or a purge has removed. Raises the errors of `retain`.
        """
        state = self._state
        with self._preempting_compaction():
            self._remove_before(offset)
            first = next(iter(state.segments.sealed), None)
            if first is None or first.base_offset >= offset:
                return
            self._store_start(offset)
            if first.size:
                return  # `fill` marks the offsets as removed, and keeps the batches after them
            path = write_segment(state.directory, state.header(offset, first.created), state.codecs)
            with state.lock:
                rest = replace(first, path=path, base_offset=offset, sparse=False)
                state.segments = SegmentSnapshot((rest, *state.segments.sealed[1:]), state.segments.active)
            self._holes.repaired(first.path, self._reader.damage_at(offset))
            self._removed += (first,)
            self._delete_removed()

    def existing_copies(self) -> list[Path]:
        """Return where messages are kept outside of the log. An operator may have deleted some."""
        directory = self._state.directory
        kept = [path for name in self._set_aside if (path := directory / name).exists()]
        return [*kept, *damaged_files(directory)]

    def copies_due_ns(self, purged: int) -> int:
        """Return when `drop_expired_copies` has something to do. Does not block."""
        removed_below = max(purged, self._state.segments.start)
        return min((deletion_time(path, removed_below) for path in self._set_aside), default=INT64_MAX)

    def drop_expired_copies(self, now_ns: int, purged: int) -> None:
        """Delete the messages that were set aside, if their time is up. Raises OSError."""
        with self._lock:
            self._drop_copies(now_ns, purged)

    def _drop_copies(self, now_ns: int, removed_below: int) -> None:
        state = self._state
        self._set_aside = delete_due(state.directory, now_ns, max(removed_below, state.segments.start))

    # ---- truncation ----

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
                self._set_aside += (kept.name,)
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
                    self._index_keys(everything=True)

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
        keys = self._keys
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
            self._delete_removed()  # what a failed retention has left would become part of the new log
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

    # ---- producers of removed messages ----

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
        with self._preempting_compaction():
            with state.lock:
                state.check_usable()
                self._writer.open_active()
            return load_with_producers(state, saved)

    # ---- compaction ----

    def compact(
        self,
        now_ns: int,
        limit_offset: int,
        throttle: DiskBandwidthThrottle,
        *,
        removal: DeletionRemoval = NO_REMOVAL,
        required: int = 0,
    ) -> CompactionResult:
        """Compact the sealed segments by key if they are dirty enough, and return the result.

        `limit_offset` is the high watermark plus one; nothing at or above it is removed. The offsets below
        `required` are compacted however few of them are dirty, even if they are in the active segment.

        Raises CleaningStoppedError if `throttle` is stopped, LogFailedError, LogClosedError, or OSError if
        the disk is full or fails. After an OSError the log is still usable, and may be partly compacted.
        """
        with self._lock:
            if self._state.segments.active.base_offset < required <= limit_offset:
                self._seal(required - 1)
            return self._compaction(throttle, self._check_compactable).run(
                now_ns, limit_offset, removal, required
            )

    def clean_offset(self) -> int:
        """Return the offset below which no key has two intact records. Blocks. Raises OSError."""
        return max(read_state(self._state.directory).offset, self._state.segments.start)

    def _compaction(self, throttle: DiskBandwidthThrottle, check_usable: Callable[[], None]) -> CompactionRun:
        """Sync the sealed segments, and return a compaction run over them."""
        state = self._state
        writer = self._writer
        writer.sync_sealed()
        with writer.sync_lock, state.lock:  # wait for any index write of these segments
            state.check_usable()
            durable = len(state.segments.sealed) - len(writer.unsynced)
            sealed = state.segments.sealed[:durable]
        return CompactionRun(
            log=state,
            options=state.options,
            sealed=sealed,
            throttle=throttle,
            check_usable=check_usable,
            offset_at_or_after=self._reader.offset_at_or_after,
            replace=lambda old, new, opened: self._install(old, [(new, opened)]),
        )

    def _check_compactable(self) -> None:
        """Interrupt the compaction if a repair or an erasure is waiting, since those are more urgent."""
        self._state.check_usable()
        if self._urgent:
            raise CleaningStoppedError(
                f"{self._state.directory}: compaction was interrupted by a repair or an erasure, and will "
                "resume"
            )

    def _install(self, old: Sequence[SealedSegment], new: Sequence[tuple[SealedSegment, LogSegment]]) -> None:
        """Replace the adjacent segments `old` with `new`, on disk and in the log's segment list.

        The last segment in `new` still has its temporary `.cleaned` name, and is renamed here.
        """
        state = self._state
        latest, written = new[-1]
        with self._reader.opening:
            state.check_usable()
            try:
                for step in swap_steps(latest.path, written.end_offset):
                    step()
            except OSError as error:
                # Old files may be gone while the new one is not in place. Only recovery can resolve that.
                state.failed = error
                state.check_usable()
            with state.lock:
                sealed = state.segments.sealed
                at = sealed.index(old[0])
                replaced = (*sealed[:at], *(sealed for sealed, _ in new), *sealed[at + len(old) :])
                state.segments = SegmentSnapshot(replaced, state.segments.active)
                for added, _ in new:
                    state.attributes |= added.summary.attributes
            for added, opened in new:
                state.shared.open_segments.keep(added, opened)
            for added in old:
                state.shared.open_segments.forget(added)

    @contextmanager
    def _preempting_compaction(self) -> Iterator[None]:
        """Take the maintenance lock, interrupting a compaction that holds it."""
        with self._state.lock:
            self._urgent += 1
        try:
            with self._lock:
                yield
        finally:
            with self._state.lock:
                self._urgent -= 1

    def _seal(self, offset: int) -> LogSegment:
        """Seal the active segment if it contains `offset`. Return the segment that is active afterwards."""
        with self._state.lock:
            self._state.check_usable()
            active = self._writer.open_active()
            if active.base_offset <= offset < active.next_offset:
                return self._writer.roll(time.time_ns())
            return active

    # ---- erasure ----

    def erase(self, offsets: Sequence[int], throttle: DiskBandwidthThrottle) -> ErasureResult:
        """Remove the records at these offsets from the files, durably. The offsets stay empty.

        The keys that the log hides are removed too. Offsets without a record cost a short read. Raises the
        errors of `compact`. After an error, some of the records may already be erased.
        """
        state = self._state
        with self._preempting_compaction():
            state.check_usable()
            self._delete_removed()
            end = state.segments.active.next_offset
            keys = unerased_keys(state, end)
            last = last_doubtful(offsets, keys, end)
            for path, first in damaged_files(state.directory).items():
                if first <= last:
                    path.unlink()
            # This also makes those deletions durable, and the ones of an interrupted retention.
            self._drop_copies(time.time_ns(), last + 1)
            of_keys = ErasureResult()
            if keys is not None:
                of_keys = erase_keys(state, keys, partial(self._rewriting, throttle))
            done = self._erase([offset for offset in offsets if offset < end], throttle)
            if state.shared.write_ahead is not None:  # it keeps records that retention or compaction removed
                state.shared.write_ahead.erase((state.stream_id, state.partition))
            if of_keys.damaged:
                done.gone = [offset for offset in done.gone if offset < of_keys.damaged[0]]
            return ErasureResult(
                done.gone,
                of_keys.removed + done.removed,
                of_keys.damaged + done.damaged,
                bool(of_keys.damaged),
            )

    def give_up(self, first: int, next_offset: int, throttle: DiskBandwidthThrottle) -> list[Path]:
        """Remove the records of a range that the cluster has given up, and return where they are set aside.

        Raises CorruptBatchError while one of their segments is damaged, and the errors of `erase`.
        """
        state = self._state
        kept = list[Path]()
        with self._preempting_compaction():
            while first < min(next_offset, state.segments.active.next_offset):
                offsets, first = self._reader.offsets_in(first, next_offset)
                if not offsets:
                    continue
                self._seal(offsets[0])
                sealed = state.segments.holder(offsets[0])
                assert sealed is not None, "it was just sealed"
                for damaged in self._reader.damage_at(offsets[0]):
                    raise CorruptBatchError(
                        damaged.path,
                        damaged.position,
                        damaged.reason,
                        damaged.first_offset,
                        damaged.next_offset,
                    )
                kept.append(set_aside(state.directory, sealed.base_offset, [sealed.path]))
                self._set_aside += (kept[-1].name,)
                self._erase(offsets, throttle)
        return kept

    def _rewriting(self, throttle: DiskBandwidthThrottle, offset: int) -> CompactionRun:
        """Return a run with which the segments up to that of `offset` can be rewritten."""
        self._seal(offset)
        return self._compaction(throttle, self._state.check_usable)

    def _erase(self, offsets: Sequence[int], throttle: DiskBandwidthThrottle) -> ErasureResult:
        done = erase_records(self._state, self._reader, offsets, partial(self._rewriting, throttle))
        self._index_keys(everything=bool(done.removed))
        return done

    # ---- repair ----

    def has_unlinked(self) -> bool:
        """Return whether `restore_unlinked` has work to do. Blocks."""
        return needs_restoring(self._state, self._writer)

    def restore_unlinked(self) -> list[int]:
        """Restore the open segments if a file that was being appended to is gone (`unlinked.py`).

        Returns the base offsets of the segments that are gone too but were not open, and so need a repair.
        """
        state = self._state
        if not self.has_unlinked():
            return []
        with self._preempting_compaction():
            if not self.has_unlinked():  # a truncation was replacing the file
                return []
            SegmentRestoreOperation(state, self._writer, self._set_aside_replacement).run()
            if state.read_only is not None:
                return []
            return [
                segment.base_offset
                for segment in state.segments.sealed
                if not os.access(segment.path, os.F_OK)
            ]

    def _set_aside_replacement(self, segment: LogSegment) -> None:
        self._set_aside += (set_aside(self._state.directory, segment.base_offset, [segment.path]).name,)

    def discard_uncompacted(self, limit: int) -> tuple[list[int], Path | None]:
        """Turn the segments that have records only below `limit` into holes, unless they are known to be
        compacted. Returns their first offsets, and where they are set aside. Raises the errors of `fill`.

        All replicas have compacted those offsets, so the files may be old copies. They could have values
        whose deletions are in a hole here, and removed everywhere else.
        """
        state = self._state
        kept = None
        with self._preempting_compaction():
            if state.compacted_end >= limit:
                return [], None
            self._writer.sync_sealed()
            old = [
                candidate
                for candidate in state.segments.sealed
                if candidate.base_offset < limit and self._ends_by(candidate, limit)
            ]
            if old:
                kept = set_aside(state.directory, old[0].base_offset, [removed.path for removed in old])
                self._set_aside += (kept.name,)
                for segment in old:
                    remove_segment(segment.path)
                    state.shared.open_segments.forget(segment)
                with state.lock:
                    if self._keys is not None:
                        self._keys.forget()
            write_state(state.directory, read_state(state.directory)._replace(compacted_end=limit))
            state.compacted_end = limit
            return [removed.base_offset for removed in old], kept

    def _ends_by(self, sealed: SealedSegment, limit: int) -> bool:
        """Return whether a segment has intact records, and none of them at or above `limit`."""
        holes = joined(
            (damaged.first_offset, damaged.next_offset)
            for damaged in self._reader.damage_at(sealed.base_offset)
        )
        intact = without([(sealed.base_offset, sealed.next_offset)], holes)
        return bool(intact) and intact[-1][1] <= limit

    def fill(self, offset: int, copied: Sequence[ReplicaBatchRange]) -> list[DamagedLogRange]:
        """Repair the segment that contains `offset` with batches from another replica.

        `copied` holds ranges in offset order; only those that are damaged here are used. Returns
        the damage that remains in the segment. Raises RangeMismatchError if a batch does not fit,
        LogFailedError, LogClosedError, or OSError, after which the log is still usable and nothing is lost.
        """
        with self._preempting_compaction():
            try:
                left = self._fill(offset, copied)
            finally:
                self._state.replacements += 1
            self._index_keys()
            return left

    def _fill(self, offset: int, copied: Sequence[ReplicaBatchRange]) -> list[DamagedLogRange]:
        state = self._state
        writer = self._writer
        active = self._seal(offset)
        writer.sync_sealed()
        with writer.sync_lock:  # wait for any index write of the segment
            segments = state.segments
        sealed = segments.holder(offset) if offset >= segments.start else None
        if sealed is None:
            return []
        # The other replica may not have compacted or erased these offsets yet.
        truncate_state(state.directory, sealed.base_offset, is_repair=True)
        forget_erased_keys(state.directory)
        at = segments.sealed.index(sealed)
        left = SegmentRepairOperation(
            log=state,
            sealed=sealed,
            before=segments.before(sealed),
            behind=first_bounds(segments.sealed[at + 1 :], active),
            install=self._install_repaired,
        ).run(copied)
        self._holes.repaired(sealed.path, left)
        return left

    def _install_repaired(self, old: SealedSegment, new: Sequence[LogSegment]) -> SealedSegment:
        state = self._state
        sealed = [SealedSegment.of(repaired, state.codecs) for repaired in new]
        self._install([old], list(zip(sealed, new, strict=True)))
        for segment in new:
            if not segment.holes:
                state.try_write_index(segment)
        return sealed[0]
