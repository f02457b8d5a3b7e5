"""Describes consumer groups for operators, and resets or deletes their positions.

The metadata contains only groups that have members. A group without members is known by its stored positions,
which are cursors (`internal_streams/cursor_listing.py`). The end offsets come from the partition leaders.

A reset or deletion is refused while the group has members, because they would overwrite the change with
their own positions.

Tests: tests/system/server/test_server_group_admin.py, tests/system/clustering/test_group_admin.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from liftbridge.broker.api.partition_offsets import OffsetRange, PartitionOffsetLookup
from liftbridge.broker.internal_streams.cursor_listing import ClusterCursorLister, StreamPartition
from liftbridge.broker.internal_streams.cursors import NO_POSITION, CursorStore
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.groups import ConsumerGroupRecord, check_ids
from liftbridge.core.metadata.pausing import chosen_partitions
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import CURSORS_STREAM, RESERVED_NAMES, shown
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import FROM_OLDEST, GROUP_CURSORS
from liftbridge.protocol.reasons import Reason


class GroupAdmin:
    """The handler of `DescribeGroups`, `ResetGroup` and `DeleteGroup`. Any server can serve these calls."""

    def __init__(
        self,
        controller: MetadataController,
        cursors: CursorStore,
        listing: ClusterCursorLister,
        offsets: PartitionOffsetLookup,
    ) -> None:
        self._controller = controller
        self._state = controller.state
        self._cursors = cursors
        self._listing = listing
        self._offsets = offsets

    # -- describing --------------------------------------------------------------------------------------

    async def describe(
        self, request: cluster_pb2.DescribeGroupsRequest
    ) -> cluster_pb2.DescribeGroupsResponse:
        """Return groups with their members, positions and lag. Groups that do not exist are omitted."""
        stored = await self._listing.of_groups(request.groups)
        response = cluster_pb2.DescribeGroupsResponse(incomplete="; ".join(dict.fromkeys(stored.problems)))
        names = dict.fromkeys(request.groups or sorted({*self._state.groups, *stored.by_group}))
        places: dict[str, dict[StreamPartition, int | None]] = {}
        async for name in in_slices(names):
            group = self._state.groups.get(name)
            if group is not None or name in stored.by_group:
                places[name] = dict.fromkeys(() if group is None else self._subscribed_partitions(group))
                places[name].update(with_unread(self._state, stored.by_group.get(name, {})))
        bounds = await self._offsets.bounds({stream for each in places.values() for stream, _ in each})
        lags = await self._offsets.lags(
            {(where, resume_after(position)) for each in places.values() for where, position in each.items()},
            bounds,
        )
        async for name in in_slices(places):
            entry = response.groups.add(group=name)
            if (group := self._state.groups.get(name)) is not None:
                describe_members(entry, group)
            begun = {stream for stream, _ in stored.by_group.get(name, {})}
            for where, position in sorted(places[name].items(), key=lambda place: place[0]):
                # If the group has no stored position in a stream, its lag is unknown, because the start
                # position is chosen by the clients.
                lag = lags.get((where, resume_after(position))) if where[0] in begun else None
                entry.positions.append(describe_position(where, position, bounds.get(where), lag))
        return response

    def _subscribed_partitions(self, group: ConsumerGroupRecord) -> Iterable[StreamPartition]:
        """Yield all partitions of the streams that the members of a group subscribe to."""
        for name in {name for member in group.members.values() for name in member.share}:
            stream = self._state.streams.get(name)
            for partition in () if stream is None else stream.partitions:
                yield name, partition.id

    # -- resetting ---------------------------------------------------------------------------------------

    async def reset(self, request: cluster_pb2.ResetGroupRequest) -> cluster_pb2.ResetGroupResponse:
        """Store new positions for a group without members. Raises MetadataError and RpcFailedError."""
        check_ids(groupId=request.group)
        if request.WhichOneof("to") is None:
            raise invalid("specify where the group continues: earliest, latest, an offset or a time")
        await self._controller.refresh()
        self._check_inactive(request.group)
        before = await self._positions(request.group)
        places = self._selected_partitions(request, before)
        bounds = await self._offsets.bounds_of(places)
        response = cluster_pb2.ResetGroupResponse()
        for where in places:
            if where not in bounds and not request.earliest:
                stream, partition = where
                raise MetadataError(
                    Reason.FAILED_PRECONDITION,
                    f"the offsets of partition {partition} of stream {shown(stream)} are not known, so "
                    "nothing was changed; see `liftbridge stream info`",
                )
            entry = response.positions.add(stream=where[0], partition=where[1])
            if where in before:
                entry.before = max(before[where], -1)
            # The partition's offsets can be unknown here only in a reset to `earliest`. The empty default
            # range then yields -1, which is stored as FROM_OLDEST.
            entry.after = await self._target(request, where, bounds.get(where, OffsetRange(0, 0))) - 1
        if not request.dry_run:
            positions = {
                (each.stream, each.partition): each.after if each.after >= 0 else FROM_OLDEST
                for each in response.positions
            }
            await self._cursors.put_all(GROUP_CURSORS + request.group, positions)
            await self._controller.refresh()
            self._check_inactive(request.group, "its members may have replaced the new positions; try again")
        return response

    async def delete(self, group: str) -> int:
        """Delete the positions of a group without members, and return their number.

        Raises MetadataError and RpcFailedError. A deletion that fails halfway can be repeated.
        """
        check_ids(groupId=group)
        await self._controller.refresh()
        self._check_inactive(group)
        positions = await self._stored(group) if CURSORS_STREAM in self._state.streams else {}
        await self._cursors.put_all(GROUP_CURSORS + group, dict.fromkeys(positions, NO_POSITION))
        await self._controller.refresh()
        self._check_inactive(group, "they joined while its positions were deleted")
        return len(positions)

    def _check_inactive(self, name: str, also: str = "") -> None:
        """Raise FAILED_PRECONDITION if a group has members. `also` is appended to the error message."""
        group = self._state.groups.get(name)
        if group is None:
            return
        members = ", ".join(map(shown, list(group.members)[:5]))
        text = (
            f"group {shown(name)} is active, with {len(group.members)} members: {members}. Stop them first, "
            "or wait until they expire (groups.consumer.timeout)"
        )
        raise MetadataError(Reason.FAILED_PRECONDITION, f"{text}; {also}" if also else text)

    async def _stored(self, group: str) -> dict[StreamPartition, int]:
        """Return all positions of a group. Raises FAILED_PRECONDITION if some may be missing."""
        stored = await self._listing.of_groups([group])
        if stored.problems:
            text = f"the positions of group {shown(group)} are not known: {stored.problems[0]}"
            raise MetadataError(Reason.FAILED_PRECONDITION, text)
        return stored.by_group.get(group, {})

    async def _positions(self, group: str) -> dict[StreamPartition, int]:
        """Return the positions of a group in partitions that exist."""
        return {
            (name, number): offset
            for (name, number), offset in (await self._stored(group)).items()
            if (stream := self._state.streams.get(name)) is not None and 0 <= number < len(stream.partitions)
        }

    def _selected_partitions(
        self, request: cluster_pb2.ResetGroupRequest, before: dict[StreamPartition, int]
    ) -> list[StreamPartition]:
        if not request.stream:
            if request.partitions:
                raise invalid(
                    "the request lists partitions but no stream; name the stream of these partitions"
                )
            if not before:
                raise MetadataError(
                    Reason.NOT_FOUND,
                    f"group {shown(request.group)} has no positions; name a stream to set positions in",
                )
            return sorted(with_unread(self._state, before))
        if request.stream in RESERVED_NAMES:
            raise invalid(
                f"the internal stream {request.stream!r} belongs to the servers; groups do not read it"
            )
        stream = self._state.stream(request.stream)
        return [(stream.name, partition) for partition in chosen_partitions(stream, request.partitions)]

    async def _target(
        self, request: cluster_pb2.ResetGroupRequest, where: StreamPartition, bounds: OffsetRange
    ) -> int:
        """Return the offset of the message that the group reads next."""
        kind = request.WhichOneof("to")
        if kind == "earliest":
            return bounds.first
        if kind == "latest":
            return bounds.next
        requested_offset = (
            request.offset if kind == "offset" else await self._offsets.find_time(where, request.time)
        )
        return max(bounds.first, min(requested_offset, bounds.next))


def describe_members(entry: cluster_pb2.GroupDescription, group: ConsumerGroupRecord, only: str = "") -> None:
    """Add a group's members to its description. `only` restricts members and assignments to one stream."""
    entry.coordinator = group.coordinator
    entry.epoch = group.epoch
    for member in group.members.values():
        if not only or only in member.share:
            described = entry.members.add(consumer=member.consumer_id)
            for stream in [only] if only else sorted(member.share):
                described.streams.add(stream=stream, partitions=member.share[stream])


def describe_position(
    where: StreamPartition, position: int | None, bounds: OffsetRange | None, lag: int | None
) -> cluster_pb2.GroupPosition:
    """Describe the position of a reader in one partition. Fields whose value is None are left unset."""
    return cluster_pb2.GroupPosition(
        stream=where[0],
        partition=where[1],
        position=None if position is None else max(position, -1),
        end=None if bounds is None else bounds.next - 1,
        lag=lag,
    )


def with_unread(
    state: ClusterState, positions: Mapping[StreamPartition, int]
) -> dict[StreamPartition, int | None]:
    """Return a group's positions, plus None for each partition of the same streams that it has not read."""
    found: dict[StreamPartition, int | None] = {}
    for name in {stream for stream, _ in positions}:
        stream = state.streams.get(name)
        found.update(((name, each.id), None) for each in (() if stream is None else stream.partitions))
    found.update(positions)
    return found


def resume_after(position: int | None) -> int:
    """Return the offset after which a group continues: its position, or FROM_OLDEST if it has none."""
    return FROM_OLDEST if position is None else position
