"""Lists which offsets a log lacks, and reads the messages around them for their times.

A leader and a reader of a data directory share this, so both describe a log in the same way.
`protocol/coverage.py` computes from the result whether a period is complete.

Tests: tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from liftbridge.core.epochs import Epochs
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.offset_ranges import overlap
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
