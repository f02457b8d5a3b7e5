"""Accepts the loss of damaged data. Only an operator makes this decision, never the server.

The server keeps serving the intact parts of a damaged log, and every read of a hole (a range of lost offsets)
fails. An operator can decide that readers may skip the lost offsets, as they skip offsets that compaction has
removed. The offsets are never used again.

A log without other replicas is changed at once. Each damaged segment is rewritten as a sparse segment with
all of its intact batches, and its header records the range of offsets that it covers. A replicated log keeps
its holes, because only the cluster can give up messages on all replicas (`broker/replication/repairer.py`).
In both cases, the damaged file is kept as `<name>.damaged`, which no server reads.

Invariants: no good record is lost. A crash leaves the old file or the new one, and repeating the repair
completes it.
"""

from __future__ import annotations

import os
import time
import uuid
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from liftbridge.log.files import SEGMENT_SUFFIX, replace_log_file
from liftbridge.log.header import SegmentHeader
from liftbridge.log.lost_offsets import add_lost_offsets
from liftbridge.log.manifest import UNKNOWN_START, Manifest
from liftbridge.log.range_repair import undamaged_parts
from liftbridge.log.recovery import DamagedLogRange, recover
from liftbridge.log.segment_shift import finish_shifts
from liftbridge.log.segments import CodecFactory, SealedSegment, key_slots, pieces
from liftbridge.log.set_aside import DAMAGED_SUFFIX
from liftbridge.util.durable_files import sync_directory


@dataclass(frozen=True)
class RepairedSegment:
    """A damaged segment. `kept` is the path of the damaged original.

    `is_rewritten` is false if the cluster still has to give up its lost offsets.
    """

    path: Path
    kept: Path
    damage: tuple[DamagedLogRange, ...]
    is_rewritten: bool


def repair(
    directory: Path,
    stream_id: uuid.UUID,
    partition: int,
    codecs: CodecFactory,
    manifest: Manifest,
    *,
    replicated: bool = False,
) -> list[RepairedSegment]:
    """Drop the damaged parts of a log that no server has open. Blocks.

    Reads the whole log, which must contain what the manifest promises. Returns the damaged segments. Raises
    the errors of `recover`, and OSError if there is no space for the new files.
    """
    promised = manifest.promise_of((stream_id, partition))
    if promised.start == UNKNOWN_START:
        # A segment whose shift was interrupted may have another name, and would not count as the first file.
        finish_shifts(directory)
        # Retention may have removed what precedes the first file, and nobody has accepted that as a loss.
        bases = (int(path.stem) for path in directory.glob(f"*{SEGMENT_SUFFIX}") if path.stem.isdecimal())
        promised = promised._replace(start=min(bases, default=UNKNOWN_START))
    recovered = recover(
        directory, stream_id, partition, codecs, manifest, promised=promised, replicated=replicated, deep=True
    )
    repaired = []
    for sealed in recovered.sealed:
        if sealed.damaged:
            damage = tuple(damaged for damaged in recovered.damage if damaged.path == sealed.path)
            kept = sealed.path.with_name(sealed.path.name + DAMAGED_SUFFIX)
            kept.unlink(missing_ok=True)
            os.link(sealed.path, kept)
            sync_directory(directory)
            rewrites = not replicated or all(
                damaged.first_offset == damaged.next_offset for damaged in damage
            )
            if rewrites:
                add_lost_offsets(directory, ((each.first_offset, each.next_offset) for each in damage))
                _rewrite_as_sparse(sealed, stream_id, partition)
            repaired.append(RepairedSegment(sealed.path, kept, damage, rewrites))
    return repaired


def _rewrite_as_sparse(sealed: SealedSegment, stream_id: uuid.UUID, partition: int) -> None:
    """Replace a segment by a sparse one with its undamaged batches."""
    segment = sealed.open(believe_index=False)
    slots = key_slots(segment)
    header = SegmentHeader(stream_id, partition, sealed.base_offset, time.time_ns(), sealed.next_offset)
    stretches = (pieces(segment, start, stop) for start, stop, _ in undamaged_parts(segment))
    replace_log_file(sealed.path, chain([header.encode(slots)], chain.from_iterable(stretches)))
