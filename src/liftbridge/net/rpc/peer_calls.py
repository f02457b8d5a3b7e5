"""Calls between servers: bytes in both directions, without protobuf and without a time limit.

A `RawGrpcService` uses the same port as the API. Authorization covers clients only, so the handlers of a
`RawGrpcService` must check the peer themselves. After that, `RawGrpcCall.uncount` removes the connection from
the limits for clients. The connection then no longer serves API calls.

Tests: tests/broker/peers/test_peers_beside_clients.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE

from .context import CallContext
from .stream import Http2ServerStream


class RawGrpcCall:
    """A bidirectional stream of undecoded messages from another server. It ends when its handler returns.

    Attributes:
        send_at_once: sends the data if all of it fits, and otherwise returns False. No other task
            may be sending.
    """

    __slots__ = ("_stream", "context", "send_at_once")

    def __init__(self, stream: Http2ServerStream, context: CallContext) -> None:
        self._stream = stream
        self.context = context
        self.send_at_once: Callable[[bytes], bool] = stream.send_at_once

    @property
    def last_received(self) -> float:
        """When the caller last sent any data, on Trio's clock."""
        return self._stream.connection.last_received

    def uncount(self) -> None:
        """Exempt the connection from the limits for clients, once the caller is authenticated as a server."""
        self._stream.connection.uncount()

    def raise_max_message(self, size: int) -> None:
        """Accept larger messages than the service does from callers that are not authenticated."""
        self._stream.max_message = size

    @property
    def room(self) -> int:
        """The number of bytes that `send_at_once` accepts now."""
        return self._stream.room

    def set_on_messages(self, take: Callable[[list[bytes]], bool]) -> None:
        """Pass messages to `take` as soon as they are read, while `receive` is waiting.

        If `take` returns False, it has not consumed the messages and `receive` returns them.
        """

        def intake(batch: bytes) -> int:
            size = len(batch)
            only = PREFIX.unpack_from(batch)[1] == size - PREFIX_SIZE
            return size if take([batch[PREFIX_SIZE:]] if only else split(batch)) else 0

        self._stream.intake = intake

    async def receive(self) -> list[bytes]:
        """Return all received messages, or an empty list at the end of the stream. Raises RpcFailedError."""
        batch = await self._stream.receive_batch()
        return [] if batch is None else split(batch)

    async def send(self, data: bytes | memoryview) -> None:
        """Send complete length-prefixed messages, waiting for flow control.

        Only one task may send at a time, and nothing may be sent after a send was cancelled.
        """
        await self._stream.send_reserved(data, is_complete=True)


def split(batch: bytes) -> list[bytes]:
    """Split length-prefixed messages."""
    messages: list[bytes] = []
    position, size = 0, len(batch)
    while position < size:
        _, length = PREFIX.unpack_from(batch, position)
        position += PREFIX_SIZE
        messages.append(batch[position : position + length])
        position += length
    return messages


RawHandler: TypeAlias = Callable[[RawGrpcCall], Awaitable[None]]


@dataclass(frozen=True)
class RawGrpcService:
    """A gRPC service between servers that exchanges undecoded messages, such as "liftbridge.Peers"."""

    name: str
    methods: Mapping[str, RawHandler]
    max_message: int  # the maximum size of a received message, in bytes
