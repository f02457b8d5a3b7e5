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

from .context import CallContext
from .stream import Http2ServerStream


class RawGrpcCall:
    """A bidirectional stream of undecoded messages from another server. It ends when its handler returns."""

    __slots__ = ("context", "stream")

    def __init__(self, stream: Http2ServerStream, context: CallContext) -> None:
        self.stream = stream
        self.context = context

    @property
    def uses_tls(self) -> bool:
        return self.stream.connection.uses_tls

    def uncount(self) -> None:
        """Exempt the connection from the limits for clients, once the caller is authenticated as a server."""
        self.stream.connection.uncount()

    def raise_max_message(self, size: int) -> None:
        """Accept larger messages than the service does from callers that are not authenticated."""
        self.stream.max_message = size


RawHandler: TypeAlias = Callable[[RawGrpcCall], Awaitable[None]]


@dataclass(frozen=True)
class RawGrpcService:
    """A gRPC service between servers that exchanges undecoded messages, such as "liftbridge.Peers"."""

    name: str
    methods: Mapping[str, RawHandler]
    max_message: int  # the maximum size of a received message, in bytes
