"""Decodes the result of a read from a log, for the few readers in the server that need Python objects."""

from __future__ import annotations

from collections.abc import Iterator

from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE


def first_offset(frames: bytes) -> int:
    """Return the offset of the first record that a read has returned, with any framing."""
    # A `Message` is also a valid `RecordBatch`, with the same offset and without records.
    first = api_pb2.RecordBatch.FromString(frames[PREFIX_SIZE : PREFIX_SIZE + PREFIX.unpack_from(frames)[1]])
    return first.records[0].offset if first.records else first.offset


def messages_in(frames: bytes) -> Iterator[api_pb2.Message]:
    """Yield the messages in a buffer of length-prefixed messages."""
    at = 0
    while at < len(frames):
        end = at + PREFIX_SIZE + PREFIX.unpack_from(frames, at)[1]
        yield api_pb2.Message.FromString(frames[at + PREFIX_SIZE : end])
        at = end
