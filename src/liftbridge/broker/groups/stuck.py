"""Decides from periodic observations in which partitions a consumer group is stuck.

A group is stuck in a partition if a message has waited there for `STUCK_SECONDS` while a member owned the
partition, and the position has not moved. Only observed time counts, so neither an old backlog nor a wrong
clock makes a group stuck. If the position has stood still and then loses its owner, the count continues for
`RESTART_SECONDS`, so that a member is noticed that crashes on one message again and again. A member that has
left is never named. A group that stays without members is not stuck, but unattended (`lag.py`).

A member that advances through a backlog in one partition may take long to reach its others. They are not
stuck meanwhile. Nor is a partition without a position: a client that stores no start may have begun at its
end.

Tests: tests/broker/groups/test_group_lag.py, tests/virtual/test_virtual_group_operations.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from liftbridge.broker.cursors.store import NO_POSITION
from liftbridge.broker.groups.backlogs import Backlog, ReaderPosition
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.proto import cluster_pb2

STUCK_SECONDS = 120.0
# The time that a member may need to restart.
RESTART_SECONDS = 30.0
# A member is busy if it advances in a partition, and still lags there by this much.
BUSY_LAG_SECONDS = 30.0
MAX_STUCK_LISTED = 100


class GroupProgress(NamedTuple):
    """One observation of a group in a partition. `owner` is a consumer id, or empty."""

    position: ReaderPosition
    backlog: Backlog
    owner: str = ""
    commit_ns: int = 0


class StuckGroupDetector:
    """The time for which each observed position has stood still.

    Attributes:
        stuck: the latest observations of stuck partitions, each with those seconds, the longest first.
    """

    def __init__(self) -> None:
        self.stuck: list[tuple[GroupProgress, float]] = []
        self._offsets: dict[tuple[str, StreamPartition], int] = {}
        self._without_owner: dict[ReaderPosition, float] = {}
        self._waited: dict[ReaderPosition, float] = {}

    def observe(self, progress: Sequence[GroupProgress], elapsed: float) -> None:
        """Update `stuck` from all positions, `elapsed` seconds after the previous call."""
        waiting = [
            partition
            for partition in progress
            if partition.backlog.oldest_ns and partition.position.offset != NO_POSITION
        ]
        busy = {
            (partition.position.group, partition.owner) for partition in waiting if self._is_busy(partition)
        }
        self._without_owner = {
            position: self._without_owner.get(position, 0.0) + elapsed
            for position, _, owner, _ in waiting
            if not owner
        }
        waited = {}
        for position, _, owner, _ in waiting:
            before = self._waited.get(position)
            if owner:
                counts = before is not None and (position.group, owner) not in busy
            else:
                counts = bool(before) and self._without_owner[position] <= RESTART_SECONDS
            waited[position] = (before or 0.0) + elapsed if counts else 0.0
        self._waited = waited
        self._offsets = {(group, where): offset for where, offset, group in waited}
        stuck = [partition for partition in waiting if waited[partition.position] >= STUCK_SECONDS]
        self.stuck = sorted(
            ((partition, waited[partition.position]) for partition in stuck), key=lambda pair: -pair[1]
        )

    def describe(self) -> list[cluster_pb2.StuckGroup]:
        """Return the partitions that have been stuck the longest, for the status."""
        return [
            cluster_pb2.StuckGroup(
                group=progress.position.group,
                stream=progress.position.where[0],
                partition=progress.position.where[1],
                consumer=progress.owner,
                offset=progress.backlog.oldest_offset,
                seconds=int(seconds),
            )
            for progress, seconds in self.stuck[:MAX_STUCK_LISTED]
        ]

    def _is_busy(self, progress: GroupProgress) -> bool:
        where, offset, group = progress.position
        has_advanced = offset > self._offsets.get((group, where), offset)
        return has_advanced and (progress.backlog.seconds() or 0) >= BUSY_LAG_SECONDS
