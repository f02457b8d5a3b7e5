"""Compares the messages in log files with those that a running cluster serves (`log verify --against`).

Both sides are read in offset order. Messages that one side has removed by retention or compaction, and
messages that the cluster has not committed, do not count as differences.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

from liftbridge import client as lc
from liftbridge.admin.logs.files import partition_directory, read_records
from liftbridge.broker.offline.promises import promise_of
from liftbridge.client import Message, PartitionContents
from liftbridge.log.inspect import LogInspector
from liftbridge.log.inspection_results import InspectionFinding
from liftbridge.log.layout import ParsedLogRecord


class OffsetRanges:
    """A set of offsets, stored as ascending inclusive ranges."""

    def __init__(self) -> None:
        self.found: list[list[int]] = []

    def add(self, first: int, last: int) -> None:
        """Add a range that starts no earlier than the existing ones."""
        if self.found and self.found[-1][1] >= first - 1:
            self.found[-1][1] = max(last, self.found[-1][1])
        else:
            self.found.append([first, last])

    def __contains__(self, offset: int) -> bool:
        return any(first <= offset <= last for first, last in self.found)

    def __bool__(self) -> bool:
        return bool(self.found)

    def __str__(self) -> str:
        return ", ".join(f"{first} to {last}" if first < last else str(first) for first, last in self.found)


@dataclass
class LogComparisonResult:
    """The result of comparing a partition's files with the cluster.

    `different`, `damaged` and `missing` hold the offsets at which the files have a different message, a
    damaged one, or none. `lost` holds the offsets that are damaged on every replica in the cluster.
    """

    equal: int = 0
    different: OffsetRanges = field(default_factory=OffsetRanges)
    damaged: OffsetRanges = field(default_factory=OffsetRanges)
    missing: OffsetRanges = field(default_factory=OffsetRanges)
    lost: OffsetRanges = field(default_factory=OffsetRanges)

    @property
    def matches(self) -> bool:
        """Whether the files contain everything that the cluster has."""
        return not (self.different or self.damaged or self.missing or self.lost)


async def compare_partition(
    client: lc.Client, directory: Path, name: str, contents: PartitionContents
) -> LogComparisonResult:
    """Compare the log in `directory` with the same partition of the stream `name`."""
    found = LogComparisonResult()
    damaged = OffsetRanges()

    def add_damaged_range(finding: InspectionFinding) -> None:
        if finding.first_offset is not None and finding.next_offset is not None:
            damaged.add(finding.first_offset, finding.next_offset - 1)

    records = read_records(
        LogInspector(directory, promised=promise_of(directory), live=True), add_damaged_range
    )
    record = next(records, None)
    start = contents.first_offset if record is None else record.offset
    async for message in _messages(
        client, name, int(partition_directory(directory).name), contents, found.lost
    ):
        while record is not None and record.offset < message.offset:
            record = next(records, None)
        if record is not None and record.offset == message.offset:
            if _is_same(record, message):
                found.equal += 1
            else:
                found.different.add(message.offset, message.offset)
        elif message.offset in damaged:
            found.damaged.add(message.offset, message.offset)
        elif record is None and message.offset >= start:
            found.missing.add(message.offset, message.offset)
        # Otherwise retention or compaction has removed the message from the files.
    return found


def _is_same(record: ParsedLogRecord, message: Message) -> bool:
    headers = {**dict(record.headers), "subject": record.subject, "reply": record.reply}
    return (record.timestamp, record.key or b"", record.value or b"", headers) == (
        message.timestamp,
        message.key,
        message.value,
        message.headers,
    )


async def _messages(
    client: lc.Client, stream: str, partition: int, contents: PartitionContents, lost: OffsetRanges
) -> AsyncIterator[Message]:
    """Yield the committed messages of a partition, skipping damaged ranges and adding them to `lost`."""
    offset = contents.first_offset
    last = contents.high_watermark
    while 0 <= offset <= last:
        try:
            async with client.subscribe(stream, partition, start=offset, stop=last) as messages:
                async for message in messages:
                    offset = message.offset + 1
                    yield message
            offset = last + 1
        except lc.RpcError as error:  # noqa: PERF203 (once per damaged range)
            if error.damaged_offsets is None:
                raise
            first, end = error.damaged_offsets
            lost.add(max(offset, first), end)
            offset = end + 1
