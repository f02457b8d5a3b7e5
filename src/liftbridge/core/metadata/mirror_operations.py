"""Operations on mirrors. `mirrors.py` applies them. Mirrors are created by `CreateStreamOperation`.

All fail with NOT_FOUND for an unknown stream, and with FAILED_PRECONDITION if the stream is not a mirror.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from liftbridge.core.metadata.model import (
    DurabilitySettings,
    MirrorDivergenceResult,
    MirrorSyncState,
    StreamSettings,
    decode_followed,
    decode_guarantees,
    decode_settings,
    encode_followed,
    encode_guarantees,
    encode_settings,
)
from liftbridge.core.metadata.operation_format import decode_stream_id, envelope
from liftbridge.proto import internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.stream_settings import level_of_settings


@dataclass(frozen=True, slots=True)
class RecordMirrorCheckOperation:
    """The operation that records the result of comparing a mirror partition with its source."""

    name: str
    stream_id: uuid.UUID
    check: MirrorDivergenceResult

    @property
    def level(self) -> FeatureLevel:
        return FeatureLevel.DELETIONS if self.check.clean_at_start else FeatureLevel.MIRRORS

    def encode(self) -> bytes:
        check = internal_pb2.SourceCheck(**self.check._asdict())
        body = internal_pb2.CheckMirror(name=self.name, stream_id=self.stream_id.bytes, check=check)
        return envelope(internal_pb2.CHECK_MIRROR, body)


@dataclass(frozen=True, slots=True)
class SyncMirrorSettingsOperation:
    """The operation that copies the source's settings and subjects to a mirror, except for overrides.

    Attributes:
        settings: all settings that the mirror is to have. None stands for the server's default.
        guarantees: the durability settings derived from `settings`.
        followed: the new value of `MirrorRecord.followed`. The mirror's existing list of overridden settings
            (`own`) is kept, because an edit may have changed it since this operation was proposed.
    """

    name: str
    stream_id: uuid.UUID
    settings: StreamSettings
    guarantees: DurabilitySettings
    followed: MirrorSyncState

    @property
    def level(self) -> FeatureLevel:
        return max(FeatureLevel.STREAM_STATE, level_of_settings(self.settings.given()))

    def encode(self) -> bytes:
        body = internal_pb2.FollowSource(
            name=self.name,
            stream_id=self.stream_id.bytes,
            settings=encode_settings(self.settings),
            guarantees=encode_guarantees(self.guarantees),
            followed=encode_followed(self.followed),
        )
        return envelope(internal_pb2.FOLLOW_SOURCE, body)


@dataclass(frozen=True, slots=True)
class StopMirrorOperation:
    """The operation that permanently stops a mirror's copying, as the first step of a promotion."""

    name: str
    stream_id: uuid.UUID

    level = FeatureLevel.MIRRORS

    def encode(self) -> bytes:
        body = internal_pb2.StopMirror(name=self.name, stream_id=self.stream_id.bytes)
        return envelope(internal_pb2.STOP_MIRROR, body)


@dataclass(frozen=True, slots=True)
class PromoteMirrorOperation:
    """The operation that turns a stopped mirror into an ordinary stream.

    It fails if a partition's leader has changed since it reported its next offset.

    Attributes:
        next_offsets: each partition's next offset, indexed by partition id. All lower offsets are committed.
        leader_epochs: the epochs of the leaders that reported these offsets.
        state_ns: when the mirror's consumer state was copied from the source; 0 if it never was.
    """

    name: str
    stream_id: uuid.UUID
    next_offsets: tuple[int, ...]
    leader_epochs: tuple[int, ...]
    state_ns: int = 0

    @property
    def level(self) -> FeatureLevel:
        return FeatureLevel.STREAM_STATE if self.state_ns else FeatureLevel.MIRRORS

    def encode(self) -> bytes:
        body = internal_pb2.PromoteMirror(
            name=self.name,
            stream_id=self.stream_id.bytes,
            next_offsets=self.next_offsets,
            leader_epochs=self.leader_epochs,
            state_ns=self.state_ns,
        )
        return envelope(internal_pb2.PROMOTE_MIRROR, body)


MirrorOperation: TypeAlias = (
    RecordMirrorCheckOperation | SyncMirrorSettingsOperation | StopMirrorOperation | PromoteMirrorOperation
)


def _decode_check(body: bytes) -> RecordMirrorCheckOperation:
    message = internal_pb2.CheckMirror.FromString(body)
    check = MirrorDivergenceResult.decode(message.check)
    return RecordMirrorCheckOperation(message.name, decode_stream_id(message.stream_id), check)


def _decode_follow(body: bytes) -> SyncMirrorSettingsOperation:
    message = internal_pb2.FollowSource.FromString(body)
    return SyncMirrorSettingsOperation(
        message.name,
        decode_stream_id(message.stream_id),
        decode_settings(message.settings),
        decode_guarantees(message.guarantees),
        decode_followed(message.followed),
    )


def _decode_stop(body: bytes) -> StopMirrorOperation:
    message = internal_pb2.StopMirror.FromString(body)
    return StopMirrorOperation(message.name, decode_stream_id(message.stream_id))


def _decode_promote(body: bytes) -> PromoteMirrorOperation:
    message = internal_pb2.PromoteMirror.FromString(body)
    stream_id = decode_stream_id(message.stream_id)
    offsets = tuple(message.next_offsets)
    epochs = tuple(message.leader_epochs)
    return PromoteMirrorOperation(message.name, stream_id, offsets, epochs, message.state_ns)


DECODERS: dict[int, Callable[[bytes], MirrorOperation]] = {
    internal_pb2.CHECK_MIRROR: _decode_check,
    internal_pb2.FOLLOW_SOURCE: _decode_follow,
    internal_pb2.STOP_MIRROR: _decode_stop,
    internal_pb2.PROMOTE_MIRROR: _decode_promote,
}
