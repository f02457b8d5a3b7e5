"""The consumer group methods of `client.cluster`.

A group exists while it has members or stored positions, so its lag is known even when no consumer runs. A
position is the offset of the last message that the group has handled in a partition.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from liftbridge.client._cluster.calls import ClusterMixinBase, dataclass_of
from liftbridge.client._streams.stream_subjects import log_warnings
from liftbridge.client._subscribe.coverage import period_between, report_uncovered
from liftbridge.client.errors import InvalidArgumentError, Reason, UnsupportedError
from liftbridge.client.values import Timestamp, nanoseconds_of
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.coverage import UncoveredPeriod, by_partition
from liftbridge.protocol.names import RESERVED_NAMES

ResetTarget = Literal["earliest", "latest"] | int | datetime | Timestamp
"""The message that a group reads next: the oldest one ("earliest"), the next one to be published ("latest"),
the one at an offset, or the first one at or after a time."""


@dataclass(frozen=True, slots=True)
class ConsumerMember:
    """A member of a consumer group."""

    id: str
    streams: Mapping[str, tuple[int, ...]]
    """The streams that the member subscribes to, each with its currently assigned partitions."""


@dataclass(frozen=True, slots=True)
class ConsumerPosition:
    """The progress of a consumer group or cursor in one partition."""

    stream: str
    partition: int
    position: int | None = None
    """The offset of the last handled message. It is -1 if the group starts at the oldest message, and None if
    no position is stored, in which case the members choose the start."""
    end: int | None = None
    """The offset of the last committed message, -1 if there is none, or None if the leader is unreachable."""
    lag: int | None = None
    """The number of offsets that remain to be read, or None if `position` or `end` is unknown."""
    lag_seconds: float | None = field(default=None, compare=False)
    """The age of a group's oldest unhandled message, or 0 if there is none. None if it is unknown, as in a
    paused partition or in the result of `Cluster.readers`."""
    commit_time: int | None = field(default=None, compare=False)
    """When the position was stored, in ns since the epoch, if `Cluster.groups` knows it."""
    lost: int = field(default=0, compare=False)
    """The number of offsets that retention or a purge removed before the group had read them. Those that
    the group has passed count for a day, or until it is reset or the partition's leader changes."""
    skipped: tuple[int, ...] = field(default=(), compare=False)
    """The offsets after `position` that were passed to `Cluster.skip_message`."""
    held: tuple[int, int] | None = field(default=None, compare=False)
    """The first and the last offset of the oldest batch that the partition's member has got and not finished,
    if `Cluster.groups` knows of one."""
    held_seconds: float | None = field(default=None, compare=False)
    """For how long the member has held that batch, at least."""


@dataclass(frozen=True, slots=True)
class ConsumerGroup:
    """A consumer group with its members and positions."""

    id: str
    coordinator: str = ""
    """The id of the coordinating server, or empty if the group has no members."""
    epoch: int = 0
    """A number that changes with the members, their streams or the coordinator. It is 0 without members."""
    members: tuple[ConsumerMember, ...] = ()
    positions: tuple[ConsumerPosition, ...] = ()
    """The positions in all partitions that members subscribe to or that have a stored position."""

    @property
    def lag(self) -> int:
        """The total lag of the partitions whose lag is known."""
        return sum(position.lag or 0 for position in self.positions)

    @property
    def lag_seconds(self) -> float | None:
        """The age of the oldest unhandled message whose age is known. 0 without lag, and otherwise None."""
        oldest = max(
            (each.lag_seconds for each in self.positions if each.lag_seconds is not None), default=None
        )
        return None if self.lag and not oldest else oldest

    @property
    def commit_time(self) -> int | None:
        """When a position was last stored, in ns since the epoch, or None if that is unknown."""
        return max((each.commit_time for each in self.positions if each.commit_time), default=None)

    @property
    def lost(self) -> int:
        """The total of `ConsumerPosition.lost`."""
        return sum(position.lost for position in self.positions)


@dataclass(frozen=True, slots=True)
class ConsumerGroups:
    """The result of `Cluster.groups`."""

    groups: Mapping[str, ConsumerGroup] = field(default_factory=dict)
    """The groups by id. Requested groups that do not exist are omitted."""
    incomplete: str = ""
    """Why groups or positions may be missing from the result, or empty if it is complete."""


@dataclass(frozen=True, slots=True)
class ResetPosition:
    """A group's position in one partition before and after a reset, as in `ConsumerPosition.position`."""

    stream: str
    partition: int
    before: int | None
    after: int
    uncovered: tuple[UncoveredPeriod, ...] = ()
    """For a reset to a time, the parts of the period since then that may lack messages."""


@dataclass(frozen=True, slots=True)
class SkippedMessage:
    """The result of `Cluster.skip_message`."""

    stream: str
    partition: int
    offset: int
    consumer: str
    """The member that owns the partition and may have received the message already, or empty."""


@dataclass(frozen=True, slots=True)
class StuckGroup:
    """A partition in which a message has waited for minutes, while its owner has committed nothing there."""

    group: str
    stream: str
    partition: int
    consumer: str
    """The member that owns the partition, or empty if it has just left."""
    offset: int
    """The oldest unhandled message. The member may be failing on a later one of the same batch."""
    seconds: int
    """For how long the server has observed this."""


class ClusterConsumerGroupMixin(ClusterMixinBase):
    """The consumer group methods of `Cluster`."""

    async def groups(self, names: Sequence[str] = (), *, timeout: float | None = None) -> ConsumerGroups:
        """Fetch the members, positions and lag of consumer groups.

        Args:
            names: The ids of the groups. Defaults to all.
        """
        request = cluster_pb2.DescribeGroupsRequest(groups=names)
        response = await self._call("DescribeGroups", request, timeout)
        return ConsumerGroups(
            {each.group: group_of(each, response.time) for each in response.groups}, response.incomplete
        )

    async def reset_group(
        self,
        group: str,
        to: ResetTarget | Mapping[tuple[str, int], int],
        *,
        stream: str = "",
        partitions: Sequence[int] = (),
        dry_run: bool = False,
        timeout: float | None = None,
    ) -> tuple[ResetPosition, ...]:
        """Set the positions of a consumer group that has no members.

        Args:
            to: The message that the group reads next, or its offset for each `(stream, partition)`. Such a
                mapping also replaces `stream` and `partitions`.
            stream: The stream to reset. Defaults to all streams in which the group has a position.
            partitions: The partitions of `stream`, or of the group's only stream. Defaults to all.
            dry_run: Only return what would change. The group may then have members.

        Returns:
            The old and the new position in each partition.

        Raises:
            RpcError: With FAILED_PRECONDITION, if the group has members and this is no dry run.
            NotFoundError: The stream or partition does not exist, or no `stream` is given and the group
                has no position.
            UnsupportedError: `to` is a mapping, and the server is older than 0.10.0. Nothing was changed.
        """
        request = cluster_pb2.ResetGroupRequest(
            group=group, stream=stream, partitions=partitions, dry_run=dry_run
        )
        if isinstance(to, Mapping):
            if stream or partitions:
                raise ValueError("do not pass `stream` or `partitions` when `to` is a mapping by partition")
            if not to:
                return ()
            for (name, number), offset in to.items():
                request.offsets.add(stream=name, partition=number, offset=offset)
        else:
            set_target(request, to)
        try:
            response = await self._call("ResetGroup", request, timeout)
        except InvalidArgumentError as error:
            # An older server does not see the offsets, and refuses the request for its lack of a target.
            names = {each.stream for each in request.offsets}
            if not names or not group or names & RESERVED_NAMES:
                raise
            text = "this server cannot reset a group to a list of offsets; upgrade it to 0.10.0 or later"
            raise UnsupportedError.of(Reason.UNIMPLEMENTED, text) from error
        partitions_of = defaultdict[str, list[int]](list)
        for each in response.positions:
            partitions_of[each.stream].append(each.partition)
        period = period_between(to, None)
        periods = list[UncoveredPeriod]()
        for name, numbers in partitions_of.items():
            periods += await report_uncovered(self._router, name, numbers, period, self._options.timeout)
        uncovered = by_partition(periods)
        return tuple(
            ResetPosition(
                each.stream,
                each.partition,
                _optional(each, "before"),
                each.after,
                uncovered[each.stream, each.partition],
            )
            for each in response.positions
        )

    async def delete_group(
        self, group: str, *, stream: str | None = None, timeout: float | None = None
    ) -> int:
        """Delete all positions of a group without members. Later members begin at their own `start`.

        Args:
            stream: Delete only the positions in this stream. The group may have members that read others.

        Returns:
            The number of deleted positions, which is 0 if the group does not exist.

        Raises:
            RpcError: With FAILED_PRECONDITION, if the group has members or some positions cannot be read.
        """
        if stream is not None:
            # This is a call of its own, because an older server would ignore a new field and delete all.
            request = cluster_pb2.DeleteGroupStreamRequest(group=group, stream=stream)
            return int((await self._call("DeleteGroupStream", request, timeout)).positions)
        response = await self._call("DeleteGroup", cluster_pb2.DeleteGroupRequest(group=group), timeout)
        return int(response.positions)

    async def skip_message(
        self, group: str, *, partition: int, offset: int, stream: str = "", timeout: float | None = None
    ) -> SkippedMessage:
        """Omit one message from what a group receives, even while it has members. Other readers still get it.

        A member that has already received the message gets past it when it subscribes again, as after a
        restart. Resetting or deleting the group's position undoes the skip. A warning is logged if the
        partition's leader has not confirmed the skip.

        Args:
            stream: Defaults to the group's only stream.

        Raises:
            RpcError: With FAILED_PRECONDITION, if there is no such offset, or the group has passed it.
            NotFoundError: The group does not read such a stream or partition.
        """
        request = cluster_pb2.SkipMessageRequest(
            group=group, stream=stream, partition=partition, offset=offset
        )
        response = await self._call("SkipMessage", request, timeout)
        log_warnings(response)
        return dataclass_of(SkippedMessage, response)


def group_of(found: Any, now_ns: int = 0) -> ConsumerGroup:
    return ConsumerGroup(
        id=found.group,
        coordinator=found.coordinator,
        epoch=found.epoch,
        members=tuple(
            ConsumerMember(member.consumer, {each.stream: tuple(each.partitions) for each in member.streams})
            for member in found.members
        ),
        positions=positions_of(found, now_ns),
    )


def positions_of(found: Any, now_ns: int = 0) -> tuple[ConsumerPosition, ...]:
    return tuple(
        ConsumerPosition(
            each.stream,
            each.partition,
            _optional(each, "position"),
            _optional(each, "end"),
            _optional(each, "lag"),
            _lag_seconds(each, now_ns),
            each.commit_time or None,
            each.lost,
            tuple(each.skipped),
            (each.held.first, each.held.last) if each.HasField("held") else None,
            round(each.held.seconds, 3) if each.HasField("held") else None,
        )
        for each in found.positions
    )


def _lag_seconds(position: cluster_pb2.GroupPosition, now_ns: int) -> float | None:
    if position.oldest_time and now_ns:
        return round(max(0, now_ns - position.oldest_time) / 1e9, 3)
    return 0.0 if _optional(position, "lag") == 0 else None


def _optional(message: Any, name: str) -> int | None:
    """Return an optional protobuf field, or None if it is not set."""
    return getattr(message, name) if message.HasField(name) else None


def set_target(request: Any, to: ResetTarget) -> None:
    """Set the position in a request that resets a group or a queue."""
    if to == "earliest":
        request.earliest = True
    elif to == "latest":
        request.latest = True
    elif isinstance(to, int):
        request.offset = to
    elif isinstance(to, (datetime, Timestamp)):
        request.time = nanoseconds_of(to)
    else:
        raise ValueError(f"{to!r} is not a valid position: use 'earliest', 'latest', an offset or a time")
