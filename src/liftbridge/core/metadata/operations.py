"""The operations that change the metadata, and their stored form.

An operation contains everything that applying it needs, such as the leader, a UUID and the time. So applying
it is a pure function of state, index and operation. It has the same result on every server and at every
replay.

The stored form never changes, because a journal outlives the version that wrote it. It has a kind, a layout
version and a body. An unknown kind or version is an error that names it. It is never skipped, because a
server that skips an operation would differ from all others from then on.

Each operation has a `level`, the feature level that a server needs to apply it (`features.py`). Where a field
was added later, the level depends on whether that field is used, because earlier releases would ignore it.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias, TypeVar

from google.protobuf.message import DecodeError

from liftbridge.core.metadata import (
    access,
    broker_operations,
    mirror_operations,
    replica_operations,
    stream_operations,
)
from liftbridge.core.metadata.access import ChangeAccessOperation
from liftbridge.core.metadata.broker_operations import BrokerOperation
from liftbridge.core.metadata.mirror_operations import MirrorOperation
from liftbridge.core.metadata.model import (
    DEFAULT_GUARANTEES,
    DurabilitySettings,
    MirrorRecord,
    StreamSettings,
    decode_guarantees,
    decode_mirror,
    decode_settings,
    encode_guarantees,
    encode_mirror,
    encode_settings,
)
from liftbridge.core.metadata.operation_format import (
    LAYOUT_VERSION,
    OperationError,
    decode_message,
    decode_stream_id,
    envelope,
)
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.replica_operations import RebalanceOperation, ReplicaOperation
from liftbridge.core.metadata.stream_operations import StreamOperation
from liftbridge.proto import internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.stream_settings import level_of_settings

__all__ = [
    "AddPartitionsOperation",
    "ChangeCoordinatorOperation",
    "ChangeMembersOperation",
    "ChangeSubscriptionsOperation",
    "ClusterOperation",
    "CreateStreamOperation",
    "DeleteStreamOperation",
    "FinishUpgradeOperation",
    "GroupOperation",
    "ReleasePartitionsOperation",
    "Revocation",
    "JoinGroupOperation",
    "LeaveGroupOperation",
    "MemberChange",
    "Operation",
    "OperationError",
    "PartitionOperation",
    "PauseStreamOperation",
    "ResumeStreamOperation",
    "SetStreamReadonlyOperation",
    "decode",
    "decode_stream_id",
    "member_changes",
]


@dataclass(frozen=True, slots=True)
class CreateStreamOperation:
    """The operation that creates a stream. Fails with ALREADY_EXISTS if the name is taken.

    The index of the operation becomes the leader epoch and the partition epoch of every partition. The ISR
    has all replicas except those that are known to be fenced. Epochs and ISR are computed when the operation
    is applied, so it has no fields for them.

    The attributes are those of `StreamRecord`, except that `partitions` holds each partition's placement.
    """

    name: str
    subject: str
    group: str
    stream_id: uuid.UUID
    creation_ns: int
    settings: StreamSettings
    partitions: tuple[ReplicaPlacement, ...]
    guarantees: DurabilitySettings = DEFAULT_GUARANTEES
    more_subjects: tuple[str, ...] = ()
    mirror: MirrorRecord | None = None
    wanted_replicas: int = 0

    @property
    def level(self) -> FeatureLevel:
        if self.wanted_replicas:
            return FeatureLevel.SAFE_DEFAULTS
        of_settings = level_of_settings(self.settings.given())
        # Beside a mirror or several subjects, settings up to this level were released as not counting.
        if of_settings > FeatureLevel.STREAM_STATE:
            return of_settings
        if self.mirror:
            return FeatureLevel.STREAM_STATE if self.mirror.followed else FeatureLevel.MIRRORS
        return FeatureLevel.SEVERAL_SUBJECTS if self.more_subjects else of_settings

    def encode(self) -> bytes:
        body = internal_pb2.CreateStream(
            name=self.name,
            subject=self.subject,
            more_subjects=self.more_subjects,
            group=self.group,
            stream_id=self.stream_id.bytes,
            creation_ns=self.creation_ns,
            settings=encode_settings(self.settings),
            partitions=_encode_placements(self.partitions),
            guarantees=encode_guarantees(self.guarantees),
            mirror=encode_mirror(self.mirror),
            wanted_replicas=self.wanted_replicas,
        )
        return envelope(internal_pb2.CREATE_STREAM, body)


@dataclass(frozen=True, slots=True)
class AddPartitionsOperation:
    """The operation that adds partitions to a stream. Their ids start at `first`.

    Fails with NOT_FOUND for an unknown stream, and with FAILED_PRECONDITION if the number of partitions has
    changed since the operation was proposed.
    """

    name: str
    stream_id: uuid.UUID
    first: int
    partitions: tuple[ReplicaPlacement, ...]

    level = FeatureLevel.MAINTENANCE

    def encode(self) -> bytes:
        body = internal_pb2.AddPartitions(
            name=self.name,
            stream_id=self.stream_id.bytes,
            first=self.first,
            partitions=_encode_placements(self.partitions),
        )
        return envelope(internal_pb2.ADD_PARTITIONS, body)


@dataclass(frozen=True, slots=True)
class DeleteStreamOperation:
    """The operation that deletes a stream. Fails with NOT_FOUND unless both name and UUID match.

    Attributes:
        stream_id: keeps a delayed request from deleting a later stream of the same name.
        request: 64 random bits, by which a caller that retries recognizes its own deletion.
        noted: whether to record the index of this deletion under the stream's name. If the stream is
            recreated, that index identifies the cursors that belong to the deleted stream.
    """

    name: str
    stream_id: uuid.UUID
    request: int = 0
    noted: bool = False

    @property
    def level(self) -> FeatureLevel:
        return FeatureLevel.DELETION_NOTES if self.noted else FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.DeleteStream(
            name=self.name, stream_id=self.stream_id.bytes, request=self.request, noted=self.noted
        )
        return envelope(internal_pb2.DELETE_STREAM, body)


@dataclass(frozen=True, slots=True)
class PauseStreamOperation:
    """The operation that pauses partitions. Fails with NOT_FOUND for an unknown stream or partition.

    Attributes:
        partitions: their ids; empty for all.
        resume_all: whether a publish to one paused partition resumes them all.
        time_ns: time of the request, ns since the epoch.
    """

    name: str
    stream_id: uuid.UUID
    partitions: tuple[int, ...]
    resume_all: bool
    time_ns: int

    level = FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.PauseStream(
            name=self.name,
            stream_id=self.stream_id.bytes,
            partitions=self.partitions,
            resume_all=self.resume_all,
            time_ns=self.time_ns,
        )
        return envelope(internal_pb2.PAUSE_STREAM, body)


@dataclass(frozen=True, slots=True)
class ResumeStreamOperation:
    """The operation that resumes paused partitions. See `PauseStreamOperation` for attributes and errors."""

    name: str
    stream_id: uuid.UUID
    partitions: tuple[int, ...]
    time_ns: int

    level = FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.ResumeStream(
            name=self.name,
            stream_id=self.stream_id.bytes,
            partitions=self.partitions,
            time_ns=self.time_ns,
        )
        return envelope(internal_pb2.RESUME_STREAM, body)


@dataclass(frozen=True, slots=True)
class SetStreamReadonlyOperation:
    """The operation that makes partitions read-only or writable. See `PauseStreamOperation` for errors."""

    name: str
    stream_id: uuid.UUID
    partitions: tuple[int, ...]
    readonly: bool
    time_ns: int

    level = FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.SetStreamReadonly(
            name=self.name,
            stream_id=self.stream_id.bytes,
            partitions=self.partitions,
            readonly=self.readonly,
            time_ns=self.time_ns,
        )
        return envelope(internal_pb2.SET_STREAM_READONLY, body)


@dataclass(frozen=True, slots=True)
class JoinGroupOperation:
    """The operation by which a consumer joins a group. The first member creates the group.

    Fails with FAILED_PRECONDITION if the consumer is already a member or a stream does not exist, and with
    RESOURCE_EXHAUSTED if joining would exceed one of the limits in `groups.py`.

    Attributes:
        streams: names of the streams that it wants to consume, in ascending order, each once.
        coordinator: id of the server that coordinates the group, if this operation creates the group.
        instance: identifies this run of the consumer. Empty if the client has sent none.
        replaced: the `joined` index of the member that this consumer replaces, or 0.
        handover_timeout_ms: how long it may keep a revoked partition; 0 if it does not release partitions.
        work_timeout_ms: how much longer than `groups.consumer.timeout` it stays a member while silent.
        patterns: the names and patterns that it has asked for, if there is a pattern among them. `streams`
            then has those that match now, which may be none.
        client: whose rights decide which streams the patterns match.
    """

    group_id: str
    consumer_id: str
    streams: tuple[str, ...]
    coordinator: str
    instance: str = ""
    replaced: int = 0
    handover_timeout_ms: int = 0
    work_timeout_ms: int = 0
    patterns: tuple[str, ...] = ()
    client: str = ""

    @property
    def level(self) -> FeatureLevel:
        if self.patterns:
            return FeatureLevel.GROUP_PATTERNS
        if self.work_timeout_ms:
            return FeatureLevel.GROUPS
        if self.handover_timeout_ms:
            return FeatureLevel.HANDOVER
        return FeatureLevel.MEMBER_INSTANCES if self.instance or self.replaced else FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.JoinGroup(
            group_id=self.group_id,
            consumer_id=self.consumer_id,
            streams=self.streams,
            coordinator=self.coordinator,
            instance=self.instance,
            replaced=self.replaced,
            handover_timeout_ms=self.handover_timeout_ms,
            work_timeout_ms=self.work_timeout_ms,
            patterns=self.patterns,
            client=self.client,
        )
        return envelope(internal_pb2.JOIN_GROUP, body)


@dataclass(frozen=True, slots=True)
class LeaveGroupOperation:
    """The operation by which a consumer leaves its group.

    Fails with NOT_FOUND for an unknown group, and with FAILED_PRECONDITION if the consumer is not a member.

    Attributes:
        joined: index of the operation by which it joined, so that a late removal does not end a later
            membership under the same id.
        expired: whether it was removed because it sent no requests for too long.
    """

    group_id: str
    consumer_id: str
    joined: int
    expired: bool = False

    level = FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.LeaveGroup(
            group_id=self.group_id, consumer_id=self.consumer_id, joined=self.joined, expired=self.expired
        )
        return envelope(internal_pb2.LEAVE_GROUP, body)


class Revocation(NamedTuple):
    """A partition that a member has to release, and the epoch of the group in which it was revoked."""

    stream: str
    partition: int
    epoch: int

    @classmethod
    def decode(cls, message: internal_pb2.RevokedPartition) -> Revocation:
        return cls(message.stream, message.partition, message.epoch)


@dataclass(frozen=True, slots=True)
class ReleasePartitionsOperation:
    """The operation that passes a member's revoked partitions to their next owners.

    Revocations that have already ended are ignored. It fails like `LeaveGroupOperation`.
    """

    group_id: str
    consumer_id: str
    partitions: tuple[Revocation, ...]

    level = FeatureLevel.HANDOVER

    def encode(self) -> bytes:
        body = internal_pb2.ReleasePartitions(
            group_id=self.group_id,
            consumer_id=self.consumer_id,
            partitions=[partition._asdict() for partition in self.partitions],
        )
        return envelope(internal_pb2.RELEASE_PARTITIONS, body)


@dataclass(frozen=True, slots=True)
class ChangeSubscriptionsOperation:
    """The operation that adds streams to a member with patterns, or takes streams from it.

    The streams need not exist. It fails like `LeaveGroupOperation`, and with RESOURCE_EXHAUSTED like a join.
    """

    group_id: str
    consumer_id: str
    joined: int
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()

    level = FeatureLevel.GROUP_PATTERNS

    def encode(self) -> bytes:
        body = internal_pb2.ChangeSubscriptions(
            group_id=self.group_id,
            consumer_id=self.consumer_id,
            joined=self.joined,
            added=self.added,
            removed=self.removed,
        )
        return envelope(internal_pb2.CHANGE_SUBSCRIPTIONS, body)


MemberChange: TypeAlias = (
    JoinGroupOperation | LeaveGroupOperation | ReleasePartitionsOperation | ChangeSubscriptionsOperation
)


@dataclass(frozen=True, slots=True)
class ChangeMembersOperation:
    """The operation that applies several changes of one group, at most one per consumer, with one rebalance.

    Each change is checked against the group as it was before, and the limits against all of them together.
    If a check fails, nothing changes. The first join names the coordinator of a new group.
    """

    group_id: str
    changes: tuple[MemberChange, ...]

    @property
    def level(self) -> FeatureLevel:
        return max([FeatureLevel.GROUPS, *(change.level for change in self.changes)])

    def encode(self) -> bytes:
        changes = [change.encode() for change in self.changes]
        body = internal_pb2.ChangeMembers(group_id=self.group_id, changes=changes)
        return envelope(internal_pb2.CHANGE_MEMBERS, body)


@dataclass(frozen=True, slots=True)
class ChangeCoordinatorOperation:
    """The operation that moves a consumer group to another coordinator.

    Fails with NOT_FOUND for an unknown group, and with FAILED_PRECONDITION if the group's epoch is no longer
    `epoch`.
    """

    group_id: str
    coordinator: str
    epoch: int

    level = FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.ChangeGroupCoordinator(
            group_id=self.group_id, coordinator=self.coordinator, epoch=self.epoch
        )
        return envelope(internal_pb2.CHANGE_GROUP_COORDINATOR, body)


@dataclass(frozen=True, slots=True)
class FinishUpgradeOperation:
    """The operation that puts a feature level into effect, provided that every server supports it."""

    level: int

    def encode(self) -> bytes:
        return envelope(internal_pb2.FINISH_UPGRADE, internal_pb2.FinishUpgrade(level=self.level))


GroupOperation: TypeAlias = MemberChange | ChangeMembersOperation | ChangeCoordinatorOperation
PartitionOperation: TypeAlias = PauseStreamOperation | ResumeStreamOperation | SetStreamReadonlyOperation
ClusterOperation: TypeAlias = ReplicaOperation | BrokerOperation
Operation: TypeAlias = (
    CreateStreamOperation
    | AddPartitionsOperation
    | DeleteStreamOperation
    | StreamOperation
    | MirrorOperation
    | PartitionOperation
    | GroupOperation
    | ClusterOperation
    | RebalanceOperation
    | FinishUpgradeOperation
    | ChangeAccessOperation
)


_Decoded = TypeVar("_Decoded", bound=Operation)


def member_changes(operation: Operation) -> tuple[MemberChange, ...]:
    """Return the changes of members that an operation consists of, if any."""
    if isinstance(operation, ChangeMembersOperation):
        return operation.changes
    return (operation,) if isinstance(operation, MemberChange) else ()


def decode(data: bytes) -> Operation:
    """Decode the bytes that an operation's `encode` method produced.

    Raises OperationError if `data` is damaged or comes from a newer version.
    """
    return _decode(data, _DECODERS)


def _decode(data: bytes, decoders: Mapping[int, Callable[[bytes], _Decoded]]) -> _Decoded:
    envelope = decode_message(internal_pb2.Operation, data, "an operation")
    decoder = decoders.get(envelope.kind)
    if decoder is None:
        raise OperationError(
            f"operation of kind {envelope.kind} is not known to this version of liftbridge; "
            "start the version that wrote it, or a newer one"
        )
    if envelope.version != LAYOUT_VERSION:
        raise OperationError(
            f"operation {internal_pb2.OperationKind.Name(envelope.kind)} has layout version "
            f"{envelope.version}, but this version of liftbridge reads only version {LAYOUT_VERSION}; "
            "start the version that wrote it, or a newer one"
        )
    try:
        return decoder(envelope.body)
    except DecodeError as error:
        raise OperationError(
            f"body of operation {internal_pb2.OperationKind.Name(envelope.kind)} is damaged: {error}"
        ) from error


def _decode_create_stream(body: bytes) -> CreateStreamOperation:
    message = internal_pb2.CreateStream.FromString(body)
    return CreateStreamOperation(
        name=message.name,
        subject=message.subject,
        more_subjects=tuple(message.more_subjects),
        group=message.group,
        stream_id=decode_stream_id(message.stream_id),
        creation_ns=message.creation_ns,
        settings=decode_settings(message.settings),
        partitions=_decode_placements(message.partitions),
        guarantees=decode_guarantees(message.guarantees),
        mirror=decode_mirror(message.mirror),
        wanted_replicas=message.wanted_replicas,
    )


def _encode_placements(placements: Iterable[ReplicaPlacement]) -> list[internal_pb2.Placement]:
    return [
        internal_pb2.Placement(replicas=placement.replicas, leader=placement.leader)
        for placement in placements
    ]


def _decode_placements(placements: Iterable[internal_pb2.Placement]) -> tuple[ReplicaPlacement, ...]:
    return tuple(
        ReplicaPlacement(replicas=tuple(placement.replicas), leader=placement.leader)
        for placement in placements
    )


def _decode_add_partitions(body: bytes) -> AddPartitionsOperation:
    message = internal_pb2.AddPartitions.FromString(body)
    return AddPartitionsOperation(
        name=message.name,
        stream_id=decode_stream_id(message.stream_id),
        first=message.first,
        partitions=_decode_placements(message.partitions),
    )


def _decode_delete_stream(body: bytes) -> DeleteStreamOperation:
    message = internal_pb2.DeleteStream.FromString(body)
    return DeleteStreamOperation(
        message.name, decode_stream_id(message.stream_id), message.request, message.noted
    )


def _decode_pause_stream(body: bytes) -> PauseStreamOperation:
    message = internal_pb2.PauseStream.FromString(body)
    return PauseStreamOperation(
        name=message.name,
        stream_id=decode_stream_id(message.stream_id),
        partitions=tuple(message.partitions),
        resume_all=message.resume_all,
        time_ns=message.time_ns,
    )


def _decode_resume_stream(body: bytes) -> ResumeStreamOperation:
    message = internal_pb2.ResumeStream.FromString(body)
    return ResumeStreamOperation(
        name=message.name,
        stream_id=decode_stream_id(message.stream_id),
        partitions=tuple(message.partitions),
        time_ns=message.time_ns,
    )


def _decode_set_stream_readonly(body: bytes) -> SetStreamReadonlyOperation:
    message = internal_pb2.SetStreamReadonly.FromString(body)
    return SetStreamReadonlyOperation(
        name=message.name,
        stream_id=decode_stream_id(message.stream_id),
        partitions=tuple(message.partitions),
        readonly=message.readonly,
        time_ns=message.time_ns,
    )


def _decode_join_group(body: bytes) -> JoinGroupOperation:
    message = internal_pb2.JoinGroup.FromString(body)
    return JoinGroupOperation(
        message.group_id,
        message.consumer_id,
        tuple(message.streams),
        message.coordinator,
        message.instance,
        message.replaced,
        message.handover_timeout_ms,
        message.work_timeout_ms,
        tuple(message.patterns),
        message.client,
    )


def _decode_change_subscriptions(body: bytes) -> ChangeSubscriptionsOperation:
    message = internal_pb2.ChangeSubscriptions.FromString(body)
    return ChangeSubscriptionsOperation(
        message.group_id, message.consumer_id, message.joined, tuple(message.added), tuple(message.removed)
    )


def _decode_leave_group(body: bytes) -> LeaveGroupOperation:
    message = internal_pb2.LeaveGroup.FromString(body)
    return LeaveGroupOperation(message.group_id, message.consumer_id, message.joined, message.expired)


def _decode_release_partitions(body: bytes) -> ReleasePartitionsOperation:
    message = internal_pb2.ReleasePartitions.FromString(body)
    partitions = tuple(map(Revocation.decode, message.partitions))
    return ReleasePartitionsOperation(message.group_id, message.consumer_id, partitions)


def _decode_change_members(body: bytes) -> ChangeMembersOperation:
    message = internal_pb2.ChangeMembers.FromString(body)
    changes = tuple(_decode(change, _MEMBER_DECODERS) for change in message.changes)
    return ChangeMembersOperation(message.group_id, changes)


def _decode_change_group_coordinator(body: bytes) -> ChangeCoordinatorOperation:
    message = internal_pb2.ChangeGroupCoordinator.FromString(body)
    return ChangeCoordinatorOperation(message.group_id, message.coordinator, message.epoch)


def _decode_finish_upgrade(body: bytes) -> FinishUpgradeOperation:
    return FinishUpgradeOperation(internal_pb2.FinishUpgrade.FromString(body).level)


_MEMBER_DECODERS: dict[int, Callable[[bytes], MemberChange]] = {
    internal_pb2.JOIN_GROUP: _decode_join_group,
    internal_pb2.LEAVE_GROUP: _decode_leave_group,
    internal_pb2.RELEASE_PARTITIONS: _decode_release_partitions,
    internal_pb2.CHANGE_SUBSCRIPTIONS: _decode_change_subscriptions,
}
_DECODERS: dict[int, Callable[[bytes], Operation]] = {
    internal_pb2.CREATE_STREAM: _decode_create_stream,
    internal_pb2.ADD_PARTITIONS: _decode_add_partitions,
    internal_pb2.DELETE_STREAM: _decode_delete_stream,
    internal_pb2.PAUSE_STREAM: _decode_pause_stream,
    internal_pb2.RESUME_STREAM: _decode_resume_stream,
    internal_pb2.SET_STREAM_READONLY: _decode_set_stream_readonly,
    **_MEMBER_DECODERS,
    internal_pb2.CHANGE_MEMBERS: _decode_change_members,
    internal_pb2.CHANGE_GROUP_COORDINATOR: _decode_change_group_coordinator,
    internal_pb2.FINISH_UPGRADE: _decode_finish_upgrade,
    **stream_operations.DECODERS,
    **mirror_operations.DECODERS,
    **replica_operations.DECODERS,
    **broker_operations.DECODERS,
    **access.DECODERS,
}
