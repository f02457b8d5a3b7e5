"""Stores the start positions of a consumer group before any member is assigned a partition.

A group that starts at new messages needs a fixed starting point even if no member has handled a message yet:
its first member may stop at once, or never reach some of its partitions. The coordinator therefore stores a
position for each partition of a stream when the first member fetches its assignment. From then on the group
receives every message. Partitions that are added later start at their oldest message.

The client chooses the starting point in the field `start` of `FetchConsumerGroupAssignments`; without that
field, nothing is stored. A partition whose leader does not respond gets no position here, and the client
stores one when it can read the partition.

Invariants:
- This module never replaces a stored position, not even one that a member stores concurrently.
- The cursor `__group-begun:<group>` of partition 0 holds the number of partitions with a stored start. It is
  written last, so that after an interruption, partitions without a position are not mistaken for added ones.
- Only the coordinator of a group stores its start positions, for one request at a time.

Tests: tests/system/server/test_server_group_starts.py, tests/virtual/test_virtual_consumers.py.
"""

from __future__ import annotations

import logging
import uuid
from collections import defaultdict
from collections.abc import Iterable

import trio

from liftbridge.broker.api.partition_offsets import OffsetRange, PartitionOffsetLookup
from liftbridge.broker.internal_streams.cursor_listing import ClusterCursorLister, StreamPartition
from liftbridge.broker.internal_streams.cursors import CursorStore
from liftbridge.broker.internal_streams.missing_cursors import CursorInitializer
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.groups import ConsumerGroupRecord
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto import api_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import BEGUN_CURSORS, FROM_OLDEST, GROUP_CURSORS

_OLDEST = api_pb2.GroupStart(position=api_pb2.EARLIEST)

_logger = logging.getLogger("liftbridge.groups")


class GroupStartPositionWriter:
    """The writer of start positions for the consumer groups that this server coordinates."""

    def __init__(
        self,
        state: ClusterState,
        cursors: CursorStore,
        missing_cursors: CursorInitializer,
        listing: ClusterCursorLister,
        offsets: PartitionOffsetLookup,
    ) -> None:
        self._state = state
        self._cursors = cursors
        self._missing_cursors = missing_cursors
        self._listing = listing
        self._offsets = offsets
        # Keyed by group and stream name: the stream's UUID, and how many of its partitions have a stored
        # start.
        self._begun: defaultdict[str, dict[str, tuple[uuid.UUID, int]]] = defaultdict(dict)
        self._storing: dict[str, trio.Lock] = {}

    async def store(self, group: str, streams: Iterable[str], start: api_pb2.GroupStart) -> None:
        """Store the start positions that a group still lacks in the given streams."""
        names = list(streams)
        if not self._incomplete_streams(group, names):
            return
        lock = self._storing.setdefault(group, trio.Lock())
        try:
            async with lock:
                # Check again, because another request may have stored the positions during the wait.
                if new := self._incomplete_streams(group, names):
                    await self._store(group, new, start)
        except (MetadataError, RpcFailedError) as error:
            # As a fallback, the client stores a partition's start position when it first reads it.
            _logger.warning("the start of group %s is not stored yet: %s", group, error)
        finally:
            if not lock.statistics().tasks_waiting and not lock.locked():
                self._storing.pop(group, None)

    def on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        """Forget a group whose last member has left. The controller calls this for each applied operation."""
        if isinstance(outcome, ConsumerGroupRecord) and not outcome.members:
            self._begun.pop(outcome.group_id, None)

    def forget_empty(self) -> None:
        """Forget all groups without members, after a snapshot."""
        for name in self._begun.keys() - {
            name for name, group in self._state.groups.items() if group.members
        }:
            del self._begun[name]

    def _incomplete_streams(self, group: str, names: Iterable[str]) -> list[StreamRecord]:
        """Return the streams in which the group may still lack start positions."""
        begun = self._begun.get(group, {})
        found = [stream for name in names if (stream := self._state.streams.get(name)) is not None]
        return [each for each in found if begun.get(each.name) != (each.stream_id, len(each.partitions))]

    async def _store(self, group: str, streams: list[StreamRecord], start: api_pb2.GroupStart) -> None:
        stored = await self._listing.of_groups([group])
        counts, problems = await self._listing.of_cursor(BEGUN_CURSORS + group)
        if problems := [*stored.problems, *problems]:
            _logger.warning("the start of group %s is not stored yet: %s", group, problems[0])
            return
        positions = stored.by_group[group]
        read = {name for name, _ in positions}
        # If a stream was deleted and recreated while the group read it, the group reads the new one from
        # the start.
        begun = self._begun.get(group, {})
        replaced = {
            each.name for each in streams if begun.get(each.name, (each.stream_id, 0))[0] != each.stream_id
        }
        missing: dict[StreamPartition, api_pb2.GroupStart] = {}
        for stream in streams:
            # `count` is the stream's partition count when the group first started on it. Ignore it if the
            # group's positions have been deleted since, so that the group starts afresh.
            count = counts.get((stream.name, 0), 0) if stream.name in read else 0
            async for partition in in_slices(stream.partitions):
                where = stream.name, partition.id
                if where not in positions:
                    added = 0 < count <= partition.id or stream.name in replaced
                    missing[where] = _OLDEST if added else start
        bounds = await self._offsets.bounds_of(missing)
        starts = {}
        async for where, group_start in in_slices(missing.items()):
            if where in bounds:
                next_offset = await self._first(where, group_start, bounds[where])
                starts[where] = next_offset - 1 if next_offset > 0 else FROM_OLDEST
        await self._missing_cursors.store(GROUP_CURSORS + group, starts)
        for stream in streams:
            if all((stream.name, each.id) in positions.keys() | starts.keys() for each in stream.partitions):
                await self._record_begun(group, stream, counts.get((stream.name, 0), 0))

    async def _record_begun(self, group: str, stream: StreamRecord, count: int) -> None:
        """Record that the group now has a start position in every partition of a stream.

        `count` is the partition count that was recorded previously, or 0.
        """
        if count < len(stream.partitions):
            await self._cursors.put(stream.name, 0, BEGUN_CURSORS + group, len(stream.partitions))
        if group in self._state.groups:
            self._begun[group][stream.name] = stream.stream_id, len(stream.partitions)

    async def _first(self, where: StreamPartition, start: api_pb2.GroupStart, bounds: OffsetRange) -> int:
        """Return the offset of the first message that the group gets."""
        if start.position == api_pb2.EARLIEST:
            return bounds.first
        if start.position == api_pb2.NEW_ONLY:
            return bounds.next
        if start.position == api_pb2.LATEST:
            return max(bounds.first, bounds.next - 1)
        requested_offset = start.offset
        if start.position == api_pb2.TIMESTAMP:
            requested_offset = await self._offsets.find_time(where, start.timestamp)
        return max(bounds.first, min(requested_offset, bounds.next))
