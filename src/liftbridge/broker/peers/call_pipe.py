"""The two ends of a gRPC call between servers, with the same interface.

Both ends send and receive complete gRPC messages with length prefixes. When the call terminates for any
reason, sending and receiving raise LinkError.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable

import trio

from liftbridge.client.errors import StatusCode
from liftbridge.native._wire import MessageDispatcher
from liftbridge.net.rpc import Http2MessageStream, RpcFailedError
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.grpc_messages import message_frame, split_messages

from . import link_limits
from .link_connection import LinkConnection, OutgoingStream
from .model import HandshakeError, LinkError, LinkRefusalReason, PeerLinkKind

SERVICE = "liftbridge.Peers"

_CLOSED = "the gRPC call ended because the other server closed it"
_MAX_MESSAGE = {
    PeerLinkKind.CONTROL: link_limits.MAX_PIECE + 1,
    PeerLinkKind.DATA: link_limits.MAX_PAYLOAD_BYTES,
    PeerLinkKind.PUBLISH: link_limits.MAX_PAYLOAD_BYTES,
    PeerLinkKind.CLUSTER: link_limits.MAX_HANDSHAKE_BYTES,
}
_REFUSALS = {
    StatusCode.UNAUTHENTICATED: LinkRefusalReason.UNAUTHENTICATED,
    StatusCode.FAILED_PRECONDITION: LinkRefusalReason.REFUSED,
    StatusCode.ALREADY_EXISTS: LinkRefusalReason.REFUSED,
    StatusCode.INVALID_ARGUMENT: LinkRefusalReason.REFUSED,
    StatusCode.RESOURCE_EXHAUSTED: LinkRefusalReason.REFUSED,
    StatusCode.UNIMPLEMENTED: LinkRefusalReason.REFUSED,
}


class HandshakeChannel:
    """A wrapper that sends and receives one message at a time on a call, for the link handshake."""

    def __init__(self, pipe: PeerCall) -> None:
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

    def end(self) -> tuple[PeerCall, list[bytes]]:
        """Return the underlying call, and any messages that arrived after the last handshake message."""
        return self._pipe, self._inbox


class PeerCall:
    """Either end of a bidirectional gRPC call between two servers.

    Attributes:
        send_at_once: sends the data if all of it fits, and otherwise returns False. No task may be sending.
    """

    def __init__(self, stream: Http2MessageStream) -> None:
        self._stream = stream
        self.send_at_once: Callable[[bytes], bool] = stream.send_at_once

    @property
    def last_received(self) -> float:
        """When the last byte arrived, on Trio's clock."""
        return self._stream.connection.last_received

    def set_dispatcher(self, dispatcher: MessageDispatcher) -> None:
        """Pass messages to `dispatcher` as they are read, while a task waits to receive the others."""
        self._stream.inline_handler = dispatcher

    async def receive_batch(self) -> bytes:
        """Return the received messages with their prefixes, at least one. Raises LinkError."""
        try:
            batch = await self._stream.receive_batch()
        except RpcFailedError as error:
            raise self._error(
                f"the gRPC call failed, so the other server sends no messages: {error}"
            ) from error
        if batch is None:
            raise self._error()
        return batch

    async def receive(self) -> list[bytes]:
        """Return the received messages, at least one. Raises LinkError."""
        return split_messages(await self.receive_batch())

    async def send(self, data: bytes) -> None:
        """Send messages, waiting for space if necessary. Raises LinkError.

        Only one task may send at a time, and nothing may be sent after a send was cancelled.
        """
        try:
            await self._stream.send_reserved(data, is_complete=True)
        except trio.ClosedResourceError as error:
            raise self._error() from error

    def _error(self, text: str = _CLOSED) -> LinkError:
        return LinkError(text)


class OutgoingPeerCall(PeerCall):
    """The connecting server's end of a call, which this begins on a `connection` to `address`."""

    def __init__(self, address: tuple[str, int], connection: LinkConnection, purpose: PeerLinkKind) -> None:
        self.address = address
        self.stream = connection.call(OutgoingStream, f"/{SERVICE}/{purpose.value}", {})
        self.stream.max_message = _MAX_MESSAGE[purpose]
        super().__init__(self.stream)

    def _error(self, text: str = _CLOSED) -> LinkError:
        cause = self.stream.error
        return (
            LinkError(text) if cause is None else LinkError(cause.message, refused=_REFUSALS.get(cause.code))
        )


async def dial(
    address: tuple[str, int],
    tls: ssl.SSLContext | None,
    purpose: PeerLinkKind,
    work: Callable[[OutgoingPeerCall], Awaitable[None]],
    read_cycle: ReadCycle,
    *,
    or_plaintext: bool = False,
) -> None:
    """Connect, open a call, and run `work`. The connection is closed afterwards.

    Raises LinkError and HandshakeError, including those from `work`.
    """
    # A small buffer lets urgent control messages pass large ones.
    write_buffer = 4 * link_limits.MAX_PIECE if purpose is PeerLinkKind.CONTROL else link_limits.MIB
    # The leader has a window of its own for a data link (`link_window.py`), which HTTP/2 must not undercut.
    window = link_limits.MAX_WINDOW if purpose is PeerLinkKind.DATA else 4 * link_limits.MIB
    connection = await LinkConnection.connect(
        *address, tls, read_cycle, window=window, write_buffer=write_buffer, or_plaintext=or_plaintext
    )
    failed: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        try:
            with trio.move_on_after(link_limits.HANDSHAKE_SECONDS) as scope:
                await connection.ready()
            if scope.cancelled_caught:
                failed = LinkError(f"{connection.address} accepts connections but does not answer")
            else:
                await work(OutgoingPeerCall(address, connection, purpose))
        except (LinkError, HandshakeError) as error:
            failed = error  # re-raised below, so that the nursery does not wrap it in an ExceptionGroup
        nursery.cancel_scope.cancel()
    if failed is not None:
        raise failed
