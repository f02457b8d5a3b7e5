"""`Cluster.readers`, which lists the readers and publishers of a stream.

The RPC `DescribeReaders` normally returns all readers. If the server lacks that RPC or the authorization
policy denies it, the client falls back to `DescribeGroups` for the groups and `ExportStream` for the cursors.

Invariant: `StreamReaders.incomplete` or `publishers_incomplete` has a reason for everything that could not be
determined.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from liftbridge.client._cluster.calls import dataclass_of
from liftbridge.client._cluster.groups import (
    ClusterConsumerGroupMixin,
    ConsumerGroup,
    ConsumerMember,
    ConsumerPosition,
    group_of,
    positions_of,
)
from liftbridge.client.errors import NotFoundError, PermissionDeniedError, RpcError, UnsupportedError
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.names import BEGUN_CURSORS, GROUP_CURSORS

# Prefixes of the cursor ids that consumer groups use internally: one for their positions, and one for the
# number of partitions that have a stored start position.
_GROUP_CURSOR_PREFIXES = (GROUP_CURSORS, BEGUN_CURSORS)
_TOO_OLD = "are not known: the responding server is too old to report them"


@dataclass(frozen=True, slots=True)
class OpenSubscription:
    """A subscription to a partition, as its server sees it."""

    broker: str
    """The id of the server that serves the subscription."""
    partition: int
    address: str
    """The host and port of the client, or of the proxy that it connects through."""
    client: str
    """The name in the client's token or certificate, or empty if it has none."""
    agent: str
    """The client's user agent."""
    group: str
    """The consumer group, or empty if the subscriber is not a group member."""
    consumer: str
    since: int
    """When the subscription started, in ns since the epoch."""
    next: int
    """The offset that the server sends next. The client may not have handled the earlier ones yet."""
    lag: int
    """The number of committed offsets that the server has not sent yet."""
    reverse: bool
    filtered: bool


@dataclass(frozen=True, slots=True)
class QueueReader:
    """A work queue that reads one partition."""

    group: str
    partition: int
    lag: int | None
    """The number of waiting, delayed and running jobs, or None if the leader did not report it."""
    workers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StreamPublisher:
    """A gRPC client that has published to a stream in the last minute, as its server sees it.

    A server with hundreds of them counts further ones together. Their `address` then has no port, or it is
    empty, and finally so is `client`.
    """

    broker: str
    """The id of the server to which the client is connected."""
    address: str
    """The host and port of the client, or of the proxy that it connects through."""
    client: str
    """The name in the client's token or certificate, or empty if it has none."""
    agent: str
    """The client's user agent."""
    since: int
    """The time of its first message, in ns since the epoch."""
    messages: int
    """The number of messages since then, including duplicates and those that the leader has refused."""
    messages_per_second: float
    """The average of about the last minute."""
    bytes_per_second: float


@dataclass(frozen=True, slots=True)
class MessageSources:
    """The messages per second that a stream has received in about the last minute, by source."""

    grpc: float
    """From gRPC clients that publish to the stream or to one of its subjects."""
    nats: float
    """From programs that publish on NATS themselves."""
    other_streams: float
    """From gRPC clients that publish to other streams on the same subjects, and are listed there."""

    @property
    def nats_share(self) -> float | None:
        """The share of `nats` from 0 to 1, or None if the stream has received nothing."""
        total = self.grpc + self.nats + self.other_streams
        return self.nats / total if total else None


@dataclass(frozen=True, slots=True)
class StreamReaders:
    """The result of `Cluster.readers`. Comparisons ignore the publishers, whose rates change constantly."""

    groups: Mapping[str, ConsumerGroup] = field(default_factory=dict)
    """The consumer groups by id, with only their members and positions for this stream."""
    cursors: Mapping[str, tuple[ConsumerPosition, ...]] = field(default_factory=dict)
    """The cursors that belong to no group, by id. Their lag counts the messages after the stored offset."""
    subscriptions: tuple[OpenSubscription, ...] = ()
    """The open subscriptions on all servers, sorted by partition and start time."""
    incomplete: tuple[str, ...] = ()
    """The reasons why readers may be missing from the result. Empty if it is complete."""
    queues: tuple[QueueReader, ...] = ()
    """The work queues, sorted by group and partition."""
    publishers: tuple[StreamPublisher, ...] = field(default=(), compare=False)
    """The gRPC publishers of all partitions on all servers, the fastest first."""
    sources: MessageSources | None = field(default=None, compare=False)
    """Where the messages of all partitions come from, or None if a leader does not report it."""
    publishers_incomplete: tuple[str, ...] = field(default=(), compare=False)
    """The reasons why `publishers` or `sources` may be missing. Empty if they are complete."""


class ClusterStreamReadersMixin(ClusterConsumerGroupMixin):
    """The method of `Cluster` that lists a stream's readers."""

    async def readers(
        self, stream: str, partitions: Sequence[int] = (), *, timeout: float | None = None
    ) -> StreamReaders:
        """List the consumer groups, work queues, cursors and open subscriptions that read a stream,
        and the clients that publish to it.

        Unreachable or outdated servers and missing permissions raise no error. They are
        reported in `StreamReaders.incomplete` and `publishers_incomplete`.

        Args:
            partitions: The partitions whose readers to include. Defaults to all.

        Raises:
            NotFoundError: The stream or partition does not exist.
        """
        return await self._readers(
            cluster_pb2.DescribeReadersRequest(stream=stream, partitions=partitions), timeout
        )

    async def _readers(
        self, request: cluster_pb2.DescribeReadersRequest, timeout: float | None
    ) -> StreamReaders:
        stream = request.stream
        partitions = frozenset(request.partitions)
        try:
            response = await self._call("DescribeReaders", request, timeout)
        except (UnsupportedError, PermissionDeniedError) as error:
            omitted = _unknown("subscriptions and work queues", "DescribeReaders", error)
            incomplete = [] if request.positions_only else [omitted]
            groups = await self._groups_in(stream, partitions, incomplete, timeout)
            cursors = await self._cursors_in(stream, partitions, incomplete, timeout)
            unknown = _unknown("publishers", "DescribeReaders", error)
            return StreamReaders(groups, cursors, (), tuple(incomplete), publishers_incomplete=(unknown,))
        report = response.publishers
        publishers = (dataclass_of(StreamPublisher, each) for each in report.publishers)
        subscriptions = (dataclass_of(OpenSubscription, each) for each in response.subscriptions)
        return StreamReaders(
            {each.group: group_of(each) for each in response.groups},
            {each.cursor: positions_of(each) for each in response.cursors},
            tuple(sorted(subscriptions, key=lambda each: (each.partition, each.since))),
            tuple(response.incomplete),
            tuple(
                dataclass_of(QueueReader, each, lag=each.lag if each.HasField("lag") else None)
                for each in response.queues
            ),
            tuple(sorted(publishers, key=lambda each: -each.messages_per_second)),
            dataclass_of(MessageSources, report.sources) if report.HasField("sources") else None,
            tuple(report.incomplete) if response.HasField("publishers") else (f"publishers {_TOO_OLD}",),
        )

    async def _groups_in(
        self, stream: str, partitions: Collection[int], incomplete: list[str], timeout: float | None
    ) -> dict[str, ConsumerGroup]:
        """Fetch all groups, and return those that have a position in the stream."""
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
        """Fetch a stream's cursors with the RPC `ExportStream`, which does not report their lag."""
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
                is_selected = not partitions or each.partition in partitions
                if (
                    is_selected
                    and each.offset != -1
                    and not each.cursor_id.startswith(_GROUP_CURSOR_PREFIXES)
                ):
                    found[each.cursor_id].append(
                        ConsumerPosition(stream, each.partition, max(each.offset, -1))
                    )
            if not page.last:
                break
            request.after = page.last
        return {name: tuple(sorted(found[name], key=lambda each: each.partition)) for name in sorted(found)}


def _unknown(what: str, method: str, error: RpcError) -> str:
    """Describe why one kind of readers could not be listed."""
    if isinstance(error, UnsupportedError):
        return f"{what} {_TOO_OLD}"
    if isinstance(error, PermissionDeniedError):
        role = ", which the role observe on the stream includes" if method == "DescribeReaders" else ""
        return f"{what} are not known: this client lacks the permission {method}{role}"
    return f"{what} are not known: {error}"
