"""Operations on mirrors. `CreateStream` creates one, and `mirrors.py` has the effects.

All raise NOT_FOUND as `DeleteStream` does, and FAILED_PRECONDITION if the stream is no mirror.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from liftbridge.core.metadata.model import (
    Followed,
    Guarantees,
    SourceCheck,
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


@dataclass(frozen=True, slots=True)
class CheckMirror:
    """Keep the result of comparing a partition with its source, for all later leaders."""

    name: str
    stream_id: uuid.UUID
    check: SourceCheck

    def encode(self) -> bytes:
        """The stored form."""
        check = internal_pb2.SourceCheck(**self.check._asdict())
        body = internal_pb2.CheckMirror(name=self.name, stream_id=self.stream_id.bytes, check=check)
        return envelope(internal_pb2.CHECK_MIRROR, body)


@dataclass(frozen=True, slots=True)
class FollowSource:
    """Give a mirror the settings and subjects of its source, except where it has its own.

    Attributes:
        name, stream_id: as in `DeleteStream`.
        settings: all settings that the mirror is to have. None stands for the server's default.
        guarantees: those that follow from `settings`.
        followed: replaces that of the mirror. Its `own` counts only if the mirror has none yet, because an
            edit may have been applied since this operation was made.
    """

    name: str
    stream_id: uuid.UUID
    settings: StreamSettings
    guarantees: Guarantees
    followed: Followed

    def encode(self) -> bytes:
        """The stored form."""
        body = internal_pb2.FollowSource(
            name=self.name,
            stream_id=self.stream_id.bytes,
            settings=encode_settings(self.settings),
            guarantees=encode_guarantees(self.guarantees),
            followed=encode_followed(self.followed),
        )
        return envelope(internal_pb2.FOLLOW_SOURCE, body)


@dataclass(frozen=True, slots=True)
class StopMirror:
    """End the copying for good. This is the first step of a promotion."""

    name: str
    stream_id: uuid.UUID

    def encode(self) -> bytes:
        """The stored form."""
        body = internal_pb2.StopMirror(name=self.name, stream_id=self.stream_id.bytes)
        return envelope(internal_pb2.STOP_MIRROR, body)


@dataclass(frozen=True, slots=True)
class PromoteMirror:
    """Turn a stopped mirror into an ordinary stream. FAILED_PRECONDITION if a leader has changed.

    Attributes:
        name, stream_id: as in `DeleteStream`.
        next_offsets: where the partitions end, by id. Everything below is committed.
        leader_epochs: of the leaders that have named these offsets.
        state_ns: the time of the consumer state that the mirror has. 0 if none was copied.
    """

    name: str
    stream_id: uuid.UUID
    next_offsets: tuple[int, ...]
    leader_epochs: tuple[int, ...]
    state_ns: int = 0

    def encode(self) -> bytes:
        """The stored form."""
        body = internal_pb2.PromoteMirror(
            name=self.name,
            stream_id=self.stream_id.bytes,
            next_offsets=self.next_offsets,
            leader_epochs=self.leader_epochs,
            state_ns=self.state_ns,
        )
        return envelope(internal_pb2.PROMOTE_MIRROR, body)


MirrorOperation: TypeAlias = CheckMirror | FollowSource | StopMirror | PromoteMirror


def _decode_check(body: bytes) -> CheckMirror:
    message = internal_pb2.CheckMirror.FromString(body)
    check = SourceCheck(message.check.partition, message.check.unclean_epoch, message.check.divergence)
    return CheckMirror(message.name, decode_stream_id(message.stream_id), check)


def _decode_follow(body: bytes) -> FollowSource:
    message = internal_pb2.FollowSource.FromString(body)
    return FollowSource(
        message.name,
        decode_stream_id(message.stream_id),
        decode_settings(message.settings),
        decode_guarantees(message.guarantees),
        decode_followed(message.followed),
    )


def _decode_stop(body: bytes) -> StopMirror:
    message = internal_pb2.StopMirror.FromString(body)
    return StopMirror(message.name, decode_stream_id(message.stream_id))


def _decode_promote(body: bytes) -> PromoteMirror:
    message = internal_pb2.PromoteMirror.FromString(body)
    stream_id = decode_stream_id(message.stream_id)
    offsets, epochs = tuple(message.next_offsets), tuple(message.leader_epochs)
    return PromoteMirror(message.name, stream_id, offsets, epochs, message.state_ns)


DECODERS: dict[int, Callable[[bytes], MirrorOperation]] = {
    internal_pb2.CHECK_MIRROR: _decode_check,
    internal_pb2.FOLLOW_SOURCE: _decode_follow,
    internal_pb2.STOP_MIRROR: _decode_stop,
    internal_pb2.PROMOTE_MIRROR: _decode_promote,
}
