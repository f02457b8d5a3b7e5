"""Reads a log: messages for subscribers, batches for other replicas, and offsets by time.

Threads: any thread may read at any time. With `nowait`, a read does not block, so the event loop can use it.
It raises BlockingIOError if it would have to wait, and the caller repeats it in a worker thread.

A read works on one snapshot of `LogState.segments`. If a segment is removed or replaced meanwhile, the read
restarts with the current snapshot. Only a shift changes a sealed file under its readers (`_unless_shifted`).

Reads of messages skip erased offsets, whether the files still have them or not. Other replicas get the stored
batches unfiltered, and apply the erasures themselves.

Damage is local. A range that recovery or a read finds damaged becomes a hole in the offsets. Reads there
raise CorruptBatchError, and all other reads continue.
"""

from __future__ import annotations

import os
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from operator import methodcaller
from pathlib import Path
from typing import Any, TypeVar

from liftbridge._log import (
    ATTRIBUTE_EXPIRY,
    CLOCK_TOLERANCE_NS,
    DEFAULT_READ_BYTES,
    ClockSkewPeriodTable,
    CorruptBatchError,
    KeyTable,
    LogReaderBase,
    LogSegment,
    ReceivedBatches,
    RecordEncoder,
    RecordFilter,
    batch_at,
    first_misplaced,
    first_offset_since,
    gap_batches,
    latest_expiry,
    message_digests,
    read_frames_backwards,
    read_whole_batches,
    scan_batches,
    truncation_boundary,
)
from liftbridge.log.errors import LogClosedError, LogError
from liftbridge.log.files import READ_CHUNK_BYTES, index_path
from liftbridge.log.layout import BATCH_HEADER
from liftbridge.log.range_repair import damage_of, examine
from liftbridge.log.recovery import DamagedLogRange
from liftbridge.log.segments import (
    MAX_TIMESTAMP,
    PreviousBatchInfo,
    SealedSegment,
    open_segment,
    rescan_active,
)
from liftbridge.log.state import LogState, SegmentSnapshot
from liftbridge.log.summaries import CandidateOffsetRanges, ChunkSummaryStore
from liftbridge.log.writer import LogWriter

Framing = bytes | int | RecordEncoder
"""How a read encodes its records. With bytes, each is a `Message` that also has these encoded fields (stream,
partition). With a number, they are in `RecordBatch`es of at most that size, or of a single record. A
`RecordEncoder` has a format of its own."""

_Result = TypeVar("_Result")


class LogReader(LogReaderBase):
    """The read operations of one log. The base class has `read_frames` and `read_batches`.

    The lock `opening` is held while a sealed segment is opened, and while compaction or repair replaces
    files, so that a reader never opens a replacement file in place of the one that it expects.
    """

    __slots__ = ("_clock", "_open_segments", "_summaries", "opening")

    _state: LogState
    _writer: LogWriter

    def __init__(self, state: LogState, writer: LogWriter) -> None:
        super().__init__(state, writer)
        self._clock = state.shared.clock
        self._open_segments = state.shared.open_segments
        self.opening = threading.Lock()
        self._summaries = ChunkSummaryStore(state, self.opening)

    @property
    def keys(self) -> KeyTable | None:
        return self._state.keys

    def _open_segment_at(self, segments: SegmentSnapshot, offset: int, nowait: bool) -> LogSegment | None:
        """Return the open segment with this offset, or None if `segments` is outdated."""
        state = self._state
        if state.closed:
            raise LogClosedError(f"{state.directory}: the log is closed")
        sealed = segments.holder(offset)
        if sealed is None:
            return self._open_active(segments.active, nowait)
        with suppress(BlockingIOError):
            return self._prepare(segments, sealed, self._open_segments.get(sealed, nowait=True))
        if nowait:
            raise BlockingIOError(f"{sealed.path} is not open")
        with self.opening:
            if sealed not in state.segments.sealed:
                return None  # the segment was removed or replaced, so its path may name another file now
            try:
                return self._prepare(segments, sealed, self._open_segments.get(sealed))
            except FileNotFoundError:
                if sealed not in state.segments.sealed:
                    return None
                raise _missing_file_error(sealed) from None

    def _prepare(self, segments: SegmentSnapshot, sealed: SealedSegment, opened: LogSegment) -> LogSegment:
        """Set `stored_until` on an opened segment, which needs it to decide which records have expired."""
        if sealed.summary.attributes & ATTRIBUTE_EXPIRY:
            opened.stored_until = segments.stored_until(sealed, self._clock)
        return opened

    def _expiry_clock(self, segment: LogSegment, only: RecordFilter | None) -> ClockSkewPeriodTable:
        """Return what decides, besides the time, which records of a read have expired.

        This server's clock is not enough where that deletes a key for good: a watcher relies on the tombstone
        that follows a skipped record, and a copy stores a placeholder instead of the value.
        """
        options = self._state.options
        clock = self._clock
        if options.compact and segment.attributes & ATTRIBUTE_EXPIRY:
            is_copy = only is not None and only.keeps_placeholders
            if is_copy or options.deletes_expired_keys:
                confirmed = clock.confirmed_time()  # may notice a jump, which replaces `certain_errors`
                return clock.certain_errors.confirmed_until(confirmed)
        return clock.certain_errors

    def _open_active(self, active: LogSegment, nowait: bool) -> LogSegment | None:
        self._writer.used = True
        if active.fileno() >= 0:
            return active
        if nowait:
            raise BlockingIOError(f"{active.path} is not open")
        self._writer.wake()
        return None

    def _unless_shifted(
        self, segments: SegmentSnapshot, offset: int, nowait: bool, read: Callable[[], _Result]
    ) -> _Result | None:
        """Return `read()`, or None if a shift of the segment with `offset` has outdated `segments`."""
        segment = segments.holder(offset) or segments.active
        try:
            result = read()
        except CorruptBatchError:
            if segment.base_offset >= self._state.shifted_start:
                raise
        else:
            if segment.base_offset >= self._state.shifted_start:
                return result
        if nowait:
            raise BlockingIOError(f"{segment.path} is being shortened")
        with self.opening:
            self._state.check_usable()
        return None

    def _read_segment(
        self,
        segments: SegmentSnapshot,
        offset: int,
        segment: LogSegment,
        nowait: bool,
        read: Callable[[LogSegment], Any],
    ) -> Any:
        """Return `read(segment)`, or None if `segments` is outdated."""
        around_damage = partial(self._read_around_damage, segments, offset, segment, nowait, read)
        return self._unless_shifted(segments, offset, nowait, around_damage)

    def _read_around_damage(
        self,
        segments: SegmentSnapshot,
        offset: int,
        segment: LogSegment,
        nowait: bool,
        read: Callable[[LogSegment], Any],
    ) -> Any:
        """Return `read(segment)`. If that hits damage, locate the damaged ranges with a scan, and retry."""
        try:
            return read(segment)
        except CorruptBatchError:
            if segment.holes:
                raise
            if nowait:
                raise BlockingIOError(
                    f"{segment.path} is damaged, so it has to be scanned for its intact batches"
                ) from None
            sealed = segments.holder(offset)
            if sealed is None:
                return read(rescan_active(segment))
            try:
                scanned = sealed.open(believe_index=False)
            except FileNotFoundError:
                raise _missing_file_error(sealed) from None
            self._open_segments.keep(sealed, scanned)
            return read(scanned)

    def _read_frames(
        self,
        offset: int,
        limit: int,
        framing: Framing,
        max_bytes: int,
        nowait: bool,
        only: RecordFilter | None,
    ) -> tuple[bytes, int]:
        """Return records as gRPC messages, and the offset at which to continue.

        Arguments:
            offset: the first offset. If it was removed, the read starts at the first record of the log.
            limit: the read ends before this offset.
            framing: how the records are encoded.
            max_bytes: approximate size of the result. It has at least one record, if there is any.
            only: return only records that pass this filter. The read then examines at most a few times
                `max_bytes`, in one segment, so it is short even if no record passes.

        Without records in the range, the result is empty, and the offset is `limit` or past the end. It is
        also empty after a long part of the log without records, and the next read continues there. Raises
        CorruptBatchError with the lost offsets; OSError; LogClosedError.
        """
        while True:
            segments = self._state.segments
            offset = max(offset, segments.start)
            if offset >= min(limit, segments.active.next_offset):
                return b"", offset
            end = limit
            erased = self._state.erased
            if erased and offset <= erased[-1]:
                end = min(limit, erased[bisect_left(erased, offset)])
                if end == offset:
                    offset += 1
                    continue
            segment = self._open_segment_at(segments, offset, nowait)
            if segment is None:
                continue
            clock = self._expiry_clock(segment, only)
            read = methodcaller(
                "read_frames",
                offset,
                end,
                framing,
                max_bytes,
                nowait,
                0,
                only,
                clock,
                self._state.erased_keys,
            )
            if (result := self._read_segment(segments, offset, segment, nowait, read)) is None:
                continue
            frames, next_offset = result
            assert next_offset > offset, "a read must make progress"
            if frames or next_offset < min(end, segment.next_offset) or only is not None:
                return frames, next_offset
            offset = next_offset

    def read_frames_reverse(
        self,
        offset: int,
        floor: int,
        framing: Framing,
        max_bytes: int = DEFAULT_READ_BYTES,
        nowait: bool = False,
        only: RecordFilter | None = None,
    ) -> tuple[bytes, int]:
        """Return records from `offset` down to `floor`, newest first, and the offset at which to continue.

        There are no more records if the returned offset is below `floor` or below the start of the log. The
        other arguments and the errors are those of `read_frames`.
        """
        while True:
            segments = self._state.segments
            offset = min(offset, segments.active.next_offset - 1)
            if offset < max(floor, segments.start):
                return b"", offset
            lowest = floor
            erased = self._state.erased
            if erased and offset >= erased[0]:
                lowest = max(floor, erased[bisect_right(erased, offset) - 1] + 1)
                if lowest > offset:
                    offset -= 1
                    continue
            segment = self._open_segment_at(segments, offset, nowait)
            if segment is None:
                continue
            clock = self._expiry_clock(segment, only)
            read = partial(
                read_frames_backwards,
                offset=offset,
                floor=lowest,
                framing=framing,
                max_bytes=max_bytes,
                nowait=nowait,
                only=only,
                clock=clock,
                erased=self._state.erased_keys,
            )
            if (result := self._read_segment(segments, offset, segment, nowait, read)) is None:
                continue
            frames, next_offset = result
            assert next_offset < offset, "a read must make progress"
            if lowest > floor:
                next_offset = max(
                    next_offset, lowest - 1
                )  # this read stopped at an erased offset; resume there
            if frames or only is not None:
                return frames, next_offset
            offset = next_offset

    def forecast(
        self, offsets: range, only: RecordFilter, *, reverse: bool, nowait: bool
    ) -> CandidateOffsetRanges:
        """Return the ranges of `offsets` that may match a filter, within the segment where the read begins.

        See `ChunkSummaryStore.forecast`. The result is empty if the read begins outside the log. Raises the
        errors of `read_frames`.
        """
        offset = offsets[-1 if reverse else 0]
        while (segments := self._state.segments).start <= offset < segments.active.next_offset:
            segment = self._open_segment_at(segments, offset, nowait)
            if segment is not None:
                read = partial(
                    self._summaries.forecast, segment, offsets, only, reverse=reverse, nowait=nowait
                )
                if (ranges := self._unless_shifted(segments, offset, nowait, read)) is not None:
                    return ranges
        return CandidateOffsetRanges()

    def _read_batches(
        self, offset: int, epoch: int, max_bytes: int, nowait: bool
    ) -> tuple[bytes, list[tuple[int, int, int, int]]]:
        """Return whole batches for another replica.

        Arguments:
            offset, epoch: the end of the replica's log, and the leader epoch of its last batch. Control
                batches at `offset` with this epoch or an older one are skipped, because the replica has them.
            max_bytes: maximum size of the result. The first batch may be larger.

        Returns the bytes, as `ReceivedBatches` takes them, and for each batch its first offset, the offset
        after it, its leader epoch and size. At the end of the log, both are empty. Encrypted batches are
        decrypted, because only this log has the key. Raises CorruptBatchError if the first batch is damaged;
        OSError; LogClosedError.
        """
        place = offset
        while True:
            segments = self._state.segments
            place = max(place, segments.start)
            segment = self._open_segment_at(segments, place, nowait)
            if segment is None:
                continue
            read = partial(read_whole_batches, offset=place, epoch=epoch, max_bytes=max_bytes, nowait=nowait)
            if (result := self._read_segment(segments, place, segment, nowait, read)) is None:
                continue
            payload, described = result
            if described:
                if described[0][3] == BATCH_HEADER:
                    payload = _trim_first_gap(payload, offset)
                # Count any gap that retention or compaction left before the first batch as part of that
                # batch.
                described[0] = (offset, *described[0][1:])
                return payload, described
            if segments.holder(place) is None:
                return b"", []
            place = segment.next_offset

    def offset_at_or_after(self, timestamp_ns: int, *, strict: bool = False) -> int:
        """Return the first offset whose timestamp is at least `timestamp_ns`, or else the log's next offset.

        If the answer could lie in a damaged range, `strict` raises CorruptBatchError; without `strict`, the
        first readable offset is returned. Blocks. Raises CorruptBatchError, OSError, LogClosedError, and
        LogFailedError, because the files of a failed log may lack records that it still lists.
        """
        while True:
            self._state.check_usable()
            segments = self._state.segments
            at = bisect_left(
                segments.sealed, timestamp_ns, key=lambda segment: segment.summary.last_timestamp
            )
            offset = self._search(segments, at, timestamp_ns, strict)
            if offset is not None:
                return offset

    def _search(self, segments: SegmentSnapshot, at: int, timestamp_ns: int, strict: bool) -> int | None:
        """Search the segments from index `at` on for a timestamp. Return None if `segments` is outdated."""
        search = partial(_find_time, timestamp_ns, strict)
        for sealed in (*segments.sealed[at:], None):
            if sealed is not None and sealed.older_than <= timestamp_ns:
                continue
            offset = segments.active.base_offset if sealed is None else sealed.base_offset
            segment = self._open_segment_at(segments, offset, nowait=False)
            if segment is None:
                return None
            match: int | None = self._read_segment(segments, offset, segment, False, search)
            if match is None or match >= 0:
                return match
            if sealed is not None:
                sealed.older_than = min(timestamp_ns, sealed.older_than)
        return segments.active.next_offset

    def offset_at_or_before(self, timestamp_ns: int, *, strict: bool = False) -> int:
        """Return the offset of the last record that is not newer than a time (ns), otherwise -1.

        For `strict`, blocking and errors, see `offset_at_or_after`.
        """
        segments = self._state.segments
        if timestamp_ns >= MAX_TIMESTAMP:
            offset = segments.active.next_offset - 1
        else:
            offset = self.offset_at_or_after(timestamp_ns + 1, strict=strict) - 1
        return offset if offset >= self._state.segments.start else -1

    def first_misplaced(self, offset: int, partitions: int) -> tuple[int, int]:
        """Search one segment, from `offset` on, for a key that belongs to another partition.

        Returns its offset or -1, and the offset at which to continue. Blocks. Raises OSError, LogError.
        """
        while True:
            segments = self._state.segments
            offset = max(offset, segments.start)
            if (segment := self._open_segment_at(segments, offset, nowait=False)) is not None:
                end = segment.next_offset
                read = partial(first_misplaced, segment, offset, self._state.partition, partitions)
                if (misplaced := self._unless_shifted(segments, offset, False, read)) is not None:
                    return misplaced, end

    def current_offsets(self, offsets: range, now_ns: int, part: int, parts: int) -> memoryview:
        """Return the offsets of the values that were current when the log ended at `offsets.stop`.

        This scans the log, for one of `parts` shares of the keys. Blocks. Raises OSError, LogError.
        """
        state = self._state
        offset = offsets.start
        table = KeyTable(state.stream_id.bytes, part, parts)
        table.tracks_expiry = True
        table.complete_from = 0
        table.hide(offset, state.erased, state.erased_keys)
        while offset < min(offsets.stop, (segments := state.segments).active.next_offset):
            offset = max(offset, segments.start)
            if (segment := self._open_segment_at(segments, offset, nowait=False)) is not None:
                add = partial(_add_keys, table, segment, offsets.stop)
                offset = self._unless_shifted(segments, offset, False, add) or offset
        return table.offsets(offsets.start, offsets.stop, tombstones=not state.options.tombstones, now=now_ns)

    # ---- for repair ----

    def digests(self, offset: int, limit: int, max_bytes: int) -> tuple[bytes, int, int]:
        """Return digests of the messages in [`offset`, `limit`). Blocks.

        The result ends after about `max_bytes`, or at the end of a segment. Also returns the offset at which
        to continue, and about how many bytes were read. Raises CorruptBatchError, OSError, LogClosedError.
        """
        while True:
            segments = self._state.segments
            place = max(offset, segments.start)
            if place >= min(limit, segments.active.next_offset):
                return b"", limit, 0
            segment = self._open_segment_at(segments, place, nowait=False)
            if segment is not None:
                read = partial(message_digests, first=place, limit=limit, max_bytes=max_bytes)
                if (result := self._read_segment(segments, place, segment, False, read)) is not None:
                    digests, next_offset = result
                    return digests, next_offset, min(max_bytes, segment.end)

    def has(self, offset: int) -> bool:
        """Return whether the files have a record at an offset, even an expired or hidden one. Blocks.

        Raises the errors of `digests`.
        """
        return bool(self.digests(offset, offset + 1, READ_CHUNK_BYTES)[0])

    def offsets_in(self, offset: int, limit: int) -> tuple[list[int], int]:
        """Return the offsets of the records in [`offset`, `limit`), up to the end of one segment. Blocks.

        Also returns the offset at which to continue. Raises the errors of `digests`.
        """
        digests, next_offset, _ = self.digests(offset, limit, self._state.options.segment_bytes)
        return memoryview(digests).cast("q")[::2].tolist(), next_offset

    def batch_with(self, offset: int) -> tuple[Path, int, bytes] | None:
        """Return the file, position and header of the batch that contains `offset`, or None. Blocks.

        Raises the errors of `digests`.
        """
        while True:
            segments = self._state.segments
            if not segments.start <= offset < segments.active.next_offset:
                return None
            if (segment := self._open_segment_at(segments, offset, nowait=False)) is not None:
                find = partial(_batch_with, segment, offset)
                if (batches := self._unless_shifted(segments, offset, False, find)) is not None:
                    return batches[0] if batches else None

    def damage_at(self, offset: int) -> list[DamagedLogRange]:
        """Read the segment with this offset, and return its damage. Blocks. Raises OSError, LogError."""
        while True:
            replacements = self._state.replacements
            segments = self._state.segments
            if not segments.start <= offset < segments.active.next_offset:
                return []
            sealed = segments.holder(offset)
            if sealed is None:
                active = self._open_segment_at(segments, offset, nowait=False)
                damage = None if active is None else damage_of(rescan_active(active))
            else:
                damage = examine(sealed, segments.before(sealed).last_crc)[1]
            current = self._settled_segments()
            is_unchanged = sealed in current.sealed if sealed else replacements == self._state.replacements
            if damage is not None and is_unchanged:
                return damage

    def _settled_segments(self) -> SegmentSnapshot:
        """Return the segments after any running truncation or compaction has replaced them.

        Both change the files first, which would look like damage in the old segments.
        """
        with self.opening, self._state.lock:
            return self._state.segments

    def check(self, sealed: SealedSegment, now: float, spend: Callable[[int], None]) -> list[DamagedLogRange]:
        """Read a whole sealed segment, and return its damage. Blocks, and holds no lock.

        The modification time of the index file is the time of the last check, so it survives restarts.

        Arguments:
            now: the time, in seconds since the epoch.
            spend: called with the size of each piece that was read. It may wait or raise.

        Raises OSError, LogError.
        """
        segments = self._state.segments
        if sealed not in segments.sealed:
            return []
        before = segments.before(sealed)
        if not _scan_incrementally(sealed, before, spend):
            damage = examine(sealed, before.last_crc)[1]
            return damage if sealed in self._settled_segments().sealed else []
        with suppress(OSError):  # a missing index file is recreated when the server restarts
            os.utime(index_path(sealed.path), (now, now))
        return []

    # ---- for retention ----

    def last_expiry(self, sealed: SealedSegment) -> int:
        """Return when the last record of a segment expires (ns), `MAX_TIMESTAMP` if never or unknown.

        In a compacted log, an expired record with a key deletes that key, so only compaction may remove it.
        """
        try:
            opened = self._prepare(self._state.segments, sealed, self._open_segments.get(sealed))
            return latest_expiry(opened, self._clock.certain_errors, self._state.options.compact)
        except CorruptBatchError:
            return MAX_TIMESTAMP

    def has_last_timestamp(self, sealed: SealedSegment) -> bool:
        """Return whether a record in this segment has the segment's `last_timestamp`.

        `last_timestamp` is the maximum over the whole log so far, so it may come from an earlier segment.
        That is possible only if the clock had been set back, or the segment was copied from another server.
        """
        last = sealed.summary.last_timestamp
        if self._clock.corrected(sealed.created) <= last + CLOCK_TOLERANCE_NS:
            return True
        if sealed.older_than == MAX_TIMESTAMP:
            try:
                offset = first_offset_since(self._open_segments.get(sealed), last)
            except LogError:
                return True  # the segment is unreadable, so trust its last timestamp
            sealed.older_than = last if offset < 0 else last + 1
        return sealed.older_than > last


def _add_keys(table: KeyTable, segment: LogSegment, limit: int) -> int:
    """Add the records below `limit` to a table, and return the offset after the segment."""
    end = segment.next_offset
    table.add(segment, limit)
    return end


def _trim_first_gap(payload: bytes, offset: int) -> bytes:
    """Cut off the offsets below `offset` from a leading control batch. Another log may end inside a gap."""
    batch = ReceivedBatches(payload[:BATCH_HEADER], 0)
    _, next_offset, epoch, _ = batch[0]
    if not batch.base_offset(0) < offset < next_offset:
        return payload
    return gap_batches(offset, next_offset, epoch, batch.base_timestamp(0)) + payload[BATCH_HEADER:]


def _scan_incrementally(
    sealed: SealedSegment, before: PreviousBatchInfo, spend: Callable[[int], None]
) -> bool:
    """Scan a segment. Returns whether it is undamaged."""
    try:
        segment, header = open_segment(sealed.path, os.O_RDONLY, sealed.codecs, before)
    except FileNotFoundError:
        return False
    end = sealed.summary.end
    size = READ_CHUNK_BYTES
    if header is None or sealed.damaged or segment.size < end:
        return False
    while segment.end < end:
        start = segment.end
        stop = min(end, segment.end + size)
        scan_batches(segment, stop, stop == end)
        spend(segment.end - start)
        if segment.end > start:
            size = READ_CHUNK_BYTES
        elif stop < end:
            size *= 2  # the next batch is larger than the read size
        else:
            return False
    return segment.next_offset == sealed.next_offset


def _find_time(timestamp_ns: int, strict: bool, segment: LogSegment) -> int:
    """Return the segment's first offset with a timestamp of at least `timestamp_ns`, or -1.

    With `strict`, raise CorruptBatchError if the correct result may be an offset that was lost to damage.
    """
    match = first_offset_since(segment, timestamp_ns)
    for first, next_offset, position, _, reason in segment.holes if strict else ():
        if first < next_offset == (segment.next_offset if match < 0 else match):
            raise CorruptBatchError(segment.path, position, reason, first, next_offset)
    return match


def _batch_with(segment: LogSegment, offset: int) -> list[tuple[Path, int, bytes]]:
    """Return the result of `LogReader.batch_with` in a list, which is empty if there is none."""
    position, _ = truncation_boundary(segment, offset)
    while position < segment.end:
        first, next_offset, _, _, size = batch_at(segment, position)
        if next_offset > offset:
            return [(segment.path, position, segment.read(position, BATCH_HEADER))] if first <= offset else []
        position += size
    return []


def _missing_file_error(sealed: SealedSegment) -> CorruptBatchError:
    reason = "the file is missing"
    return CorruptBatchError(sealed.path, 0, reason, sealed.base_offset, sealed.next_offset)
