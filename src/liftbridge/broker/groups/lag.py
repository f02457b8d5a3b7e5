"""Keeps the lag of consumer groups up to date for the metrics and the status.

Each server reports the positions that are stored in the partitions of `__cursors` that it leads. Exactly one
server of a cluster therefore reports a group's lag in a given partition, whether or not the group has
members. If the group has no cursor for a stream partition yet, the server that would store that cursor
reports the lag, but only if it stores another of the group's cursors for the same stream.

A metrics scrape must not wait for other servers, so a background task refreshes the values. Idle partitions
of `__cursors` are paused, and the task must not keep resuming them. The positions in a paused partition
cannot change, so the task reuses those that it last read, except after a restart, a leader change or the
deletion of one of their streams.

A group is unattended in a partition if two consecutive refreshes find lag and no member, so members that
restart are not reported. Neither are the positions that a mirror copies, whose members read the source.
The status looks up the positions that it names again, so that a group disappears at once when it is deleted
or reads on.

Tests: tests/system/server/test_server_group_admin.py, tests/virtual/test_virtual_unattended_work.py.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

import trio

from liftbridge.broker.cursors.listing import ClusterCursorLister, ConsumerGroupPositions
from liftbridge.broker.cursors.store import NO_POSITION, CursorStore, partition_of_cursor
from liftbridge.broker.groups.admin import owners_of, reader_position, with_unread
from liftbridge.broker.groups.backlogs import BacklogLookup, ReaderPosition
from liftbridge.broker.groups.stuck import GroupProgress, StuckGroupDetector
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.broker.stream_info.offsets import PartitionOffsetLookup
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.net.rpc import RpcFailedError
from liftbridge.protocol.names import GROUP_CURSORS
from liftbridge.util.prometheus import MetricFamilies

REFRESH_INTERVAL = 10.0
# The status waits only briefly for each server. After this time, it gets the result of the last refresh.
_LOOKUP_TIMEOUT = 0.25

logger = logging.getLogger("liftbridge.groups")


class _CachedPositions(NamedTuple):
    """The positions in a partition of `__cursors`, with the state in which they were read."""

    positions: ConsumerGroupPositions
    version: tuple[int, int | None]  # the leader epoch and the high watermark
    deletions: dict[str, int]  # `ClusterState.deletion_of` for each stream with a position


class GroupLagMonitor:
    """The task that refreshes `current`: the progress of the groups whose cursors this server stores."""

    def __init__(
        self,
        broker: str,
        state: ClusterState,
        listing: ClusterCursorLister,
        offsets: PartitionOffsetLookup,
        backlogs: BacklogLookup,
        detector: StuckGroupDetector,
    ) -> None:
        self.current: list[GroupProgress] = []
        self._broker = broker
        self._state = state
        self._listing = listing
        self._offsets = offsets
        self._backlogs = backlogs
        self._detector = detector
        self._cached: dict[int, _CachedPositions] = {}
        self._without_member: set[ReaderPosition] = set()
        self._unattended: dict[str, list[StreamPartition]] = {}
        self._read_up_to: dict[int, int | None] = {}  # the high watermarks that `_unattended` reflects
        self._problem = ""

    async def run(self) -> None:
        """Refresh the lag values until cancelled."""
        while True:
            await self.refresh()
            await trio.sleep(REFRESH_INTERVAL)

    async def refresh(self) -> None:
        stored = await self._own_positions()
        readers = await self._readers(stored)
        bounds = await self._offsets.bounds(
            {reader.where[0] for reader in readers} & self._state.streams.keys()
        )
        backlogs = await self._backlogs.after(readers, bounds)
        owners = {name: owners_of(self._state.groups.get(name)) async for name in in_slices(stored.by_group)}
        progress = []
        without_member = set()
        unattended = defaultdict(list)
        async for reader, backlog in in_slices(backlogs.items()):
            owner = owners[reader.group].get(reader.where, "")
            commit_ns = stored.commit_ns.get((reader.group, reader.where), 0)
            progress.append(GroupProgress(reader, backlog, owner, commit_ns))
            if backlog.messages and reader.offset != NO_POSITION and reader.group not in self._state.groups:
                without_member.add(reader)
                if reader in self._without_member:
                    unattended[reader.group].append(reader.where)
        self.current = progress
        self._unattended = unattended
        self._read_up_to = {number: cached.version[1] for number, cached in self._cached.items()}
        self._without_member = without_member
        self._detector.observe(progress, REFRESH_INTERVAL)

    async def unattended(self, cursors: CursorStore, limit: int) -> list[tuple[str, list[StreamPartition]]]:
        """Return the first `limit` groups without members, except for positions that have changed since."""
        groups = dict(islice(self._without_members(), limit))
        with trio.move_on_after(_LOOKUP_TIMEOUT), suppress(RpcFailedError):
            # A lookup would resume a paused partition, so it is made only where something was written.
            changed = {
                number
                for number, read in self._read_up_to.items()
                if read != self._offsets.local_high_watermark((CURSORS_STREAM, number))
            }
            for group, places in groups.items() if changed else ():
                doubtful = [where for where in places if self._stored_in(group, where).id in changed]
                offsets = await cursors.offsets_in(GROUP_CURSORS + group, doubtful)
                moved = {
                    where
                    for where, offset in offsets.items()
                    if reader_position(where, offset, group) not in self._without_member
                }
                groups[group] = [where for where in places if where not in moved]
        return [(group, places) for group, places in groups.items() if places]

    def _without_members(self) -> Iterator[tuple[str, list[StreamPartition]]]:
        """Yield the groups without members, sorted by name, with the partitions in which they lag."""
        streams = self._state.streams
        for group in sorted(self._unattended.keys() - self._state.groups.keys()):
            if places := [
                where
                for where in self._unattended[group]
                if where[0] in streams
                and streams[where[0]].mirror is None
                and self._stored_in(group, where).leader == self._broker
            ]:
                yield group, places

    def add_metrics(self, families: MetricFamilies, limit: int) -> None:
        """Add the series of at most `limit` positions. Stuck ones and those with losses come first."""
        text = "Messages that a consumer group has yet to read, for the positions that this server stores."
        lag = families.gauge("group_lag", text)
        age = families.gauge(
            "group_lag_seconds", "The age of the oldest message that a group has not handled."
        )
        commit = families.gauge(
            "group_last_commit_timestamp_seconds", "When a group last stored its position."
        )
        lost = families.gauge("group_lost_messages", "Messages that retention or a purge removed unread.")
        stuck = families.gauge("group_stuck", "1 if a member has left a message waiting for minutes.")
        stuck_positions = {progress.position for progress, _ in self._detector.stuck}
        largest = max((progress.backlog.messages for progress in self.current), default=0)

        def severity(progress: GroupProgress) -> int:
            is_urgent = progress.backlog.lost > 0 or progress.position in stuck_positions
            return progress.backlog.messages + (largest + 1 if is_urgent else 0)

        for position, backlog, _, commit_ns in families.worst("group", self.current, limit, severity):
            labels = {
                "group": position.group,
                "stream": position.where[0],
                "partition": str(position.where[1]),
            }
            lag.add(backlog.messages, **labels)
            lost.add(backlog.lost, **labels)
            stuck.add(int(position in stuck_positions), **labels)
            if (seconds := backlog.seconds()) is not None:
                age.add(seconds, **labels)
            if commit_ns:
                commit.add(commit_ns / 1e9, **labels)
        families.gauge("group_lag_max", "The largest group lag.", largest)

    async def _readers(self, stored: ConsumerGroupPositions) -> list[ReaderPosition]:
        """Return the positions that this server reports, including those that are not stored yet."""
        return [
            reader_position(where, offset, group)
            for group, places in stored.by_group.items()
            async for where, offset in in_slices(with_unread(self._state, places).items())
            if offset is not None or self._stored_in(group, where).leader == self._broker
        ]

    def _stored_in(self, group: str, where: StreamPartition) -> PartitionRecord:
        """Return the partition of `__cursors` that stores a position of a group."""
        partitions = self._state.stream(CURSORS_STREAM).partitions
        return partitions[partition_of_cursor(*where, GROUP_CURSORS + group, len(partitions))]

    async def _own_positions(self) -> ConsumerGroupPositions:
        """Return the positions of groups that this server stores."""
        merged = ConsumerGroupPositions()
        cursors = self._state.streams.get(CURSORS_STREAM)
        for partition in () if cursors is None else cursors.partitions:
            if partition.leader != self._broker or self._is_empty(partition):
                self._cached.pop(partition.id, None)
                continue
            stored = await self._positions_in(partition)
            merged.commit_ns.update(stored.commit_ns)
            for group, places in stored.by_group.items():
                merged.by_group[group].update(places)
        return merged

    def _is_empty(self, partition: PartitionRecord) -> bool:
        """Return whether a partition of `__cursors` has no committed records, and so needs no listing.

        A paused one also looks empty after a start, until `QueueManager` resumes it to list its queues.
        """
        return self._offsets.local_high_watermark((CURSORS_STREAM, partition.id)) == -1

    async def _positions_in(self, partition: PartitionRecord) -> ConsumerGroupPositions:
        version = partition.leader_epoch, self._offsets.local_high_watermark((CURSORS_STREAM, partition.id))
        cached = self._cached.get(partition.id)
        if (
            partition.paused
            and cached is not None
            and cached.version == version
            and all(self._state.deletion_of(name) == index for name, index in cached.deletions.items())
        ):
            return cached.positions
        stored = await self._listing.of_partition(partition.id)
        # A single failure is normal while the partition changes its leader.
        has_failed_before = cached is not None and cached.positions.problems
        if stored.problems and has_failed_before and stored.problems[0] != self._problem:
            self._problem = stored.problems[0]
            logger.warning(
                "the metrics and the status lack the lag of some consumer groups: %s", self._problem
            )
        streams = {name for _, (name, _) in stored.commit_ns}
        deletions = {name: self._state.deletion_of(name) for name in streams}
        self._cached[partition.id] = _CachedPositions(stored, version, deletions)
        return stored
