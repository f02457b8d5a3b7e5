"""`liftbridge log verify` and `liftbridge log dump`: check and show the content of log files.

`log.py` has the command line. The other commands are in `log_repair.py`, which changes files, and in
`log_restore.py`, which needs a server.

Both commands read a data directory or a part of it, without a server or beside a running one. They open files
read-only, and lock, create and delete nothing. `log/inspect.py` reads the files, and this module finds them
and summarises the results.

Exit status: 0 if all is well, which includes an incomplete write at the end of a log, because the next start
truncates it; 1 if there is damage; 2 if the command line is wrong or nothing can be read.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from liftbridge.broker.datadir.identity import LOCK_FILE
from liftbridge.cli.common.exits import CommandError
from liftbridge.cli.common.output import counted
from liftbridge.cli.common.values import LOG_DIRECTORIES
from liftbridge.cli.logs import comparison as log_comparison
from liftbridge.cli.logs import dump as log_dump
from liftbridge.cli.logs import repair as log_repair
from liftbridge.cli.logs import restore as log_restore
from liftbridge.cli.logs.dump import finding_as_json, finding_as_text, size_as_text
from liftbridge.log.files import SEGMENT_SUFFIX
from liftbridge.log.inspect import Finding, LogInspector, is_segment_name
from liftbridge.log.layout import HEADER_BLOCK
from liftbridge.util.progress import ProgressBar

WELL, DAMAGED, UNUSABLE = 0, 1, 2
MAX_FINDINGS = 1000  # of a partition are kept; more of them say nothing more
LIVE_ATTEMPTS = 3  # what a running server changes meanwhile looks like damage once, not every time


def log(action: str, options: argparse.Namespace) -> int:
    """`liftbridge log verify|dump|repair|restore DIR`; returns the exit status."""
    actions: dict[str, Callable[[argparse.Namespace, list[Path]], int]] = {
        "verify": _verify,
        "dump": _dump,
        "repair": log_repair.repair_all,
        "restore": log_restore.restore,
    }
    try:
        partitions = find_partitions(options.directory)
        status = actions[action](options, partitions)
        sys.stdout.flush()
    except BrokenPipeError:
        # Whoever read the output wants no more of it; Python must not try to flush it at the end.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return WELL
    except (CommandError, OSError) as error:
        print(f"liftbridge: {_text_of(error)}", file=sys.stderr)
        return UNUSABLE
    except KeyboardInterrupt:
        print("liftbridge: interrupted; not everything was read", file=sys.stderr)
        return UNUSABLE
    return status


def _text_of(error: Exception) -> str:
    if isinstance(error, OSError):
        return f"{error.filename}: {error.strerror}; run this as the user of the server, or check the path"
    return str(error)


# ---- where the logs are ----


def find_partitions(directory: Path) -> list[Path]:
    """Return the directories of partitions at or below one, in order. Raises CommandError, OSError."""
    if not directory.is_dir():
        raise CommandError(f"{directory}: there is no such directory; name {LOG_DIRECTORIES}")
    if any(is_segment_name(entry.name) for entry in directory.iterdir()):
        return [directory]
    streams = directory / "streams"
    if streams.is_dir():
        directory = streams
    found = list(_partitions_of(directory))
    for stream in sorted(directory.iterdir()):
        if _is_uuid(stream.name) and stream.is_dir():
            found += _partitions_of(stream)
    if not found:
        raise CommandError(f"{directory}: there is no log in it; name {LOG_DIRECTORIES}")
    return found


def _partitions_of(stream: Path) -> Iterator[Path]:
    names = [entry.name for entry in stream.iterdir() if entry.name.isdecimal() and entry.is_dir()]
    for name in sorted(names, key=lambda name: (len(name), name)):
        yield stream / name


def _is_uuid(name: str) -> bool:
    try:
        uuid.UUID(name)
    except ValueError:
        return False
    return True


def has_server(partition: Path) -> bool:
    """Whether a server runs on the data directory that the partition is in, as far as that can be told.

    The server's lock is not tried: a server that starts at that moment would find it taken. An error here is
    harmless, as the worst it does is to tell, or not to tell, of an unfinished write.
    """
    lock = partition.absolute().parent.parent.parent / LOCK_FILE
    try:
        process = int(lock.read_text())
        inode = lock.stat().st_ino
        os.kill(process, 0)
    except PermissionError:
        return True
    except (OSError, ValueError, OverflowError):
        return False
    try:
        locks = Path("/proc/locks").read_text().splitlines()
    except OSError:
        return True  # not Linux; the process lives, though it may be another by now
    return any(
        f" {process} " in line and line.split()[5].endswith(f":{inode}") for line in locks if "FLOCK" in line
    )


# ---- verify ----


def _verify(options: argparse.Namespace, partitions: list[Path]) -> int:
    damaged = 0
    for number, partition in enumerate(partitions, 1):
        live = has_server(partition)
        inspector, findings, damage = _inspect(partition, live, f"{number} of {len(partitions)}")
        damaged += damage > 0
        if options.json:
            print(json.dumps(_partition_as_json(inspector, findings, damage)))
        else:
            _print_partition(inspector, findings, damage, options.quiet)
    if options.json:
        print(json.dumps({"type": "total", "partitions": len(partitions), "damaged": damaged}))
    elif not options.quiet:
        print(f"{counted(len(partitions), 'partition')} verified, {damaged or 'none'} with damage")
    if options.server:
        sys.stdout.flush()
        failed, same = log_comparison.compare(options, partitions)
        if failed:
            return UNUSABLE
        damaged += not same
    return DAMAGED if damaged else WELL


def _inspect(partition: Path, live: bool, label: str) -> tuple[LogInspector, list[Finding], int]:
    """Read a log; return what was read, the findings, and how many of them are damage."""
    for _ in range(LIVE_ATTEMPTS if live else 1):
        findings: list[Finding] = []
        damage = 0
        with ProgressBar(_size_of(partition), label) as progress:
            inspector = LogInspector(partition, live=live, read=_counting(progress))
            for item in inspector.items():
                if isinstance(item, Finding):
                    damage += item.damage
                    if len(findings) < MAX_FINDINGS:
                        findings.append(item)
        if not damage:
            break
    return inspector, findings, damage


def _size_of(partition: Path) -> int:
    total = 0
    for entry in partition.iterdir():
        with suppress(FileNotFoundError):  # a running server may remove files
            if entry.suffix == SEGMENT_SUFFIX:
                total += max(0, entry.stat().st_size - HEADER_BLOCK)
    return total


def _counting(progress: ProgressBar) -> Callable[[int], None]:
    done = 0

    def count(read: int) -> None:
        nonlocal done
        done += read
        progress.update(done)

    return count


def _partition_as_json(inspector: LogInspector, findings: list[Finding], damage: int) -> dict[str, object]:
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


def _print_partition(inspector: LogInspector, findings: list[Finding], damage: int, quiet: bool) -> None:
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
        print(f"  further findings are left out; {damage} in all are damage")
    sys.stdout.flush()


def _summary(inspector: LogInspector) -> Iterator[str]:
    totals = inspector.totals
    start, following = inspector.start_offset, inspector.next_offset
    offsets = f"offsets {start} to {'unknown' if following is None else following - 1}"
    if following == start:
        offsets = f"no messages, {following or 0} is the next offset"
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


# ---- dump ----


def _dump(options: argparse.Namespace, partitions: list[Path]) -> int:
    limits = log_dump.Limits(
        options.offset, options.count, options.values, options.batches_only, options.index, options.json
    )
    damaged = False
    for partition in partitions:
        damaged |= log_dump.dump(partition, has_server(partition), limits)
    return DAMAGED if damaged else WELL
