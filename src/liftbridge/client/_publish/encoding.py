"""Encoding of a publisher's messages, singly or in batches.

`BatchMessage` and `PublishBatchRequest` number their fields like `PublishRequest`. A message is therefore
serialized only once, and either kind of request is a concatenation: the fields that a partition's messages
share, the messages, and their sequence number fields.

Invariant: invalid arguments raise in `message`, in the caller's task. Building a request cannot fail.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache

from liftbridge.client._publish.future import PublishFuture
from liftbridge.client.values import AckPolicy, wrong_type
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_prefix

_REUSE_BYTES = 1 << 20  # replace the reused message after this many bytes, to free its memory
# In a PublishRequest, no expected offset means 0. A message's own one comes later, and so overrides this.
_ANY_OFFSET = api_pb2.PublishRequest(expectedOffset=-1).SerializeToString()
_CORRELATION_ID_TAG = 7 << 3 | 2
_MESSAGES_TAG = 10 << 3 | 2


class RequestEncoder:
    """Encodes the messages of one publisher."""

    def __init__(self, stream: str, policy: AckPolicy) -> None:
        self._shared = api_pb2.PublishRequest(
            stream=stream,
            ackPolicy=int(policy),  # type: ignore[arg-type]
        )
        self._heads: dict[int, bytes] = {}  # the serialized shared fields, by partition
        self._message = api_pb2.BatchMessage()
        self._reused_bytes = 0
        self._count = 0

    def message(
        self, value: bytes, key: bytes, headers: Mapping[str, bytes] | None, partition: int, expected: int
    ) -> PublishFuture:
        """Serialize a message, and return its future. Raises TypeError and ValueError."""
        if partition not in self._heads:
            self._shared.partition = partition
            self._heads[partition] = self._shared.SerializeToString()
        # Reusing the object is three times as fast as creating one. It is replaced periodically, because
        # protobuf frees overwritten field values only together with the object.
        if self._reused_bytes > _REUSE_BYTES:
            self._message, self._reused_bytes = api_pb2.BatchMessage(), 0
        message = self._message
        self._count += 1
        try:
            message.key = key
            message.value = value
            message.correlationId = correlation_id = str(self._count)
            if expected != -1:
                message.expectedOffset = expected
            if headers:
                message.headers.update(headers)
            encoded = message.SerializeToString()
        except TypeError as error:
            raise wrong_type(error, value, key, headers) from None
        finally:
            if headers:
                message.headers.clear()
            if expected != -1:
                message.ClearField("expectedOffset")
        self._reused_bytes += len(encoded)
        return PublishFuture(correlation_id, encoded, partition)

    def request(self, future: PublishFuture) -> bytes:
        """Return the PublishRequest of a message, for a unary call."""
        return self._heads[future.partition] + _ANY_OFFSET + future.frame

    def singly(self, futures: Iterable[PublishFuture], numbers: Iterable[bytes]) -> list[bytes]:
        """Return the parts of a framed PublishRequest for each message with its sequence number fields."""
        parts: list[bytes] = []
        for future, fields in zip(futures, numbers, strict=False):
            head = self._heads[future.partition] + _ANY_OFFSET
            parts += message_prefix(len(head) + future.bytes + len(fields)), head, future.frame, fields
        return parts

    def batch(self, batch_id: int, futures: list[PublishFuture], fields: bytes) -> list[bytes]:
        """Return the parts of a framed PublishBatchRequest, for consecutive messages of one partition."""
        name = b"%d" % batch_id
        head = b"%b%c%c%b%b" % (
            self._heads[futures[0].partition],
            _CORRELATION_ID_TAG,
            len(name),
            name,
            fields,
        )
        parts, size = [b"", head], len(head)
        for future in futures:
            prefix = _entry_prefix(future.bytes)
            parts += prefix, future.frame
            size += len(prefix) + future.bytes
        parts[0] = message_prefix(size)
        return parts


@lru_cache(maxsize=4096)
def _entry_prefix(size: int) -> bytes:
    """Return the tag and the varint length that precede a message of `size` bytes in a batch."""
    prefix = [_MESSAGES_TAG]
    while size > 0x7F:
        prefix.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([*prefix, size])
