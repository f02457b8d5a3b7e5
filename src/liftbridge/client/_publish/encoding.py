"""The requests of a publisher, which have single messages or batches.

Either kind of request is a concatenation: the fields that a partition's messages share, the messages as
`per_message.py` has serialized them, and their sequence number fields.

Invariant: building a request cannot fail.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.per_message import MessageEncoder, batch_fields
from liftbridge.client.values import AckPolicy
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_prefix

# In a PublishRequest, no expected offset means 0. A message's own one comes later, and so overrides this.
_ANY_OFFSET = api_pb2.PublishRequest(expectedOffset=-1).SerializeToString()


def _head(stream: str, policy: AckPolicy, partition: int) -> bytes:
    request = api_pb2.PublishRequest(stream=stream, partition=partition, ackPolicy=int(policy))  # type: ignore[arg-type]
    return request.SerializeToString()


class RequestEncoder:
    """Encodes the requests of one publisher, from the futures that `messages` has created."""

    def __init__(self, stream: str, policy: AckPolicy) -> None:
        self.messages = MessageEncoder(PublishFuture, partial(_head, stream, policy))
        self._heads = self.messages.heads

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
        head = self._heads[futures[0].partition]
        parts = [b"", head, fields]
        parts[0] = message_prefix(len(head) + len(fields) + batch_fields(b"%d" % batch_id, futures, parts))
        return parts
