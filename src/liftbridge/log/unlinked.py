"""Writes segments again whose files another program has removed or replaced while the log had them open.

The descriptor still reaches the bytes, but an unlinked file cannot get a name again. So the segment is
copied, and its descriptor is redirected to the copy, which readers and the writer do not notice. Appends wait
only while the last bytes are copied.

Invariants:

- A copy gets its name only when it is on disk, and no sync of the log completes between the redirection and
  that moment.
- Nothing returns that the log has removed itself, because the caller holds the maintenance lock.
- After a failed attempt, the log keeps its descriptors, and refuses appends until an attempt succeeds.

Tests: tests/log/test_log_unlinked.py.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from liftbridge._log import LogSegment
from liftbridge.log.errors import SegmentUnlinkedError
from liftbridge.log.files import FILE_MODE, index_path, sync_data
from liftbridge.log.segments import is_unlinked, pieces
from liftbridge.log.state import LogState
from liftbridge.log.writer import LogWriter
from liftbridge.util.durable_files import (
    TEMPORARY_SUFFIX,
    make_missing_directories,
    sync_directory,
    write_all,
)

logger = logging.getLogger("liftbridge.log")


def needs_restoring(state: LogState, writer: LogWriter) -> bool:
    """Return whether a file that the log has been appending to is gone. Blocks."""
    is_gone = (
        is_unlinked(state.segments.active)
        or any(is_unlinked(segment) for _, segment in tuple(writer.unsynced))
        or bool(writer.unlinked)
        or isinstance(state.read_only, SegmentUnlinkedError)
    )
    # The files of a closed log may be deleted, and a failed truncation has deleted some on purpose.
    return is_gone and not state.closed and not state.promise.is_frozen


@dataclass(frozen=True)
class SegmentRestoreOperation:
    """One attempt to restore the files of a log. `set_aside` keeps the file that has replaced a segment's."""

    state: LogState
    writer: LogWriter
    set_aside: Callable[[LogSegment], None]

    def run(self) -> None:
        """Restore the segments that are still open, and log the outcome. Blocks."""
        state = self.state
        has_failed_before = isinstance(state.read_only, SegmentUnlinkedError)
        handled = len(self.writer.unlinked)
        try:
            for segment in self._unlinked_segments():
                # Closing the last descriptor frees the file's blocks, for which no append should wait.
                with os.fdopen(os.dup(segment.fileno()), "rb"):
                    self._restore(segment)
                logger.warning(
                    "%s was removed or replaced by another program, and has been restored from the open "
                    "file; keep cleanup jobs and log rotation away from the data directory",
                    segment.path,
                )
        except OSError as error:
            text = (
                f"another program has removed a segment of {state.directory}, and it cannot be restored "
                f"({error}); fix that or back up the stream before this server stops, which loses the segment"
            )
            if state.read_only is None:
                logger.error("%s", text)  # noqa: TRY400
                state.read_only = SegmentUnlinkedError(error.errno, text)
            return
        with self.writer.sync_lock:
            self.writer.unlinked = self.writer.unlinked[handled:]
        if has_failed_before:
            state.read_only = None

    def _unlinked_segments(self) -> list[LogSegment]:
        state = self.state
        with state.lock:
            segments = state.segments
            held = dict((*self.writer.unlinked, *self.writer.unsynced))
        unlinked = [segments.active]
        for sealed in segments.sealed:
            if sealed in held:
                unlinked.append(held[sealed])
            # A failed compaction may have removed files on purpose.
            elif state.failed is None and not sealed.damaged and not sealed.path.exists():
                with suppress(BlockingIOError):  # it is not open
                    unlinked.append(state.shared.open_segments.get(sealed, nowait=True))
        return [each for each in unlinked if is_unlinked(each) and not each.holes]

    def _restore(self, segment: LogSegment) -> None:
        self._prepare_directory(segment.end)
        temporary = segment.path.with_name(segment.path.name + TEMPORARY_SUFFIX)
        temporary.unlink(missing_ok=True)
        descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)
        try:
            copied = _copy(segment, descriptor, 0)
            sync_data(descriptor)
            if segment.path.exists():
                self.set_aside(segment)
            with self.writer.sync_lock:
                index_path(segment.path).unlink(missing_ok=True)  # it may describe the other file
                copied = _copy(segment, descriptor, copied)
                sync_data(descriptor)  # covers all that counts as synced
                with self.state.lock:
                    if self.state.closed:
                        raise OSError(errno.EBADF, "the log was closed")
                    _copy(segment, descriptor, copied)
                    os.dup2(descriptor, segment.fileno(), inheritable=False)
                temporary.replace(segment.path)
                self._sync_directory()
        finally:
            os.close(descriptor)
            temporary.unlink(missing_ok=True)

    def _prepare_directory(self, needed_bytes: int) -> None:
        directory = self.state.directory
        # A log is in `streams/<stream>/<partition>`. The data directory above that is never created, because
        # it may have been moved or unmounted.
        directory.parent.parent.parent.stat()
        make_missing_directories(directory)
        if shutil.disk_usage(directory).free < needed_bytes:  # or each attempt would fill the disk
            raise OSError(errno.ENOSPC, f"the disk needs {needed_bytes} free bytes")

    def _sync_directory(self) -> None:
        try:
            sync_directory(self.state.directory)
        except OSError as error:
            self.state.failed = error  # a failed sync is final
            raise


def _copy(segment: LogSegment, descriptor: int, position: int) -> int:
    """Copy a segment from a position up to its current end, and return that end."""
    for piece in pieces(segment, position, segment.end):
        write_all(descriptor, piece, position)
        position += len(piece)
    return position
