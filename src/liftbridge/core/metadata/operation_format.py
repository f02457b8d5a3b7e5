"""The stored form of metadata operations (kind, layout version and body), and shared decoding helpers."""

from __future__ import annotations

import uuid
from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from liftbridge.proto import internal_pb2

M = TypeVar("M", bound=Message)

LAYOUT_VERSION = 1


class OperationError(ValueError):
    """The bytes are not a valid metadata operation, or the operation is unknown to this version."""


def envelope(kind: internal_pb2.OperationKind, body: Message) -> bytes:
    """Encode an operation's body together with its kind and the layout version."""
    return internal_pb2.Operation(
        version=LAYOUT_VERSION, kind=kind, body=body.SerializeToString(deterministic=True)
    ).SerializeToString(deterministic=True)


def decode_stream_id(data: bytes) -> uuid.UUID:
    """Decode the UUID of a stream from 16 bytes. Raises OperationError for any other length."""
    return decode_uuid(data, "stream id")


def encode_key(key: tuple[uuid.UUID, int]) -> internal_pb2.ReplicaId:
    """Encode the key of a partition: the UUID of its stream and its number."""
    return internal_pb2.ReplicaId(stream_id=key[0].bytes, partition=key[1])


def decode_key(message: internal_pb2.ReplicaId) -> tuple[uuid.UUID, int]:
    """Decode the key of a partition. Raises OperationError."""
    return decode_stream_id(message.stream_id), message.partition


def decode_uuid(data: bytes, what: str) -> uuid.UUID:
    """Decode a UUID from 16 bytes. Raises OperationError, which names `what`, for any other length."""
    if len(data) != 16:
        raise OperationError(f"{what} has {len(data)} bytes, not 16")
    return uuid.UUID(bytes=data)


def decode_message(kind: type[M], data: bytes, what: str) -> M:
    """Decode a protobuf message from another server or from disk. Raises OperationError, naming `what`."""
    message = kind()
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise OperationError(f"the data is not {what}: {error}") from error
    return message
