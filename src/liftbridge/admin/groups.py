"""Finds consumer groups, also for a client whose policy file lacks the action `DescribeGroups`.

Without that call, the API cannot list groups, and it returns a group's partition assignments
only to the group's members. Requesting assignments counts as a heartbeat, so doing it on behalf of a member
would keep a dead member in the group. The fallback therefore reconstructs groups and members from the join
and leave events in the activity stream, and reads positions from the cursor `__group:<id>` of each partition.
It cannot find groups without members.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError
from liftbridge.admin.reading.activity import events
from liftbridge.protocol.names import ACTIVITY_STREAM, GROUP_CURSORS, RESERVED_NAMES
from liftbridge.util.concurrency import visit_all

if TYPE_CHECKING:
    from liftbridge.client import ConsumerGroup, ConsumerPosition, GroupInfo, PartitionInfo, StreamInfo

_MAX_GROUPS_PER_REQUEST = 1000  # so that the ids fit into one request

Members = Mapping[str, Sequence[str]]
"""The subscribed streams of each group member, keyed by consumer id."""


@dataclass(frozen=True)
class ConsumerGroupListing:
    """Consumer groups keyed by id, with warnings about information that could not be retrieved."""

    groups: Mapping[str, ConsumerGroup]
    members_known: bool = True
    warnings: Sequence[str] = ()
    is_restricted: bool = False  # the client may not call `DescribeGroups`


async def find_groups(client: lc.Client, ids: Sequence[str]) -> ConsumerGroupListing:
    """Return the given groups, or all groups if `ids` is empty. Raises PermissionDeniedError."""
    try:
        found = await client.cluster.groups(ids)
    except lc.PermissionDeniedError as denial:
        # The denial names the missing grant, so it is the best answer unless the fallback finds something.
        with suppress(CommandError, lc.PermissionDeniedError):
            listing = await (describe_groups(client, ids) if ids else list_groups(client))
            if listing.members_known or any(group.positions for group in listing.groups.values()):
                return replace(listing, is_restricted=True)
        raise denial from None
    warnings = [f"groups or positions may be missing: {found.incomplete}"] if found.incomplete else []
    return ConsumerGroupListing(found.groups, warnings=warnings)


async def list_groups(client: lc.Client) -> ConsumerGroupListing:
    """Replay the activity stream to find the groups that have members.

    Raises CommandError if the activity stream is disabled.
    """
    members = await _members_of_groups(client)
    groups = await _existing_groups(client, sorted(members))
    return ConsumerGroupListing(
        {name: _group(info, members[name], ()) for name, info in sorted(groups.items())}
    )


async def describe_groups(client: lc.Client, ids: Sequence[str]) -> ConsumerGroupListing:
    """Describe the given groups without the `DescribeGroups` call. Groups without members are omitted."""
    groups = await _existing_groups(client, ids)
    warnings: list[str] = []
    members: dict[str, dict[str, list[str]]] | None = None
    try:
        members = await _members_of_groups(client)
    except (CommandError, lc.PermissionDeniedError):
        warnings.append("members are not known without the role consume or observe on the group")
    streams = (await client.metadata()).streams
    found = {}
    for name, info in groups.items():
        of_group = None if members is None else members.get(name, {})
        positions = await _positions(client, name, of_group, streams, warnings)
        found[name] = _group(info, of_group or {}, positions)
    return ConsumerGroupListing(found, members is not None, warnings)


def _group(info: GroupInfo, members: Members, positions: Sequence[ConsumerPosition]) -> ConsumerGroup:
    listed = [
        lc.ConsumerMember(name, dict.fromkeys(streams, ())) for name, streams in sorted(members.items())
    ]
    return lc.ConsumerGroup(info.id, info.coordinator, info.epoch, tuple(listed), tuple(positions))


async def _members_of_groups(client: lc.Client) -> dict[str, dict[str, list[str]]]:
    """Replay the activity stream, and return each group's members with their subscribed streams."""
    groups: dict[str, dict[str, list[str]]] = {}
    async for found in events(client, "earliest", "latest"):
        for event in found:
            group = str(event.detail.get("group_id"))
            consumer = str(event.detail.get("consumer_id"))
            if event.op == "join-consumer-group":
                streams = event.detail["streams"]
                assert isinstance(streams, list)
                groups.setdefault(group, {})[consumer] = streams
            elif event.op == "leave-consumer-group":
                groups.get(group, {}).pop(consumer, None)
    return groups


async def _existing_groups(client: lc.Client, ids: Sequence[str]) -> dict[str, GroupInfo]:
    found: dict[str, GroupInfo] = {}
    for first in range(0, len(ids), _MAX_GROUPS_PER_REQUEST):
        # Name one stream, because an empty list would return the metadata of all streams.
        asked = await client.metadata(
            streams=[ACTIVITY_STREAM], groups=ids[first : first + _MAX_GROUPS_PER_REQUEST]
        )
        found |= asked.groups
    return found


async def _positions(
    client: lc.Client,
    group: str,
    members: Members | None,
    streams: Mapping[str, StreamInfo],
    warnings: list[str],
) -> list[ConsumerPosition]:
    """Return a group's position in each partition that it subscribes to or has a cursor for."""
    subscribed = {stream for each in (members or {}).values() for stream in each}
    found: list[ConsumerPosition] = []

    async def ask(where: tuple[str, PartitionInfo]) -> None:
        stream, partition = where
        number, end = partition.id, partition.high_watermark
        handled = await client.fetch_cursor(GROUP_CURSORS + group, stream, number)
        if handled >= 0:
            found.append(lc.ConsumerPosition(stream, number, handled, end, max(0, end - handled)))
        elif stream in subscribed:
            found.append(lc.ConsumerPosition(stream, number, end=end))

    names = [
        name for name in streams if name not in RESERVED_NAMES and (name in subscribed or members is None)
    ]
    try:
        await visit_all(ask, [(name, each) for name in names for each in streams[name].partitions.values()])
    except (lc.NotFoundError, lc.PermissionDeniedError) as error:
        warnings.append(f"positions are not known: {error}")
        return []
    return sorted(found, key=lambda position: (position.stream, position.partition))
