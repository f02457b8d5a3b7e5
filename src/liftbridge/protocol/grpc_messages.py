"""The length-prefixed framing of gRPC messages.

The prefix is a zero byte, meaning uncompressed, and a four-byte big-endian length. Native code has its
own implementation (`native/shared/grpc.h`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from liftbridge.proto import api_pb2

PREFIX = struct.Struct(">BL")
PREFIX_SIZE = PREFIX.size


def message_prefix(length: int) -> bytes:
    """Return the prefix for a message of `length` bytes."""
    return PREFIX.pack(0, length)


def message_frame(message: bytes) -> bytes:
    """Return a serialized message with its prefix."""
    return PREFIX.pack(0, len(message)) + message


def messages_in(frames: bytes) -> Iterator[api_pb2.Message]:
    """Yield the messages in the result of a read from a log."""
    at = 0
    while at < len(frames):
        end = at + PREFIX_SIZE + PREFIX.unpack_from(frames, at)[1]
        yield api_pb2.Message.FromString(frames[at + PREFIX_SIZE : end])
        at = end


EMPTY_MESSAGE = message_frame(b"")
