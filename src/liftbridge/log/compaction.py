"""Compaction by key: keeps the latest record of every key and removes the records that it supersedes.

A run works on the sealed segments of one log. The clean part, below the clean offset, was compacted before
and has at most one record per key. The rest is the dirty part, which ends at the high watermark, at the
active segment, at records that are too recent, or where the key map fills up; the next run continues from
there. A run makes three passes. It reads the dirty part to find the last offset of every key, measures how
much would remain of each segment up to the end of the dirty part, and finally rewrites the segments that lose
records or fit together into one file.

Keys are compared by 128 bits of hashes (`native/log/compact.h`). Records without a key, or with an empty one,
stay. If the options allow it, a record with a key and without a value is a tombstone, which deletes its key.
Tombstones and expired records are deletions: they hide the older records of their keys, also in other copies
of the log. A run therefore removes them only as far as the caller allows (`core/metadata/deletions.py`).

The remaining records keep their offset, epoch, timestamp and bytes. They are copied unchanged into a batch
with the offsets and the epoch of the old one. A batch that becomes empty is removed. If it was the first of
its leader epoch, a control batch replaces it, so that the start of the epoch stays known. Compressed or
encrypted bodies are decoded with the codec of the old segment and encoded with the codec of the new one.

An erasure (`erasure.py`) writes a segment in the same way. It leaves a gap in the place of an empty batch.

Invariants:

- Nothing at or above the limit is removed. Below it, the last record of a key is removed only if it is a
  tombstone or has expired. The active segment is not changed.
- Segments are replaced in the order of their offsets, and each replacement is durable before the next
  (`segment_swap.py`). So after a crash, an older record of a key never remains without
  the newer, expired one.
- A damaged segment is not changed, and tombstones and expired records after it are kept, because the damage
  may hide older records of their keys.
- All checksums in a new file are verified before it replaces the old ones.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from liftbridge._log import (
    CompactedSegmentWriter,
    CompactionKeyMap,
    CompactionPass,
    CorruptBatchError,
    LogSegment,
    scan_batches,
)
from liftbridge.log.compaction_state import CompactedSegment, CompactionState, read_state, write_state
from liftbridge.log.deduplication import save_producers
from liftbridge.log.errors import CleaningStoppedError, LogClosedError
from liftbridge.log.files import FILE_MODE, segment_path, sync_data
from liftbridge.log.maintenance import MaintenanceLock, install_segments
from liftbridge.log.options import LogOptions
from liftbridge.log.reader import LogReader
from liftbridge.log.segment_swap import cleaned_path
from liftbridge.log.segments import PreviousBatchInfo, SealedSegment
from liftbridge.log.state import LogState
from liftbridge.log.throttle import DiskBandwidthThrottle
from liftbridge.log.writer import LogWriter
from liftbridge.util.durable_files import write_all
from liftbridge.util.quantities import INT64_MAX

_MAX_RANGE = (1 << 32) - 1  # the maximum offset range of a segment, whose index stores 32-bit deltas
# Sync interval while a new file is written. One long sync at the end would delay the syncs of all logs.
_SYNC_BYTES = 16 << 20


class DeletionRemoval(NamedTuple):
    """The deletions that may be removed: tombstones below an offset, and what had expired there at a time."""

    below: int = 0
    expired_ns: int = 0


NO_REMOVAL = DeletionRemoval()


@dataclass(frozen=True)
class CompactionResult:
    """The result of a compaction run.

    Arguments:
        bytes_read, bytes_written: batch bytes, summed over all passes.
        segments_before, segments_after: the number of sealed segments.
        clean_offset: below it, no key has two records.
        unfinished: the key map was full, and the next run continues after the clean offset.
        damaged: the first offsets of damaged segments.
        deletions_end: the offset after the last deletion below the clean offset, or 0 if there is none.
    """

    bytes_read: int
    bytes_written: int
    records_removed: int
    segments_before: int
    segments_after: int
    clean_offset: int
    unfinished: bool = False
    damaged: tuple[int, ...] = ()
    deletions_end: int = 0


@dataclass(frozen=True)
class _SegmentCompactionEstimate:
    """A segment, the batch before it, and the size it would have after compaction."""

    sealed: SealedSegment
    before: PreviousBatchInfo
    bytes: int
    removed: int = 0
    deletions_end: int = 0
    next_expiry: int = INT64_MAX
    readable: bool = True  # False for a damaged segment


@dataclass
class CompactionRun:
    """One compaction run over a log. No other code may replace or remove segments during the run.

    Arguments:
        options: a snapshot of the log's options.
        sealed: the sealed segments, from the first on, all of them on disk.
        check_usable: raises LogError if the log was closed or has failed.
        offset_at_or_after: finds the first offset that is not older than a time (ns since the epoch).
        replace: installs a `.cleaned` file in place of the old segments, on disk and for readers.
    """

    log: LogState
    options: LogOptions
    sealed: Sequence[SealedSegment]
    throttle: DiskBandwidthThrottle
    check_usable: Callable[[], None]
    offset_at_or_after: Callable[[int], int]
    replace: Callable[[Sequence[SealedSegment], SealedSegment, LogSegment], None]
    bytes_read: int = 0
    bytes_written: int = 0
    full: bool = False  # whether the key map ran out of room
    damaged: set[int] = field(default_factory=set)  # the first offsets of damaged segments

    def run(
        self, now_ns: int, limit_offset: int, removal: DeletionRemoval, required: int
    ) -> CompactionResult:
        """Compact the offsets below `limit_offset` if that is due, as in `LogCompactor.compact`. Blocks."""
        state = read_state(self.log.directory)
        clean = self._clean_offset(state)
        limit = self._limit(now_ns, limit_offset)
        has_deletions = bool(self.sealed) and state.deletions_end > self.sealed[0].base_offset
        state = state._replace(offset=clean, deletions_end=state.deletions_end if has_deletions else 0)
        if has_deletions:
            deletions_due = removal != (state.removed_below, state.expired_ns)
        else:
            is_edited = state.compacted_end > 0 and self.options.tombstones and not state.tombstones
            deletions_due = bool(self.sealed) and (state.next_expiry <= now_ns or is_edited)
        dirty = clean < min(limit, required) or self._is_dirty(clean, limit, now_ns)
        if not self.options.compact or not (deletions_due or dirty):
            return self._result(state)
        keys, limit = self._build_key_map(clean, limit)
        if limit <= clean:
            if not deletions_due:
                return self._result(state)  # a damaged segment blocks further compaction
            limit = clean
        measured = self._measure(keys, limit, removal, now_ns)
        removed = merged = 0
        self.log.compacted_end = max(self.log.compacted_end, limit)
        if groups := self._groups(measured):
            save_producers(self.log, groups[-1][-1].sealed.next_offset)
        for group in groups:
            self._rewrite(group, keys, now_ns)
            removed += sum(measurement.removed for measurement in group)
            merged += len(group) - 1
        unread = [
            measurement.sealed
            for measurement in measured
            if not measurement.readable and measurement.sealed.next_offset > clean
        ]
        reached = max(clean, min([limit, *(sealed.base_offset for sealed in unread)]))
        deletions_end = min(reached, max((measurement.deletions_end for measurement in measured), default=0))
        next_expiry = min((measurement.next_expiry for measurement in measured), default=INT64_MAX)
        rewritten = (
            segment for segment in self.log.segments.sealed if segment.sparse and not segment.damaged
        )
        state = CompactionState(
            reached,
            deletions_end,
            next_expiry,
            *removal,
            max(reached, state.compacted_end),
            self.options.tombstones,
            tuple(map(CompactedSegment.of, rewritten)),
        )
        write_state(self.log.directory, state)
        return self._result(state, removed, merged, unfinished=self.full and reached > clean)

    def erase(self, sealed: SealedSegment, offsets: Sequence[int], now_ns: int) -> None:
        """Rewrite an undamaged segment without the records at `offsets`, all of which it contains. Blocks.

        Raises CorruptBatchError, and the errors of `run`.
        """
        keys = CompactionKeyMap(self.options.compact_memory_bytes, 0, os.urandom(16))
        keys.erase(offsets)
        save_producers(self.log, sealed.next_offset)
        at = self.sealed.index(sealed)
        before = PreviousBatchInfo.of(self.sealed[at - 1].summary) if at else PreviousBatchInfo()
        self._rewrite([_SegmentCompactionEstimate(sealed, before, sealed.size, len(offsets))], keys, now_ns)

    def _result(
        self, state: CompactionState, removed: int = 0, merged: int = 0, *, unfinished: bool = False
    ) -> CompactionResult:
        count = len(self.sealed)
        return CompactionResult(
            self.bytes_read,
            self.bytes_written,
            removed,
            count,
            count - merged,
            state.offset,
            unfinished,
            tuple(sorted(self.damaged)),
            state.deletions_end,
        )

    def spend(self, read: int, written: int = 0) -> None:
        """Count the bytes read and written, and wait until the throttle allows more I/O."""
        self.bytes_read += read
        self.bytes_written += written
        self.throttle.take(read + written)
        self.check_usable()

    # ---- whether to compact ----

    def _clean_offset(self, state: CompactionState) -> int:
        if not self.sealed:
            return state.offset
        return min(max(state.offset, self.sealed[0].base_offset), self.sealed[-1].next_offset)

    def _limit(self, now_ns: int, limit_offset: int) -> int:
        limit = min(limit_offset, self.sealed[-1].next_offset) if self.sealed else 0
        if lag := self.options.compact_min_lag_ns:
            # Timestamps cannot tell how long this replica has had a record: they are from the leader's clock.
            limit = min(limit, self.log.segments.sealed_end_at(now_ns - lag, self.log.shared.clock))
        return limit

    def _offset_since(self, time_ns: int) -> int:
        """Return the first offset that may have been stored since a time (ns)."""
        return self.offset_at_or_after(self.log.shared.clock.history.smallest_since(time_ns))

    def _is_dirty(self, clean: int, limit: int, now_ns: int) -> bool:
        dirty = self._bytes_between(clean, limit)
        if not dirty:
            return False
        total = dirty + self._bytes_between(self.sealed[0].base_offset, clean)
        if dirty >= self.options.compact_min_dirty_ratio * total:
            return True
        lag = self.options.compact_max_lag_ns
        return lag > 0 and self._offset_since(now_ns - lag + 1) > clean

    def _bytes_between(self, first: int, limit: int) -> int:
        """Return the batch bytes in a range of offsets, estimating the share of partly covered segments."""
        total = 0
        for sealed in self.sealed:
            part = min(limit, sealed.next_offset) - max(first, sealed.base_offset)
            if part > 0:
                total += sealed.size * part // (sealed.next_offset - sealed.base_offset)
        return total

    # ---- what to remove ----

    def _build_key_map(self, clean: int, limit: int) -> tuple[CompactionKeyMap, int]:
        """Return the key map of the dirty part, and the offset up to which the map is complete."""
        dirty = [
            segment
            for segment in self.sealed
            if segment.next_offset > clean and segment.base_offset < limit > clean
        ]
        records = sum(segment.summary.count for segment in dirty)
        keys = CompactionKeyMap(self.options.compact_memory_bytes, records, os.urandom(16))
        for sealed in dirty:
            segment = self._open(sealed)
            if segment is None:
                return self._build_key_map(clean, max(sealed.base_offset, clean))
            known = min(limit, segment.holes[0][0]) if segment.holes else limit
            walk = CompactionPass(segment, 0, clean)
            try:
                while not walk.done:
                    self.spend(walk.add_keys(keys, clean, known))
            except CorruptBatchError:
                # The map may contain keys from the damaged part, so build a new map that ends before it.
                self.damaged.add(sealed.base_offset)
                return self._build_key_map(clean, max(walk.next_offset, clean))
            self.full = 0 <= walk.stopped < known
            if walk.stopped >= 0 or segment.holes:
                return keys, walk.stopped if walk.stopped >= 0 else known
        return keys, limit

    def _measure(
        self, keys: CompactionKeyMap, limit: int, removal: DeletionRemoval, now_ns: int
    ) -> list[_SegmentCompactionEstimate]:
        """Set the removal rules on `keys`, and measure what would remain of each segment below `limit`."""
        measured = []
        before = PreviousBatchInfo()
        undamaged = limit
        for sealed in self.sealed:
            if sealed.base_offset >= limit:
                break
            keys.decide(
                limit=limit,
                tombstones=self.options.tombstones,
                deletions_below=min(removal.below, undamaged),
                expired_at=removal.expired_ns,
                now=now_ns,
                clock=self.log.shared.clock.certain_errors,
            )
            measurement = self._measure_one(keys, sealed, before)
            if not measurement.readable:
                undamaged = min(undamaged, sealed.base_offset)
            measured.append(measurement)
            before = PreviousBatchInfo.of(sealed.summary)
        return measured

    def _open(self, sealed: SealedSegment) -> LogSegment | None:
        """Open a segment and record whether it is damaged. Returns None if its file is missing."""
        try:
            segment = sealed.open()
        except FileNotFoundError:
            self.damaged.add(sealed.base_offset)
            return None
        if segment.holes:
            self.damaged.add(sealed.base_offset)
        return segment

    def _measure_one(
        self, keys: CompactionKeyMap, sealed: SealedSegment, before: PreviousBatchInfo
    ) -> _SegmentCompactionEstimate:
        segment = self._open(sealed)
        if segment is None or segment.holes:
            return _SegmentCompactionEstimate(sealed, before, sealed.size, readable=False)
        walk = CompactionPass(segment, before.last_epoch)
        try:
            while not walk.done:
                self.spend(walk.measure(keys))
        except CorruptBatchError:
            self.damaged.add(sealed.base_offset)
            return _SegmentCompactionEstimate(sealed, before, sealed.size, readable=False)
        return _SegmentCompactionEstimate(
            sealed, before, walk.kept_bytes, walk.removed, walk.deletions_end, walk.next_expiry
        )

    def _groups(
        self, measured: Sequence[_SegmentCompactionEstimate]
    ) -> list[list[_SegmentCompactionEstimate]]:
        """Return the groups of adjacent segments to rewrite: those that can be merged or lose records.

        A segment that loses nothing and is at least half full is not merged. Otherwise it would be rewritten
        whenever new segments are sealed.
        """
        groups: list[list[_SegmentCompactionEstimate]] = [[]]
        for measurement in measured:
            settled = not measurement.readable or (
                not measurement.removed and 2 * measurement.bytes >= self.options.segment_bytes
            )
            if groups[-1] and (settled or not self._fits(groups[-1], measurement)):
                groups.append([])
            if not settled:
                groups[-1].append(measurement)
        return [group for group in groups if len(group) > 1 or (group and group[0].removed)]

    def _fits(self, group: Sequence[_SegmentCompactionEstimate], more: _SegmentCompactionEstimate) -> bool:
        size = sum(measurement.bytes for measurement in group) + more.bytes
        width = more.sealed.next_offset - group[0].sealed.base_offset
        return size <= self.options.segment_bytes and width <= _MAX_RANGE

    # ---- writing ----

    def _rewrite(
        self, group: Sequence[_SegmentCompactionEstimate], keys: CompactionKeyMap, now_ns: int
    ) -> None:
        """Write the surviving records of adjacent segments into one file, which replaces those segments."""
        path = segment_path(self.log.directory, group[0].sealed.base_offset)
        cleaned = cleaned_path(path)
        cleaned.unlink(missing_ok=True)
        try:
            segment = self._write(path, cleaned, group, keys, now_ns)
            sealed = SealedSegment.of(segment, self.log.codecs)
            self.replace([measurement.sealed for measurement in group], sealed, segment)
        except LogClosedError:
            raise  # do not delete the file: a reopened log may be writing one of the same name
        except BaseException:
            with suppress(OSError):
                cleaned.unlink(missing_ok=True)
            raise
        self.log.try_write_index(segment)

    def _write(
        self,
        path: Path,
        cleaned: Path,
        group: Sequence[_SegmentCompactionEstimate],
        keys: CompactionKeyMap,
        now_ns: int,
    ) -> LogSegment:
        """Write the compacted segment to the temporary file `cleaned`, and sync it.

        The returned segment already refers to `path`, the name that the file will get.
        """
        base_offset = group[0].sealed.base_offset
        end_offset = group[-1].sealed.next_offset
        codec, key_slots = self.log.codecs.fresh()
        fd = os.open(cleaned, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)
        segment = LogSegment(
            fd, path, base_offset, end_offset=end_offset, codec=codec, **vars(group[0].before)
        )
        # Keep the creation time of the first old segment: retention relies on all earlier records having been
        # stored before that time.
        segment.created = min(group[0].sealed.created, now_ns)
        header = self.log.header(base_offset, segment.created, end_offset)
        write_all(fd, header.encode(key_slots), 0)
        output = CompactedSegmentWriter(fd, cleaned, codec, group[0].before.last_timestamp)
        synced = output.end
        for measurement in group:
            walk = CompactionPass(measurement.sealed.open(), measurement.before.last_epoch)
            while not walk.done:
                end = output.end
                read = walk.copy(keys, output)
                self.spend(read, output.end - end)
                if output.end - synced >= _SYNC_BYTES:
                    output.flush()
                    sync_data(fd)
                    synced = output.end
        output.flush()
        reason = scan_batches(segment, output.end)
        expected_count = sum(measured.sealed.summary.count - measured.removed for measured in group)
        if reason or segment.end != output.end or segment.count != expected_count:
            problem = f"the compacted segment does not read back as it was written ({reason or segment})"
            raise OSError(errno.EIO, problem, str(cleaned))
        sync_data(fd)
        return segment


class LogCompactor:
    """Compacts a log, and rewrites its segments for erasures."""

    __slots__ = ("_lock", "_reader", "_state", "_writer")

    def __init__(self, state: LogState, writer: LogWriter, reader: LogReader, lock: MaintenanceLock) -> None:
        self._state = state
        self._writer = writer
        self._reader = reader
        self._lock = lock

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
                self._writer.seal(required - 1)
            return self._new_run(throttle, self._check_compactable).run(
                now_ns, limit_offset, removal, required
            )

    def clean_offset(self) -> int:
        """Return the offset below which no key has two intact records. Blocks. Raises OSError."""
        return max(read_state(self._state.directory).offset, self._state.segments.start)

    def rewriting(self, throttle: DiskBandwidthThrottle, offset: int) -> CompactionRun:
        """Return a run with which the segments up to that of `offset` can be rewritten. Needs the lock."""
        self._writer.seal(offset)
        return self._new_run(throttle, self._state.check_usable)

    def _new_run(self, throttle: DiskBandwidthThrottle, check_usable: Callable[[], None]) -> CompactionRun:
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
            replace=lambda old, new, opened: install_segments(state, self._reader, old, [(new, opened)]),
        )

    def _check_compactable(self) -> None:
        """Interrupt the compaction if a repair or an erasure is waiting, since those are more urgent."""
        self._state.check_usable()
        if self._lock.has_urgent_work:
            raise CleaningStoppedError(
                f"{self._state.directory}: compaction was interrupted by a repair or an erasure, and will "
                "resume"
            )
