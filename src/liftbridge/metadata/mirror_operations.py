"""Operations on mirrors. `CreateStream` creates one, and `mirrors.py` has the effects.

All raise NOT_FOUND as `DeleteStream` does, and FAILED_PRECONDITION if the stream is no mirror.

Tests: tests/metadata/test_metadata_mirrors.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from liftbridge.metadata.model import SourceCheck
from liftbridge.metadata.operation_format import decode_stream_id, envelope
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
    """

    name: str
    stream_id: uuid.UUID
    next_offsets: tuple[int, ...]
    leader_epochs: tuple[int, ...]

    def encode(self) -> bytes:
        """The stored form."""
        body = internal_pb2.PromoteMirror(
            name=self.name,
            stream_id=self.stream_id.bytes,
            next_offsets=self.next_offsets,
            leader_epochs=self.leader_epochs,
        )
        return envelope(internal_pb2.PROMOTE_MIRROR, body)


MirrorOperation: TypeAlias = CheckMirror | StopMirror | PromoteMirror


def _decode_check(body: bytes) -> CheckMirror:
    message = internal_pb2.CheckMirror.FromString(body)
    check = SourceCheck(message.check.partition, message.check.unclean_epoch, message.check.divergence)
    return CheckMirror(message.name, decode_stream_id(message.stream_id), check)


def _decode_stop(body: bytes) -> StopMirror:
    message = internal_pb2.StopMirror.FromString(body)
    return StopMirror(message.name, decode_stream_id(message.stream_id))


def _decode_promote(body: bytes) -> PromoteMirror:
    message = internal_pb2.PromoteMirror.FromString(body)
    stream_id = decode_stream_id(message.stream_id)
    return PromoteMirror(message.name, stream_id, tuple(message.next_offsets), tuple(message.leader_epochs))


DECODERS: dict[int, Callable[[bytes], MirrorOperation]] = {
    internal_pb2.CHECK_MIRROR: _decode_check,
    internal_pb2.STOP_MIRROR: _decode_stop,
    internal_pb2.PROMOTE_MIRROR: _decode_promote,
}
