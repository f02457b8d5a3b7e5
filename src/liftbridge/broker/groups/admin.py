"""Describes consumer groups for operators, resets or deletes their positions, and skips messages.

The metadata contains only groups that have members. A group without members is known by its stored positions,
which are cursors (`cursors/listing.py`). The end offsets come from the partition leaders.

A reset or deletion is refused while the group has members, because they would overwrite the change with
their own positions. A dry run, and the deletion of the positions in a stream to which no member subscribes,
work at any time.

A skip (`core/metadata/skips.py`) that the group has passed has no effect. The group's next skip removes it.
When a skip returns, no replica delivers the message to the group (`partitions/reading/erasure_guard.py`).

Tests: tests/system/server/test_server_group_admin.py, tests/system/clustering/test_group_admin.py,
tests/virtual/test_virtual_group_operations.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import trio

from liftbridge.broker.cursors.listing import (
    MAX_POSITIONS,
    TOO_MANY_POSITIONS,
    ClusterCursorLister,
    ConsumerGroupPositions,
)
from liftbridge.broker.cursors.store import NO_POSITION, CursorStore
from liftbridge.broker.groups.backlogs import Backlog, BacklogLookup, ReaderPosition
from liftbridge.broker.groups.member_progress import MemberPartition, MemberProgressLookup
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.reading.erasure_guard import ErasureGuard
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.broker.stream_info.offsets import OffsetRange, PartitionOffsetLookup
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.groups import ConsumerGroupRecord, check_ids
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.pausing import chosen_partitions
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import ClearSkipsOperation, SkipMessageOperation
from liftbridge.core.metadata.validation import CURSORS_STREAM, RESERVED_NAMES, shown
from liftbridge.proto import cluster_pb2
from liftbridge.proto.positions_pb2 import MemberProgress
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import BEGUN_CURSORS, FROM_OLDEST, GROUP_CURSORS
from liftbridge.protocol.reasons import Reason
from liftbridge.util.concurrency import visit_all
from liftbridge.util.formatting import counted


class GroupAdmin:
    """The handler of the operators' calls about groups. Any server can serve them."""

    def __init__(
        self,
        controller: MetadataController,
        cursors: CursorStore,
        listing: ClusterCursorLister,
        offsets: PartitionOffsetLookup,
        backlogs: BacklogLookup,
        members: MemberProgressLookup,
        guard: ErasureGuard,
    ) -> None:
        self._controller = controller
        self._state = controller.state
        self._cursors = cursors
        self._listing = listing
        self._offsets = offsets
        self._backlogs = backlogs
        self._members = members
        self._guard = guard

    # -- describing --------------------------------------------------------------------------------------

    async def describe(
        self, request: cluster_pb2.DescribeGroupsRequest
    ) -> cluster_pb2.DescribeGroupsResponse:
        """Return groups with their members, positions and lag. Groups that do not exist are omitted."""
        stored = await self._listing.of_groups(request.groups)
        places = await self._rows_of(request.groups, stored)
        response = cluster_pb2.DescribeGroupsResponse(incomplete="; ".join(dict.fromkeys(stored.problems)))
        held: dict[MemberPartition, MemberProgress] = {}

        async def find_held() -> None:
            held.update(await self._members.held_in_groups(places.keys() & self._state.groups.keys()))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(find_held)
            bounds = await self._offsets.bounds(
                {stream for group_places in places.values() for stream, _ in group_places}
            )
        # If a group has no stored position in a stream, its lag is unknown, because the start position is
        # chosen by the clients.
        begun = {(name, stream) for name, (stream, _) in stored.commit_ns}
        readers = (
            reader_position(where, position, name)
            for name, positions in places.items()
            for where, position in positions.items()
            if (name, where[0]) in begun
        )
        backlogs = await self._backlogs.after(readers, bounds)
        async for name in in_slices(places):
            entry = response.groups.add(group=name)
            if (group := self._state.groups.get(name)) is not None:
                describe_members(entry, group)
            owners = owners_of(group) if held else {}
            async for where in in_slices(sorted(places[name])):
                reader = reader_position(where, places[name][where], name)
                described = describe_position(reader, bounds.get(where), backlogs.get(reader))
                described.commit_time = stored.commit_ns.get((name, where), 0)
                skipped = self._state.skipped_offsets(name, *where)
                described.skipped.extend(offset for offset in skipped if offset > reader.offset)
                if where in owners and (batch := held.get(MemberPartition(name, owners[where], where))):
                    described.held.CopyFrom(_held_batch(batch, bounds.get(where)))
                entry.positions.append(described)
        response.time = time.time_ns()
        return response

    async def _rows_of(
        self, names: Sequence[str], stored: ConsumerGroupPositions
    ) -> dict[str, dict[StreamPartition, int | None]]:
        """Return each group's position, or None, in all partitions of its streams.

        One stored position can stand for many partitions, so the limit of the listing applies here again.
        """
        known = {*self._state.groups, *stored.by_group}
        rows: dict[str, dict[StreamPartition, int | None]] = {}
        count = 0
        async for name in in_slices(filter(known.__contains__, dict.fromkeys(names or sorted(known)))):
            if count >= MAX_POSITIONS:
                stored.problems.append(TOO_MANY_POSITIONS)
                continue  # Trio warns of an asynchronous generator that is not exhausted
            group = self._state.groups.get(name)
            rows[name] = dict.fromkeys(() if group is None else self._subscribed_partitions(group))
            rows[name].update(with_unread(self._state, stored.by_group.get(name, {})))
            count += len(rows[name])
        return rows

    async def streams_of(self, name: str) -> list[str]:
        """Return the streams that a group reads or has positions in. Raises MetadataError."""
        check_ids(groupId=name)
        await self._controller.refresh()
        positions = await self._positions(name) if CURSORS_STREAM in self._state.streams else {}
        group = self._state.groups.get(name)
        subscribed = () if group is None else self._subscribed_partitions(group)
        return sorted({stream for stream, _ in (*positions, *subscribed)})

    def _subscribed_partitions(self, group: ConsumerGroupRecord) -> Iterable[StreamPartition]:
        """Yield all partitions of the streams that the members of a group subscribe to."""
        for name in {name for member in group.members.values() for name in member.share}:
            stream = self._state.streams.get(name)
            for partition in () if stream is None else stream.partitions:
                yield name, partition.id

    # -- skipping ----------------------------------------------------------------------------------------

    async def skip(self, request: cluster_pb2.SkipMessageRequest) -> cluster_pb2.SkipMessageResponse:
        """Omit a message from the subscriptions of a group. Raises MetadataError."""
        name = request.group
        check_ids(groupId=name)
        if request.offset < 0:
            raise invalid(f"the offset {request.offset} is negative")
        await self._controller.refresh()
        positions = await self._positions(name)
        group = self._state.groups.get(name)
        partitions = {*positions, *(() if group is None else self._subscribed_partitions(group))}
        if not any(request.stream in ("", stream) for stream, _ in partitions):
            what = f"stream {shown(request.stream)}" if request.stream else "any stream"
            text = f"group {shown(name)} does not read {what}; see `liftbridge group list`"
            raise MetadataError(Reason.NOT_FOUND, text)
        stream = self._stream(request.stream or _only_stream(name, partitions))
        (number,) = chosen_partitions(stream, [request.partition])
        where = stream.name, number
        bounds = await self._offsets.bounds_of([where])
        _check_skippable(
            reader_position(where, positions.get(where), name), request.offset, bounds.get(where)
        )
        await _clear_skips(
            self._controller, name, lambda at, offset: offset <= positions.get(at, NO_POSITION)
        )
        epoch = stream.partitions[number].leader_epoch
        changed = await self._controller.propose(
            SkipMessageOperation(stream.name, stream.stream_id, name, number, request.offset, epoch)
        )
        assert isinstance(changed, StreamRecord), changed
        warnings = await self._guard.wait_hidden(changed, [number])
        return cluster_pb2.SkipMessageResponse(
            stream=stream.name,
            partition=number,
            offset=request.offset,
            consumer=owners_of(group).get(where),
            warnings=warnings,
        )

    # -- resetting ---------------------------------------------------------------------------------------

    async def reset(self, request: cluster_pb2.ResetGroupRequest) -> cluster_pb2.ResetGroupResponse:
        """Store new positions for a group without members. Raises MetadataError and RpcFailedError."""
        check_ids(groupId=request.group)
        offsets = _listed_offsets(request)
        await self._controller.refresh()
        if not request.dry_run:
            self._check_inactive(request.group)
        before = await self._positions(request.group)
        places = self._existing(offsets) if offsets else self._selected_partitions(request, before)
        bounds = await self._offsets.bounds_of(places)

        async def new_position(where: StreamPartition) -> int:
            offset = offsets.get(where)
            if where not in bounds and not (request.earliest or offset == 0):
                stream, partition = where
                raise MetadataError(
                    Reason.FAILED_PRECONDITION,
                    f"the offsets of partition {partition} of stream {shown(stream)} are not known, so "
                    "nothing was changed; see `liftbridge stream info`",
                )
            # The partition's offsets can be unknown here only in a reset to the oldest message. The empty
            # default range then yields -1, which is stored as FROM_OLDEST.
            known = bounds.get(where, OffsetRange(0, 0))
            if offset is None:
                offset = await self._target(request, where, known)
            return max(known.first, min(offset, known.next)) - 1

        response = cluster_pb2.ResetGroupResponse()
        for where, after in zip(places, await visit_all(new_position, places), strict=True):
            entry = response.positions.add(stream=where[0], partition=where[1], after=after)
            if where in before:
                entry.before = max(before[where], -1)
        if not request.dry_run:
            positions = {
                (position.stream, position.partition): position.after if position.after >= 0 else FROM_OLDEST
                for position in response.positions
            }
            await _clear_skips(self._controller, request.group, lambda where, _: where in positions)
            await self._replace_positions(request.group, positions)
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
        count = await self._delete_in(group, lambda _: True)
        self._check_inactive(group, "they joined while its positions were deleted")
        return count

    async def delete_stream(self, group: str, stream: str) -> int:
        """Delete a group's positions in a stream that no member reads. Otherwise like `delete`."""
        check_ids(groupId=group)
        if not stream:
            raise invalid("name the stream whose positions are to be deleted")
        await self._controller.refresh()
        self._check_unsubscribed(group, stream)
        count = await self._delete_in(group, lambda where: where[0] == stream)
        self._check_unsubscribed(group, stream, "; it joined while the positions were deleted")
        return count

    async def _delete_in(self, group: str, is_chosen: Callable[[StreamPartition], bool]) -> int:
        """Delete a group's state in some partitions, refresh the metadata, and count the positions."""
        stored = await self._stored(group) if CURSORS_STREAM in self._state.streams else {}
        positions = dict.fromkeys(filter(is_chosen, stored), NO_POSITION)
        await _clear_skips(self._controller, group, lambda where, _: is_chosen(where))
        await self._replace_positions(group, positions)
        # With the cursors of `starts.py`, a later start would continue this one.
        begun, _ = await self._listing.of_cursor(BEGUN_CURSORS + group)
        await self._cursors.put_all(
            BEGUN_CURSORS + group, dict.fromkeys(filter(is_chosen, begun), NO_POSITION)
        )
        await self._controller.refresh()
        return len(positions)

    async def _replace_positions(self, group: str, positions: Mapping[StreamPartition, int]) -> None:
        await self._cursors.put_all(GROUP_CURSORS + group, positions)
        await self._backlogs.forget_losses(group, positions)

    def _check_unsubscribed(self, name: str, stream: str, also: str = "") -> None:
        group = self._state.groups.get(name)
        for member in () if group is None else group.members.values():
            if stream in member.share:
                raise MetadataError(
                    Reason.FAILED_PRECONDITION,
                    f"member {shown(member.consumer_id)} of group {shown(name)} subscribes to stream "
                    f"{shown(stream)}{also}. Stop the members that read this stream, or wait until they "
                    "expire (groups.consumer.timeout)",
                )

    def _check_inactive(self, name: str, also: str = "") -> None:
        """Raise FAILED_PRECONDITION if a group has members. `also` is appended to the error message."""
        group = self._state.groups.get(name)
        if group is None:
            return
        members = ", ".join(map(shown, list(group.members)[:5]))
        text = (
            f"group {shown(name)} is active, with {counted(len(group.members), 'member')}: {members}. "
            "Stop them first, or wait until they expire (groups.consumer.timeout)"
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
        if not request.stream and not before:
            raise MetadataError(
                Reason.NOT_FOUND,
                f"group {shown(request.group)} has no positions; name a stream to set positions in",
            )
        if not request.stream and not request.partitions:
            return sorted(with_unread(self._state, before))
        stream = self._stream(request.stream or _only_stream(request.group, before))
        return [(stream.name, partition) for partition in chosen_partitions(stream, request.partitions)]

    def _existing(self, places: Iterable[StreamPartition]) -> list[StreamPartition]:
        """Return the partitions in order. Raises MetadataError if one does not exist."""
        ordered = sorted(places)
        for name, number in ordered:
            chosen_partitions(self._stream(name), [number])
        return ordered

    def _stream(self, name: str) -> StreamRecord:
        if name in RESERVED_NAMES:
            raise invalid(f"the internal stream {name!r} belongs to the servers; groups do not read it")
        return self._state.stream(name)

    async def _target(
        self, request: cluster_pb2.ResetGroupRequest, where: StreamPartition, bounds: OffsetRange
    ) -> int:
        """Return the offset of the message that the group reads next, which may be out of bounds."""
        kind = request.WhichOneof("to")
        if kind == "earliest":
            return bounds.first
        if kind == "latest":
            return bounds.next
        return request.offset if kind == "offset" else await self._offsets.find_time(where, request.time)


def _held_batch(batch: MemberProgress, bounds: OffsetRange | None) -> cluster_pb2.HeldBatch:
    """Describe a member's batch. Its call reports 0 as the first offset if the group has no position yet."""
    first = batch.first or min(0 if bounds is None else bounds.first, batch.last)
    return cluster_pb2.HeldBatch(first=first, last=batch.last, seconds=batch.seconds)


def _listed_offsets(request: cluster_pb2.ResetGroupRequest) -> dict[StreamPartition, int]:
    """Return the offsets that a reset lists, if any. Raises INVALID_ARGUMENT unless its target is clear."""
    offsets = {(each.stream, each.partition): each.offset for each in request.offsets}
    has_target = request.WhichOneof("to") is not None
    if not offsets and not has_target:
        raise invalid("specify where the group continues: earliest, latest, an offset or a time")
    if offsets and (has_target or request.stream or request.partitions):
        raise invalid("a request with `offsets` must not have a stream, partitions or another target")
    if len(offsets) != len(request.offsets):
        raise invalid("a partition is named twice")
    return offsets


def _check_skippable(reader: ReaderPosition, offset: int, bounds: OffsetRange | None) -> None:
    """Raise FAILED_PRECONDITION unless `offset` is among those that a group has yet to handle."""
    place = f"partition {reader.where[1]} of stream {shown(reader.where[0])}"
    if bounds is None:
        text = f"the offsets of {place} are not known; see `liftbridge stream info`"
    elif offset >= bounds.next:
        text = f"{place} has no offset {offset} yet; `liftbridge group describe` shows where it ends"
    elif offset <= reader.offset:
        text = (
            f"group {shown(reader.group)} has already passed offset {offset} of {place}, and continues at "
            f"offset {reader.offset + 1}"
        )
    elif offset < bounds.first:
        text = f"offset {offset} needs no skip, because {place} begins at offset {bounds.first}"
    else:
        return
    raise MetadataError(Reason.FAILED_PRECONDITION, text)


async def _clear_skips(
    controller: MetadataController, group: str, is_obsolete: Callable[[StreamPartition, int], bool]
) -> None:
    """Remove a group's skips from each partition in which `is_obsolete` holds for all their offsets."""

    def decide(name: str, state: ClusterState) -> ClearSkipsOperation | None:
        if (stream := state.streams.get(name)) is None:
            return None
        skips = [skip for skip in stream.skips if skip.group_id == group]
        kept = {skip.partition for skip in skips if not is_obsolete((name, skip.partition), skip.offset)}
        cleared = tuple(sorted({skip.partition for skip in skips} - kept))
        return ClearSkipsOperation(name, stream.stream_id, group, cleared) if cleared else None

    for name in [name for name, stream in controller.state.streams.items() if stream.skips]:
        if decide(name, controller.state) is not None:
            await controller.change(partial(decide, name))


def _only_stream(group: str, partitions: Iterable[StreamPartition]) -> str:
    """Return the stream of a group's partitions. Raises INVALID_ARGUMENT if there are several."""
    names = sorted({stream for stream, _ in partitions})
    if len(names) > 1:
        raise invalid(
            f"group {shown(group)} has {len(names)} streams, such as {shown(names[0])} and "
            f"{shown(names[1])}; name the stream of the partition (--stream)"
        )
    return names[0]


def owners_of(group: ConsumerGroupRecord | None) -> dict[StreamPartition, str]:
    """Return the consumer id of the member that owns each partition."""
    if group is None:
        return {}
    granted = {where: name for name, member in group.members.items() for where in group.granted(member)}
    return {**granted, **group.unreleased}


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
    reader: ReaderPosition, bounds: OffsetRange | None, backlog: Backlog | None
) -> cluster_pb2.GroupPosition:
    """Describe the position of a reader in one partition. Fields whose value is None are left unset."""
    return cluster_pb2.GroupPosition(
        stream=reader.where[0],
        partition=reader.where[1],
        position=None if reader.offset == NO_POSITION else max(reader.offset, -1),
        end=None if bounds is None else bounds.next - 1,
        lag=None if backlog is None else backlog.messages,
        oldest_time=0 if backlog is None else backlog.oldest_ns,
        lost=0 if backlog is None else backlog.lost,
    )


def with_unread(
    state: ClusterState, positions: Mapping[StreamPartition, int]
) -> dict[StreamPartition, int | None]:
    """Return a group's positions, plus None for each partition of the same streams that it has not read."""
    all_positions: dict[StreamPartition, int | None] = {}
    for name in {stream for stream, _ in positions}:
        stream = state.streams.get(name)
        all_positions.update(
            ((name, partition.id), None) for partition in (() if stream is None else stream.partitions)
        )
    all_positions.update(positions)
    return all_positions


def reader_position(where: StreamPartition, position: int | None, group: str) -> ReaderPosition:
    return ReaderPosition(where, NO_POSITION if position is None else position, group)
