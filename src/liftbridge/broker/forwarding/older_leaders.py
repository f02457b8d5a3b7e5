"""Converts the responses of `Subscribe` to those of `SubscribeBatches`, for leaders before version 0.6.0.

This decodes each message, which is acceptable for the duration of an upgrade.

Invariant: messages and reports keep their order, and no batch waits for more messages.

Tests: tests/system/clustering/test_forwarded_batches.py.
"""

from __future__ import annotations

from collections.abc import Iterator

from liftbridge._log import with_canonical_headers
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE, message_frame
from liftbridge.protocol.names import ADDED_HEADERS

# Converting a larger batch would block the event loop for too long.
_MAX_BYTES = 65536


def as_batches(frames: memoryview, max_bytes: int) -> Iterator[bytes]:
    """Yield the length-prefixed responses that stand for these, with at most `max_bytes` in each batch."""
    batch = api_pb2.RecordBatch()
    size = 0
    max_bytes = min(max_bytes, _MAX_BYTES)
    while frames:
        end = PREFIX_SIZE + PREFIX.unpack_from(frames)[1]
        response = bytes(frames[PREFIX_SIZE:end])
        frames = frames[end:]
        record = api_pb2.Record.FromString(with_canonical_headers(response))
        headers = record.headers  # only messages have any
        if size and (not headers or size + end > max_bytes):
            yield message_frame(batch.SerializeToString())
            batch = api_pb2.RecordBatch()
            size = 0
        if not headers:
            yield message_frame(response)
            continue
        for name in ADDED_HEADERS:
            del headers[name]
        record.DiscardUnknownFields()  # the stream and the partition
        batch.records.append(record)
        size += end  # a record is smaller than its message
    if size:
        yield message_frame(batch.SerializeToString())
