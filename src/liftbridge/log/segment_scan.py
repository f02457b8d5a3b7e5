"""Scans one segment file batch by batch, and finds everything that can be wrong.

The scan checks that each batch continues the previous one (`BatchContinuityChecker`), searches for the next
good batch after a bad one, and decides whether a bad end is an incomplete write or damage. `inspect.py` has
the rules, and combines the segments of a directory.

Invariants: whatever the content, each step moves forward, and the scan ends at the size that the file had
when it was opened. It keeps one batch in memory.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from liftbridge.log import layout
from liftbridge.log.inspection_results import (
    InspectedBatch,
    InspectedIndex,
    InspectedSegment,
    InspectionFinding,
    InspectionTotals,
    Item,
    append_epoch,
)
from liftbridge.log.layout import (
    BATCH_HEADER,
    BATCH_MAGIC,
    FIRST_POSITION,
    BatchHeader,
    IndexEntry,
    IndexFile,
    LogFormatError,
)

READ_AHEAD = 1024 * 1024
ADVICE_RESTORE = (
    "restore the file from a copy, unless another replica has these messages; the server then copies them"
)
ADVICE_NOTHING = "nothing: the next start of the server corrects this"
ADVICE_REBUILD = "stop the server and delete this index file; the next start rebuilds it"


@dataclass
class BatchContinuityChecker:
    """Checks that a batch follows the last valid one in offset, epoch, time and CRC. None means unknown.

    Each batch stores the checksum of its predecessor. In a sparse segment, that batch may have been removed.
    """

    next_offset: int | None = None
    last_crc: int | None = None
    last_timestamp: int | None = None
    last_epoch: int = 0
    sparse: bool = False

    def state(self, header: BatchHeader) -> str:
        """Verify the predecessor CRC that a batch stores. Returns "good", "bad" or "unchecked"."""
        if self.sparse or self.last_crc is None or header.prev_crc == 0:
            return "unchecked"
        if header.base_offset != self.next_offset:
            return "unchecked"
        return "good" if header.prev_crc == self.last_crc else "bad"

    def refuses(self, header: BatchHeader) -> str | None:
        """Return why an intact batch cannot come next, or None if it can. A gap in the offsets is allowed."""
        if self.next_offset is not None and header.base_offset < self.next_offset:
            return f"its base offset is {header.base_offset}, and {self.next_offset} is next"
        if header.epoch < self.last_epoch:
            return "its leader epoch is older than the one before"
        if self.last_timestamp is not None and header.base_timestamp < self.last_timestamp:
            return "its timestamp is older than the one before"
        if self.state(header) == "bad":
            return "it was written after a different batch than the one that precedes it"
        return None

    def accept(self, header: BatchHeader) -> None:
        self.next_offset = header.next_offset
        self.last_crc = header.crc
        self.last_timestamp = header.max_timestamp
        self.last_epoch = header.epoch

    def jump(self, offset: int | None) -> None:
        """Continue at an offset after missing data."""
        self.next_offset = offset
        self.last_crc = None


class BufferedFile:
    """A read-only file with a read-ahead buffer. Its size is fixed when it is opened.

    `read` is called with the number of bytes of each read.
    """

    def __init__(self, path: Path, read: Callable[[int], None]) -> None:
        self.path = path
        # O_NONBLOCK keeps the open from hanging if the path turns out to be a named pipe.
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        self.size = os.fstat(self._fd).st_size
        self._read = read
        self._start = 0
        self._data = b""

    def __enter__(self) -> BufferedFile:
        return self

    def __exit__(self, *exception: object) -> None:
        os.close(self._fd)

    def at(self, position: int, length: int) -> bytes:
        """Return the bytes at a position, fewer at the end of the file. Raises OSError."""
        length = max(0, min(length, self.size - position))
        start = position - self._start
        if start < 0 or start + length > len(self._data):
            self._fill(position, min(max(length, READ_AHEAD), self.size - position))
            start = 0
        return self._data[start : start + length]

    def _fill(self, position: int, length: int) -> None:
        self._start = position
        self._data = b""  # frees memory before the next read
        parts: list[bytes] = []
        while length > 0:
            part = os.pread(self._fd, length, position)
            if not part:
                break
            parts.append(part)
            position += len(part)
            length -= len(part)
        self._data = b"".join(parts)
        self._read(len(self._data))

    def forget(self) -> None:
        """Discard the buffer, so that the next access reads the file again."""
        self._data = b""

    def zeros_from(self, position: int) -> bool:
        while position < self.size:
            data = self.at(position, READ_AHEAD)
            if not data or data.count(0) != len(data):
                return False
            position += len(data)
        return True

    def batch(self, position: int) -> tuple[BatchHeader, bytes]:
        """Return the header and the body of the undamaged batch at a position. Raises LogFormatError."""
        header = layout.parse_batch_header(self.at(position, BATCH_HEADER))
        data = b"" if header.length > self.size - position else self.at(position, header.length)
        if len(data) < header.length:
            raise LogFormatError("the batch's stated length reaches past the end of the file")
        layout.check_checksum(data)
        layout.check_batch_header(header)
        return header, data[BATCH_HEADER:]

    def find_batch(self, position: int, next_offset: int) -> int | None:
        """Return the position of the next intact batch with a base offset of `next_offset` or more.

        Returns None if there is no such batch.
        """
        while self.size - position >= BATCH_HEADER:
            window = self.at(position, READ_AHEAD)
            at = window.find(BATCH_MAGIC)
            while at >= 0:
                if self._may_begin(position + at, window[at : at + BATCH_HEADER], next_offset):
                    return position + at
                at = window.find(BATCH_MAGIC, at + 1)
            position += max(1, len(window) - len(BATCH_MAGIC) + 1)
        return None

    def _may_begin(self, position: int, start: bytes, next_offset: int) -> bool:
        """Return whether an intact batch begins at `position`.

        The header is checked first, because a payload may contain many magic numbers.
        """
        try:
            header = layout.parse_batch_header(
                start if len(start) == BATCH_HEADER else self.at(position, BATCH_HEADER)
            )
            if header.base_offset < next_offset or header.length > self.size - position:
                return False
            layout.check_batch_header(header)
            self.batch(position)
        except LogFormatError:
            return False
        return True


class SegmentScan:
    """One scan of a segment file, which yields its batches and findings.

    Arguments:
        next_offset: the first offset of the next file, None for the last one.
        chain, totals: shared by all segments of the log, and updated by the scan.
        live: a server may be writing to the last file.
    """

    def __init__(
        self,
        file: BufferedFile,
        segment: InspectedSegment,
        next_offset: int | None,
        index: InspectedIndex,
        chain: BatchContinuityChecker,
        totals: InspectionTotals,
        live: bool,
    ) -> None:
        self.file = file
        self.segment = segment
        self.next_offset = next_offset
        self.chain = chain
        self.totals = totals
        self.may_be_growing = live and next_offset is None
        self.end_offset = segment.header.end_offset if segment.header else None
        self.sparse = chain.sparse = self.end_offset is not None
        self.position = FIRST_POSITION
        self.data_end = max(file.size, FIRST_POSITION)
        self.damaged = segment.problem is not None
        self._index = _SegmentIndexChecker(index, segment.base_offset, self.sparse)

    def run(self) -> Iterator[Item]:
        """Yield batches and findings, then the index. Raises OSError."""
        while self.position < self.file.size:
            batch = self._batch()
            if batch is not None:
                yield batch
            if batch is None or batch.problem is not None:
                yield from self._skip_damage(batch)
            else:
                yield from self._accept(batch)
        yield from self._end()

    # ---- batches ----

    def _batch(self) -> InspectedBatch | None:
        """Return the batch at the current position, even if damaged, or None if no header is there."""
        batch = self._read_batch()
        if self.may_be_growing and (batch is None or batch.problem is not None):
            self.file.forget()  # the server may have been writing it
            batch = self._read_batch()
        return batch

    def _read_batch(self) -> InspectedBatch | None:
        path = self.segment.path
        position = self.position
        sum_state = "good"
        body = None
        try:
            header = layout.parse_batch_header(self.file.at(position, BATCH_HEADER))
        except LogFormatError:
            return None
        try:
            header, body = self.file.batch(position)
            problem = self.chain.refuses(header)
            if self.end_offset is not None and header.next_offset > self.end_offset:
                problem = f"its offsets reach beyond {self.end_offset}, where the segment ends"
        except LogFormatError as error:
            problem = str(error)
            sum_state = self._checksum_state(header)
        chain = "unchecked" if body is None else self.chain.state(header)
        return InspectedBatch(path, position, header, sum_state, chain, problem, body)

    def _checksum_state(self, header: BatchHeader) -> str:
        data = (
            b""
            if header.length > self.file.size - self.position
            else self.file.at(self.position, header.length)
        )
        if len(data) < header.length:
            return "unread"
        try:
            layout.check_checksum(data)
        except LogFormatError:
            return "bad"
        return "good"

    def _accept(self, batch: InspectedBatch) -> Iterator[InspectionFinding]:
        header = batch.header
        expected = self.chain.next_offset
        if not self.sparse and expected is not None and header.base_offset > expected:
            self.damaged = True
            text = f"the batches before byte {self.position} are missing"
            yield self._hole("hole", text, self.position, expected, header.base_offset)
            self.chain.jump(header.base_offset)
        if not self.damaged:
            known = self.chain.last_crc is not None
            self._index.compare(batch, self.chain.last_timestamp if known else None)
        problem = self._problem_of_records(batch)
        if problem is not None:
            self.damaged = True
            end = self.position + header.length
            yield self._hole("records", problem, end, header.base_offset, header.next_offset)
        self.chain.accept(header)
        self.totals.add(header)
        self.position += header.length

    def _problem_of_records(self, batch: InspectedBatch) -> str | None:
        try:
            records = batch.records()
            if records is None:
                self.totals.unopened += 1
                return None
            tombstones = expiring = False
            for record in records:
                tombstones |= record.key is not None and record.value is None
                expiring |= record.expiry is not None
        except LogFormatError as error:
            return str(error)
        attributes = batch.header.attributes
        if (tombstones and not attributes & layout.HAS_TOMBSTONES) or (
            expiring and not attributes & layout.HAS_EXPIRY
        ):
            return "it has tombstones or records that expire, but its header does not flag them"
        return None

    # ---- after damage ----

    def _skip_damage(self, batch: InspectedBatch | None) -> Iterator[InspectionFinding]:
        """Skip from a damaged batch to the next intact one, or to the end of the file."""
        problem = "its magic number or its length is wrong" if batch is None else batch.problem
        expected = self._expected()
        next_batch = self.file.find_batch(self.position + self._extent(batch), expected)
        if next_batch is None:
            yield from self._tail(problem or "", expected)
            return
        self.damaged = True
        header, _ = self.file.batch(next_batch)
        yield self._hole(
            "hole",
            f"{problem}; a good batch follows at byte {next_batch}",
            next_batch,
            expected,
            header.base_offset,
        )
        self.chain.jump(header.base_offset)
        self.position = next_batch

    def _expected(self) -> int:
        offset = self.chain.next_offset
        return self.segment.base_offset if offset is None else offset

    def _extent(self, batch: InspectedBatch | None) -> int:
        """Return how many bytes to skip for a damaged batch: all of it if its header is consistent, else 1.

        Skipping the whole batch keeps the scan from mistaking a message payload for a valid batch. A valid
        batch after a bad one would make an incomplete write look like damage.
        """
        if batch is None:
            return 1
        header = batch.header
        if batch.checksum == "good":
            return header.length
        try:
            layout.check_batch_header(header)
        except LogFormatError:
            return 1
        if header.base_offset != self._expected():
            return 1
        data = self.file.at(self.position, header.length + len(BATCH_MAGIC))
        return layout.damaged_batch_length(header, data)

    def _tail(self, problem: str, expected: int) -> Iterator[InspectionFinding]:
        """Classify invalid bytes at the end of the file as an incomplete write or as damage."""
        start = self.position
        self.position = self.file.size
        self.data_end = start
        zeros = self.file.zeros_from(start)
        index = self._index.content
        sealed = self.next_offset is not None or self.sparse
        if sealed and zeros and self._after(expected) == expected:
            self.totals.allocated_bytes += self.file.size - start
        elif sealed:
            self.damaged = True
            reason = "zeros in the middle of the log" if zeros else problem
            next_offset = self._after(expected)
            yield self._hole("hole", reason, self.file.size, expected, next_offset, start)
            self.chain.jump(next_offset)
        elif index is not None and index.end > start:
            self.damaged = True
            reason = "zeros" if zeros else problem
            yield self._lost(reason, start, expected, index)
        elif zeros:
            self.totals.allocated_bytes += self.file.size - start
        else:
            self.totals.tail_bytes += self.file.size - start
            if not self.may_be_growing:
                text = f"the last batch is unfinished, as is normal after a crash, or damaged ({problem})"
                yield InspectionFinding(
                    "torn-tail",
                    False,
                    self.segment.path,
                    text,
                    ADVICE_NOTHING,
                    start,
                    self.file.size,
                    expected,
                    None,
                )

    def _after(self, expected: int) -> int | None:
        """Return the first offset after this segment, if it is known."""
        stated = self.end_offset if self.next_offset is None else self.next_offset
        if stated is None and self._index.content is not None:
            stated = self._index.content.next_offset
        return stated if stated is None or stated >= expected else expected

    def _lost(self, reason: str, start: int, expected: int, index: IndexFile) -> InspectionFinding:
        text = f"{reason}; the index file shows that the data was intact up to byte {index.end}"
        next_offset = max(expected, index.next_offset)
        self.chain.jump(next_offset)
        return InspectionFinding(
            "lost",
            True,
            self.segment.path,
            text,
            ADVICE_RESTORE,
            start,
            max(start, index.end),
            expected,
            next_offset,
        )

    # ---- the end ----

    def _end(self) -> Iterator[Item]:
        index = self._index.content
        stated = self.damaged and index is not None and index.next_offset <= self._expected()
        if index is not None and index.end > self.data_end and not stated:
            self.damaged = True
            yield self._lost("the file is shorter than it was", self.data_end, self._expected(), index)
        last = self._expected()
        if self.end_offset is not None:
            self.chain.jump(self.end_offset)
        checked, finding = self._index.result(self.damaged, self.data_end, {last, self.end_offset})
        yield checked
        if finding is not None:
            yield finding

    def _hole(
        self, kind: str, text: str, end: int, first: int, next_offset: int | None, start: int | None = None
    ) -> InspectionFinding:
        if first == next_offset:
            text += "; no message is missing"
        start = self.position if start is None else start
        return InspectionFinding(
            kind, True, self.segment.path, text, ADVICE_RESTORE, start, end, first, next_offset
        )


class _SegmentIndexChecker:
    """A comparison of an index file with the batches that a scan finds."""

    def __init__(self, index: InspectedIndex, base_offset: int, sparse: bool) -> None:
        self.index = index
        self.sparse = sparse
        self.content = index.content
        self.base_offset = base_offset
        self.problem: str | None = None
        self._entries = index.content.entries() if index.content else iter(())
        self._entry = next(self._entries, None)
        self._count = 0
        self._attributes = 0
        self._epochs: list[tuple[int, int]] = []
        self._first_timestamp: int | None = None
        self._last_position = 0
        self._last: BatchHeader | None = None
        self._end = FIRST_POSITION

    def compare(self, batch: InspectedBatch, before: int | None) -> None:
        """Check the index entries up to an intact batch. `before` is the largest earlier timestamp."""
        header = batch.header
        content = self.content
        if content is None or batch.position >= content.end:
            return
        if self._entry is not None and self._entry.position <= batch.position:
            entry = self._entry
            stated = (entry.position, entry.relative)
            if stated != (batch.position, header.base_offset - self.base_offset):
                self.problem = f"its entry for byte {entry.position} is not a batch with that offset"
            elif before is not None and not self._is_time_before(entry, before):
                self.problem = f"its entry for byte {entry.position} has a wrong timestamp"
            self._entry = next(self._entries, None)
        elif self._last_position == 0 and content.problem is None:
            self.problem = "it has no entry for the first batch"
        if self._first_timestamp is None and header.count:
            self._first_timestamp = header.base_timestamp
        self._count += header.count
        self._attributes |= header.attributes
        append_epoch(self._epochs, header)
        self._last_position = batch.position
        self._last = header
        self._end = batch.position + header.length

    def _is_time_before(self, entry: IndexEntry, before: int) -> bool:
        """Return whether an entry's timestamp matches the largest timestamp before its batch.

        The first entry may have an older one, because a repair may have added newer batches to the previous
        segment.
        """
        return entry.before == before or (entry.position == FIRST_POSITION and entry.before < before)

    def result(
        self, damaged: bool, end: int, next_offsets: set[int | None]
    ) -> tuple[InspectedIndex, InspectionFinding | None]:
        """Return the index with its state, and a finding or None.

        `end` is the end of the data. `next_offsets` are the valid values for the offset after the segment.
        """
        index = self.index
        content = self.content
        state = index.state
        if state == "damaged":
            text = "the index is damaged; it is ignored"
            return index, InspectionFinding("index-damaged", False, index.path, text, ADVICE_NOTHING)
        if state == "foreign":
            text = "the index belongs to another log; it is ignored"
            return index, InspectionFinding("index-foreign", False, index.path, text, ADVICE_NOTHING)
        if content is None:
            return index, None
        if damaged:
            return InspectedIndex(index.path, "unchecked", content), None
        if self.problem is None and self._entry is not None:
            self.problem = f"its entry for byte {self._entry.position} is past the end of the data"
        if self.problem is None:
            self.problem = self._summary_problem(content, next_offsets if content.end == end else None)
        if self.problem is not None:
            text = f"the index is intact, but does not match this file: {self.problem}"
            wrong = InspectionFinding("index-wrong", True, index.path, text, ADVICE_REBUILD)
            return InspectedIndex(index.path, "wrong", content), wrong
        return InspectedIndex(index.path, "valid" if content.end == end else "stale", content), None

    def _summary_problem(self, content: IndexFile, next_offsets: set[int | None] | None) -> str | None:
        if content.end != self._end:
            return f"it ends at byte {content.end}, inside a batch"
        if next_offsets is not None and content.next_offset not in next_offsets:
            return f"it names {content.next_offset} as the next offset"
        if (content.count, content.last_position) != (self._count, self._last_position):
            return "it has a different batch count"
        if self._first_timestamp is not None and content.first_timestamp != self._first_timestamp:
            return "it has a different first timestamp"
        stated = (content.last_timestamp, content.last_epoch)
        last = self._last
        if last is not None and stated != (last.max_timestamp, last.epoch):
            return "it describes a different last batch"
        unchained = self.sparse and content.last_crc == -1  # a sparse segment's index need not store a CRC
        if last is not None and content.last_crc != last.crc and not unchained:
            return "it describes a different last batch"
        if (content.attributes, list(content.epochs)) != (self._attributes, self._epochs):
            return "it has different leader epochs or attributes"
        return None
