"""Records the offsets whose messages a restore or a mirror could not get, for the reads of their period.

In the log they look like offsets that compaction has emptied. The metadata lists them as given up, like those
that a damaged disk has lost.

Invariants:
- Only empty offsets are recorded, because every replica removes its messages at offsets that are given up.
- Only committed offsets are recorded, because a new leader continues after the last one that is given up, and
  would never copy the messages before it.

Tests: tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

from collections.abc import Iterable

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.core.metadata.erasures import MAX_GIVEN_UP
from liftbridge.core.metadata.stream_operations import GiveUpOffsetsOperation
from liftbridge.core.offset_ranges import OffsetRanges, joined, overlap, without
from liftbridge.log import Log


async def record_missing(
    partition: PartitionReplica, controller: MetadataController, missing: Iterable[tuple[int, int]]
) -> None:
    """Give up those of the `missing` offsets that are committed and empty in a log that this server leads.

    Raises OSError, LogError and MetadataError.
    """
    stream, metadata, replica_log = partition.stream, partition.metadata, partition.replica_log
    committed = replica_log.start_offset, replica_log.high_watermark + 1
    if not (new := overlap(without(missing, metadata.erasures.given_up), [committed])):
        return
    empty = await trio.to_thread.run_sync(_empty_parts, replica_log.log, new)
    for first, next_offset in empty[-MAX_GIVEN_UP:]:
        operation = GiveUpOffsetsOperation(
            stream.name, stream.stream_id, metadata.id, first, next_offset, metadata.leader_epoch
        )
        await controller.propose(operation)


def _empty_parts(log: Log, ranges: OffsetRanges) -> OffsetRanges:
    stored = list[tuple[int, int]]()
    for first, next_offset in ranges:
        position = first
        while position < min(next_offset, log.next_offset):
            offsets, position = log.reader.offsets_in(position, next_offset)
            stored += joined((offset, offset + 1) for offset in offsets)
    return without(ranges, stored)
