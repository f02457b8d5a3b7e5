"""Decodes the result of a read from a log, for the few readers in the server that need Python objects."""

from __future__ import annotations

from collections.abc import Iterator

from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE


def messages_in(frames: bytes) -> Iterator[api_pb2.Message]:
    """Yield the messages in a buffer of length-prefixed messages."""
    at = 0
    while at < len(frames):
        end = at + PREFIX_SIZE + PREFIX.unpack_from(frames, at)[1]
        yield api_pb2.Message.FromString(frames[at + PREFIX_SIZE : end])
        at = end
