"""The state that the components of a log share: its segments, its options, and whether it can be used.

`LogWriter` appends to the active segment, `LogReader` reads all segments, and the jobs of `maintenance.py`
replace and remove sealed ones.

Invariants:

- The ranges of the segments are contiguous. Each change replaces `segments` as a whole. A thread that reads
  the attribute once therefore has a consistent snapshot, without a lock.
- `segments` and the active segment change only while `lock` is held.
"""

from __future__ import annotations

import os
import uuid
from bisect import bisect_right
from dataclasses import dataclass
from pathlib import Path

from liftbridge._log import DeduplicationState, ErasedKeys, LogSegment, LogStateBase
from liftbridge.log.clock import TimestampCorrector
from liftbridge.log.errors import LogClosedError, LogFailedError, SegmentUnlinkedError
from liftbridge.log.header import SegmentHeader
from liftbridge.log.index import try_write_index
from liftbridge.log.options import LogOptions
from liftbridge.log.promise import LogPromise
from liftbridge.log.resources import SharedLogResources
from liftbridge.log.segment_codecs import SegmentCodecFactory
from liftbridge.log.segments import PreviousBatchInfo, SealedSegment

_NO_KEYS = ErasedKeys()


@dataclass(frozen=True, slots=True)
class SegmentSnapshot:
    """An immutable snapshot of the segments of a log."""

    sealed: tuple[SealedSegment, ...]
    active: LogSegment

    @property
    def start(self) -> int:
        return self.sealed[0].base_offset if self.sealed else self.active.base_offset

    def before(self, sealed: SealedSegment) -> PreviousBatchInfo:
        """Return the last batch of the segment that precedes `sealed`."""
        at = self.sealed.index(sealed)
        return self.sealed[at - 1].behind if at else PreviousBatchInfo()

    def stored_until(self, sealed: SealedSegment, clock: TimestampCorrector) -> int:
        """Return the latest time (ns) at which a segment can have been written.

        That is the earliest creation time of any later segment.
        """
        later = bisect_right(self.sealed, sealed.base_offset, key=lambda segment: segment.base_offset)
        created = (segment.created for segment in self.sealed[later:])
        return min(map(clock.corrected, (self.active.created, *created)))

    def sealed_end_at(self, time_ns: int, clock: TimestampCorrector) -> int:
        """Return the offset below which this server had sealed all segments at a time (ns)."""
        newest_first: list[LogSegment | SealedSegment] = [self.active, *reversed(self.sealed)]
        offsets = (
            segment.base_offset for segment in newest_first if clock.corrected(segment.created) <= time_ns
        )
        return next(offsets, self.start)

    def holder(self, offset: int) -> SealedSegment | None:
        """Return the sealed segment containing `offset`, or None if the active segment contains it.

        `offset` must not be below `start`.
        """
        if offset >= self.active.base_offset:
            return None
        return self.sealed[bisect_right(self.sealed, offset, key=lambda segment: segment.base_offset) - 1]


class LogState(LogStateBase):
    """The state shared by the writer, the reader and the maintenance of one log.

    The base class (`native/log/append.pxi`) has the attributes that each append and read needs.

    Attributes:
        attributes: the bitwise OR of the batch attributes in all sealed segments, including removed ones.
        deduplication: the ids and sequence numbers of recent messages, for deduplication.
        keys: the key table of a keyed log, otherwise None.
        erased: the offsets whose records no subscriber may get, ascending. The files may still have them.
        erased_keys: the same for whole keys.
        compacted_end: the highest offset up to which a compaction has begun to rewrite the log.
        replacements: the number of truncations and repairs so far.
        shifted_start: where the latest shift (`segment_shift.py`) lets the log begin. What was read from a
            segment with a lower base offset is void.
        failed: why the log accepts no more changes, or None.
        read_only: why appends are refused for now, or None: a read-only file system or an unlinked segment.
        lock: held during each change. Only a truncation waits for the disk while it holds the lock.
    """

    __slots__ = (
        "attributes",
        "codecs",
        "compacted_end",
        "directory",
        "partition",
        "promise",
        "replacements",
        "shared",
        "shifted_start",
        "stream_id",
    )

    options: LogOptions
    segments: SegmentSnapshot

    def __init__(
        self,
        directory: Path,
        stream_id: uuid.UUID,
        partition: int,
        options: LogOptions,
        codecs: SegmentCodecFactory,
        segments: SegmentSnapshot,
        shared: SharedLogResources,
        promise: LogPromise,
    ) -> None:
        self.directory = directory
        self.stream_id = stream_id
        self.partition = partition
        self.options = options
        self.codecs = codecs
        self.segments = segments
        self.shared = shared
        self.promise = promise
        self.attributes = 0
        for segment in segments.sealed:
            self.attributes |= segment.summary.attributes
        self.deduplication = DeduplicationState()
        self.deduplication.configure(options.dedup_window_ns, options.dedup_max_bytes)
        self.erased = ()
        self.erased_keys = _NO_KEYS
        self.compacted_end = 0
        self.replacements = 0
        self.shifted_start = 0

    def store_start(self, offset: int) -> None:
        """Record in the manifest that the log begins at `offset`, before the files in front of it change."""
        with self.lock:
            self.promise.advance_start(offset)
        self.promise.store()

    def header(self, base_offset: int, created: int, end_offset: int = -1) -> SegmentHeader:
        # If the clock is wrong only between two of its periodic checks, earlier segments would seem old.
        self.shared.clock.check()
        return SegmentHeader(self.stream_id, self.partition, base_offset, created, end_offset)

    def try_write_index(self, segment: LogSegment) -> None:
        """Write the index file of a segment that is on disk, and ignore errors."""
        try_write_index(segment, self.stream_id, self.partition)

    def check_usable(self) -> None:
        """Raise LogFailedError or LogClosedError if the log accepts no changes."""
        if self.failed is not None:
            raise LogFailedError(
                f"{self.directory}: the log accepts no changes since a write or an fsync failed "
                f"({self.failed}); check the disk"
            ) from self.failed
        if self.closed:
            raise LogClosedError(f"{self.directory}: the log is closed")

    def check_appendable(self) -> None:
        """Raise unless messages can be appended.

        On a read-only file system, everything can still be read. When it is writable again, the log has to be
        opened again, which truncates what the failed write has left.
        """
        self.check_usable()
        error = self.read_only
        if error is None:
            return
        if isinstance(error, SegmentUnlinkedError):
            raise error.with_traceback(None)  # all appends share this exception
        if os.statvfs(self.directory).f_flag & os.ST_RDONLY:
            raise error
        self.failed = error
        self.check_usable()
