"""gRPC messages as bytes: a length prefix, then the message.

The prefix is a zero byte, which says that the message is not compressed, and four bytes of length, big
endian. The C cores write it themselves (`native/shared/grpc.h`).

Tests: tests/net/rpc/test_rpc_abuse.py, tests/native/test_wire_publish.py.
"""

from __future__ import annotations

import struct

PREFIX = struct.Struct(">BL")
PREFIX_SIZE = PREFIX.size


def message_prefix(length: int) -> bytes:
    """Return the prefix of a message that has so many bytes."""
    return PREFIX.pack(0, length)


def message_frame(message: bytes) -> bytes:
    """Return a serialized message with its prefix."""
    return PREFIX.pack(0, len(message)) + message


EMPTY_MESSAGE = message_frame(b"")
