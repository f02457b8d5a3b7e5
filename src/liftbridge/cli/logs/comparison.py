"""`liftbridge log verify --against`: compares the messages in files with those that a running cluster serves.

Both are read in the order of their offsets. The cluster names the streams, as a directory has only the id of
its stream. What one side has removed by retention or compaction is no difference, nor is what the cluster has
not committed.

Tests: tests/system/clustering/test_damaged_replicas.py.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from liftbridge import client as lc
from liftbridge.cli.common.output import Output, plain
from liftbridge.cli.common.session import run
from liftbridge.cli.logs.restore import read_records
from liftbridge.client import Message, PartitionContents, StatusCode
from liftbridge.log.inspection_results import Finding
from liftbridge.log.layout import Record

# The server names the damaged offsets in its error.
_LOST = re.compile(r"with the offsets (\d+) to (\d+)")


class Ranges:
    """Offsets, as ranges of neighbours."""

    def __init__(self) -> None:
        self.found: list[list[int]] = []

    def add(self, first: int, last: int) -> None:
        """Add a range behind all others."""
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
class Comparison:
    """How many messages of a partition are the same, and the offsets of those that are not: other ones in the
    files, damaged there, missing there, or lost because all replicas in the cluster are damaged."""

    equal: int = 0
    different: Ranges = field(default_factory=Ranges)
    damaged: Ranges = field(default_factory=Ranges)
    missing: Ranges = field(default_factory=Ranges)
    lost: Ranges = field(default_factory=Ranges)

    @property
    def well(self) -> bool:
        """Whether the files have everything that the cluster has."""
        return not (self.different or self.damaged or self.missing or self.lost)


def compare(options: argparse.Namespace, partitions: Sequence[Path]) -> tuple[int, bool]:
    """Compare partitions with the cluster at `options.server`, and print the results.

    Returns the exit status of the connection, and whether all messages are the same.
    """
    results: list[bool] = []
    return run(options, partial(_compare_all, partitions, results)), all(results)


async def _compare_all(
    partitions: Sequence[Path],
    results: list[bool],
    options: argparse.Namespace,
    client: lc.Client,
    output: Output,
) -> None:
    contents = {
        (each.stream_id, number): (name, each)
        for (name, number), each in (await client.cluster.contents()).items()
        if each.stream_id
    }
    for directory in partitions:
        path = directory.absolute()
        known = contents.get((path.parent.name, int(path.name)))
        if known is None:
            results.append(False)
            text = f"{directory}: the cluster has no such partition, or its leader cannot be asked"
            output.result(text, {"type": "comparison", "directory": str(directory), "known": False})
            continue
        name, partition = known
        found = await _compare(client, directory, name, partition)
        results.append(found.well)
        _tell(output, directory, f"{plain(name)}/{path.name}", found)


def _tell(output: Output, directory: Path, name: str, found: Comparison) -> None:
    texts = {
        "different": "other messages at the offsets",
        "damaged": "damaged here, and whole in the cluster: the offsets",
        "missing": "missing here: the offsets",
        "lost": "damaged in the cluster: the offsets",
    }
    ranges: dict[str, Ranges] = {key: getattr(found, key) for key in texts}
    lines = [f"{directory}: {found.equal} messages are the same as in {name}"]
    lines += [f"  {texts[key]} {offsets}" for key, offsets in ranges.items() if offsets]
    document = {"type": "comparison", "directory": str(directory), "known": True, "equal": found.equal}
    output.result("\n".join(lines), {**document, **{key: offsets.found for key, offsets in ranges.items()}})


async def _compare(client: lc.Client, directory: Path, name: str, contents: PartitionContents) -> Comparison:
    found, damaged = Comparison(), Ranges()

    def note_damage(finding: Finding) -> None:
        if finding.first_offset is not None and finding.next_offset is not None:
            damaged.add(finding.first_offset, finding.next_offset - 1)

    records = read_records(directory, 0, note_damage)
    record = next(records, None)
    start = contents.first_offset if record is None else record.offset
    async for message in _messages(client, name, int(directory.absolute().name), contents, found.lost):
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
        # Otherwise retention or compaction has removed it here.
    return found


def _is_same(record: Record, message: Message) -> bool:
    headers = {**dict(record.headers), "subject": record.subject, "reply": record.reply}
    return (record.timestamp, record.key or b"", record.value or b"", headers) == (
        message.timestamp,
        message.key,
        message.value,
        message.headers,
    )


async def _messages(
    client: lc.Client, stream: str, partition: int, contents: PartitionContents, lost: Ranges
) -> AsyncIterator[Message]:
    """Yield the committed messages of a partition. Damaged ones are added to `lost` and skipped."""
    offset, last = contents.first_offset, contents.high_watermark
    while 0 <= offset <= last:
        try:
            async with client.subscribe(stream, partition, start=offset, stop=last) as messages:
                async for message in messages:
                    offset = message.offset + 1
                    yield message
            offset = last + 1
        except lc.RpcError as error:  # noqa: PERF203 (once per damaged range)
            damage = _LOST.search(error.message) if error.code == StatusCode.DATA_LOSS else None
            if damage is None:
                raise
            lost.add(max(offset, int(damage[1])), int(damage[2]))
            offset = int(damage[2]) + 1
