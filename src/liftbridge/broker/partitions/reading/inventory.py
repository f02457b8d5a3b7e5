"""Takes the inventory of a partition on its leader (`log/survey.py`).

Tests: tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

import time
from functools import partial

import trio

from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.log import CorruptBatchError, Log
from liftbridge.log.lost_offsets import read_lost_offsets
from liftbridge.log.survey import LogSurvey
from liftbridge.proto import api_pb2
from liftbridge.protocol.coverage import Cause, Inventory


async def inventory_of_leader(partition: PartitionReplica) -> Inventory:
    """Return the inventory of a partition whose leadership was just confirmed. Raises OSError, LogError."""
    log = partition.log
    replica_log = partition.replica_log
    is_mirror = partition.stream.mirror is not None
    if is_mirror:
        progress = None if partition.leader_role is None else partition.leader_role.mirror
        end_time = 0 if progress is None else progress.complete_ns
    else:
        end_time = time.time_ns()
    offsets = range(replica_log.start_offset, log.next_offset)
    end_times = [each for each in (log.last_timestamp, max(end_time, log.last_timestamp)) if each > 0]
    survey = LogSurvey(offsets, partial(_first_message, log), end_times)
    committed = max(offsets.start, replica_log.high_watermark + 1)
    name, metadata, epochs, holes = partition.stream.name, partition.metadata, log.epochs, log.holes

    def take() -> Inventory:
        lost = *holes, *read_lost_offsets(log.directory)
        inventory = survey.inventory(name, metadata, epochs, offsets.stop, lost)
        inventory.marks += survey.marks_after(committed)
        inventory.beyond_end = Cause.MIRROR_LAGS if is_mirror else None
        return inventory

    return await trio.to_thread.run_sync(take)


def _first_message(log: Log, offsets: range) -> api_pb2.Message | None:
    offset = offsets.start
    while offset < min(offsets.stop, log.next_offset):
        try:
            frames, offset = log.reader.read_frames(offset, offsets.stop, b"", 1)
        except CorruptBatchError:
            return None  # without this mark, the uncovered period is longer
        if frames:
            return next(messages_in(frames))
    return None
