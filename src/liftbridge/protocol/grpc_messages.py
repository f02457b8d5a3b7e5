"""The length-prefixed framing of gRPC messages.

The prefix is a zero byte, meaning uncompressed, and a four-byte big-endian length. Native code has its
own implementation (`native/shared/grpc.h`).
"""

from __future__ import annotations

import struct

PREFIX = struct.Struct(">BL")
PREFIX_SIZE = PREFIX.size


def message_prefix(length: int) -> bytes:
    """Return the prefix for a message of `length` bytes."""
    return PREFIX.pack(0, length)


def message_frame(message: bytes) -> bytes:
    """Return a serialized message with its prefix."""
    return PREFIX.pack(0, len(message)) + message


EMPTY_MESSAGE = message_frame(b"")


def split_messages(batch: bytes) -> list[bytes]:
    """Split length-prefixed messages."""
    messages: list[bytes] = []
    position = 0
    size = len(batch)
    while position < size:
        _, length = PREFIX.unpack_from(batch, position)
        position += PREFIX_SIZE
        messages.append(batch[position : position + length])
        position += length
    return messages
