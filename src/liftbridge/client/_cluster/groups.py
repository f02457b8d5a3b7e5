"""The consumer group methods of `client.cluster`.

A group exists while it has members or stored positions, so its lag is known even when no consumer runs. A
position is the offset of the last message that the group has handled in a partition.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from liftbridge.client._cluster.calls import ClusterMixinBase
from liftbridge.client.values import Timestamp, nanoseconds_of
from liftbridge.proto import cluster_pb2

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


class ClusterConsumerGroupMixin(ClusterMixinBase):
    """The consumer group methods of `Cluster`."""

    async def groups(self, names: Sequence[str] = (), *, timeout: float | None = None) -> ConsumerGroups:
        """Fetch the members, positions and lag of consumer groups.

        Args:
            names: The ids of the groups. Defaults to all.
        """
        request = cluster_pb2.DescribeGroupsRequest(groups=names)
        response = await self._call("DescribeGroups", request, timeout)
        return ConsumerGroups({each.group: group_of(each) for each in response.groups}, response.incomplete)

    async def reset_group(
        self,
        group: str,
        to: ResetTarget,
        *,
        stream: str = "",
        partitions: Sequence[int] = (),
        dry_run: bool = False,
        timeout: float | None = None,
    ) -> tuple[ResetPosition, ...]:
        """Set the positions of a consumer group that has no members.

        Args:
            to: The message that the group reads next.
            stream: The stream to reset. Defaults to all streams in which the group has a position.
            partitions: The partitions of `stream`. Defaults to all.
            dry_run: Only return what would change.

        Returns:
            The old and the new position in each partition.

        Raises:
            RpcError: With FAILED_PRECONDITION, if the group has members.
            NotFoundError: The stream or partition does not exist, or no `stream` is given and the group
                has no position.
        """
        request = cluster_pb2.ResetGroupRequest(
            group=group, stream=stream, partitions=partitions, dry_run=dry_run
        )
        set_target(request, to)
        response = await self._call("ResetGroup", request, timeout)
        return tuple(
            ResetPosition(each.stream, each.partition, _optional(each, "before"), each.after)
            for each in response.positions
        )

    async def delete_group(self, group: str, *, timeout: float | None = None) -> int:
        """Delete all positions of a group without members. Later members begin at their own `start`.

        Returns:
            The number of deleted positions, which is 0 if the group does not exist.

        Raises:
            RpcError: With FAILED_PRECONDITION, if the group has members or some positions cannot be read.
        """
        response = await self._call("DeleteGroup", cluster_pb2.DeleteGroupRequest(group=group), timeout)
        return int(response.positions)


def group_of(found: Any) -> ConsumerGroup:
    return ConsumerGroup(
        id=found.group,
        coordinator=found.coordinator,
        epoch=found.epoch,
        members=tuple(
            ConsumerMember(member.consumer, {each.stream: tuple(each.partitions) for each in member.streams})
            for member in found.members
        ),
        positions=positions_of(found),
    )


def positions_of(found: Any) -> tuple[ConsumerPosition, ...]:
    return tuple(
        ConsumerPosition(
            each.stream,
            each.partition,
            _optional(each, "position"),
            _optional(each, "end"),
            _optional(each, "lag"),
        )
        for each in found.positions
    )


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
