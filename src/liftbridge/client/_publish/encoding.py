"""Encoding of a publisher's messages, singly or in batches.

`BatchMessage` and `PublishBatchRequest` number their fields like `PublishRequest`. A message is therefore
serialized only once, and either kind of request is a concatenation: the fields that a partition's messages
share, the messages, and their sequence number fields. Messages are serialized here, from cached field
prefixes, because filling a protobuf object with a header takes several times as long.

Invariant: invalid arguments raise in `message`, in the caller's task. Building a request cannot fail.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache

from liftbridge.client._publish.future import PublishFuture
from liftbridge.client.values import AckPolicy, wrong_type
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_prefix

_MAX_CACHED = 4096  # prefixes of one kind
# In a PublishRequest, no expected offset means 0. A message's own one comes later, and so overrides this.
_ANY_OFFSET = api_pb2.PublishRequest(expectedOffset=-1).SerializeToString()
_NOT_BYTES = "the parts of a message must be bytes"


class _FieldPrefixes(dict[int, bytes]):
    """The tag and the varint length that precede a protobuf field below number 16, by the field's size."""

    def __init__(self, number: int) -> None:
        self._tag = number << 3 | 2

    def __missing__(self, size: int) -> bytes:
        if len(self) >= _MAX_CACHED:
            self.clear()
        prefix = [self._tag]
        rest = size
        while rest > 0x7F:
            prefix.append(rest & 0x7F | 0x80)
            rest >>= 7
        encoded = self[size] = bytes([*prefix, rest])
        return encoded


_KEY = _FieldPrefixes(api_pb2.BatchMessage.KEY_FIELD_NUMBER)
_VALUE = _FieldPrefixes(api_pb2.BatchMessage.VALUE_FIELD_NUMBER)
_CORRELATION_ID = _FieldPrefixes(api_pb2.BatchMessage.CORRELATIONID_FIELD_NUMBER)
_MESSAGE = _FieldPrefixes(api_pb2.PublishBatchRequest.MESSAGES_FIELD_NUMBER)


@lru_cache(maxsize=_MAX_CACHED)
def _header_prefix(name: str, size: int) -> bytes:
    """Return what precedes a header's value of `size` bytes. Raises TypeError and ValueError."""
    encoded = api_pb2.BatchMessage(headers={name: bytes(size)}).SerializeToString()
    return encoded[: len(encoded) - size]


class RequestEncoder:
    """Encodes the messages of one publisher."""

    def __init__(self, stream: str, policy: AckPolicy) -> None:
        self._shared = api_pb2.PublishRequest(
            stream=stream,
            ackPolicy=int(policy),  # type: ignore[arg-type]
        )
        self._heads: dict[int, bytes] = {}  # the serialized shared fields, by partition
        self._headers: Mapping[str, bytes] | None = None  # of the last message; the next often has the same
        self._encoded_headers = b""
        self._count = 0

    def message(
        self, value: bytes, key: bytes, headers: Mapping[str, bytes] | None, partition: int, expected: int
    ) -> PublishFuture:
        """Serialize a message, and return its future. Raises TypeError and ValueError."""
        if partition not in self._heads:
            self._shared.partition = partition
            self._heads[partition] = self._shared.SerializeToString()
        if not (isinstance(value, bytes) and isinstance(key, bytes)):
            raise wrong_type(TypeError(_NOT_BYTES), value, key, headers)
        if headers != self._headers:
            self._encode_headers(headers)
        self._count += 1
        correlation_id = f"{self._count}"
        frame = b"".join(
            (
                _KEY[len(key)] if key else b"",
                key,
                _VALUE[len(value)] if value else b"",
                value,
                self._encoded_headers,
                _CORRELATION_ID[len(correlation_id)],
                correlation_id.encode(),
            )
        )
        if expected != -1:
            condition = api_pb2.BatchMessage()
            condition.expectedOffset = expected
            frame += condition.SerializeToString()
        return PublishFuture(correlation_id, frame, partition)

    def _encode_headers(self, headers: Mapping[str, bytes] | None) -> None:
        copy = dict(headers or ())  # the caller may change its mapping for the next message
        parts: list[bytes] = []
        for name, content in copy.items():
            if not isinstance(content, bytes):
                raise wrong_type(TypeError(_NOT_BYTES), b"", b"", copy)
            parts += _header_prefix(name, len(content)), content
        self._headers = None if headers is None else copy
        self._encoded_headers = b"".join(parts)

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
        parts = [self._heads[futures[0].partition], _CORRELATION_ID[len(name)], name, fields]
        for future in futures:
            parts.append(_MESSAGE[future.bytes])
            parts.append(future.frame)
        request = b"".join(parts)
        return [message_prefix(len(request)), request]
