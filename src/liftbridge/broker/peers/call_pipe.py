"""The two ends of a gRPC call between servers, with the same interface.

Both ends send and receive complete gRPC messages with length prefixes. When the call terminates for any
reason, sending and receiving raise LinkError.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Protocol, TypeAlias

import trio

from liftbridge.client._connections.connection import GrpcClientCall, GrpcClientConnection
from liftbridge.client.errors import RpcError, StatusCode, TlsError
from liftbridge.client.options import Options
from liftbridge.net.rpc import RawGrpcCall, RpcFailedError
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.grpc_messages import message_frame

from . import link_limits
from .link_connection import connect
from .model import HandshakeError, LinkError, LinkRefusalReason, PeerLinkKind

SERVICE = "liftbridge.Peers"

_REFUSALS = (
    StatusCode.UNAUTHENTICATED,
    StatusCode.FAILED_PRECONDITION,
    StatusCode.ALREADY_EXISTS,
    StatusCode.INVALID_ARGUMENT,
    StatusCode.RESOURCE_EXHAUSTED,
    StatusCode.UNIMPLEMENTED,
)


OnMessages: TypeAlias = Callable[[list[bytes]], bool]


class PeerCallEndpoint(Protocol):
    """Either end of a bidirectional gRPC call between two servers."""

    @property
    def last_received(self) -> float:
        """When the last byte arrived, on Trio's clock."""

    @property
    def room(self) -> int:
        """The number of bytes that `send_at_once` accepts now."""

    def set_on_messages(self, take: OnMessages) -> None:
        """Set a callback that handles messages as soon as they are read, without waking a task.

        It is called only while `receive` is waiting. If it returns False, `receive` returns the messages.
        """

    async def receive(self) -> list[bytes]:
        """Return the received messages, at least one. Raises LinkError."""

    async def send(self, data: bytes | memoryview) -> None:
        """Send complete messages, waiting for space if necessary. Raises LinkError.

        Only one task may send at a time, and nothing may be sent after a send was cancelled.
        """

    @property
    def send_at_once(self) -> Callable[[bytes], bool]:
        """A function that sends the data if all of it fits, and otherwise returns False. No other
        task may be sending."""


class HandshakeChannel:
    """A wrapper that sends and receives one message at a time on a call, for the link handshake."""

    def __init__(self, pipe: PeerCallEndpoint) -> None:
        self._pipe = pipe
        self._inbox: list[bytes] = []

    async def receive_one(self) -> bytes:
        """Return the next message. Raises LinkError."""
        if not self._inbox:
            self._inbox = await self._pipe.receive()
        return self._inbox.pop(0)

    async def send_one(self, message: bytes) -> None:
        """Send a message. Raises LinkError."""
        await self._pipe.send(message_frame(message))

    def end(self) -> tuple[PeerCallEndpoint, list[bytes]]:
        """Return the underlying call, and any messages that arrived after the last handshake message."""
        return self._pipe, self._inbox


class IncomingPeerCall:
    """The accepting server's end of a call between servers."""

    def __init__(self, call: RawGrpcCall) -> None:
        self._call = call
        self.send_at_once = call.send_at_once

    @property
    def last_received(self) -> float:
        return self._call.last_received

    @property
    def room(self) -> int:
        return self._call.room

    def set_on_messages(self, take: OnMessages) -> None:
        self._call.set_on_messages(take)

    async def receive(self) -> list[bytes]:
        try:
            messages = await self._call.receive()
        except RpcFailedError as error:
            raise LinkError(
                f"the gRPC call failed, so the other server sends no messages: {error}"
            ) from error
        if not messages:
            raise LinkError("the gRPC call ended because the other server closed it")
        return messages

    async def send(self, data: bytes | memoryview) -> None:
        try:
            await self._call.send(data)
        except trio.ClosedResourceError as error:
            raise LinkError("the gRPC call ended because the other server closed it") from error


class OutgoingPeerCall:
    """The connecting server's end of a call to the server at `address`."""

    def __init__(
        self, address: tuple[str, int], connection: GrpcClientConnection, call: GrpcClientCall
    ) -> None:
        self.address = address
        self._connection = connection
        self.send_at_once = call.send_at_once
        self._call = call

    @property
    def last_received(self) -> float:
        return self._connection.last_received

    @property
    def room(self) -> int:
        return self._call.room

    def set_on_messages(self, take: OnMessages) -> None:
        self._call.on_messages = take

    async def receive(self) -> list[bytes]:
        try:
            messages = await self._call.receive()
        except RpcError as error:
            raise LinkError(error.message, refused=error.code in _REFUSALS) from error
        if not messages:
            raise LinkError("the gRPC call ended because the other server closed it")
        return messages

    async def send(self, data: bytes | memoryview) -> None:
        try:
            await self._call.send(data)
        except RpcError as error:
            raise LinkError(error.message) from error


# The HTTP/2 keepalive is effectively disabled, because links send their own heartbeats.
_options = partial(Options, connect_timeout=link_limits.CONNECT_SECONDS, keepalive_interval=3600)
_OPTIONS = {
    PeerLinkKind.CONTROL: _options(
        max_message_bytes=link_limits.MAX_PIECE + 1, write_buffer=4 * link_limits.MAX_PIECE
    ),
    PeerLinkKind.DATA: _options(
        max_message_bytes=link_limits.MAX_PAYLOAD_BYTES, stream_window=4 * link_limits.MIB
    ),
    PeerLinkKind.PUBLISH: _options(max_message_bytes=link_limits.MAX_PAYLOAD_BYTES),
    PeerLinkKind.CLUSTER: _options(max_message_bytes=link_limits.MAX_HANDSHAKE_BYTES),
}


async def dial(
    address: tuple[str, int],
    tls: ssl.SSLContext | None,
    purpose: PeerLinkKind,
    work: Callable[[OutgoingPeerCall], Awaitable[None]],
    read_cycle: ReadCycle,
) -> None:
    """Connect, open a call, and run `work`. The connection is closed afterwards.

    Raises LinkError and HandshakeError, including those from `work`.
    """
    with _link_errors():
        connection = await connect(*address, tls, _OPTIONS[purpose], read_cycle)
    failed: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        try:
            with trio.move_on_after(link_limits.HANDSHAKE_SECONDS) as scope, _link_errors():
                await connection.ready()
                call = await connection.call(f"/{SERVICE}/{purpose.value}")
            if scope.cancelled_caught:
                failed = LinkError(f"{connection.address} accepts connections but does not answer")
            else:
                await work(OutgoingPeerCall(address, connection, call))
        except (LinkError, HandshakeError) as error:
            failed = error  # re-raised below, so that the nursery does not wrap it in an ExceptionGroup
        nursery.cancel_scope.cancel()
    if failed is not None:
        raise failed


@contextmanager
def _link_errors() -> Iterator[None]:
    """Convert the client's connection errors to HandshakeError and LinkError."""
    try:
        yield
    except TlsError as error:
        remedy = "check tls.cert and clustering.tls.ca of both servers, and the hosts in their certificates"
        raise HandshakeError(LinkRefusalReason.CERTIFICATE, f"{error.message}; {remedy}") from error
    except RpcError as error:
        raise LinkError(error.message) from error
