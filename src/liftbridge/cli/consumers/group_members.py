"""Finds consumer groups where `client.cluster.groups` cannot be used: on older servers, and for clients
without
the right to `DescribeGroups`.

The published API returns a group only by its id, and its assignments only to members. A request for them
counts as a sign of life, so a request in the name of a member would keep a dead one in the group. So groups
and members are found in the joins and leaves of the activity stream, and positions by asking for the cursor
`__group:<id>` of each partition. Groups without members are not found this way.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from liftbridge.cli.common.deferred import anyio, lc
from liftbridge.cli.common.exits import CommandError
from liftbridge.cli.common.output import note
from liftbridge.cli.reading.events import events
from liftbridge.cli.streams.info import AT_A_TIME
from liftbridge.util.words import ACTIVITY_STREAM, RESERVED_NAMES

if TYPE_CHECKING:
    from liftbridge.client import ConsumerGroup, ConsumerPosition, GroupInfo, StreamInfo

_ASKED = 1000  # groups in a call; their ids must fit into a request
_PREFIX = "__group:"

Members = Mapping[str, Sequence[str]]
"""Streams by consumer id."""


@dataclass(frozen=True)
class FoundGroups:
    """Groups by id, and whether all of their members are known."""

    groups: Mapping[str, ConsumerGroup]
    members_known: bool = True


async def list_groups(client: lc.Client) -> FoundGroups:
    """All groups with members, without positions. Raises CommandError if there is no activity stream."""
    try:
        members = await _members_of_groups(client)
    except CommandError as error:
        text = f"groups cannot be listed: {error}. With its id, `liftbridge group describe ID` shows a group"
        raise CommandError(text, error.status) from error
    groups = await _existing(client, sorted(members))
    return FoundGroups({name: _group(info, members[name], ()) for name, info in sorted(groups.items())})


async def describe_groups(client: lc.Client, ids: Sequence[str]) -> FoundGroups:
    """Some groups. Those without members are missing."""
    groups = await _existing(client, ids)
    members: dict[str, dict[str, list[str]]] | None = None
    try:
        members = await _members_of_groups(client)
    except (CommandError, lc.PermissionDeniedError) as error:
        note(f"members are not known: {error}")
    streams = (await client.metadata()).streams
    found = {}
    for name, info in groups.items():
        of_group = None if members is None else members.get(name, {})
        found[name] = _group(info, of_group or {}, await _positions(client, name, of_group, streams))
    return FoundGroups(found, members_known=members is not None)


def _group(info: GroupInfo, members: Members, positions: Sequence[ConsumerPosition]) -> ConsumerGroup:
    listed = [
        lc.ConsumerMember(name, dict.fromkeys(streams, ())) for name, streams in sorted(members.items())
    ]
    return lc.ConsumerGroup(info.id, info.coordinator, info.epoch, tuple(listed), tuple(positions))


async def _members_of_groups(client: lc.Client) -> dict[str, dict[str, list[str]]]:
    """The members of all groups, with the streams they asked for."""
    groups: dict[str, dict[str, list[str]]] = {}
    async for found in events(client, "earliest", "latest"):
        for event in found:
            group, consumer = str(event.detail.get("group_id")), str(event.detail.get("consumer_id"))
            if event.op == "join-consumer-group":
                streams = event.detail["streams"]
                assert isinstance(streams, list)
                groups.setdefault(group, {})[consumer] = streams
            elif event.op == "leave-consumer-group":
                groups.get(group, {}).pop(consumer, None)
    return groups


async def _existing(client: lc.Client, ids: Sequence[str]) -> dict[str, GroupInfo]:
    found: dict[str, GroupInfo] = {}
    for first in range(0, len(ids), _ASKED):
        # One stream is asked for, as none would mean all of them.
        asked = await client.metadata(streams=[ACTIVITY_STREAM], groups=ids[first : first + _ASKED])
        found |= asked.groups
    return found


async def _positions(
    client: lc.Client, group: str, members: Members | None, streams: Mapping[str, StreamInfo]
) -> list[ConsumerPosition]:
    """The partitions that members want, and those that the group has a cursor for."""
    wanted = {stream for each in (members or {}).values() for stream in each}
    found: list[ConsumerPosition] = []
    limit = anyio.CapacityLimiter(AT_A_TIME)

    async def ask(stream: str, number: int, end: int) -> None:
        async with limit:
            handled = await client.fetch_cursor(_PREFIX + group, stream, number)
        if handled >= 0:
            found.append(lc.ConsumerPosition(stream, number, handled, end, max(0, end - handled)))
        elif stream in wanted:
            found.append(lc.ConsumerPosition(stream, number, end=end))

    try:
        async with anyio.create_task_group() as tasks:
            for info in _looked_at(streams, wanted, known=members is not None):
                for number, partition in info.partitions.items():
                    tasks.start_soon(ask, info.name, number, partition.high_watermark)
    except BaseException as error:
        reason = _no_cursors(error)
        if reason is None:
            raise
        note(f"positions are not known: {reason}")
        return []
    return sorted(found, key=lambda position: (position.stream, position.partition))


def _looked_at(streams: Mapping[str, StreamInfo], wanted: set[str], *, known: bool) -> Iterable[StreamInfo]:
    return (
        info for name, info in streams.items() if name not in RESERVED_NAMES and (name in wanted or not known)
    )


def _no_cursors(error: BaseException) -> str | None:
    """Why there are no positions, if that is what an exception says."""
    inner: Sequence[BaseException] = getattr(error, "exceptions", (error,))
    first = inner[0]
    return str(first) if isinstance(first, (lc.NotFoundError, lc.PermissionDeniedError)) else None


async def delete_group(client: lc.Client, name: str) -> int:
    """Delete the positions of a group without members, and return their number.

    A server of an earlier version has no call for that, and a policy from that time does not allow it. Then
    the positions are deleted one by one, with the rights `DescribeGroups` and `SetCursor`.
    """
    try:
        return await client.cluster.delete_group(name)
    except (lc.UnsupportedError, lc.PermissionDeniedError) as refusal:
        try:
            found = await client.cluster.groups([name])
        except lc.PermissionDeniedError:
            raise refusal from None
    group = found.groups.get(name, lc.ConsumerGroup(name))
    if group.members:
        names = ", ".join(repr(member.id) for member in group.members[:3])
        text = f"group {name!r} has members, such as {names}: stop them first"
        raise lc.RpcError(lc.StatusCode.FAILED_PRECONDITION, text)
    if found.incomplete:
        text = f"the positions of group {name!r} are not known: {found.incomplete}"
        raise lc.RpcError(lc.StatusCode.FAILED_PRECONDITION, text)
    stored = [each for each in group.positions if each.position is not None]
    for each in stored:
        await client.set_cursor(_PREFIX + name, each.stream, each.partition, -1)  # -1 stands for none
    return len(stored)
