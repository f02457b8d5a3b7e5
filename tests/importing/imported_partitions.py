"""Imports one partition of the original server, and reads the result."""

from __future__ import annotations

import uuid
from pathlib import Path

from liftbridge.importing.messages import PartitionImporter
from liftbridge.importing.source import GoServerSegmentFile
from liftbridge.log import Log, LogOptions
from liftbridge.log.inspect import LogInspector
from liftbridge.log.inspection_results import InspectedBatch

STREAM = uuid.UUID(int=5)


def segments(directory: Path) -> list[GoServerSegmentFile]:
    paths = sorted(directory.glob("*.log"))
    bases = [int(path.stem) for path in paths]
    return [GoServerSegmentFile(*each) for each in zip(paths, bases, [*bases[1:], None], strict=True)]


def copied(source: Path, target: Path, *, stop: bool = False):
    """Copy a partition. Returns the copy, its reports, and the log's range."""
    log = Log.open(target, stream_id=STREAM, partition=0, options=LogOptions(segment_max_bytes=100_000))
    reports: list[str] = []
    copy = PartitionImporter(segments(source), log, 9, None, reports.append)
    for _ in copy.run():
        if stop:
            break
    found = (log.start_offset, log.next_offset)
    log.close()
    return copy, reports, found


def records(target: Path):
    found = []
    for item in LogInspector(target).items():
        if isinstance(item, InspectedBatch):
            found += item.records() or ()
    return found
