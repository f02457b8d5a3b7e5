"""An outgoing connection to another server, which carries one gRPC call for as long as its link lasts.

It has the same HTTP/2 reader, flow control and stream as the accepting end (`net/rpc`), so only the rare
frames reach this module.

Invariant: whatever ends the connection also ends its stream, after the messages that have arrived.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from contextlib import ExitStack
from typing import NoReturn

import trio

from liftbridge.client._connections import header_blocks, socket_errors
from liftbridge.client.errors import StatusCode
from liftbridge.native._wire import ConnectionFlowControl, Http2FrameReader, SharedBufferBudget
from liftbridge.net.rpc import Http2MessageStream, RpcLimits
from liftbridge.net.sockets import ReadCycle, SocketConnection
from liftbridge.protocol import http2
from liftbridge.protocol.http2 import Http2ConnectionFailure, Http2ErrorCode, Http2StreamFailure
from liftbridge.util.addresses import address_text

from . import link_limits
from .model import HandshakeError, LinkError, LinkRefusalReason, PeerLinkKind

_STREAM_ID = 1
_LIMITS = RpcLimits(stream_window=4 * link_limits.MIB, max_frame_size=64 * link_limits.KIB)
_MAX_MESSAGE = {
    PeerLinkKind.CONTROL: link_limits.MAX_PIECE + 1,
    PeerLinkKind.DATA: link_limits.MAX_PAYLOAD_BYTES,
    PeerLinkKind.PUBLISH: link_limits.MAX_PAYLOAD_BYTES,
    PeerLinkKind.CLUSTER: link_limits.MAX_HANDSHAKE_BYTES,
}
_REFUSALS = (
    StatusCode.UNAUTHENTICATED,
    StatusCode.FAILED_PRECONDITION,
    StatusCode.ALREADY_EXISTS,
    StatusCode.INVALID_ARGUMENT,
    StatusCode.RESOURCE_EXHAUSTED,
    StatusCode.UNIMPLEMENTED,
)


class LinkConnection:
    """The connecting end of an HTTP/2 connection with one call. Create it with `connect`, and call `run`.

    Attributes:
        stream: the stream of the call, which may be used after `call` has returned.
        error: why the call has ended, or None.
        last_received: when the last byte arrived, on Trio's clock.
    """

    def __init__(self, transport: SocketConnection, address: str, kind: PeerLinkKind) -> None:
        self.address = address
        self.read_cycle = transport.read_cycle
        self.error: LinkError | HandshakeError | None = None
        self._transport = transport
        self._now = trio.lowlevel.current_clock().current_time
        self.last_received = self._now()
        streams: dict[int, Http2MessageStream] = {}
        self._frames = Http2FrameReader(streams, _LIMITS.max_frame_size, _LIMITS.connection_window, _too_long)
        # A small buffer lets urgent control messages pass large ones.
        write_buffer = 4 * link_limits.MAX_PIECE if kind is PeerLinkKind.CONTROL else _LIMITS.write_buffer
        self._flow = ConnectionFlowControl(
            transport.output,
            self._frames,
            SharedBufferBudget(_LIMITS.max_held, _LIMITS.max_unsent, write_buffer),
            send_window=http2.DEFAULT_WINDOW,
            frame_size=http2.DEFAULT_FRAME_SIZE,
            max_partial_bytes=_LIMITS.max_held,  # neither limit can be reached with one call
            on_probe_delayed=lambda: self._flow.answer_probe(),
        )
        self.stream = streams[_STREAM_ID] = Http2MessageStream(self._flow, _STREAM_ID, self)
        self.stream.open_windows(http2.DEFAULT_WINDOW, _LIMITS.stream_window)
        self.stream.max_message = _MAX_MESSAGE[kind]
        self.stream.responding = True  # `call` sends the headers
        self._initial_window = http2.DEFAULT_WINDOW  # as the other end has set it
        self._decoder = header_blocks.HeaderBlockDecoder(_LIMITS.max_header_list_size)
        self._block = bytearray()  # the header block that is arriving
        self._block_ends_call = False
        self._head: Mapping[str, str] | None = None
        self._is_ready = False  # whether the other end's SETTINGS have arrived
        self._changed = trio.lowlevel.ParkingLot()  # for them, and for room to send

    @classmethod
    async def connect(
        cls, host: str, port: int, tls: ssl.SSLContext | None, kind: PeerLinkKind, read_cycle: ReadCycle
    ) -> LinkConnection:
        """Connect to a server. Raises LinkError and HandshakeError."""
        address = address_text((host, port))
        failed = f"cannot connect to {address}"
        try:
            with trio.fail_after(link_limits.CONNECT_SECONDS), ExitStack() as on_failure:
                transport = await SocketConnection.connect(host, port, read_cycle)
                on_failure.callback(transport.close)
                if tls is not None:
                    session = await transport.start_tls(tls, host)
                    if session.selected_alpn_protocol() not in ("h2", None):
                        raise _tls_error(f"{failed}: it does not offer HTTP/2 over TLS")
                on_failure.pop_all()
        except trio.TooSlowError:
            raise LinkError(f"{failed}: no answer in {link_limits.CONNECT_SECONDS:g} s") from None
        except (OSError, ValueError) as error:  # ValueError: an invalid host name
            failure = _tls_error if socket_errors.is_tls(error) else LinkError
            raise failure(f"{failed}: {socket_errors.words(error)}") from error
        return cls(transport, address, kind)

    async def run(self) -> None:
        """Read until the connection is lost, and close it then or on cancellation."""
        closed = f"the connection to {self.address} is closed"
        self._transport.output.write(
            http2.PREFACE
            + http2.settings(
                {
                    http2.SETTINGS_ENABLE_PUSH: 0,
                    http2.SETTINGS_MAX_FRAME_SIZE: _LIMITS.max_frame_size,
                    http2.SETTINGS_INITIAL_WINDOW_SIZE: _LIMITS.stream_window,
                }
            )
            + http2.window_update(0, _LIMITS.connection_window - http2.DEFAULT_WINDOW)
        )
        try:
            await self._transport.read(self._on_received)
        except OSError as error:
            # With TLS 1.3, a refusal of this server's certificate arrives only after the handshake.
            kind = _tls_error if socket_errors.is_tls(error) and not self._is_ready else LinkError
            self._end(kind(f"{closed}: {socket_errors.words(error)}"))
        except (Http2ConnectionFailure, Http2StreamFailure) as failure:
            self._end(LinkError(f"{closed}: the server has violated HTTP/2: {failure}"))
        finally:
            self._end(LinkError(f"{closed}: the server has closed it"))
            self._transport.close()

    async def call(self, path: str) -> None:
        """Wait for the settings of the other end, and begin the call. Raises LinkError and HandshakeError."""
        while not self._is_ready and self.error is None:
            await self._changed.park()
        if self.error is not None:
            raise self.error
        scheme = "http" if self._transport.session is None else "https"
        head = {":method": "POST", ":scheme": scheme, ":authority": self.address}
        literals = b"".join(http2.literal(name, value) for name, value in head.items())
        block = header_blocks.NO_TABLE + literals + header_blocks.method_headers(path, None)
        self._flow.write(http2.frame(http2.HEADERS, http2.END_HEADERS, _STREAM_ID, block))

    async def wait_for_room(self) -> None:
        self._transport.output.when_sent(self.pass_room_on)
        await self._changed.park()

    def pass_room_on(self) -> None:
        self._changed.unpark_all()

    def _end(self, error: LinkError | HandshakeError) -> None:
        if self.error is None:
            self.error = error
            self.stream.finished = True
            self.stream.feed_end()
            self.stream.wake_sender()
            self._changed.unpark_all()

    def _on_received(self, data: memoryview) -> bool:
        self.last_received = self._now()
        if not self._is_ready:
            self._check_protocol(bytes(data[:8]))
        if self.error is None:
            for kind, flags, stream_id, payload in self._frames.frames(data):
                if self._frames.in_header_block != (kind == http2.CONTINUATION):
                    raise Http2ConnectionFailure(
                        Http2ErrorCode.PROTOCOL_ERROR, "a header block is interrupted"
                    )
                if stream_id == 0:
                    self._on_connection_frame(kind, flags, payload)
                elif stream_id == _STREAM_ID and self.error is None:
                    self._on_stream_frame(kind, flags, payload)
        return self.error is None

    def _check_protocol(self, start: bytes) -> None:
        closed = f"the connection to {self.address} is closed"
        if socket_errors.is_alert(start):
            self._end(_tls_error(f"{closed}: {socket_errors.ONLY_TLS}"))
        elif other := socket_errors.other_protocol(start):
            self._end(LinkError(f"{closed}: {other}"))

    def _on_connection_frame(self, kind: int, flags: int, payload: http2.Buffer) -> None:
        """Ignore GOAWAY, because the call may continue after it, and ends with the connection otherwise."""
        if kind == http2.SETTINGS and not flags & http2.ACK:
            for name, value in http2.parse_settings(payload):
                if name == http2.SETTINGS_MAX_FRAME_SIZE:
                    self._flow.frame_size = value
                elif name == http2.SETTINGS_INITIAL_WINDOW_SIZE:
                    self.stream.grow_window(value - self._initial_window)
                    self._initial_window = value
            self._transport.output.write(http2.SETTINGS_ACK)
            self._is_ready = True
            self._changed.unpark_all()
        elif kind == http2.PING and not flags & http2.ACK:
            self._transport.output.write_urgent(http2.frame(http2.PING, http2.ACK, 0, bytes(payload)))
        elif kind == http2.WINDOW_UPDATE:
            self._flow.send_window += _increment(payload)
            self._changed.unpark_all()

    def _on_stream_frame(self, kind: int, flags: int, payload: http2.Buffer) -> None:
        if kind == http2.WINDOW_UPDATE:
            self.stream.grow_window(_increment(payload))
        elif kind == http2.DATA:
            self._frames.window -= len(payload)
            self.stream.feed(bytes(http2.without_padding(flags, payload)), len(payload))
            if flags & http2.END_STREAM:
                self._end_call({})
        elif kind == http2.RST_STREAM:
            code = http2.parse_uint32(payload, "RST_STREAM")
            self._end(LinkError(f"{self.address} has reset the call with the HTTP/2 error {code}"))
        elif kind == http2.HEADERS:
            self._block_ends_call = bool(flags & http2.END_STREAM)
            self._on_block(flags, http2.header_block_fragment(flags, _STREAM_ID, payload)[0])
        elif kind == http2.CONTINUATION:
            self._on_block(flags, payload)

    def _on_block(self, flags: int, fragment: http2.Buffer) -> None:
        self._block += fragment
        if len(self._block) > 4 * _LIMITS.max_header_list_size:
            raise Http2ConnectionFailure(Http2ErrorCode.ENHANCE_YOUR_CALM, "a header block is too large")
        self._frames.in_header_block = not flags & http2.END_HEADERS
        if flags & http2.END_HEADERS:
            headers = self._decoder.decode(bytes(self._block))
            self._block.clear()
            self._head = headers if self._head is None else self._head
            if self._block_ends_call or not header_blocks.is_grpc(self._head):
                self._end_call(headers)

    def _end_call(self, trailers: Mapping[str, str]) -> None:
        error = header_blocks.status_error(self._head or {}, trailers, streaming=True)
        if error is None:
            self._end(LinkError("the gRPC call ended because the other server closed it"))
        else:
            self._end(LinkError(error.message, refused=error.code in _REFUSALS))


def _increment(payload: http2.Buffer) -> int:
    return http2.parse_uint32(payload, "WINDOW_UPDATE") & http2.MAX_WINDOW


def _too_long(length: int) -> NoReturn:
    raise Http2ConnectionFailure(Http2ErrorCode.FRAME_SIZE_ERROR, f"a frame of {length} bytes")


def _tls_error(text: str) -> HandshakeError:
    remedy = "check tls.cert and clustering.tls.ca of both servers, and the hosts in their certificates"
    return HandshakeError(LinkRefusalReason.CERTIFICATE, f"{text}; {remedy}")
