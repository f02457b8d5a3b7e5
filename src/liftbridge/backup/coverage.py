"""Finds the parts of a period that a backup file does not cover, while its blocks are read.

`objects/history.py` does the same for object storage, from the manifests alone.

Tests: tests/cli/transfer/test_backup_history.py.
"""

from __future__ import annotations

from liftbridge.broker.stream_state.messages import decode_stored
from liftbridge.proto import backup_pb2
from liftbridge.protocol.coverage import REMOVED, Period, UncoveredPeriod

BACKUP_ENDS = "it is later than the backup"


class FileCoverage:
    """An observer of all blocks of a backup file, in their order."""

    def __init__(self, period: Period) -> None:
        self._period = period
        self._created = 0
        self._seen: set[tuple[str, int]] = set()

    def uncovered_at(self, block: backup_pb2.Block) -> list[UncoveredPeriod]:
        """Return the uncovered periods of a partition if this is its first block, and otherwise nothing."""
        if block.HasField("header"):
            self._created = block.header.created
        content = block.messages if block.messages.messages else block.partition_end
        partition = content.stream, content.partition
        if not content.stream or partition in self._seen:
            return []
        self._seen.add(partition)
        if block.messages.messages:
            oldest = decode_stored(block.messages.messages[0])
            first_offset, first_time = oldest.offset, oldest.timestamp
        else:
            first_offset, first_time = block.partition_end.next_offset, self._created
        period = self._period
        uncovered = period.uncovered(*partition, REMOVED, before=first_time) if first_offset > 0 else []
        if period.has_end:
            uncovered += period.uncovered(*partition, BACKUP_ENDS, after=self._created)
        return uncovered
