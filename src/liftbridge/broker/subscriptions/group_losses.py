"""Counts the messages that retention or a purge removed before a consumer group had read them.

While a group's position is before the start of the log, the loss follows from those two offsets. A member
that reads on moves the position past the gap, so the partition's leader also logs each gap that a group's
subscription jumps over, and remembers it for a day. Compaction and erasure do not move the start of a log.

Invariants:
- An offset counts once, however often members subscribe before it.
- At most `MAX_REMEMBERED` losses are kept, in memory. A new leader does not know those of its predecessor.

Tests: tests/virtual/test_virtual_group_operations.py.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Collection
from typing import NamedTuple

import trio

from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.replication.replica import key_of
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.skips import skipped_offsets
from liftbridge.core.metadata.validation import shown

REMEMBERED_SECONDS = 86_400.0
MAX_REMEMBERED = 50_000

_logger = logging.getLogger("liftbridge.groups")


class _Loss(NamedTuple):
    messages: int = 0
    end_offset: int = 0  # the offset after the latest gap
    expires_at: float = 0.0


class GroupLossCounter:
    """The losses of consumer groups in the partitions that this server leads."""

    def __init__(self) -> None:
        self._losses: OrderedDict[tuple[str, PartitionKey], _Loss] = OrderedDict()

    def record_gap(self, group: str, partition: PartitionReplica, first: int, end: int) -> None:
        """Record that a subscription of a group has jumped over the removed offsets [`first`, `end`)."""
        earlier = self._remembered(group, partition)
        first = max(first, earlier.end_offset)
        messages = self.count(group, partition, range(first, end))
        if messages == earlier.messages:
            return
        if not earlier.messages:  # a group that stays behind would otherwise fill the log
            text = "%s: retention or a purge removed offsets %d to %d before group %s had read them"
            _logger.warning(text, partition, first, end - 1, shown(group))
        self.forget(group, partition)
        expires_at = trio.current_time() + REMEMBERED_SECONDS
        self._losses[group, key_of(partition)] = _Loss(messages, end, expires_at)
        if len(self._losses) > MAX_REMEMBERED:
            self._losses.popitem(last=False)

    def count(self, group: str, partition: PartitionReplica, removed: range) -> int:
        """Return a group's loss. `removed` has the offsets between its position and the start of the log."""
        loss = self._remembered(group, partition)
        uncounted = range(max(removed.start, loss.end_offset), removed.stop)
        skipped = skipped_offsets(partition.stream, group, partition.metadata.id)
        return loss.messages + count_unskipped(uncounted, skipped)

    def forget(self, group: str, partition: PartitionReplica) -> None:
        self._losses.pop((group, key_of(partition)), None)

    def _remembered(self, group: str, partition: PartitionReplica) -> _Loss:
        loss = self._losses.get((group, key_of(partition)))
        return loss if loss is not None and loss.expires_at > trio.current_time() else _Loss()


def count_unskipped(offsets: range, skipped: Collection[int]) -> int:
    return len(offsets) - sum(offset in offsets for offset in skipped)
