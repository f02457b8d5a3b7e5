"""Cuts the beginning off an oversized first segment (`size_limits.py`), when retention asks for that.

The rest of the segment is copied to a new file. If the disk has no room for the copy, it is moved within its
file instead (`segment_shift.py`).

Invariant: the manifest has the new start of the log before any file changes.
"""

from __future__ import annotations

import os
from functools import partial
from math import ceil
from pathlib import Path

from liftbridge._log import CorruptBatchError, LogSegment, truncation_boundary
from liftbridge.log.files import is_disk_full
from liftbridge.log.maintenance import RemovedSegments
from liftbridge.log.reader import LogReader
from liftbridge.log.segment_shift import begin_shift, finish_shift, why_no_shift
from liftbridge.log.segments import PreviousBatchInfo, SealedSegment, open_segment, scan_to
from liftbridge.log.size_limits import copy_end
from liftbridge.log.state import LogState, SegmentSnapshot
from liftbridge.log.writer import LogWriter
from liftbridge.util.durable_files import sync_directory


class SegmentShortener:
    """Shortens the first segment of a log. Its caller holds the `MaintenanceLock`."""

    __slots__ = ("_reader", "_removed", "_state", "_writer")

    def __init__(
        self, state: LogState, writer: LogWriter, reader: LogReader, removed: RemovedSegments
    ) -> None:
        self._state = state
        self._writer = writer
        self._reader = reader
        self._removed = removed

    def shorten(self, sealed: SealedSegment, offset: int) -> None:
        """Replace an intact first segment with one that starts at the batch containing `offset`."""
        state = self._state
        old = self._state.shared.open_segments.get(sealed)
        try:
            position, start = truncation_boundary(old, offset)
        except CorruptBatchError:
            return
        if old.holes or start <= sealed.base_offset:
            return
        state.store_start(start)
        try:
            state.shared.manifest.flush()  # without the file, recovery would find two overlapping segments
            cleaned, new = copy_end(state, old, position, start)
        except OSError as error:
            if not is_disk_full(error):
                raise
            cause = why_no_shift(old, position)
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
        self._removed.add(sealed)
        self._removed.delete()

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
