"""Repairs damaged offsets with batches that were copied from another replica.

A damaged segment is rewritten with its intact batches, byte for byte, and with the other replica's batches in
place of the damaged ranges (holes). Records that the other replica has removed are removed here too. Offsets
that are missing at the end of a segment, for example because the next file is lost, get a file of their own,
so no file grows too large, however much is missing.

Each batch stores the CRC of its predecessor, and a repair breaks this chain. The new files are therefore
marked as sparse (`header.py`), which turns that check off. `segment_swap.py` installs them. Received batches
are encrypted with the key of this log.

Invariants:

- Only offsets in holes are replaced.
- A received batch has a valid checksum, follows the one before it, and has a leader epoch between those
  around it.
- A range that cannot be repaired stays a hole: the new file has the marker `LOST` in place of its bytes.
- Before a new file takes the place of an old one, it was read back and synced.
- After a crash at any step, each segment is as it was, or repaired.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from liftbridge._log import (
    SEGMENT_HEADER_BYTES,
    BatchCodec,
    CorruptBatchError,
    LogSegment,
    ReceivedBatches,
    add_final_hole,
    batch_at,
    gap_batches,
)
from liftbridge.core.epochs import Epochs
from liftbridge.log.errors import LogError
from liftbridge.log.files import FILE_MODE, segment_path, sync_data
from liftbridge.log.layout import ENCRYPTED
from liftbridge.log.recovery import DamagedLogRange
from liftbridge.log.segment_swap import cleaned_path
from liftbridge.log.segments import (
    LOST,
    PreviousBatchInfo,
    SealedSegment,
    has_valid_header,
    key_slots,
    pieces,
    scan_through,
    scan_to,
)
from liftbridge.log.state import LogState
from liftbridge.util.durable_files import write_all

MISSING = "the data before the next file is missing"
# Sync interval while a new file is written. One long sync at the end would delay the syncs of all logs.
_SYNC_BYTES = 16 << 20


class RangeMismatchError(LogError):
    """The received batches do not fit into the damaged range. Nothing was changed."""


@dataclass(frozen=True)
class ReplicaBatchRange:
    """All batches that another replica has for the offsets in [`first`, `next_offset`).

    `batches` is None if that replica has removed all records of the range.
    """

    first: int
    next_offset: int
    batches: ReceivedBatches | None


@dataclass(frozen=True)
class EpochAndTimestampLimits:
    """The epoch and timestamp of the first batch after a hole, which bound the batches inside the hole."""

    epoch: int
    timestamp: int


def given_up_range(first: int, next_offset: int, epochs: Epochs) -> ReplicaBatchRange:
    """Return what fills a hole whose messages are given up: gaps that keep the log's leader `epochs`."""
    starts = [(epoch, max(first, start)) for epoch, start in epochs if start < next_offset] or [(0, first)]
    ends = [*(start for _, start in starts[1:]), next_offset]
    gaps = b"".join(
        gap_batches(start, end, epoch, 0) for (epoch, start), end in zip(starts, ends, strict=True)
    )
    return ReplicaBatchRange(first, next_offset, ReceivedBatches(gaps, first))


def examine(sealed: SealedSegment, last_crc: int = -1) -> tuple[LogSegment | None, list[DamagedLogRange]]:
    """Scan a whole segment. Return the open segment (None if it is unreadable) and its damage.

    If `last_crc` is given, the first batch must store it as the CRC of its predecessor. Raises OSError,
    LogError.
    """
    try:
        segment = sealed.open(believe_index=False, last_crc=last_crc)
    except FileNotFoundError:
        damage = DamagedLogRange(
            sealed.path, 0, sealed.base_offset, sealed.next_offset, "the file is missing"
        )
        return None, [damage]
    if segment.attributes & ENCRYPTED and not (segment.codec is not None and segment.codec.encrypted):
        reason = "the key with which it is encrypted is damaged"
        return None, [DamagedLogRange(sealed.path, 0, sealed.base_offset, sealed.next_offset, reason)]
    return segment, damage_of(segment)


def damage_of(segment: LogSegment) -> list[DamagedLogRange]:
    base = segment.base_offset
    header = (
        []
        if has_valid_header(segment)
        else [DamagedLogRange(segment.path, 0, base, base, "the header block is damaged")]
    )
    return header + [
        DamagedLogRange(segment.path, position, first, next_offset, reason)
        for first, next_offset, position, _, reason in segment.holes
    ]


def first_bounds(sealed: Iterable[SealedSegment], active: LogSegment) -> EpochAndTimestampLimits:
    """Return the epoch and timestamp of the first intact batch in these segments, as upper bounds.

    Without one, the bounds are those with which the log continues, because it may do so at any time.
    """
    for candidate in sealed:
        with suppress(FileNotFoundError):
            segment = candidate.open()
            try:
                if segment.end > SEGMENT_HEADER_BYTES:
                    return _bounds_at(segment, SEGMENT_HEADER_BYTES)
            except CorruptBatchError:
                segment = candidate.open(believe_index=False)
                start = next(hole[3] for hole in segment.holes if hole[2] == SEGMENT_HEADER_BYTES)
                if start < segment.end:
                    return _bounds_at(segment, start)
    with suppress(CorruptBatchError):
        if active.end > SEGMENT_HEADER_BYTES:
            return _bounds_at(active, SEGMENT_HEADER_BYTES)
    return EpochAndTimestampLimits(active.last_epoch, active.last_timestamp)


def _bounds_at(segment: LogSegment, position: int) -> EpochAndTimestampLimits:
    _, _, epoch, timestamp, _ = batch_at(segment, position)
    return EpochAndTimestampLimits(epoch, timestamp)


@dataclass
class SegmentRepairOperation:
    """The repair of one sealed segment. No other code may replace or remove the segment meanwhile.

    Arguments:
        before: the last batch before the segment.
        behind: the epoch and timestamp of the first batch after the segment, as upper bounds.
        install: replaces a sealed segment with new segments, and returns the first as a `SealedSegment`. It
            also renames the last one, which still has its temporary `.cleaned` name.
    """

    log: LogState
    sealed: SealedSegment
    before: PreviousBatchInfo
    behind: EpochAndTimestampLimits
    install: Callable[[SealedSegment, Sequence[LogSegment]], SealedSegment]

    def run(self, copied: Sequence[ReplicaBatchRange]) -> list[DamagedLogRange]:
        """Insert `copied`, which is in the order of the offsets. Blocks. Returns what is still damaged.

        Raises RangeMismatchError, and OSError if there is no space. The segment is then unchanged or partly
        repaired.
        """
        old, damage = examine(self.sealed, self.before.last_crc)
        useful = [copy for copy in copied if any(_lies_in(copy, hole) for hole in damage)]
        if old is None:
            start = self.sealed.base_offset
        else:
            start = old.holes[-1][0] if old.holes and old.holes[-1][2] >= old.end else old.next_offset
        inside = [copy for copy in useful if copy.first < start]
        missing = [copy for copy in useful if copy.first >= start and start < self.sealed.next_offset]
        front = added = None
        if old is not None and start > self.sealed.base_offset and _is_outdated(old, start, inside, missing):
            front = self._write(old, self.before, self.sealed.base_offset, start, inside)
        if missing:  # offsets missing at the end of the segment get their own file
            empty = old is None or old.end == SEGMENT_HEADER_BYTES
            before = self.before if old is None or empty else PreviousBatchInfo.of(front or old)
            try:
                added = self._write(None, before, start, missing[-1].next_offset, missing)
            except BaseException:
                if front is not None:
                    cleaned_path(front.path).unlink(missing_ok=True)
                raise
        return damage if front is added is None else self._install(front, added, start)

    def _install(
        self, front: LogSegment | None, added: LogSegment | None, start: int
    ) -> list[DamagedLogRange]:
        """Install the new files: `front` has the offsets below `start`, and `added` those from there on.

        Returns what is still damaged in the segments that were read.
        """
        sealed = self.sealed
        left = []
        if front is not None:
            if start < sealed.next_offset:
                add_final_hole(front, sealed.next_offset, front.end, MISSING)
            sealed = self.install(sealed, [front])
            left = damage_of(front)
        if added is not None:
            if added.next_offset < sealed.next_offset:
                add_final_hole(added, sealed.next_offset, added.end, MISSING)
            new = [added]
            if start > sealed.base_offset:  # the old segment ends where the new one begins
                shorter = replace(sealed, summary=replace(sealed.summary, next_offset=start))
                new.insert(0, shorter.open(believe_index=False))
            self.install(sealed, new)
            left = [damaged for segment in new for damaged in damage_of(segment)]
        return left

    # ---- writing ----

    def _write(
        self,
        old: LogSegment | None,
        before: PreviousBatchInfo,
        first: int,
        end: int,
        copied: Sequence[ReplicaBatchRange],
    ) -> LogSegment:
        """Write a `.cleaned` file for the offsets in [`first`, `end`), which follow the batch `before`.

        Returns its segment, which is synced and was read back.
        """
        path = segment_path(self.log.directory, first)
        cleaned = cleaned_path(path)
        cleaned.unlink(missing_ok=True)
        try:
            return self._write_file(old, before, path, end, copied)
        except BaseException:
            with suppress(OSError):
                cleaned.unlink(missing_ok=True)
            raise

    def _write_file(
        self,
        old: LogSegment | None,
        before: PreviousBatchInfo,
        path: Path,
        end: int,
        copied: Sequence[ReplicaBatchRange],
    ) -> LogSegment:
        codec: BatchCodec | None
        if old is None:
            codec, slots = self.log.codecs.fresh()
        else:
            codec = old.codec
            slots = key_slots(old)
        first = int(path.stem)
        now = time.time_ns()
        header = self.log.header(first, min(self.sealed.created, now), end)
        fd = os.open(cleaned_path(path), os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)
        segment = LogSegment(fd, path, first, end_offset=end, codec=codec, **vars(before))
        segment.created = header.created
        write_all(fd, header.encode(slots), 0)
        writer = _SparseSegmentWriter(segment)
        if old is None:
            writer.fill(first, end, copied, self.behind)
        else:
            for start, stop, hole in undamaged_parts(old):
                writer.copy(old, start, stop)
                if hole is not None:
                    behind = _bounds_at(old, hole[3]) if hole[3] < old.end else self.behind
                    writer.fill(hole[0], hole[1], copied, behind)
        writer.finish()
        return segment


def _lies_in(copied: ReplicaBatchRange, hole: DamagedLogRange) -> bool:
    return hole.first_offset <= copied.first <= copied.next_offset <= hole.next_offset


def _is_outdated(
    old: LogSegment, start: int, inside: Sequence[ReplicaBatchRange], missing: Sequence[ReplicaBatchRange]
) -> bool:
    """Return whether a segment, whose batches end at the offset `start`, has to be rewritten.

    That is the case if another replica has sent batches for its damaged ranges, if its header or a control
    batch is damaged, or if it must be cut at `start` because a new file for the `missing` offsets begins
    there.
    """
    if inside or any(hole[0] == hole[1] for hole in old.holes):
        return True
    if not has_valid_header(old):
        return True
    return bool(missing) and (old.size > old.end or old.end_offset > start)


def undamaged_parts(old: LogSegment) -> Iterator[tuple[int, int, tuple[int, int, int, int, str] | None]]:
    """Yield (start, stop, next damaged range) for each intact byte range. Trailing damage is omitted."""
    start = SEGMENT_HEADER_BYTES
    for hole in old.holes:
        if hole[2] >= old.end:
            break  # the hole at the end
        yield start, max(start, hole[2]), hole
        start = max(start, hole[3])
    if start < old.end:
        yield start, old.end, None


class _SparseSegmentWriter:
    """A writer of a sparse segment that validates each batch as recovery would."""

    def __init__(self, segment: LogSegment) -> None:
        self._segment = segment
        self._fd = segment.fileno()
        self._end = self._synced = SEGMENT_HEADER_BYTES
        self._lost: list[tuple[int, int]] = []
        self._lost_last = False  # whether `LOST` was written last

    def _put(self, data: bytes) -> None:
        write_all(self._fd, data, self._end)
        self._end += len(data)
        self._lost_last = False
        if self._end - self._synced >= _SYNC_BYTES:
            sync_data(self._fd)
            self._synced = self._end

    def _check(self) -> None:
        scan_through(self._segment, self._end, last=False)

    def copy(self, old: LogSegment, start: int, stop: int) -> None:
        if start < stop:
            for piece in pieces(old, start, stop):
                self._put(piece)
            self._check()

    def fill(
        self,
        first: int,
        next_offset: int,
        copied: Iterable[ReplicaBatchRange],
        behind: EpochAndTimestampLimits,
    ) -> None:
        """Fill the damaged range [`first`, `next_offset`) from `copied`, and mark what is missing as lost."""
        place = first
        for copy in copied:
            if place <= copy.first <= copy.next_offset <= next_offset:
                self._mark_lost(place, copy.first)
                # A lost range extends to the next batch, so end it here with a gap marker.
                if self._lost_last:
                    self._write_gap(
                        copy.first, copy.next_offset if copy.batches is None else copy.batches.base_offset(0)
                    )
                if copy.batches is not None:
                    self._receive(copy, copy.batches, behind)
                place = copy.next_offset
        self._mark_lost(place, next_offset)

    def _write_gap(self, first: int, next_offset: int) -> None:
        segment = self._segment
        if first < next_offset:
            self._put(gap_batches(first, next_offset, segment.last_epoch, segment.last_timestamp))
            self._check()

    def _mark_lost(self, first: int, next_offset: int) -> None:
        if first == next_offset:
            return
        if self._lost_last:
            self._lost[-1] = (self._lost[-1][0], next_offset)
            return
        # Write a gap marker, so that the removed offsets before `first` do not count as lost.
        if self._segment.next_offset < first:
            self._write_gap(self._segment.next_offset, first)
        self._put(LOST)
        self._lost.append((first, next_offset))
        self._lost_last = True

    def _receive(
        self, copied: ReplicaBatchRange, batches: ReceivedBatches, behind: EpochAndTimestampLimits
    ) -> None:
        segment = self._segment
        for number, (_, next_offset, epoch, _) in enumerate(batches):
            base = batches.base_offset(number)
            if base == next_offset and (epoch <= segment.last_epoch or epoch >= behind.epoch):
                continue  # an epoch marker that the log already has next to the hole
            if not copied.first <= base <= next_offset <= copied.next_offset:
                raise RangeMismatchError(
                    f"{segment.path}: a batch with the offsets {base} to {next_offset - 1} was received for "
                    f"the offsets {copied.first} to {copied.next_offset - 1}"
                )
            if not segment.last_epoch <= epoch <= behind.epoch:
                raise RangeMismatchError(
                    f"{segment.path}: a batch of leader epoch {epoch} was received for offset {base}, "
                    f"between the epochs {segment.last_epoch} and {behind.epoch}"
                )
            earliest = segment.last_timestamp
            latest = max(behind.timestamp, earliest)
            self._put(batches.stored(number, segment.codec, earliest, latest))
            self._check()

    def finish(self) -> None:
        """Sync the file. Raises OSError if it does not read back as it was written."""
        segment = self._segment
        scan_to(segment, self._end, segment.end_offset)
        holes = [(first, next_offset) for first, next_offset, *_ in segment.holes]
        if holes != self._lost:
            problem = (
                f"the repaired segment does not read back as it was written: its holes are {holes} "
                f"instead of {self._lost}"
            )
            raise OSError(errno.EIO, problem, str(cleaned_path(segment.path)))
        sync_data(self._fd)
