"""The handler of `DescribeReaders`: lists the groups, work queues, cursors and subscriptions of a stream,
and its publishers.

Group members come from the metadata, stored positions from the leaders of `__cursors`, subscriptions from
every server with a replica of the stream, and publishers from all servers. All of these are queried
concurrently, each with its own timeout.

Invariant: a slow, dead or outdated server never fails the call. The fields `incomplete` explain whatever is
missing from the response.

Tests: tests/system/server/test_server_readers.py, tests/virtual/test_virtual_reports.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import trio

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.cluster.live_servers import ask_live
from liftbridge.broker.cursors.listing import PAGE_SIZE, ClusterCursorLister
from liftbridge.broker.cursors.store import NO_POSITION
from liftbridge.broker.groups.admin import describe_members, describe_position, reader_position
from liftbridge.broker.groups.backlogs import BacklogLookup
from liftbridge.broker.groups.member_progress import MemberPartition, MemberProgressLookup
from liftbridge.broker.publishing.publishers import PUBLISHERS
from liftbridge.broker.queues.admin import DESCRIBE_TIMEOUT, QueueAdmin
from liftbridge.broker.requests import NoResponse
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.broker.stream_info.offsets import OffsetRange, PartitionOffsetLookup
from liftbridge.broker.subscriptions.registry import SUBSCRIPTIONS
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.pausing import chosen_partitions
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto import cluster_pb2, internal_pb2, positions_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import BEGUN_CURSORS, GROUP_CURSORS

# The maximum number of group positions in a response. The same limit applies separately to other cursors.
MAX_POSITIONS = 20_000
# How long the leader of a partition of `__cursors` may take to return all its pages.
CURSORS_TIMEOUT = 2.5
# The timeout for describing all work queues. It is longer than `QueueAdmin` waits for each partition.
QUEUES_TIMEOUT = DESCRIBE_TIMEOUT + 1.0

_Response = cluster_pb2.DescribeReadersResponse


@dataclass
class _CursorPositions:
    """Stored offsets by name and partition: those of consumer groups if `of_groups`, else plain cursors."""

    of_groups: bool
    by_name: defaultdict[str, dict[int, int]] = field(default_factory=lambda: defaultdict(dict))
    count: int = 0

    def add(self, cursor: positions_pb2.ListedCursor) -> bool:
        """Add a cursor, unless `of_groups` excludes it. Returns False once `MAX_POSITIONS` is reached."""
        if cursor.offset == NO_POSITION or cursor.cursor_id.startswith(GROUP_CURSORS) != self.of_groups:
            return True
        if cursor.cursor_id.startswith(BEGUN_CURSORS):
            return True  # internal bookkeeping that holds a partition count, not an offset
        if self.count == MAX_POSITIONS:
            return False
        self.count += 1
        self.by_name[cursor.cursor_id.removeprefix(GROUP_CURSORS)][cursor.partition] = cursor.offset
        return True


class DescribeReadersHandler:
    """The handler of `DescribeReaders`. Any server can serve the call."""

    def __init__(
        self,
        cluster: ClusterMember,
        listing: ClusterCursorLister,
        offsets: PartitionOffsetLookup,
        backlogs: BacklogLookup,
        members: MemberProgressLookup,
        queues: QueueAdmin,
    ) -> None:
        self._controller = cluster.controller
        self._state = cluster.controller.state
        self._listing = listing
        self._offsets = offsets
        self._backlogs = backlogs
        self._members = members
        self._cluster = cluster
        self._queues = queues

    async def describe(self, request: cluster_pb2.DescribeReadersRequest) -> _Response:
        """Return the readers of a stream. Raises MetadataError if there is no such stream or partition."""
        if request.stream not in self._state.streams:
            await self._controller.refresh()
        stream = self._state.stream(request.stream)
        partitions = frozenset(chosen_partitions(stream, request.partitions))
        response = _Response()
        groups = _CursorPositions(of_groups=True)
        cursors = _CursorPositions(of_groups=False)
        bounds: dict[StreamPartition, OffsetRange] = {}

        async def add_bounds() -> None:
            bounds.update(await self._offsets.bounds([stream.name]))

        stored = self._state.streams.get(CURSORS_STREAM)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(add_bounds)
            if not request.positions_only:
                nursery.start_soon(self._add_subscriptions, response, request, stream, partitions)
                nursery.start_soon(self._add_publishers, response.publishers, request, stream)
                nursery.start_soon(self._add_queues, response, stream.name, partitions)
            for each in () if stored is None else stored.partitions:
                for found in (groups, cursors):
                    nursery.start_soon(self._add_stored, response, found, each.id, stream.name, partitions)
        await self._add_positions(response, stream.name, sorted(partitions), groups, cursors, bounds)
        response.incomplete[:] = sorted(set(response.incomplete))
        return response

    async def _add_subscriptions(
        self,
        response: _Response,
        request: cluster_pb2.DescribeReadersRequest,
        stream: StreamRecord,
        partitions: Collection[int],
    ) -> None:
        servers = {broker for number in partitions for broker in stream.partitions[number].replicas}
        sent: dict[MemberPartition, positions_pb2.MemberProgress] = {}

        async def find_sent() -> None:
            if self._state.groups_of(stream.name):
                sent.update(await self._members.of_stream(stream.name))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(find_sent)
            responses = await ask_live(
                self._cluster, sorted({self._controller.broker, *servers}), SUBSCRIPTIONS, request
            )
        for broker, each in responses.items():
            if isinstance(each, NoResponse):
                response.incomplete.append(f"the subscriptions on {broker} are not known: {each}")
            else:
                response.MergeFrom(each)
        # A subscription advances by whole reads, which a `Consume` call passes to its member in pieces.
        for entry in response.subscriptions if sent else ():
            if member := sent.get(
                MemberPartition(entry.group, entry.consumer, (stream.name, entry.partition))
            ):
                entry.lag = max(0, entry.lag + entry.next - (member.last + 1))
                entry.next = member.last + 1

    async def _add_publishers(
        self,
        report: cluster_pb2.StreamPublishers,
        request: cluster_pb2.DescribeReadersRequest,
        stream: StreamRecord,
    ) -> None:
        members = {each.id for each in self._state.brokers.values() if each.state is not BrokerState.REMOVED}
        leaders = {partition.leader for partition in stream.partitions}
        responses = await ask_live(
            self._cluster, sorted({self._controller.broker, *members}), PUBLISHERS, request
        )
        sources = cluster_pb2.MessageSources()
        has_all_leaders = "" not in leaders
        if not has_all_leaders:
            report.incomplete.append("the share from NATS is not known: a partition has no leader")
        for broker, response in responses.items():
            if isinstance(response, NoResponse):
                unknown = f"the publishers on {broker}"
                if broker in leaders:
                    has_all_leaders = False
                    unknown += " and the share from NATS"
                report.incomplete.append(f"{unknown} are not known: {response}")
                continue
            report.publishers.extend(response.publishers)
            sources.grpc += response.sources.grpc
            sources.nats += response.sources.nats
            sources.other_streams += response.sources.other_streams
        if has_all_leaders:
            report.sources.CopyFrom(sources)

    async def _add_queues(self, response: _Response, stream: str, partitions: Collection[int]) -> None:
        if CURSORS_STREAM not in self._state.streams:
            return  # cursors are off, so there are no queues
        reason = f"no answer within {QUEUES_TIMEOUT:g} seconds"
        with trio.move_on_after(QUEUES_TIMEOUT):
            try:
                found = await self._queues.describe(stream, "")
            except RpcFailedError as error:
                reason = error.status.status_message
            except MetadataError as error:
                reason = error.text
            else:
                async for queue in in_slices(found.queues):
                    response.queues.extend(
                        cluster_pb2.QueueReader(
                            group=queue.group,
                            partition=each.partition,
                            lag=None if each.error else each.waiting + each.delayed + each.in_progress,
                            workers=each.workers,
                        )
                        for each in queue.partitions
                        if each.partition in partitions
                    )
                return
        response.incomplete.append(f"the work queues are not known: {reason}")

    async def _add_stored(
        self,
        response: _Response,
        found: _CursorPositions,
        number: int,
        stream: str,
        partitions: Collection[int],
    ) -> None:
        """Collect into `found` the positions for `stream` that partition `number` of `__cursors` stores."""
        prefix = GROUP_CURSORS.encode() if found.of_groups else b""
        query = internal_pb2.CursorQuery(partition=number, prefix=prefix, stream=stream, most=PAGE_SIZE)
        with trio.move_on_after(CURSORS_TIMEOUT):
            while True:
                page = await self._listing.page(query)
                if page.problem:
                    response.incomplete.append(f"some positions are not known: {page.problem}")
                if not all(found.add(each) for each in page.cursors if each.partition in partitions):
                    response.incomplete.append(_too_many("groups" if found.of_groups else "cursors"))
                    return
                if not page.last:
                    return
                query.after = page.last
        response.incomplete.append(
            f"some positions are not known: partition {number} of stream {CURSORS_STREAM} could not be read "
            f"within {CURSORS_TIMEOUT:g} seconds"
        )

    async def _add_positions(
        self,
        response: _Response,
        stream: str,
        partitions: list[int],
        groups: _CursorPositions,
        cursors: _CursorPositions,
        bounds: dict[StreamPartition, OffsetRange],
    ) -> None:
        """Add the groups and cursors to the response, with their lag.

        A group gets a row for every partition, including those in which it has no position.
        """
        active = {
            name: group
            async for name, group in in_slices(self._state.groups.items())
            if any(stream in member.share for member in group.members.values())
        }
        names = sorted({*active, *groups.by_name})
        if len(names) > (most := max(1, MAX_POSITIONS // len(partitions))):
            response.incomplete.append(_too_many("groups"))
            del names[most:]
        rows: dict[str, Mapping[int, int | None]] = {
            name: dict.fromkeys(partitions) | groups.by_name.get(name, {}) for name in names
        }
        asked = {
            reader_position((stream, number), position, group)
            for group, positions in (*rows.items(), *(("", each) for each in cursors.by_name.values()))
            # If a group has no stored position in a stream, its lag is unknown, because the start position
            # is chosen by the clients.
            if not group or group in groups.by_name
            for number, position in positions.items()
        }
        backlogs = await self._backlogs.after(asked, bounds)

        def described(number: int, position: int | None, group: str = "") -> cluster_pb2.GroupPosition:
            reader = reader_position((stream, number), position, group)
            return describe_position(reader, bounds.get(reader.where), backlogs.get(reader))

        async for name in in_slices(names):
            entry = response.groups.add(group=name)
            if name in active:
                describe_members(entry, active[name], only=stream)
            entry.positions.extend(described(*row, name) for row in rows[name].items())
        async for name, stored in in_slices(sorted(cursors.by_name.items())):
            response.cursors.add(cursor=name, positions=[described(*row) for row in sorted(stored.items())])


def _too_many(kind: str) -> str:
    return f"{kind} have more than {MAX_POSITIONS} positions, so some are left out; ask for single partitions"
