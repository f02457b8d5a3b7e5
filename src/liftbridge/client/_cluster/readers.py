"""Who reads a stream: `client.cluster.readers()`.

One call returns all of it. Older servers do not have that call, and a policy may not allow it. Then the calls
for groups and backups give groups and cursors, as far as they are allowed.

Invariant: whatever could not be found out has a reason in `StreamReaders.incomplete`.

Tests: tests/system/server/test_server_readers.py, tests/system/clustering/test_readers.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from liftbridge.client._cluster.calls import value_of
from liftbridge.client._cluster.groups import (
    GROUP_CURSORS,
    ConsumerGroup,
    ConsumerMember,
    ConsumerPosition,
    GroupCalls,
    group_of,
    positions_of,
)
from liftbridge.client.errors import NotFoundError, PermissionDeniedError, RpcError, UnsupportedError
from liftbridge.proto import cluster_pb2

# The cursors of groups: their positions, and the servers' notes of where they have begun.
_OF_GROUPS = (GROUP_CURSORS, "__group-begun:")


@dataclass(frozen=True, slots=True)
class OpenSubscription:
    """A subscription to a partition, as its server sees it."""

    broker: str
    """Id of that server."""
    partition: int
    address: str
    """Host and port of the client; those of a proxy if there is one in between."""
    client: str
    """The name in its token or certificate; empty if it has none."""
    agent: str
    """What the client calls its software."""
    group: str
    """Empty unless it reads as a member of a group."""
    consumer: str
    since: int
    """When it began, in ns since the epoch."""
    next: int
    """The offset that the server sends next. The client may not have handled the earlier ones yet."""
    lag: int
    """The number of committed offsets that the server has still to send."""
    reverse: bool
    filtered: bool


@dataclass(frozen=True, slots=True)
class QueueReader:
    """A work queue in one partition."""

    group: str
    partition: int
    lag: int | None
    """Its jobs that are waiting, delayed or in progress. None if the leader did not tell."""
    workers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StreamReaders:
    """The answer of `Cluster.readers`."""

    groups: Mapping[str, ConsumerGroup] = field(default_factory=dict)
    """By id, with only the members and positions of this stream."""
    cursors: Mapping[str, tuple[ConsumerPosition, ...]] = field(default_factory=dict)
    """The cursors that belong to no group, by id. The lag counts the messages behind the stored offset."""
    subscriptions: tuple[OpenSubscription, ...] = ()
    """Those on all servers, by partition and age."""
    incomplete: tuple[str, ...] = ()
    """Why readers may be missing. Empty if none are."""
    queues: tuple[QueueReader, ...] = ()
    """By group and partition."""


class ReaderCalls(GroupCalls):
    """The call of `client.cluster` for the readers of a stream."""

    async def readers(
        self, stream: str, partitions: Sequence[int] = (), *, timeout: float | None = None
    ) -> StreamReaders:
        """Ask who reads a stream: consumer groups, work queues, cursors, and open subscriptions.

        Servers that are gone or too old, and missing rights, raise no error. They are named in `incomplete`.

        Args:
            stream: its name.
            partitions: none for all.

        Raises:
            NotFoundError: there is no such stream or partition.
        """
        request = cluster_pb2.DescribeReadersRequest(stream=stream, partitions=partitions)
        try:
            response = await self._call("DescribeReaders", request, timeout)
        except (UnsupportedError, PermissionDeniedError) as error:
            incomplete = [_unknown("subscriptions and work queues", "DescribeReaders", error)]
            groups = await self._groups_in(stream, frozenset(partitions), incomplete, timeout)
            cursors = await self._cursors_in(stream, frozenset(partitions), incomplete, timeout)
            return StreamReaders(groups, cursors, (), tuple(incomplete))
        subscriptions = (value_of(OpenSubscription, each) for each in response.subscriptions)
        return StreamReaders(
            {each.group: group_of(each) for each in response.groups},
            {each.cursor: positions_of(each) for each in response.cursors},
            tuple(sorted(subscriptions, key=lambda each: (each.partition, each.since))),
            tuple(response.incomplete),
            tuple(
                value_of(QueueReader, each, lag=each.lag if each.HasField("lag") else None)
                for each in response.queues
            ),
        )

    async def _groups_in(
        self, stream: str, partitions: Collection[int], incomplete: list[str], timeout: float | None
    ) -> dict[str, ConsumerGroup]:
        """Pick the groups of a stream from all groups."""
        try:
            every = await self.groups(timeout=timeout)
        except RpcError as error:
            incomplete.append(_unknown("groups", "DescribeGroups", error))
            return {}
        if every.incomplete:
            incomplete.append(f"some positions are not known: {every.incomplete}")
        found = {}
        for name, group in every.groups.items():
            positions = tuple(
                each
                for each in group.positions
                if each.stream == stream and (not partitions or each.partition in partitions)
            )
            members = tuple(
                ConsumerMember(each.id, {stream: each.streams[stream]})
                for each in group.members
                if stream in each.streams
            )
            if positions:
                found[name] = replace(group, members=members, positions=positions)
        return found

    async def _cursors_in(
        self, stream: str, partitions: Collection[int], incomplete: list[str], timeout: float | None
    ) -> dict[str, tuple[ConsumerPosition, ...]]:
        """Read the cursors of a stream as a backup does. Their lag is not known."""
        found: defaultdict[str, list[ConsumerPosition]] = defaultdict(list)
        request = cluster_pb2.ExportStreamRequest(stream=stream, partial=True)
        while True:
            try:
                page = await self._call("ExportStream", request, timeout)
            except NotFoundError:
                raise
            except RpcError as error:
                incomplete.append(_unknown("cursors", "ExportStream", error))
                break
            if page.problem:
                incomplete.append(f"some cursors are not known: {page.problem}")
            for each in page.cursors:
                wanted = not partitions or each.partition in partitions
                if wanted and each.offset != -1 and not each.cursor_id.startswith(_OF_GROUPS):
                    found[each.cursor_id].append(
                        ConsumerPosition(stream, each.partition, max(each.offset, -1))
                    )
            if not page.last:
                break
            request.after = page.last
        return {name: tuple(sorted(found[name], key=lambda each: each.partition)) for name in sorted(found)}


def _unknown(what: str, method: str, error: RpcError) -> str:
    """Say why a kind of readers is missing."""
    if isinstance(error, UnsupportedError):
        return f"{what} are not known: the version of the server that answers is too old"
    if isinstance(error, PermissionDeniedError):
        return f"{what} are not known: this client lacks the right {method}"
    return f"{what} are not known: {error}"
