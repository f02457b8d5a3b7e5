"""`liftbridge log verify`: checks log files, and optionally compares them with a running cluster.

The command opens files read-only and takes no lock, so it can run beside a server. An incomplete write at the
end of a log is not damage, because the server truncates it at its next start.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from liftbridge import client as lc
from liftbridge.admin.formatting import plain
from liftbridge.admin.logs.comparison import LogComparisonResult, OffsetRanges, compare_partition
from liftbridge.admin.logs.files import partition_directory
from liftbridge.broker.offline.directory import Obstacle, OfflineDirectory
from liftbridge.broker.offline.promises import promise_of
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.session import run
from liftbridge.cli.logs import DAMAGED, INTACT, UNUSABLE
from liftbridge.cli.logs.dump import finding_as_json, finding_as_text, size_as_text
from liftbridge.log.files import SEGMENT_SUFFIX
from liftbridge.log.inspect import InspectionFinding, LogInspector
from liftbridge.log.layout import HEADER_BLOCK
from liftbridge.log.write_ahead_file import WRITE_AHEAD_FILE
from liftbridge.util.concurrency import visit_all
from liftbridge.util.formatting import counted
from liftbridge.util.progress import ProgressBar

MAX_FINDINGS = 1000  # kept per partition; further findings are only counted
LIVE_ATTEMPTS = 3  # a running server's write can look like damage, so such a log is read again
_MAX_CONCURRENT_COMPARISONS = 64  # each holds an open file and a window of messages


def verify_all(options: argparse.Namespace, directory: OfflineDirectory, partitions: Sequence[Path]) -> int:
    damaged = 0
    for number, partition in enumerate(partitions, 1):
        inspector, findings, damage = _inspect(
            partition, directory.has_server, f"{number} of {len(partitions)}"
        )
        damaged += damage > 0
        if options.json:
            print(json.dumps(_partition_as_json(inspector, findings, damage)))
        else:
            _print_partition(inspector, findings, damage, options.quiet)
    _print_total(options, directory, len(partitions), damaged)
    if options.server:
        sys.stdout.flush()
        failed, same = compare(options, partitions)
        if failed:
            return UNUSABLE
        damaged += not same
    return DAMAGED if damaged or directory.write_ahead.damage else INTACT


def _print_total(options: argparse.Namespace, directory: OfflineDirectory, count: int, damaged: int) -> None:
    """Print the number of partitions, and the damage that belongs to none of them."""
    findings = []
    if directory.write_ahead.damage:
        path = directory.path / WRITE_AHEAD_FILE
        findings.append(InspectionFinding("write-ahead", True, path, *directory.describe(Obstacle.LOST)))
    if options.json:
        total = {"type": "total", "partitions": count, "damaged": damaged}
        print(json.dumps(total | ({"findings": [*map(finding_as_json, findings)]} if findings else {})))
        return
    if not options.quiet:
        print(f"{counted(count, 'partition')} verified, {damaged or 'none'} with damage")
    for finding in findings:
        print(f"{directory.path}: DAMAGED")
        print(f"  {finding_as_text(finding, directory.path)}\n    -> {finding.advice}")


def _inspect(partition: Path, live: bool, label: str) -> tuple[LogInspector, list[InspectionFinding], int]:
    """Check a log, and return the inspector, its findings, and how many findings indicate corruption."""
    for _ in range(LIVE_ATTEMPTS if live else 1):
        findings: list[InspectionFinding] = []
        damage = 0
        with ProgressBar(_size_of(partition), label) as progress:
            inspector = LogInspector(
                partition, promised=promise_of(partition), live=live, read=_progress_callback(progress)
            )
            for item in inspector.items():
                if isinstance(item, InspectionFinding):
                    damage += item.damage
                    if len(findings) < MAX_FINDINGS:
                        findings.append(item)
        if not damage:
            break
    return inspector, findings, damage


def _size_of(partition: Path) -> int:
    total = 0
    for entry in partition.glob(f"*{SEGMENT_SUFFIX}"):
        with suppress(FileNotFoundError):  # a running server may remove files
            total += max(0, entry.stat().st_size - HEADER_BLOCK)
    return total


def _progress_callback(progress: ProgressBar) -> Callable[[int], None]:
    done = 0

    def count(read: int) -> None:
        nonlocal done
        done += read
        progress.update(done)

    return count


def _partition_as_json(
    inspector: LogInspector, findings: list[InspectionFinding], damage: int
) -> dict[str, object]:
    totals = inspector.totals
    return {
        "type": "partition",
        "directory": str(inspector.directory),
        "stream": None if inspector.stream_id is None else str(inspector.stream_id),
        "partition": inspector.partition,
        "damaged": damage > 0,
        "running_server": inspector.live,
        "segments": totals.segments,
        "batches": totals.batches,
        "records": totals.records,
        "start_offset": inspector.start_offset,
        "next_offset": inspector.next_offset,
        "bytes": totals.size_bytes,
        "tail_bytes": totals.tail_bytes,
        "allocated_bytes": totals.allocated_bytes,
        "batches_not_decoded": totals.unopened,
        "epochs": [{"epoch": epoch, "start_offset": offset} for epoch, offset in totals.epochs],
        "findings": [finding_as_json(finding) for finding in findings],
    }


def _print_partition(
    inspector: LogInspector, findings: list[InspectionFinding], damage: int, quiet: bool
) -> None:
    if quiet and not damage:
        return
    print(f"{inspector.directory}: {'DAMAGED' if damage else 'well'}")
    if not quiet:
        for line in _summary(inspector):
            print(f"  {line}")
    for finding in findings:
        if finding.damage or not quiet:
            print(f"  {finding_as_text(finding, inspector.directory)}")
            print(f"    -> {finding.advice}")
    if damage and len(findings) == MAX_FINDINGS:
        print(f"  further findings are omitted; {damage} in total are damage")
    sys.stdout.flush()


def _summary(inspector: LogInspector) -> Iterator[str]:
    totals = inspector.totals
    start = inspector.start_offset
    next_offset = inspector.next_offset
    offsets = f"offsets {start} to {'unknown' if next_offset is None else next_offset - 1}"
    if next_offset == start:
        offsets = f"no messages, {next_offset or 0} is the next offset"
    yield (
        f"{offsets}; {counted(totals.records, 'message')} in {counted(totals.batches, 'batch')}, "
        f"{counted(totals.segments, 'segment')}, {size_as_text(totals.size_bytes)}"
    )
    if totals.epochs:
        shown = ", ".join(f"{epoch} from offset {offset}" for epoch, offset in totals.epochs[-8:])
        yield f"leader epochs: {'..., ' if len(totals.epochs) > 8 else ''}{shown}"
    if totals.unopened:
        yield f"{counted(totals.unopened, 'batch')} encrypted: checksum good, not decoded"
    if totals.allocated_bytes:
        yield f"{size_as_text(totals.allocated_bytes)} are allocated ahead"
    if inspector.live:
        yield "a server runs here: what it was writing at the end is left out"


def compare(options: argparse.Namespace, partitions: Sequence[Path]) -> tuple[int, bool]:
    """Compare partitions with the cluster at `options.server`, and print the results.

    Returns the exit status of the connection, and whether all messages match.
    """
    results: list[bool] = []
    return run(options, partial(_compare_all, partitions, results)), all(results)


async def _compare_all(
    partitions: Sequence[Path],
    results: list[bool],
    options: argparse.Namespace,
    client: lc.Client,
    output: CommandOutput,
) -> None:
    # A directory is named after its stream's id, so the cluster has to supply the stream's name.
    contents = {
        (each.stream_id, number): (name, each)
        for (name, number), each in (await client.cluster.contents()).items()
        if each.stream_id
    }
    finished: dict[int, tuple[str, LogComparisonResult] | None] = {}

    async def compare_one(index: int) -> None:
        path = partition_directory(partitions[index])
        if (known := contents.get((path.parent.name, int(path.name)))) is None:
            finished[index] = None
        else:
            name, partition = known
            found = await compare_partition(client, partitions[index], name, partition)
            finished[index] = f"{plain(name)}/{path.name}", found
        while len(results) in finished:  # prints in the order of the directories
            directory, result = partitions[len(results)], finished.pop(len(results))
            results.append(result is not None and result[1].matches)
            if result is None:
                text = f"{directory}: the cluster has no such partition, or its leader cannot be asked"
                output.result(text, {"type": "comparison", "directory": str(directory), "known": False})
            else:
                _print_comparison(output, directory, *result)

    await visit_all(compare_one, range(len(partitions)), _MAX_CONCURRENT_COMPARISONS)


def _print_comparison(output: CommandOutput, directory: Path, name: str, found: LogComparisonResult) -> None:
    texts = {
        "different": "other messages at the offsets",
        "damaged": "damaged here, and whole in the cluster: the offsets",
        "missing": "missing here: the offsets",
        "lost": "damaged in the cluster: the offsets",
    }
    ranges: dict[str, OffsetRanges] = {key: getattr(found, key) for key in texts}
    lines = [f"{directory}: {found.equal} messages are the same as in {name}"]
    lines += [f"  {texts[key]} {offsets}" for key, offsets in ranges.items() if offsets]
    document = {"type": "comparison", "directory": str(directory), "known": True, "equal": found.equal}
    output.result("\n".join(lines), {**document, **{key: offsets.found for key, offsets in ranges.items()}})
