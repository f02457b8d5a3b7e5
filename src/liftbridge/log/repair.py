"""Repairs the files of a log, with batches from another replica or from its own open files.

`range_repair.py` builds a repaired segment, and `unlinked.py` restores files that were deleted while they
were open. This module runs them, and updates the holes and the index of keys.
`broker/replication/repairer.py` decides when, and fetches the batches.

Invariant: a repair interrupts a running compaction instead of waiting for its end.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from liftbridge._log import LogSegment
from liftbridge.core.offset_ranges import joined, without
from liftbridge.log.compaction_state import read_state, truncate_state, write_state
from liftbridge.log.erasure import forget_erased_keys
from liftbridge.log.files import remove_segment
from liftbridge.log.holes import LogHoles
from liftbridge.log.keys import LogKeyIndex
from liftbridge.log.maintenance import MaintenanceLock, install_segments
from liftbridge.log.range_repair import ReplicaBatchRange, SegmentRepairOperation, first_bounds
from liftbridge.log.reader import LogReader
from liftbridge.log.recovery import DamagedLogRange
from liftbridge.log.segments import SealedSegment
from liftbridge.log.set_aside import SetAsideCopies
from liftbridge.log.state import LogState
from liftbridge.log.unlinked import SegmentRestoreOperation, needs_restoring
from liftbridge.log.writer import LogWriter


class LogRepairer:
    """Repairs the files of one log."""

    __slots__ = ("_copies", "_holes", "_key_index", "_lock", "_reader", "_state", "_writer")

    def __init__(
        self,
        state: LogState,
        writer: LogWriter,
        reader: LogReader,
        holes: LogHoles,
        lock: MaintenanceLock,
        key_index: LogKeyIndex,
        copies: SetAsideCopies,
    ) -> None:
        self._state = state
        self._writer = writer
        self._reader = reader
        self._holes = holes
        self._lock = lock
        self._key_index = key_index
        self._copies = copies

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
        with self._lock.preempting_compaction():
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
        self._copies.keep(segment.base_offset, [segment.path])

    def discard_uncompacted(self, limit: int) -> tuple[list[int], Path | None]:
        """Turn the segments that have records only below `limit` into holes, unless they are known to be
        compacted. Returns their first offsets, and where they are set aside. Raises the errors of `fill`.

        All replicas have compacted those offsets, so the files may be old copies. They could have values
        whose deletions are in a hole here, and removed everywhere else.
        """
        state = self._state
        kept = None
        with self._lock.preempting_compaction():
            if state.compacted_end >= limit:
                return [], None
            self._writer.sync_sealed()
            old = [
                candidate
                for candidate in state.segments.sealed
                if candidate.base_offset < limit and self._ends_by(candidate, limit)
            ]
            if old:
                kept = self._copies.keep(old[0].base_offset, [removed.path for removed in old])
                for segment in old:
                    remove_segment(segment.path)
                    state.shared.open_segments.forget(segment)
                with state.lock:
                    if self._key_index.indexer is not None:
                        self._key_index.indexer.forget()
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
        with self._lock.preempting_compaction():
            try:
                left = self._fill(offset, copied)
            finally:
                self._state.replacements += 1
            self._key_index.update()
            return left

    def _fill(self, offset: int, copied: Sequence[ReplicaBatchRange]) -> list[DamagedLogRange]:
        state = self._state
        writer = self._writer
        active = self._writer.seal(offset)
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
        install_segments(state, self._reader, [old], list(zip(sealed, new, strict=True)))
        for segment in new:
            if not segment.holes:
                state.try_write_index(segment)
        return sealed[0]
