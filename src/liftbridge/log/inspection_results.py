"""The results of an inspection: segments, batches, indexes, findings, and their totals.

They are plain values. Only `InspectedBatch.records` does work: it decodes and parses the body of a batch on
request.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from liftbridge.log import layout
from liftbridge.log.layout import BatchHeader, IndexFile, ParsedLogRecord, SegmentHeaderBlock


@dataclass(frozen=True)
class InspectionFinding:
    """A deviation from a valid log.

    Attributes:
        kind: a stable name for programs. docs/operations/log-files.md lists them.
        damage: whether something that was written is missing or has changed. Otherwise the finding
            is only a warning.
        text, advice: a description and a remedy, for people.
        position, end: the half-open range of affected bytes, or None.
        first_offset, next_offset: the half-open range of lost offsets. They are equal if none is lost, and
            None if unknown.
    """

    kind: str
    damage: bool
    path: Path
    text: str
    advice: str
    position: int | None = None
    end: int | None = None
    first_offset: int | None = None
    next_offset: int | None = None


@dataclass(frozen=True)
class InspectedSegment:
    """A segment file. If its header block is invalid, `header` is None, and `problem` says why."""

    path: Path
    base_offset: int
    size: int
    header: SegmentHeaderBlock | None
    problem: str | None
    unknown_version: bool = False


@dataclass(frozen=True)
class InspectedBatch:
    """A batch that the inspector has found, possibly damaged.

    Attributes:
        header: its fields, which may be garbage if the checksum is bad.
        checksum: "good", "bad", or "unread" if the file ends inside the batch.
        chain: whether it has the previous batch's CRC: "good", "bad", or "unchecked" if that is unknown.
        problem: what is wrong with it, or None.
        body: the stored body. None unless the checksum is good.
    """

    path: Path
    position: int
    header: BatchHeader
    checksum: str
    chain: str
    problem: str | None
    body: bytes | None

    def records(self) -> Iterator[ParsedLogRecord] | None:
        """Return the records, or None if the body is encrypted. Iterating over them may raise
        LogFormatError."""
        if self.header.control or self.body is None:
            return iter(())
        opened = layout.open_body(self.header, self.body)
        return None if opened is None else layout.parse_records(self.header, opened)


@dataclass(frozen=True)
class InspectedIndex:
    """The index file of a segment.

    `state` is "valid" if it describes the current file, "stale" if it describes an earlier end, "missing",
    "damaged", "foreign" (of another log), "wrong" (intact, but with other content than the log), or
    "unchecked" if the segment is damaged.
    """

    path: Path
    state: str
    content: IndexFile | None


Item = InspectedSegment | InspectedBatch | InspectedIndex | InspectionFinding


def append_epoch(epochs: list[tuple[int, int]], header: BatchHeader) -> None:
    """Append a batch's leader epoch and base offset to `epochs` if the epoch is new. 0 means no epoch."""
    if header.epoch and (not epochs or header.epoch > epochs[-1][0]):
        epochs.append((header.epoch, header.base_offset))


@dataclass
class InspectionTotals:
    """Sums over all undamaged batches.

    Attributes:
        tail_bytes: bytes of incomplete writes at the end.
        allocated_bytes: zeros after the data.
        unopened: encrypted batches, whose records the inspector cannot read.
        epochs: leader epochs with their first offsets.
    """

    segments: int = 0
    batches: int = 0
    records: int = 0
    size_bytes: int = 0
    tail_bytes: int = 0
    allocated_bytes: int = 0
    unopened: int = 0
    epochs: list[tuple[int, int]] = field(default_factory=list)

    def add(self, header: BatchHeader) -> None:
        self.batches += 1
        self.records += header.count
        self.size_bytes += header.length
        append_epoch(self.epochs, header)
