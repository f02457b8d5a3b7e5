"""Consumer groups: their members, and the partitions assigned to each member.

Each member subscribes to some streams, whose partitions are distributed among the members (`assignment.py`).
Every change of the assignment gives the group a new epoch, the index of the operation that caused it. A
member includes the epoch in its requests. If that epoch is outdated, the request is rejected and the member
fetches its assignment again.

A partition that leaves the share of a cooperative member is revoked. That member remains its owner until it
releases the partition or leaves, and only then is the partition granted to the next one. Members of older
clients release nothing, so their partitions move at once. So do those of a member that another instance
with its id replaces.

A member may ask for patterns instead of names. Which streams those match depends on its client's rights, and
so on files that are not part of the metadata. The coordinator therefore decides that, and changes the
member's subscriptions with operations (`broker/groups/patterns.py`).

A `ConsumerGroupRecord` is an immutable value. Only `ClusterState` changes `ConsumerGroupTable`, the table of
all groups, when it applies an operation: a member joins or leaves, the coordinator changes, or a stream is
created or deleted. So servers that have applied the same operations have the same assignments and epochs.

Invariants:
- A partition has at most one owner.
- A revocation ends only with a release that names its epoch, even if the partition returns to the same share.
- The epoch of a new group is 0, as clients of the original server expect, and increases with each change.
- A group has at least one member. It ends when the last one leaves.
- Assignments are computed once, when the operation is applied, and are part of the snapshot.
- A member stays subscribed to a deleted stream, and is assigned partitions again if the stream is recreated.
- Subscriptions to streams that are new to the group move no partition.
- Everything that clients can enlarge has a limit, and a request that exceeds it is refused as a whole.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from types import MappingProxyType

from liftbridge.core.metadata.assignment import RebalanceBudget, Share, assign, assign_in_bulk
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.operations import (
    ChangeCoordinatorOperation,
    ChangeMembersOperation,
    ChangeSubscriptionsOperation,
    GroupOperation,
    JoinGroupOperation,
    LeaveGroupOperation,
    MemberChange,
    OperationError,
    ReleasePartitionsOperation,
    Revocation,
    member_changes,
)
from liftbridge.core.metadata.validation import shown
from liftbridge.proto import internal_pb2
from liftbridge.protocol.grants import is_pattern
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason

MAX_ID_BYTES = 256
MAX_MEMBER_STREAMS = 500
MAX_MEMBERS = 1_000
MAX_GROUPS = 10_000
# Cluster-wide limits on the members' stream subscriptions and on assigned partitions. They bound memory use,
# the snapshot size (a few MB), and the time to apply one operation (0.2 s in the worst case).
MAX_SUBSCRIPTIONS = 50_000
MAX_ASSIGNED = 250_000
# The work limit of one consumer group rebalance, in members examined. Using all of it takes about 0.1 s.
BALANCING = 400_000


@dataclass(frozen=True, slots=True)
class GroupMemberRecord:
    """A member of a group.

    Attributes:
        consumer_id: unique in its group.
        joined: index of the operation by which it joined. A consumer that leaves and rejoins is a new member.
        share: the streams that it subscribes to, with the partitions assigned to it.
        instance: identifies this run of the consumer. Empty if its client has sent none.
        handover_timeout_ms: how long it may keep a revoked partition; 0 if it is not cooperative.
        revoked: the partitions that it has yet to release, in the order of their epochs.
        work_timeout_ms: how much longer than `groups.consumer.timeout` it keeps its partitions while silent.
        patterns, client: as in `JoinGroupOperation`.
    """

    consumer_id: str
    joined: int
    share: Share
    instance: str = ""
    handover_timeout_ms: int = 0
    revoked: tuple[Revocation, ...] = ()
    work_timeout_ms: int = 0
    patterns: tuple[str, ...] = ()
    client: str = ""

    @property
    def is_cooperative(self) -> bool:
        return self.handover_timeout_ms > 0


@dataclass(frozen=True)
class ConsumerGroupRecord:
    """A consumer group.

    Attributes:
        group_id: unique in the cluster.
        coordinator: id of the server that serves the assignments and expires members.
        epoch: index of the last operation that changed members, assignments or coordinator; initially 0.
        members: keyed by consumer id, in the order they joined. Empty only in the result of the operation
            that removes the last member.
    """

    group_id: str
    coordinator: str
    epoch: int
    members: Mapping[str, GroupMemberRecord]

    @cached_property
    def unreleased(self) -> Mapping[tuple[str, int], str]:
        """The consumer id of the owner of each revoked partition."""
        return {
            revocation[:2]: name for name, member in self.members.items() for revocation in member.revoked
        }

    @cached_property
    def has_patterns(self) -> bool:
        return any(member.patterns for member in self.members.values())

    def owns(self, consumer_id: str, stream: str, partition: int) -> bool:
        if (owner := self.unreleased.get((stream, partition))) is not None:
            return owner == consumer_id
        member = self.members.get(consumer_id)
        return member is not None and partition in member.share.get(stream, ())

    def granted(self, member: GroupMemberRecord) -> list[tuple[str, int]]:
        """Return the partitions of a member's share that their earlier owners have released."""
        return [partition for partition in _partitions_of(member.share) if partition not in self.unreleased]


def check_ids(**ids: str) -> None:
    """Raise INVALID_ARGUMENT if a group, consumer or server id is empty or too long."""
    for name, value in ids.items():
        if not value:
            raise invalid(f"{name} is empty")
        if len(value.encode()) > MAX_ID_BYTES:
            raise invalid(f"{name} {shown(value)} is longer than {MAX_ID_BYTES} bytes")


def check_join(group_id: str, consumer_id: str, streams: Collection[str]) -> tuple[str, ...]:
    """Validate the arguments of a request to join a group. Raises INVALID_ARGUMENT if one is invalid.

    Returns the stream names sorted and without duplicates, as `JoinGroupOperation` requires.
    """
    check_ids(groupId=group_id, consumerId=consumer_id)
    if not streams:
        raise invalid(f"consumer {shown(consumer_id)} names no streams to consume")
    names = sorted(set(streams))
    if len(names) > MAX_MEMBER_STREAMS:
        raise invalid(
            f"consumer {shown(consumer_id)} wants {len(names)} streams, at most {MAX_MEMBER_STREAMS} are "
            "allowed; divide the streams among several groups"
        )
    return tuple(names)


def choose_coordinator(brokers: Collection[str], coordinated: Mapping[str, int]) -> str:
    """Choose the server that coordinates the fewest consumer groups. The lowest id wins a tie."""
    return min(brokers, key=lambda broker: (coordinated.get(broker, 0), broker))


def no_such_group(group_id: str) -> MetadataError:
    return MetadataError(
        Reason.GROUP_NOT_FOUND,
        f"there is no consumer group {shown(group_id)}; the first consumer that joins creates it",
    )


def not_a_member(group: ConsumerGroupRecord, consumer_id: str) -> MetadataError:
    return refused(
        Reason.NOT_A_MEMBER,
        f"consumer {shown(consumer_id)} is not a member of group {shown(group.group_id)}; join it first",
    )


def check_instance(group: ConsumerGroupRecord, member: GroupMemberRecord, instance: str) -> None:
    """Refuse a call from a consumer process that a newer process with the same consumer id has replaced.

    Clients that send no instance id get FAILED_PRECONDITION, as if the consumer were not a member. Others get
    ABORTED.
    """
    if member.instance in ("", instance):
        return
    text = (
        f"another run of consumer {shown(member.consumer_id)} has taken its place in group "
        f"{shown(group.group_id)}; stop this process, or give each process a consumerId of its own"
    )
    raise MetadataError(Reason.MEMBER_REPLACED, text, None if instance else Reason.FAILED_PRECONDITION)


def refused(reason: Reason, text: str) -> MetadataError:
    """Return the error for a request that conflicts with the current state of a group."""
    return MetadataError(reason, text, Reason.FAILED_PRECONDITION)


class ConsumerGroupTable:
    """The table of all consumer groups. Only `ClusterState` may change it, in the order of the operations."""

    def __init__(self) -> None:
        self._groups: dict[str, ConsumerGroupRecord] = {}
        # An index from each stream name to the groups that subscribe to it, in subscription order.
        self._groups_by_stream: dict[str, dict[str, None]] = {}
        self._coordinated: Counter[str] = Counter()
        self._subscriptions = 0
        self._assigned = 0

    @property
    def by_id(self) -> Mapping[str, ConsumerGroupRecord]:
        """A live view of all consumer groups, keyed by id, in order of creation."""
        return MappingProxyType(self._groups)

    @property
    def coordinated(self) -> Mapping[str, int]:
        """A live view of the number of consumer groups that each server coordinates."""
        return MappingProxyType(self._coordinated)

    def subscribed_to(self, stream: str) -> list[str]:
        """Return the ids of the groups that have a member with a subscription to a stream."""
        return list(self._groups_by_stream.get(stream, ()))

    def check(self, operation: GroupOperation, streams: Mapping[str, StreamRecord]) -> None:
        """Raise MetadataError if a consumer group operation cannot be applied."""
        group = self._groups.get(operation.group_id)
        if not isinstance(operation, ChangeCoordinatorOperation):
            changes = member_changes(operation)
            _check_changes(operation.group_id, changes, group, streams)
            self._check_limits(operation.group_id, changes, streams)
        elif group is None:
            raise no_such_group(operation.group_id)
        elif operation.epoch != group.epoch:
            raise refused(
                Reason.WRONG_GROUP_EPOCH,
                f"group {shown(group.group_id)} has changed: its epoch is {group.epoch}, "
                f"not {operation.epoch}",
            )
        elif not operation.coordinator or operation.coordinator == group.coordinator:
            raise refused(
                Reason.FAILED_PRECONDITION,
                f"group {shown(group.group_id)} needs a new coordinator that differs from its current one, "
                f"{group.coordinator!r}",
            )

    def apply(
        self, index: int, operation: GroupOperation, streams: Mapping[str, StreamRecord]
    ) -> ConsumerGroupRecord:
        """Apply an operation that has passed `check`, and return the updated group."""
        group = self._groups.get(operation.group_id)
        if isinstance(operation, ChangeCoordinatorOperation):
            assert group is not None, operation
            return self._put(replace(group, coordinator=operation.coordinator, epoch=index))
        changes = member_changes(operation)
        if group is None:
            assert isinstance(changes[0], JoinGroupOperation), operation
            group = ConsumerGroupRecord(operation.group_id, changes[0].coordinator, 0, {})
        else:
            group = replace(group, epoch=index)
        group = replace(group, members=_changed_members(group, changes, index))
        if all(isinstance(change, ReleasePartitionsOperation) for change in changes):
            return self._put(group)
        in_bulk = isinstance(operation, ChangeMembersOperation)
        # Without a budget, unassigned partitions are handed out, and no others move.
        budget = RebalanceBudget(0 if all(map(self._adds_new_streams, changes)) else BALANCING)
        return self._put(_balanced(group, streams, budget, in_bulk=in_bulk))

    def _adds_new_streams(self, change: MemberChange) -> bool:
        """Return whether a change only subscribes a member to streams that its group does not read yet."""
        return (
            isinstance(change, ChangeSubscriptionsOperation)
            and not change.removed
            and not any(change.group_id in self._groups_by_stream.get(name, ()) for name in change.added)
        )

    def check_stream(self, name: str, partitions: int) -> None:
        """Refuse new partitions if assigning them to the stream's groups would exceed `MAX_ASSIGNED`."""
        groups = len(self._groups_by_stream.get(name, ()))
        if groups and self._assigned + groups * partitions > MAX_ASSIGNED:
            raise _exhausted(
                f"{groups} consumer groups are subscribed to a stream named {name!r}, and assigning "
                f"{partitions} new partitions to each group would exceed the limit of {MAX_ASSIGNED} "
                "assigned partitions across all groups; choose fewer partitions, or another stream name"
            )

    def stream_changed(self, index: int, name: str, streams: Mapping[str, StreamRecord]) -> None:
        """Rebalance the groups subscribed to a stream that was created, deleted or given more partitions."""
        budget = RebalanceBudget(BALANCING)
        for group_id in self.subscribed_to(name):
            group = replace(self._groups[group_id], epoch=index)
            self._put(_balanced(group, streams, budget))

    def encode(self) -> list[internal_pb2.GroupState]:
        return [_encode(group) for group in self._groups.values()]

    @classmethod
    def decode(cls, stored: Collection[internal_pb2.GroupState]) -> ConsumerGroupTable:
        """Rebuild the table from the result of `encode`. Raises OperationError if the data is invalid."""
        groups = cls()
        for message in stored:
            if message.group_id in groups._groups:
                raise OperationError(f"group {message.group_id!r} is listed twice")
            groups._put(_decode(message))
        return groups

    def _check_limits(
        self, group_id: str, changes: Sequence[MemberChange], streams: Mapping[str, StreamRecord]
    ) -> None:
        joins = [change for change in changes if isinstance(change, JoinGroupOperation)]
        added = [name for join in joins for name in join.streams]
        for change in changes:
            if isinstance(change, ChangeSubscriptionsOperation):
                added += change.added
        if not (joins or added):
            return
        group = self._groups.get(group_id)
        if group is None and len(self._groups) >= MAX_GROUPS:
            raise _exhausted(f"there are {MAX_GROUPS} consumer groups already, which is the limit")
        leaving = sum(isinstance(change, LeaveGroupOperation) for change in changes)
        staying = 0 if group is None else len(group.members) - leaving
        if staying + sum(not join.replaced for join in joins) > MAX_MEMBERS:
            raise _exhausted(
                f"group {shown(group_id)} has {staying} members already, and can have at most {MAX_MEMBERS}"
            )
        total = self._subscriptions + len(added) + sum(len(join.patterns) for join in joins)
        limit = MAX_SUBSCRIPTIONS
        if not joins or any(join.patterns for join in joins):
            # Patterns grow by themselves, so they leave room for other members, and for their own reconnects.
            replaced = [group.members[join.consumer_id] for join in joins if join.replaced] if group else []
            total -= sum(len(member.share) + len(member.patterns) for member in replaced)
            limit -= 0 if replaced else MAX_SUBSCRIPTIONS // 5
        if total > limit:
            raise _exhausted(
                f"joining would exceed the limit of {limit} stream subscriptions (one per "
                "consumer and stream) across all consumer groups; stop some consumers first"
            )
        new = sum(
            len(streams[name].partitions)
            for name in set(added)
            if name in streams and group_id not in self._groups_by_stream.get(name, ())
        )
        if self._assigned + new > MAX_ASSIGNED:
            raise _exhausted(
                f"{self._assigned} partitions are assigned in all groups already, {new} more would exceed "
                f"the limit of {MAX_ASSIGNED}; let some consumers leave"
            )

    def _put(self, group: ConsumerGroupRecord) -> ConsumerGroupRecord:
        """Store the new version of a group, or delete the group if it has no members."""
        old = self._groups.get(group.group_id)
        if old is not None:
            self._coordinated[old.coordinator] -= 1
            self._count(old, -1)
            old_streams = _subscribed_streams(old)
        else:
            old_streams = {}
        new_streams = _subscribed_streams(group)
        for stream in old_streams:
            if stream not in new_streams:
                del self._groups_by_stream[stream][group.group_id]
                if not self._groups_by_stream[stream]:
                    del self._groups_by_stream[stream]
        for stream in new_streams:
            self._groups_by_stream.setdefault(stream, {})[group.group_id] = None
        if group.members:
            self._groups[group.group_id] = group
            self._coordinated[group.coordinator] += 1
            self._count(group, 1)
        else:
            del self._groups[group.group_id]
        return group

    def _count(self, group: ConsumerGroupRecord, sign: int) -> None:
        for member in group.members.values():
            self._subscriptions += sign * (len(member.share) + len(member.patterns))
            self._assigned += sign * sum(map(len, member.share.values()))


def _check_changes(
    group_id: str,
    changes: Sequence[MemberChange],
    group: ConsumerGroupRecord | None,
    streams: Mapping[str, StreamRecord],
) -> None:
    consumers = {change.consumer_id for change in changes if change.group_id == group_id}
    if not changes or len(consumers) != len(changes):
        raise invalid(f"a batch needs changes of group {shown(group_id)} only, and at most one per consumer")
    for change in changes:
        if isinstance(change, JoinGroupOperation):
            _check_join(change, group, streams)
            continue
        if group is None:
            raise no_such_group(group_id)
        member = group.members.get(change.consumer_id)
        if member is None or not (
            isinstance(change, ReleasePartitionsOperation) or member.joined == change.joined
        ):
            raise not_a_member(group, change.consumer_id)


def _check_join(
    operation: JoinGroupOperation,
    group: ConsumerGroupRecord | None,
    streams: Mapping[str, StreamRecord],
) -> None:
    requested = operation.patterns or operation.streams
    if check_join(operation.group_id, operation.consumer_id, requested) != requested:
        raise invalid("the stream names of a joining consumer must be sorted and have no duplicates")
    member = None if group is None else group.members.get(operation.consumer_id)
    if operation.replaced and (member is None or member.joined != operation.replaced):
        raise refused(
            Reason.NOT_A_MEMBER if member is None else Reason.FAILED_PRECONDITION,
            f"the membership of consumer {shown(operation.consumer_id)} in group "
            f"{shown(operation.group_id)} changed while this join was in progress; try again",
        )
    if member is not None and not operation.replaced:
        raise refused(
            Reason.ALREADY_MEMBER,
            f"consumer {shown(operation.consumer_id)} is a member of group "
            f"{shown(operation.group_id)} already; leave first, or choose another consumerId",
        )
    if group is None and not operation.coordinator:
        raise invalid(f"group {shown(operation.group_id)} needs a coordinator")
    for name in requested:
        if name not in streams and not (operation.patterns and is_pattern(name, streams)):
            raise refused(
                Reason.STREAM_NOT_FOUND, f"there is no stream {shown(name)} to consume; create it first"
            )


def _exhausted(text: str) -> MetadataError:
    return MetadataError(Reason.RESOURCE_EXHAUSTED, text)


def _subscribed_streams(group: ConsumerGroupRecord) -> dict[str, None]:
    """Return the streams that the group's members subscribe to, in a deterministic order."""
    return dict.fromkeys(stream for member in group.members.values() for stream in member.share)


def _changed_members(
    group: ConsumerGroupRecord, changes: Sequence[MemberChange], index: int
) -> dict[str, GroupMemberRecord]:
    members = dict(group.members)
    for change in changes:
        name = change.consumer_id
        if isinstance(change, JoinGroupOperation):
            inherited = members.pop(name).share if change.replaced else {}
            share = {stream: inherited.get(stream, ()) for stream in change.streams}
            members[name] = GroupMemberRecord(
                name,
                index,
                share,
                change.instance,
                change.handover_timeout_ms,
                work_timeout_ms=change.work_timeout_ms,
                patterns=change.patterns,
                client=change.client,
            )
        elif isinstance(change, ChangeSubscriptionsOperation):
            member = members[name]
            subscribed = sorted({*member.share, *change.added}.difference(change.removed))
            share = {stream: member.share.get(stream, ()) for stream in subscribed}
            members[name] = (
                _with_share(group, member, share) if change.removed else replace(member, share=share)
            )
        elif isinstance(change, LeaveGroupOperation):
            del members[name]
        else:
            released = set(change.partitions)
            revoked = tuple(revocation for revocation in members[name].revoked if revocation not in released)
            members[name] = replace(members[name], revoked=revoked)
    return members


def _partitions_of(share: Share) -> list[tuple[str, int]]:
    return [(stream, partition) for stream, partitions in share.items() for partition in partitions]


def _with_share(group: ConsumerGroupRecord, member: GroupMemberRecord, share: Share) -> GroupMemberRecord:
    """Return a member with a new share. If it is cooperative, what it loses is revoked."""
    if not member.is_cooperative:
        return replace(member, share=share)
    kept = set(_partitions_of(share))
    lost = (
        Revocation(*partition, group.epoch)
        for partition in sorted(group.granted(member))
        if partition not in kept
    )
    return replace(member, share=share, revoked=(*member.revoked, *lost))


def _balanced(
    group: ConsumerGroupRecord,
    streams: Mapping[str, StreamRecord],
    budget: RebalanceBudget,
    *,
    in_bulk: bool = False,
) -> ConsumerGroupRecord:
    """Return the group with a new assignment of the partitions."""
    partitions = {
        name: len(streams[name].partitions) for name in _subscribed_streams(group) if name in streams
    }
    before = {name: member.share for name, member in group.members.items()}
    shares = (assign_in_bulk if in_bulk else assign)(before, partitions, budget)
    members = {
        name: member if shares[name] is member.share else _with_share(group, member, shares[name])
        for name, member in group.members.items()
    }
    return replace(group, members=members)


def _encode(group: ConsumerGroupRecord) -> internal_pb2.GroupState:
    places = {stream: place for place, stream in enumerate(_subscribed_streams(group))}
    return internal_pb2.GroupState(
        group_id=group.group_id,
        coordinator=group.coordinator,
        epoch=group.epoch,
        streams=places,
        members=[
            internal_pb2.GroupMember(
                consumer_id=member.consumer_id,
                joined=member.joined,
                instance=member.instance,
                handover_timeout_ms=member.handover_timeout_ms,
                work_timeout_ms=member.work_timeout_ms,
                patterns=member.patterns,
                client=member.client,
                revoked=[revocation._asdict() for revocation in member.revoked],
                subscriptions=[
                    internal_pb2.GroupSubscription(stream=places[stream], partitions=share)
                    for stream, share in member.share.items()
                ],
            )
            for member in group.members.values()
        ],
    )


def _decode(message: internal_pb2.GroupState) -> ConsumerGroupRecord:
    members: dict[str, GroupMemberRecord] = {}
    taken: set[tuple[int, int]] = set()
    for stored in message.members:
        share: dict[str, tuple[int, ...]] = {}
        for subscription in stored.subscriptions:
            if subscription.stream >= len(message.streams):
                raise OperationError(
                    f"a member of group {message.group_id!r} refers to stream index {subscription.stream}, "
                    "which is not in the group's list of streams"
                )
            partitions = tuple(subscription.partitions)
            owned = {(subscription.stream, partition) for partition in partitions}
            if len(owned) != len(partitions) or not taken.isdisjoint(owned):
                raise OperationError(f"group {message.group_id!r} has a partition assigned twice")
            taken |= owned
            share[message.streams[subscription.stream]] = partitions
        members[stored.consumer_id] = GroupMemberRecord(
            stored.consumer_id,
            stored.joined,
            share,
            stored.instance,
            stored.handover_timeout_ms,
            tuple(map(Revocation.decode, stored.revoked)),
            stored.work_timeout_ms,
            tuple(stored.patterns),
            stored.client,
        )
    if len(members) != len(message.members) or not members:
        raise OperationError(f"group {message.group_id!r} has no members, or lists a member twice")
    return ConsumerGroupRecord(message.group_id, message.coordinator, message.epoch, members)
