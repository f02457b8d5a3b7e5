"""What the jobs share that change the existing content of a log.

| job | attribute of `Log` | module |
|---|---|---|
| removing the oldest segments | `retention` | `retention.py` |
| removing the newest batches | `truncation` | `truncation.py` |
| keeping the newest record of each key | `compaction` | `compaction.py` |
| removing single records | `erasure` | `erasure.py` |
| replacing damaged and missing files | `repair` | `repair.py` |
| updating the index of keys | `key_index` | `keys.py` |
| keeping copies of removed messages | `copies` | `set_aside.py` |

Threads: their methods that change something block, and belong in worker threads. Appends and reads continue
meanwhile. Only one of these methods runs at a time, because each holds the log's `MaintenanceLock`.

Locks are taken in this order: `MaintenanceLock`, `LogReader.opening`, that of `WriteAheadLog`,
`LogWriter.sync_lock`, and `LogState.lock`.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from liftbridge._log import LogSegment
from liftbridge.log.files import remove_segment
from liftbridge.log.reader import LogReader
from liftbridge.log.segment_swap import swap_steps
from liftbridge.log.segments import SealedSegment
from liftbridge.log.state import LogState, SegmentSnapshot
from liftbridge.log.writer import LogWriter


class MaintenanceLock:
    """Lets one job at a time change the existing content of a log."""

    __slots__ = ("_lock", "_state", "_urgent")

    def __init__(self, state: LogState) -> None:
        self._state = state
        self._lock = threading.Lock()
        self._urgent = 0  # the number of running or waiting repairs and erasures

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *exception: object) -> None:
        self._lock.release()

    @property
    def has_urgent_work(self) -> bool:
        """Whether a compaction has to give up the lock."""
        return self._urgent > 0

    @contextmanager
    def preempting_compaction(self) -> Iterator[None]:
        """Take the lock, interrupting a compaction that holds it."""
        with self._state.lock:
            self._urgent += 1
        try:
            with self._lock:
                yield
        finally:
            with self._state.lock:
                self._urgent -= 1


class RemovedSegments:
    """The segments that have left a log, and whose files are not deleted yet. Changes need the lock."""

    __slots__ = ("_segments", "_state", "_writer")

    def __init__(self, state: LogState, writer: LogWriter) -> None:
        self._state = state
        self._writer = writer
        self._segments: tuple[SealedSegment, ...] = ()

    def __bool__(self) -> bool:
        return bool(self._segments)

    def add(self, *segments: SealedSegment) -> None:
        self._segments += segments

    def delete(self) -> None:
        """Delete the files, the oldest first, so that a crash leaves no gap."""
        if self._segments:
            self._state.promise.store()
        with self._writer.sync_lock:
            deleted = 0
            try:
                for sealed in self._segments:
                    self._state.shared.open_segments.forget(sealed)
                    remove_segment(sealed.path)
                    deleted += 1
            finally:
                self._segments = self._segments[deleted:]


def install_segments(
    state: LogState,
    reader: LogReader,
    old: Sequence[SealedSegment],
    new: Sequence[tuple[SealedSegment, LogSegment]],
) -> None:
    """Replace the adjacent segments `old` with `new`, on disk and in the log's segment list.

    The last segment in `new` still has its temporary `.cleaned` name, and is renamed here.
    """
    latest, written = new[-1]
    with reader.opening:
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
