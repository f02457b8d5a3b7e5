"""Consumer groups for operators: `groups`, `reset_group` and `delete_group` of `client.cluster`.

A group exists while it has members or stored positions. So its lag is known while no consumer runs.

A position is the offset of the last message that a group has handled in a partition. It reads on behind it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from liftbridge.client._cluster.calls import OperatorCalls
from liftbridge.client.values import Timestamp, nanoseconds_of
from liftbridge.proto import cluster_pb2

GROUP_CURSORS = "__group:"
"""The positions of a group are cursors. Their id is this, and the id of the group."""
ResetTarget = Literal["earliest", "latest"] | int | datetime | Timestamp
"""The message that a group reads next: the oldest, the next one that is published, the one with an offset, or
the first that is not older than a time."""


@dataclass(frozen=True, slots=True)
class ConsumerMember:
    """A member of a consumer group."""

    id: str
    streams: Mapping[str, tuple[int, ...]]
    """The streams that it wants to read, each with the partitions that it reads now."""


@dataclass(frozen=True, slots=True)
class ConsumerPosition:
    """How far a group has come in a partition."""

    stream: str
    partition: int
    position: int | None = None
    """Offset of the last handled message. -1: the group begins with the oldest one. None: it has stored no
    position, and its members decide where they begin."""
    end: int | None = None
    """Offset of the last committed message, -1 if there is none. None: the leader did not answer."""
    lag: int | None = None
    """The number of offsets that the group has still to read. None: `position` or `end` is not known."""


@dataclass(frozen=True, slots=True)
class ConsumerGroup:
    """A consumer group with its members and positions."""

    id: str
    coordinator: str = ""
    """Server id; empty without members."""
    epoch: int = 0
    """Changes with every change of the members, their streams or the coordinator. 0 without members."""
    members: tuple[ConsumerMember, ...] = ()
    positions: tuple[ConsumerPosition, ...] = ()
    """Those in partitions that members want to read, or that have a stored position."""

    @property
    def lag(self) -> int:
        """The sum of all that is known."""
        return sum(position.lag or 0 for position in self.positions)


@dataclass(frozen=True, slots=True)
class ConsumerGroups:
    """The answer of `Cluster.groups`."""

    groups: Mapping[str, ConsumerGroup] = field(default_factory=dict)
    """By id. A group that does not exist is missing."""
    incomplete: str = ""
    """Why groups or positions may be missing. Empty if none are."""


@dataclass(frozen=True, slots=True)
class ResetPosition:
    """What a reset changes in a partition. Both positions have the meaning of `ConsumerPosition.position`."""

    stream: str
    partition: int
    before: int | None
    after: int


class GroupCalls(OperatorCalls):
    """The calls of `client.cluster` for consumer groups."""

    async def groups(self, names: Sequence[str] = (), *, timeout: float | None = None) -> ConsumerGroups:
        """Ask for the members, positions and lag of consumer groups.

        Args:
            names: ids of groups, none for all.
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
        """Let a group without members continue at another place.

        Args:
            group: its id.
            to: the message that it reads next.
            stream: name of a stream. If it is empty, all streams in which the group has a position.
            partitions: partitions of `stream`, none for all.
            dry_run: change nothing.

        Returns:
            The old and the new position in each partition.

        Raises:
            RpcError: FAILED_PRECONDITION, the group has members.
            NotFoundError: there is no such stream or partition, or no `stream` is given and the group has no
                position.
        """
        request = cluster_pb2.ResetGroupRequest(
            group=group, stream=stream, partitions=partitions, dry_run=dry_run
        )
        set_target(request, to)
        response = await self._call("ResetGroup", request, timeout)
        return tuple(
            ResetPosition(each.stream, each.partition, _known(each, "before"), each.after)
            for each in response.positions
        )

    async def delete_group(self, group: str, *, timeout: float | None = None) -> int:
        """Delete all positions of a group without members. Later members begin where they ask to.

        Returns:
            The number of deleted positions; 0 if there was no such group.

        Raises:
            RpcError: FAILED_PRECONDITION, the group has members, or some of its positions cannot be read.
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
            each.stream, each.partition, _known(each, "position"), _known(each, "end"), _known(each, "lag")
        )
        for each in found.positions
    )


def _known(message: Any, name: str) -> int | None:
    """A field whose value may be unknown."""
    return getattr(message, name) if message.HasField(name) else None


def set_target(request: Any, to: ResetTarget) -> None:
    """Set the position in a request that moves a group or a queue."""
    if to == "earliest":
        request.earliest = True
    elif to == "latest":
        request.latest = True
    elif isinstance(to, int):
        request.offset = to
    elif isinstance(to, (datetime, Timestamp)):
        request.time = nanoseconds_of(to)
    else:
        raise ValueError(f"{to!r} is no place to continue: use 'earliest', 'latest', an offset or a time")
