"""Lists which offsets a log lacks, and reads the messages around them for their times.

A leader and a reader of a data directory share this, so both describe a log in the same way.
`protocol/coverage.py` computes from the result whether a period is complete.

Tests: tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

import trio

from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.core.epochs import Epochs
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.offset_ranges import overlap
from liftbridge.log import CorruptBatchError, Log
from liftbridge.log.lost_offsets import read_lost_offsets
from liftbridge.proto import api_pb2
from liftbridge.protocol.coverage import (
    EARLIEST,
    Cause,
    Inventory,
    MissingOffsets,
    ReplacedMessages,
    TimeMark,
    marks_of_message,
)


@dataclass
class LogSurvey:
    """A log whose inventory is being taken. Its methods block, and raise what `first_message` raises.

    Attributes:
        offsets: from the first offset that may be read to the end of the log.
        first_message: returns the first message within some offsets, or None.
        end_times: times that no message is newer than, and no future one will be older than.
    """

    offsets: range
    first_message: Callable[[range], api_pb2.Message | None]
    end_times: Sequence[int]

    def inventory(
        self,
        stream: str,
        partition: PartitionRecord,
        epochs: Epochs,
        epochs_end: int,
        lost: Iterable[tuple[int, int]],
    ) -> Inventory:
        """Return the inventory.

        Arguments:
            epochs: the leader epochs, which are known up to the offset `epochs_end`.
            lost: the offsets that this log has lost, besides those that the cluster has given up.
        """
        start, end = self.offsets.start, self.offsets.stop
        inventory = Inventory(
            stream, partition.id, end, marks=[TimeMark(end, each) for each in self.end_times]
        )
        if start:
            inventory.missing.append(MissingOffsets(Cause.REMOVED, range(start)))
            inventory.marks += self.marks_after(start)
        for first, next_offset in overlap([*partition.erasures.given_up, *lost], [(start, end)]):
            inventory.missing.append(MissingOffsets(Cause.LOST, range(first, next_offset)))
            inventory.marks += self.marks_before(first) + self.marks_after(next_offset)
        if partition.unclean_epoch:
            # The lost messages came after those that the new leader had, and before its first own one.
            begins = next((first for epoch, first in epochs if epoch >= partition.unclean_epoch), None)
            if begins is None or begins >= start:
                earlier = self.marks_before(min(epochs_end if begins is None else begins, end))
                later = [] if begins is None else self.marks_after(begins)
                after = earlier[0].time if earlier else EARLIEST
                before = later[0].time if later else time.time_ns()
                inventory.replaced.append(ReplacedMessages(Cause.UNCLEAN_ELECTION, after, before))
        return inventory

    def marks_after(self, offset: int) -> list[TimeMark]:
        """Return the marks of the first message from an offset on. They also apply to that offset."""
        message = self.first_message(range(offset, self.offsets.stop))
        return [] if message is None else marks_of_message(message.offset, message.timestamp)

    def marks_before(self, offset: int) -> list[TimeMark]:
        """Return the marks of a message shortly before an offset, looking twice as far back each time."""
        distance = 1
        while offset > self.offsets.start:
            first = max(self.offsets.start, offset - distance)
            if (message := self.first_message(range(first, offset))) is not None:
                return marks_of_message(message.offset, message.timestamp)
            offset = first
            distance *= 2
        return []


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
