"""Decides where each consumer group starts in its streams, and stores those positions.

A group's `start` applies to the partitions that a stream had when the group subscribed. Partitions that are
added later, and a stream that is recreated while the group subscribes to it, start at their oldest message.
Every server follows the subscriptions, so that a new coordinator decides as the old one would have.

A group that starts at new messages needs a fixed starting point even if no member has handled a message yet:
its first member may stop at once, or never reach some of its partitions. The coordinator therefore stores a
position for each partition of a stream when the first member fetches its assignment with a `start`.

Two cursors named `__group-begun:<group>` let a restarted server continue. That of partition 0 holds the
number from which partitions count as added. That of partition 1 exists only while a start is unfinished, and
holds the time at which the group subscribed.

A pattern has a cursor of that name too, as if it were a stream. It holds the index of the metadata at which
the group first asked for the pattern. A matching stream with a later index starts at its oldest message, even
if the group had no members when it was created.

Invariants:
- A member is granted a partition only once its start is stored. The exception is what it may have from an
  earlier coordinator, as long as the positions cannot be read: it would take that partition as lost.
- Nothing is remembered about a stream without subscribers, because its positions can be deleted.
- This module never replaces a stored position, not even one that a member stores concurrently.
- Once a member has had an answer, a start at new messages is found by time, and not at the end of the log.

Tests: tests/system/server/test_server_group_starts.py, tests/virtual/test_virtual_coordinator.py.
"""

from __future__ import annotations

import math
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import trio

from liftbridge.broker.cursors.initializer import CursorInitializer
from liftbridge.broker.cursors.listing import ClusterCursorLister
from liftbridge.broker.cursors.store import NO_POSITION, CursorStore
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.broker.stream_info.offsets import OffsetRange, PartitionOffsetLookup
from liftbridge.core.metadata.groups import ConsumerGroupRecord, GroupMemberRecord
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import CURSORS_STREAM, shown
from liftbridge.net.rpc import RpcFailedError, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.grants import is_pattern, matching_streams
from liftbridge.protocol.group_partitions import cursor_before
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import BEGUN_CURSORS, GROUP_CURSORS
from liftbridge.protocol.reasons import Reason
from liftbridge.util.concurrency import visit_all

# A delayed start lies this long before the subscription, because clocks differ, and because a message gets
# its timestamp before its ack, with a failover between them at worst.
DELAYED_START_MARGIN_NS = 10 * 10**9
_COUNT_CURSOR = 0
_TIME_CURSOR = 1
_AT_THE_END = (api_pb2.NEW_ONLY, api_pb2.LATEST)


@dataclass(eq=False)
class StreamStart:
    """The start of one group in one stream.

    Attributes:
        stream_id: None while the stream is deleted.
        initial_count: the partitions from this number on start at their oldest message.
        subscribed_ns: when the group subscribed to the stream.
        requested: the `start` of the first heartbeat that had one.
        is_delayed: whether a member may have had an answer, after which the end of a log is too late a start.
        is_durable: whether the positions or the time of the subscription are known to be stored.
        stored: the partitions that are known to have a position.
        finished_count: for how many partitions nothing remains to be stored.
        inherited: the group when this server became its coordinator, until the positions have been read.
        first_attempt_at: when this server began to store what is missing, on Trio's clock.
    """

    stream_id: uuid.UUID | None
    initial_count: int
    subscribed_ns: int
    count: int = 0
    requested: api_pb2.GroupStart | None = None
    is_delayed: bool = False
    is_durable: bool = False
    stored: set[int] = field(default_factory=set)
    finished_count: int = 0
    inherited: ConsumerGroupRecord | None = None
    first_attempt_at: float = math.inf

    @property
    def is_pending(self) -> bool:
        return self.requested is not None and self.finished_count < self.count

    @property
    def missing(self) -> list[int]:
        return [partition for partition in range(self.count) if partition not in self.stored]

    def starts_at_oldest(self, partition: int) -> bool:
        is_earliest = self.requested is not None and self.requested.position == api_pb2.EARLIEST
        return is_earliest or partition >= self.initial_count

    def may_grant(self, member: GroupMemberRecord, stream: str, partition: int) -> bool:
        if partition in self.stored:
            return True
        if self.inherited is None or not self.inherited.owns(member.consumer_id, stream, partition):
            return False
        return self.inherited.members[member.consumer_id].joined == member.joined

    def inherit(self, group: ConsumerGroupRecord) -> None:
        """Note that members may have been granted partitions without this server's knowledge."""
        self.inherited = group
        self.is_delayed = True
        self.stored = set()
        self.finished_count = 0
        self.first_attempt_at = math.inf


def updated_starts(
    known: Mapping[str, StreamStart], group: ConsumerGroupRecord, streams: Mapping[str, StreamRecord]
) -> dict[str, StreamStart]:
    """Return the starts of a group by stream name, after a change of its members or streams."""
    first_joins: dict[str, int] = {}
    for member in group.members.values():  # in the order in which they joined
        for name in member.share:
            first_joins.setdefault(name, member.joined)
    starts = {}
    for name, joined in first_joins.items():
        stream = streams.get(name)
        stream_id, count = (None, 0) if stream is None else (stream.stream_id, len(stream.partitions))
        start = known.get(name)
        if start is None:
            is_recreated = stream is not None and stream.after_deletion > joined
            start = StreamStart(stream_id, 0 if is_recreated else count, time.time_ns())
        elif start.stream_id != stream_id:
            start = StreamStart(stream_id, 0, start.subscribed_ns, requested=start.requested)
        start.count = count
        starts[name] = start
    return starts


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

    @property
    def is_supported(self) -> bool:
        """Whether this cluster can store starts at all."""
        return CURSORS_STREAM in self._state.streams

    async def begin_patterns(self, group: str, patterns: Iterable[str], index: int) -> None:
        """Store the index at which a group begins with patterns, unless it has one. Raises RpcFailedError.

        A group that already has positions in matching streams may come from a backup, which lacks the index.
        It then counts all streams as later ones, so that it skips nothing.
        """
        if not self.is_supported:
            return
        positions = await self._listing.of_groups([group])
        if positions.problems:
            raise rpc_error(Reason.UNAVAILABLE, positions.problems[0])
        read = {name for name, _ in positions.by_group[group]}
        indexes = {
            (each, _COUNT_CURSOR): 0 if any(matching_streams([each], read)) else index for each in patterns
        }
        await self._missing_cursors.store(BEGUN_CURSORS + group, indexes)

    async def store(self, group: str, starts: Mapping[str, StreamStart]) -> list[str]:
        """Try once to store what is missing, and update `starts`. Returns why some are still missing."""
        positions = await self._listing.of_groups([group])
        begun, problems = await self._listing.of_cursor(BEGUN_CURSORS + group)
        problems += positions.problems
        is_listed = not problems
        for name, partition in positions.by_group[group]:
            if name in starts:
                starts[name].stored.add(partition)
        for name, start in starts.items():
            if is_listed:
                start.inherited = None
            # Otherwise the group's positions have been deleted, and it starts afresh.
            if start.stored or (name, _TIME_CURSOR) in begun:
                start.initial_count = min(start.initial_count, begun.get((name, _COUNT_CURSOR), start.count))
            if (subscribed_ns := begun.get((name, _TIME_CURSOR))) is not None:
                start.subscribed_ns = max(0, min(start.subscribed_ns, subscribed_ns))
                start.is_delayed = True
        streams = self._state.streams
        for (pattern, _), index in begun.items():
            for name in matching_streams([pattern], starts) if is_pattern(pattern, streams) else ():
                if self._exists(name, starts[name]) and streams[name].created_index > index:
                    starts[name].initial_count = 0
        missing = [(name, partition) for name, start in starts.items() for partition in start.missing]
        at_oldest = [where for where in missing if starts[where[0]].starts_at_oldest(where[1])]
        first_offsets = dict.fromkeys(at_oldest, 0)
        if is_listed:  # or else they may be added partitions
            others = [where for where in missing if where not in first_offsets]
            with _collecting(problems):
                first_offsets |= await self._first_offsets(others, starts, problems)
            # What was removed before the group began must not count as its loss.
            earliest = [where for where in at_oldest if where[1] < starts[where[0]].initial_count]
            with _collecting(problems):
                bounds = await self._offsets.bounds_of(earliest)
                first_offsets |= {where: bounds[where].first for where in earliest if where in bounds}
        with _collecting(problems):
            await self._store_positions(group, starts, first_offsets)

        async def record_progress(name: str) -> None:
            if is_listed and self._exists(name, starts[name]):
                with _collecting(problems):
                    await self._record_progress(group, name, starts[name], begun)

        await visit_all(record_progress, starts)
        return problems

    def _exists(self, name: str, start: StreamStart) -> bool:
        stream = self._state.streams.get(name)
        return stream is not None and stream.stream_id == start.stream_id

    async def _store_positions(
        self, group: str, starts: Mapping[str, StreamStart], first_offsets: Mapping[StreamPartition, int]
    ) -> None:
        positions = {
            (name, partition): cursor_before(offset)
            for (name, partition), offset in first_offsets.items()
            if self._exists(name, starts[name])
        }
        await self._missing_cursors.store(GROUP_CURSORS + group, positions)
        for name, partition in positions:
            starts[name].stored.add(partition)

    async def _record_progress(
        self, group: str, name: str, start: StreamStart, begun: Mapping[StreamPartition, int]
    ) -> None:
        is_finished = not start.missing
        count = start.count if is_finished else start.initial_count
        subscribed_ns = NO_POSITION if is_finished else start.subscribed_ns
        for cursor, value in (_COUNT_CURSOR, count), (_TIME_CURSOR, subscribed_ns):
            if begun.get((name, cursor), NO_POSITION) != value:
                await self._cursors.put(name, cursor, BEGUN_CURSORS + group, value)
        start.is_durable = True
        if is_finished and start.inherited is None:
            start.finished_count = count
            start.first_attempt_at = math.inf

    async def _first_offsets(
        self, partitions: list[StreamPartition], starts: Mapping[str, StreamStart], problems: list[str]
    ) -> dict[StreamPartition, int]:
        """Return the offset of the first message that the group gets, where the leader responds."""
        bounds = await self._offsets.bounds_of(partitions)
        resolved = {name: _fixed_in_time(start) for name, start in starts.items()}
        first_offsets: dict[StreamPartition, int] = {}

        async def find(where: StreamPartition) -> list[str]:
            await trio.lowlevel.checkpoint()  # thousands of partitions must not block the event loop
            name, partition = where
            if where not in bounds:
                return [f"the leader of partition {partition} of stream {shown(name)} is unavailable"]
            failures: list[str] = []
            if self._exists(name, starts[name]):
                with _collecting(failures):
                    first_offsets[where] = await self._first_offset(where, *resolved[name], bounds[where])
            return failures

        for failures in await visit_all(find, partitions):
            problems += failures
        return first_offsets

    async def _first_offset(
        self, where: StreamPartition, start: api_pb2.GroupStart, time_ns: int | None, bounds: OffsetRange
    ) -> int:
        offset = bounds.next if start.position in _AT_THE_END else start.offset
        if time_ns is not None:
            offset = await self._offsets.find_time(where, time_ns)
        offset = min(offset, bounds.next)
        return max(bounds.first, offset - 1 if start.position == api_pb2.LATEST else offset)


def _fixed_in_time(start: StreamStart) -> tuple[api_pb2.GroupStart, int | None]:
    """Return the requested start, and the time by which it is found, if any."""
    requested = start.requested
    assert requested is not None, "only requested starts are stored"
    if requested.position == api_pb2.TIMESTAMP:
        return requested, requested.timestamp
    if start.is_delayed and requested.position in _AT_THE_END:
        return requested, start.subscribed_ns - DELAYED_START_MARGIN_NS
    return requested, None


@contextmanager
def _collecting(problems: list[str]) -> Iterator[None]:
    try:
        yield
    except MetadataError as error:
        problems.append(error.text)
    except RpcFailedError as error:
        problems.append(error.status.status_message)
