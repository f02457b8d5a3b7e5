"""Operations that change an existing stream: its settings and subjects, and which messages it has.

`stream_changes.py` applies them.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from liftbridge.core.metadata.model import (
    DEFAULT_GUARANTEES,
    DeletionAgreement,
    DurabilitySettings,
    StreamSettings,
    decode_agreement,
    decode_guarantees,
    decode_settings,
    encode_guarantees,
    encode_settings,
)
from liftbridge.core.metadata.operation_format import decode_stream_id, envelope
from liftbridge.proto import internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.queue_settings import QueueSettings
from liftbridge.protocol.stream_settings import level_of_settings


@dataclass(frozen=True, slots=True)
class EditStreamOperation:
    """The operation that edits a stream's settings and subjects. An unknown stream causes NOT_FOUND.

    Two edits of different settings do not undo each other, because an edit contains only the changed
    settings.

    Attributes:
        settings: the new values. None leaves a setting as it is.
        reset: the names of settings that return to the server's default.
        guarantees: the resulting guarantees. Only those that depend on a changed setting are used.
        key_fence: unless 0, the fence behind which the stream's keys were checked. It must still stand.
    """

    name: str
    stream_id: uuid.UUID
    settings: StreamSettings
    reset: tuple[str, ...] = ()
    guarantees: DurabilitySettings = DEFAULT_GUARANTEES
    add_subjects: tuple[str, ...] = ()
    remove_subjects: tuple[str, ...] = ()
    key_fence: int = 0

    @property
    def level(self) -> FeatureLevel:
        of_settings = level_of_settings([*self.settings.given(), *self.reset])
        if self.key_fence:
            return max(FeatureLevel.KEY_FENCE, of_settings)
        # Beside a change of subjects, settings up to this level were released as not counting.
        if of_settings <= FeatureLevel.STREAM_STATE and (self.add_subjects or self.remove_subjects):
            return FeatureLevel.SEVERAL_SUBJECTS
        return max(FeatureLevel.STREAM_EDITS, of_settings)

    def encode(self) -> bytes:
        body = internal_pb2.EditStream(
            name=self.name,
            stream_id=self.stream_id.bytes,
            settings=encode_settings(self.settings),
            reset=self.reset,
            add_subjects=self.add_subjects,
            remove_subjects=self.remove_subjects,
            guarantees=encode_guarantees(self.guarantees),
            key_fence=self.key_fence,
        )
        return envelope(internal_pb2.EDIT_STREAM, body)


@dataclass(frozen=True, slots=True)
class EditQueueOperation:
    """The operation that edits the settings of a group's queue. The attributes are as in a stream's edit."""

    name: str
    stream_id: uuid.UUID
    group: str
    settings: QueueSettings
    reset: tuple[str, ...] = ()

    level = FeatureLevel.QUEUE_SETTINGS

    def encode(self) -> bytes:
        settings = internal_pb2.QueueSettings(group=self.group, **self.settings.given())
        body = internal_pb2.EditQueue(
            name=self.name, stream_id=self.stream_id.bytes, settings=settings, reset=self.reset
        )
        return envelope(internal_pb2.EDIT_QUEUE, body)


@dataclass(frozen=True, slots=True)
class FenceKeysOperation:
    """The operation that makes a stream refuse misplaced keys before it becomes keyed, or that ends this.

    Attributes:
        lifts: the `StreamRecord.key_fence` to lift, if it still stands. 0 raises a fence unless there is one.
    """

    name: str
    stream_id: uuid.UUID
    lifts: int = 0

    level = FeatureLevel.KEY_FENCE

    def encode(self) -> bytes:
        body = internal_pb2.FenceKeys(name=self.name, stream_id=self.stream_id.bytes, lifts=self.lifts)
        return envelope(internal_pb2.FENCE_KEYS, body)


@dataclass(frozen=True, slots=True)
class PartitionPurgePoint:
    """The offset below which a purge removes the messages of one partition.

    Attributes:
        before: the lowest offset that stays.
        leader_epoch: the epoch of the leader that chose `before`, which is at most its high watermark plus 1.
    """

    partition: int
    before: int
    leader_epoch: int


@dataclass(frozen=True, slots=True)
class PurgeStreamOperation:
    """The operation that removes the oldest messages of partitions.

    Fails with NOT_FOUND for an unknown stream or partition. Fails with FAILED_PRECONDITION if there was an
    unclean election after the offset was chosen, because other messages may have that offset now.
    """

    name: str
    stream_id: uuid.UUID
    partitions: tuple[PartitionPurgePoint, ...]

    level = FeatureLevel.STREAM_EDITS

    def encode(self) -> bytes:
        body = internal_pb2.PurgeStream(
            name=self.name,
            stream_id=self.stream_id.bytes,
            partitions=[
                internal_pb2.Purge(
                    partition=point.partition, before=point.before, leader_epoch=point.leader_epoch
                )
                for point in self.partitions
            ],
        )
        return envelope(internal_pb2.PURGE_STREAM, body)


@dataclass(frozen=True, slots=True)
class EraseMessagesOperation:
    """The operation that erases messages of a partition on all replicas (`erasures.py`).

    It raises the errors of `PurgeStreamOperation`, and RESOURCE_EXHAUSTED if too many earlier erasures are
    incomplete.

    Attributes:
        leader_epoch: the epoch of the leader that verified that the offsets are committed.
        confirmed: the number of the partition's erasures that all servers in `confirmed_by` have completed.
        ids, keys, whole_keys, inherited: as in `ErasedOffsetList`. With `whole_keys`, no offset is needed.
        keeps_earlier: whether the partition keeps the erasures that leave its list, from now on.
    """

    name: str
    stream_id: uuid.UUID
    partition: int
    offsets: tuple[int, ...]
    leader_epoch: int
    confirmed: int = 0
    confirmed_by: tuple[str, ...] = ()
    ids: tuple[bytes, ...] = ()
    keys: tuple[bytes, ...] = ()
    whole_keys: bytes = b""
    keeps_earlier: bool = False
    inherited: bytes = b""

    @property
    def level(self) -> FeatureLevel:
        if self.whole_keys or self.keeps_earlier:
            return FeatureLevel.ERASURE_HISTORY
        if self.keys:
            return FeatureLevel.DELETIONS
        return FeatureLevel.ERASED_IDS if self.ids else FeatureLevel.ERASURES

    def encode(self) -> bytes:
        body = internal_pb2.EraseMessages(
            name=self.name,
            stream_id=self.stream_id.bytes,
            partition=self.partition,
            offsets=self.offsets,
            leader_epoch=self.leader_epoch,
            confirmed=self.confirmed,
            confirmed_by=self.confirmed_by,
            ids=self.ids,
            keys=self.keys,
            whole_keys=self.whole_keys,
            keeps_earlier=self.keeps_earlier,
            inherited=self.inherited,
        )
        return envelope(internal_pb2.ERASE_MESSAGES, body)


@dataclass(frozen=True, slots=True)
class GiveUpOffsetsOperation:
    """The operation that gives up the lost offsets in [`first`, `next_offset`) on all replicas.

    It is refused unless `leader_epoch` is still the current one: they may be uncommitted, and a later leader
    may have other messages there.
    """

    name: str
    stream_id: uuid.UUID
    partition: int
    first: int
    next_offset: int
    leader_epoch: int

    level = FeatureLevel.MANIFEST

    def encode(self) -> bytes:
        body = internal_pb2.GiveUpOffsets(
            name=self.name,
            stream_id=self.stream_id.bytes,
            partition=self.partition,
            offsets=internal_pb2.OffsetRange(first=self.first, next=self.next_offset),
            leader_epoch=self.leader_epoch,
        )
        return envelope(internal_pb2.GIVE_UP_OFFSETS, body)


@dataclass(frozen=True, slots=True)
class AgreeOnDeletionsOperation:
    """The operation that records a step of `deletions.py`. It raises the errors of `PurgeStreamOperation`."""

    name: str
    stream_id: uuid.UUID
    partition: int
    leader_epoch: int
    agreement: DeletionAgreement

    level = FeatureLevel.DELETIONS

    def encode(self) -> bytes:
        body = internal_pb2.AgreeOnDeletions(
            name=self.name,
            stream_id=self.stream_id.bytes,
            partition=self.partition,
            leader_epoch=self.leader_epoch,
            agreement=self.agreement._asdict(),
        )
        return envelope(internal_pb2.AGREE_ON_DELETIONS, body)


@dataclass(frozen=True, slots=True)
class SkipMessageOperation:
    """The operation that omits one message from the subscriptions of a consumer group (`skips.py`).

    The group need not have members. It raises the errors of `PurgeStreamOperation`.

    Attributes:
        leader_epoch: the partition's leader epoch when the proposer verified that the offset is committed.
    """

    name: str
    stream_id: uuid.UUID
    group_id: str
    partition: int
    offset: int
    leader_epoch: int

    level = FeatureLevel.GROUPS

    def encode(self) -> bytes:
        skip = internal_pb2.SkippedMessage(
            group_id=self.group_id,
            partition=self.partition,
            offset=self.offset,
            leader_epoch=self.leader_epoch,
        )
        body = internal_pb2.SkipMessage(name=self.name, stream_id=self.stream_id.bytes, skip=skip)
        return envelope(internal_pb2.SKIP_MESSAGE, body)


@dataclass(frozen=True, slots=True)
class ClearSkipsOperation:
    """The operation that ends a group's skips in some partitions of a stream, or in all if none is named."""

    name: str
    stream_id: uuid.UUID
    group_id: str
    partitions: tuple[int, ...] = ()

    level = FeatureLevel.GROUPS

    def encode(self) -> bytes:
        body = internal_pb2.ClearSkips(
            name=self.name, stream_id=self.stream_id.bytes, group_id=self.group_id, partitions=self.partitions
        )
        return envelope(internal_pb2.CLEAR_SKIPS, body)


StreamOperation: TypeAlias = (
    EditStreamOperation
    | EditQueueOperation
    | FenceKeysOperation
    | PurgeStreamOperation
    | EraseMessagesOperation
    | GiveUpOffsetsOperation
    | AgreeOnDeletionsOperation
    | SkipMessageOperation
    | ClearSkipsOperation
)


def _decode_edit(body: bytes) -> EditStreamOperation:
    message = internal_pb2.EditStream.FromString(body)
    return EditStreamOperation(
        name=message.name,
        stream_id=decode_stream_id(message.stream_id),
        settings=decode_settings(message.settings),
        reset=tuple(message.reset),
        add_subjects=tuple(message.add_subjects),
        remove_subjects=tuple(message.remove_subjects),
        guarantees=decode_guarantees(message.guarantees),
        key_fence=message.key_fence,
    )


def _decode_queue_edit(body: bytes) -> EditQueueOperation:
    message = internal_pb2.EditQueue.FromString(body)
    return EditQueueOperation(
        message.name,
        decode_stream_id(message.stream_id),
        message.settings.group,
        QueueSettings.of_message(message.settings),
        tuple(message.reset),
    )


def _decode_fence(body: bytes) -> FenceKeysOperation:
    message = internal_pb2.FenceKeys.FromString(body)
    return FenceKeysOperation(message.name, decode_stream_id(message.stream_id), message.lifts)


def _decode_purge(body: bytes) -> PurgeStreamOperation:
    message = internal_pb2.PurgeStream.FromString(body)
    return PurgeStreamOperation(
        name=message.name,
        stream_id=decode_stream_id(message.stream_id),
        partitions=tuple(
            PartitionPurgePoint(point.partition, point.before, point.leader_epoch)
            for point in message.partitions
        ),
    )


def _decode_erase(body: bytes) -> EraseMessagesOperation:
    message = internal_pb2.EraseMessages.FromString(body)
    return EraseMessagesOperation(
        name=message.name,
        stream_id=decode_stream_id(message.stream_id),
        partition=message.partition,
        offsets=tuple(message.offsets),
        leader_epoch=message.leader_epoch,
        confirmed=message.confirmed,
        confirmed_by=tuple(message.confirmed_by),
        ids=tuple(message.ids),
        keys=tuple(message.keys),
        whole_keys=message.whole_keys,
        keeps_earlier=message.keeps_earlier,
        inherited=message.inherited,
    )


def _decode_give_up(body: bytes) -> GiveUpOffsetsOperation:
    message = internal_pb2.GiveUpOffsets.FromString(body)
    return GiveUpOffsetsOperation(
        name=message.name,
        stream_id=decode_stream_id(message.stream_id),
        partition=message.partition,
        first=message.offsets.first,
        next_offset=message.offsets.next,
        leader_epoch=message.leader_epoch,
    )


def _decode_agree(body: bytes) -> AgreeOnDeletionsOperation:
    message = internal_pb2.AgreeOnDeletions.FromString(body)
    return AgreeOnDeletionsOperation(
        name=message.name,
        stream_id=decode_stream_id(message.stream_id),
        partition=message.partition,
        leader_epoch=message.leader_epoch,
        agreement=decode_agreement(message.agreement),
    )


def _decode_skip(body: bytes) -> SkipMessageOperation:
    message = internal_pb2.SkipMessage.FromString(body)
    skip = message.skip
    stream_id = decode_stream_id(message.stream_id)
    return SkipMessageOperation(
        message.name, stream_id, skip.group_id, skip.partition, skip.offset, skip.leader_epoch
    )


def _decode_clear_skips(body: bytes) -> ClearSkipsOperation:
    message = internal_pb2.ClearSkips.FromString(body)
    stream_id = decode_stream_id(message.stream_id)
    return ClearSkipsOperation(message.name, stream_id, message.group_id, tuple(message.partitions))


DECODERS: dict[int, Callable[[bytes], StreamOperation]] = {
    internal_pb2.AGREE_ON_DELETIONS: _decode_agree,
    internal_pb2.GIVE_UP_OFFSETS: _decode_give_up,
    internal_pb2.EDIT_STREAM: _decode_edit,
    internal_pb2.FENCE_KEYS: _decode_fence,
    internal_pb2.PURGE_STREAM: _decode_purge,
    internal_pb2.ERASE_MESSAGES: _decode_erase,
    internal_pb2.SKIP_MESSAGE: _decode_skip,
    internal_pb2.CLEAR_SKIPS: _decode_clear_skips,
    internal_pb2.EDIT_QUEUE: _decode_queue_edit,
}
