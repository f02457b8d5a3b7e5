"""The two ends of a gRPC call between servers, with the same interface.

Both ends send and receive complete gRPC messages with length prefixes. Any end of the call raises LinkError
with the known reason.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable
from typing import Protocol, TypeAlias

import trio

from liftbridge.client._connections.connection import Call, Connection
from liftbridge.client.errors import RpcError, StatusCode, TlsError
from liftbridge.client.options import Options
from liftbridge.net.rpc import RawCall, RpcFailedError
from liftbridge.net.sockets import Turn
from liftbridge.protocol.grpc_messages import message_frame

from . import link_limits
from .link_connection import connect
from .model import HandshakeError, LinkError, Purpose, Reason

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


class Pipe(Protocol):
    """One end of a call."""

    @property
    def last_received(self) -> float:
        """When the last byte arrived, on Trio's clock."""

    @property
    def room(self) -> int:
        """Bytes that `send_at_once` takes now."""

    def set_on_messages(self, take: OnMessages) -> None:
        """Have `take` called with messages in the turn that has read them, while `receive` waits. If it
        returns False, nothing has happened, and `receive` returns them."""

    async def receive(self) -> list[bytes]:
        """Return the received messages, at least one. Raises LinkError."""

    async def send(self, data: bytes | memoryview) -> None:
        """Send complete messages, and wait for space if necessary. Only one task may send, and none after a
        cancelled call. Raises LinkError."""

    @property
    def send_at_once(self) -> Callable[[bytes], bool]:
        """Sends if there is space for all data. Otherwise it does nothing and returns False. No other task
        may be sending."""


class HandshakeMessages:
    """A pipe during the handshake, which handles one message at a time."""

    def __init__(self, pipe: Pipe) -> None:
        self._pipe = pipe
        self._come: list[bytes] = []

    async def receive_one(self) -> bytes:
        """Return the next message. Raises LinkError."""
        if not self._come:
            self._come = await self._pipe.receive()
        return self._come.pop(0)

    async def send_one(self, message: bytes) -> None:
        """Send a message. Raises LinkError."""
        await self._pipe.send(message_frame(message))

    def end(self) -> tuple[Pipe, list[bytes]]:
        """Return the pipe, and the messages that have arrived after the handshake."""
        return self._pipe, self._come


class AcceptedCall:
    """The end of the server that has accepted the call."""

    def __init__(self, call: RawCall) -> None:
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
            raise LinkError(f"the other server sends no messages: {error}") from error
        if not messages:
            raise LinkError("the other server has ended it")
        return messages

    async def send(self, data: bytes | memoryview) -> None:
        try:
            await self._call.send(data)
        except trio.ClosedResourceError as error:
            raise LinkError("the other server has ended it") from error


class DialedCall:
    """The end of the server that has opened the call, at `address`."""

    def __init__(self, address: tuple[str, int], connection: Connection, call: Call) -> None:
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
            raise LinkError("the other server has ended it")
        return messages

    async def send(self, data: bytes | memoryview) -> None:
        try:
            await self._call.send(data)
        except RpcError as error:
            raise LinkError(error.message) from error


_OPTIONS = {
    # Links have their own heartbeats, and the handshake has its own timeout.
    Purpose.CONTROL: Options(
        connect_timeout=link_limits.CONNECT_SECONDS,
        keepalive_interval=3600,
        max_message_bytes=link_limits.MAX_PIECE + 1,
        write_buffer=4 * link_limits.MAX_PIECE,
    ),
    Purpose.DATA: Options(
        connect_timeout=link_limits.CONNECT_SECONDS,
        keepalive_interval=3600,
        stream_window=4 * link_limits.MIB,
        max_message_bytes=link_limits.MAX_PAYLOAD_BYTES,
    ),
    Purpose.CLUSTER: Options(
        connect_timeout=link_limits.CONNECT_SECONDS,
        keepalive_interval=3600,
        max_message_bytes=link_limits.MAX_HANDSHAKE_BYTES,
    ),
}


async def dial(
    address: tuple[str, int],
    tls: ssl.SSLContext | None,
    purpose: Purpose,
    work: Callable[[DialedCall], Awaitable[None]],
    turn: Turn,
) -> None:
    """Connect, open a call, and run `work`. The connection is closed afterwards.

    Raises LinkError and HandshakeError, also those of `work`.
    """
    try:
        connection = await connect(*address, tls, _OPTIONS[purpose], turn)
    except TlsError as error:
        raise _failed_tls(error) from error
    except RpcError as error:
        raise LinkError(error.message) from error
    failed: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        try:
            with trio.move_on_after(link_limits.HANDSHAKE_SECONDS) as scope:
                call = await _call(connection, purpose)
            if scope.cancelled_caught:
                failed = LinkError(f"{connection.address} accepts connections but does not answer")
            else:
                await work(DialedCall(address, connection, call))
        except (LinkError, HandshakeError) as error:
            failed = error  # raised outside the nursery, which would wrap it in a group
        nursery.cancel_scope.cancel()
    if failed is not None:
        raise failed


async def _call(connection: Connection, purpose: Purpose) -> Call:
    try:
        await connection.ready()
        return await connection.call(f"/{SERVICE}/{purpose.value}")
    except TlsError as error:
        raise _failed_tls(error) from error
    except RpcError as error:
        raise LinkError(error.message) from error


def _failed_tls(error: TlsError) -> HandshakeError:
    remedy = "check tls.cert and clustering.tls.ca of both servers, and the hosts in their certificates"
    return HandshakeError(Reason.CERTIFICATE, f"{error.message}; {remedy}")
