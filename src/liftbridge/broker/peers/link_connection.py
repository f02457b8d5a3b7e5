"""An outgoing connection to another server, which carries the call of one link, or forwarded calls.

It has the same HTTP/2 reader, flow control and streams as the accepting end (`net/rpc`), so only the rare
frames reach this module.

Invariants:
- Whatever ends the connection also ends its calls, after the messages that have arrived.
- The connection's window is renewed as data arrives, so a call that is not read delays no other.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from typing import NoReturn, TypeVar

import trio

from liftbridge.client.errors import RpcError, UnavailableError
from liftbridge.client.lowlevel import header_blocks, socket_errors
from liftbridge.native._wire import ConnectionFlowControl, Http2FrameReader
from liftbridge.net.rpc import Http2MessageStream, RpcLimits
from liftbridge.net.rpc.request_budget import RequestBudget
from liftbridge.net.rpc.send_queue import SendQueue
from liftbridge.net.sockets import ReadCycle, SocketConnection
from liftbridge.protocol import http2
from liftbridge.protocol.http2 import Http2ConnectionFailure, Http2ErrorCode, Http2StreamFailure
from liftbridge.protocol.http2_state import (
    CONNECTION_FRAMES,
    KEEPALIVE_PING,
    Http2ConnectionState,
    Http2Endpoint,
    PeerSettings,
)
from liftbridge.protocol.http2_windows import ConnectionWindow
from liftbridge.protocol.reasons import Reason
from liftbridge.util.addresses import address_text

from . import link_limits
from .model import HandshakeError, LinkError, LinkRefusalReason

_LIMITS = RpcLimits(max_frame_size=64 * link_limits.KIB)


class OutgoingStream(Http2MessageStream):
    """The caller's end of a call.

    Attributes:
        leading, trailing: the headers and trailers of the response, which are empty until they arrive.
        error: why the call has ended, unless it is open or has ended with OK.
    """

    __slots__ = ("_is_request_ended", "error", "leading", "path", "trailing")

    def __init__(
        self, flow: ConnectionFlowControl, stream_id: int, connection: LinkConnection, path: str
    ) -> None:
        super().__init__(flow, stream_id, connection)
        self.path = path
        self.responding = True  # `LinkConnection.call` sends the headers
        self.leading: Mapping[str, str] = {}
        self.trailing: Mapping[str, str] = {}
        self.error: RpcError | None = None
        self._is_request_ended = False

    def response_headers(self) -> bytes:
        raise AssertionError("`LinkConnection.call` has sent the headers")

    def end_request(self) -> None:
        """Tell the other server that no more requests follow."""
        if not self._is_request_ended and not self.finished:
            self._is_request_ended = True
            self.flow.write(http2.frame(http2.DATA, http2.END_STREAM, self.id, b""))


Stream = TypeVar("Stream", bound=OutgoingStream)


class LinkConnection(Http2Endpoint):
    """The connecting end of an HTTP/2 connection. Create it with `connect`, call `run`, and wait for `ready`.

    Attributes:
        error: why the connection has ended, or None.
        last_received: when the last byte arrived, on Trio's clock.
    """

    def __init__(
        self,
        transport: SocketConnection,
        address: str,
        window: int,
        write_buffer: int,
        in_flight: ConnectionWindow | None,
    ) -> None:
        self.address = address
        self._in_flight = in_flight
        self.read_cycle = transport.read_cycle
        self.error: LinkError | HandshakeError | None = None
        self._transport = transport
        self._now = trio.lowlevel.current_clock().current_time
        self.last_received = self._now()
        self._streams: dict[int, OutgoingStream] = {}
        self._frames = Http2FrameReader(
            self._streams, _LIMITS.max_frame_size, max(_LIMITS.connection_window, window), _too_long
        )
        self._flow = ConnectionFlowControl(
            transport.output,
            self._frames,
            RequestBudget(replace(_LIMITS, write_buffer=write_buffer)),
            send_window=http2.DEFAULT_WINDOW,
            frame_size=http2.DEFAULT_FRAME_SIZE,
            max_partial_bytes=_LIMITS.max_held,  # only links reserve memory, and one reaches neither limit
            on_probe_delayed=lambda: self._flow.answer_probe(),
        )
        self.send_queue = SendQueue(self._flow, transport, write_buffer, limits_unsent=False)
        scheme = "http" if transport.session is None else "https"
        self._head = header_blocks.NO_TABLE + _literals(
            {":method": "POST", ":scheme": scheme, ":authority": address}
        )
        self._next_id = 1
        self._call_window = window
        self._peer = PeerSettings()
        self._state = Http2ConnectionState(self, self._peer, self._now, in_flight)
        self._decoder = header_blocks.HeaderBlockDecoder(_LIMITS.max_header_list_size)
        self._block = bytearray()  # the header block that is arriving
        self._block_ends_call = False
        self._handshake_ended = trio.Event()
        self._retired_because = ""
        self._reading = trio.CancelScope()

    @classmethod
    async def connect(
        cls,
        host: str,
        port: int,
        tls: ssl.SSLContext | None,
        read_cycle: ReadCycle,
        *,
        window: int,
        write_buffer: int = _LIMITS.write_buffer,
        in_flight: ConnectionWindow | None = None,
        or_plaintext: bool = False,
    ) -> LinkConnection:
        """Connect to a server. Each call begins with the receive window `window`.

        `in_flight` limits what the server sends for all calls. A link, which limits that itself, has none.
        With `or_plaintext`, a server that does not offer TLS gets a connection without it.

        Raises LinkError and HandshakeError.
        """
        try:
            transport = await _open_transport(host, port, tls, read_cycle)
        except HandshakeError as error:
            # A certificate that is refused stays an error, so that it shows before the transition ends.
            if not (or_plaintext and error.reason is LinkRefusalReason.PLAINTEXT):
                raise
            transport = await _open_transport(host, port, None, read_cycle)
        return cls(transport, address_text((host, port)), window, write_buffer, in_flight)

    async def run(self) -> None:
        """Read until the connection ends, and close the socket then or on cancellation."""
        self._state.connect(
            {
                http2.SETTINGS_MAX_FRAME_SIZE: _LIMITS.max_frame_size,
                http2.SETTINGS_INITIAL_WINDOW_SIZE: self._call_window,
            }
        )
        if self._in_flight is None:
            self._flow.write(http2.window_update(0, self._frames.window - http2.DEFAULT_WINDOW))
        try:
            with self._reading:
                await self._transport.read(self._on_received)
        except OSError as error:
            # With TLS 1.3, a refusal of this server's certificate arrives only after the handshake.
            is_refusal = _is_tls_refusal(error) and not self._peer.have_arrived
            self.close(socket_errors.words(error), _tls_error if is_refusal else LinkError)
        except (Http2ConnectionFailure, Http2StreamFailure) as failure:
            self.close(f"the server has violated HTTP/2: {failure}")
        finally:
            self.close("the server has closed it")
            self._transport.close()

    async def ready(self) -> None:
        """Wait for the settings of the other end. Raises LinkError and HandshakeError."""
        await self._handshake_ended.wait()
        if self.error is not None:
            raise self.error

    def close(self, reason: str, error: Callable[[str], LinkError | HandshakeError] = LinkError) -> None:
        """End the connection, and its calls with UNAVAILABLE. No effect after its end."""
        if self.error is None:
            self.error = error(f"the connection to {self.address} is closed: {reason}")
            for stream in list(self._streams.values()):
                self._end_call(stream, UnavailableError.of(Reason.UNAVAILABLE, str(self.error)))
            self._handshake_ended.set()
            self._reading.cancel()

    def retire(self, reason: str = "another one has replaced it") -> None:
        """Begin no more calls, and close the connection after the last one."""
        self._retired_because = reason
        if not self._streams:
            self.close(reason)

    def ping(self) -> None:
        """Ask for a sign of life, which shows in `last_received`."""
        self._transport.output.write_urgent(KEEPALIVE_PING)

    # Calls.

    def has_room(self, max_calls: int) -> bool:
        """Return whether the connection takes a new call, and has fewer than `max_calls` open ones."""
        # One is left spare, because the other end counts a call until its handler has returned.
        limit = min(max_calls, max(self._peer.max_calls - 1, 1))
        return self.error is None and not self._retired_because and len(self._streams) < limit

    @property
    def has_calls(self) -> bool:
        return bool(self._streams)

    def call(
        self, kind: type[Stream], path: str, metadata: Mapping[str, str], timeout: float | None = None
    ) -> Stream:
        """Begin a call on an open connection. The caller enforces `timeout`, which is only announced."""
        stream = self._streams[self._next_id] = kind(self._flow, self._next_id, self, path)
        stream.open_windows(self._peer.call_window, self._call_window)
        block = self._head + header_blocks.method_headers(path, timeout) + _literals(metadata)
        self._flow.write(http2.frame(http2.HEADERS, http2.END_HEADERS, stream.id, block))
        self._next_id += 2
        if self._next_id > http2.MAX_STREAM_ID:
            self.retire()
        return stream

    def cancel(self, stream: OutgoingStream) -> None:
        """Give a call up, so that the other server stops working on it. No effect after its end."""
        if not stream.ended:
            self._flow.write(http2.rst_stream(stream.id, Http2ErrorCode.CANCEL))
            self._end_call(stream, RpcError.of(Reason.CANCELLED, "the call was cancelled"))

    def _end_call(self, stream: OutgoingStream, error: RpcError | None) -> None:
        del self._streams[stream.id]
        stream.error = error
        stream.finished = True
        stream.feed_end()
        stream.wake_sender()
        self.send_queue.wake_all()
        if self._retired_because and not self._streams:
            self.close(self._retired_because)

    # Frames.

    def _on_received(self, data: memoryview) -> bool:
        now = self._now()
        if self._in_flight is not None:
            self._in_flight.on_read(len(data), now - self.last_received)
        self.last_received = now
        if not self._peer.have_arrived:
            self._check_protocol(bytes(data[:8]))
        if self.error is None:
            for kind, flags, stream_id, payload in self._frames.frames(data):
                if self._frames.in_header_block != (kind == http2.CONTINUATION):
                    raise Http2ConnectionFailure(
                        Http2ErrorCode.PROTOCOL_ERROR, "a header block is interrupted"
                    )
                if not stream_id or kind in CONNECTION_FRAMES:
                    self._count_data()
                    self._state.on_frame(kind, flags, stream_id, payload)
                elif kind in (http2.HEADERS, http2.CONTINUATION):
                    self._on_header_frame(kind, flags, stream_id, payload)
                else:
                    self._on_stream_frame(kind, flags, stream_id, payload)
            self._count_data()
        return self.error is None

    def _count_data(self) -> None:
        """Charge the DATA that has arrived to `_in_flight`, so that `_flow` never has a window to renew."""
        if self._in_flight is not None and (size := _LIMITS.connection_window - self._frames.window):
            self._frames.window += size
            if frames := self._in_flight.on_data(size, self.last_received):
                self.write_control(frames, is_urgent=True)

    def _check_protocol(self, start: bytes) -> None:
        if socket_errors.is_alert(start):
            self.close("the server there requires TLS, and this one does not use it", _plaintext_error)
        elif other := socket_errors.other_protocol(start):
            self.close(other)

    def _on_stream_frame(self, kind: int, flags: int, stream_id: int, payload: http2.Buffer) -> None:
        if kind == http2.DATA:
            self._frames.window -= len(payload)
        if (stream := self._streams.get(stream_id)) is None:
            return  # the call was cancelled
        if kind == http2.WINDOW_UPDATE:
            stream.grow_window(http2.parse_window_update(payload))
        elif kind == http2.DATA:
            stream.feed(bytes(http2.without_padding(flags, payload)), len(payload))
            if flags & http2.END_STREAM:
                self._on_status(stream)
        elif kind == http2.RST_STREAM:
            code = http2.parse_uint32(payload, "RST_STREAM")  # a proxy sends any code if the server dies
            text = f"{self.address} has reset the call with the HTTP/2 error {code}"
            self._end_call(stream, UnavailableError.of(Reason.UNAVAILABLE, text))

    def _on_header_frame(self, kind: int, flags: int, stream_id: int, fragment: http2.Buffer) -> None:
        if kind == http2.HEADERS:
            self._block_ends_call = bool(flags & http2.END_STREAM)
            fragment = http2.header_block_fragment(flags, stream_id, fragment)[0]
        self._block += fragment
        if len(self._block) > 4 * _LIMITS.max_header_list_size:
            raise Http2ConnectionFailure(Http2ErrorCode.ENHANCE_YOUR_CALM, "a header block is too large")
        self._frames.in_header_block = not flags & http2.END_HEADERS
        if self._frames.in_header_block:
            return
        # Decode the block even for a cancelled call, to keep the HPACK table in sync.
        headers = self._decoder.decode(bytes(self._block))
        self._block.clear()
        if (stream := self._streams.get(stream_id)) is None:
            return
        if self._block_ends_call or not header_blocks.is_grpc(headers):
            stream.trailing = headers
            self._on_status(stream)
        else:
            stream.leading = headers

    def _on_status(self, stream: OutgoingStream) -> None:
        stream.end_request()  # or a proxy would still count the call
        head = stream.leading or stream.trailing
        self._end_call(stream, header_blocks.status_error(head, stream.trailing, streaming=True))

    # Called by `Http2ConnectionState`.

    def write_control(self, frames: bytes, *, is_urgent: bool) -> None:
        if is_urgent:
            self._transport.output.write_urgent(frames)
        else:
            self._transport.output.write(frames)

    def on_settings(self, window_change: int) -> None:
        self._flow.frame_size = self._peer.frame_size
        for stream in self._streams.values():
            stream.grow_window(window_change)
        self._handshake_ended.set()

    def grow_send_window(self, increment: int) -> int:
        self._flow.send_window += increment
        self.send_queue.pass_on()
        return self._flow.send_window

    def on_goaway(self, last_stream_id: int, reason: str) -> None:
        self.retire(reason)
        for stream in [stream for stream in self._streams.values() if stream.id > last_stream_id]:
            text = f"{self.address} takes no calls: {reason}"
            self._end_call(stream, UnavailableError.of(Reason.UNAVAILABLE, text))


async def _open_transport(
    host: str, port: int, tls: ssl.SSLContext | None, read_cycle: ReadCycle
) -> SocketConnection:
    """Connect, and perform the TLS handshake if there is a context. Raises LinkError and HandshakeError."""
    failed = f"cannot connect to {address_text((host, port))}"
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
        if socket_errors.is_plaintext(error):
            text = f"{failed}: the server there does not use TLS, and this one requires it"
            raise _plaintext_error(text) from error
        failure = _tls_error if _is_tls_refusal(error) else LinkError
        raise failure(f"{failed}: {socket_errors.words(error)}") from error
    return transport


def _is_tls_refusal(error: Exception) -> bool:
    """Return whether TLS has rejected a connection. One that merely ends has lost its server."""
    return socket_errors.is_tls(error) and not isinstance(error, (ssl.SSLEOFError, ssl.SSLZeroReturnError))


def _literals(headers: Mapping[str, str]) -> bytes:
    return b"".join(http2.literal(name, value) for name, value in headers.items())


def _too_long(length: int) -> NoReturn:
    raise Http2ConnectionFailure(Http2ErrorCode.FRAME_SIZE_ERROR, f"a frame of {length} bytes")


def _plaintext_error(text: str) -> HandshakeError:
    """Return the error for two servers of which only one uses TLS."""
    remedy = (
        "set tls.cert and tls.key on all servers or on none. To change that by rolling restarts, set "
        "transition.accept.plaintext on those that have them"
    )
    return HandshakeError(LinkRefusalReason.PLAINTEXT, f"{text}; {remedy}")


def _tls_error(text: str) -> HandshakeError:
    remedy = (
        "check tls.cert and clustering.tls.ca of both servers. Each certificate must name its host and, with "
        "tls.client.auth.enabled, be valid for client use too"
    )
    return HandshakeError(LinkRefusalReason.CERTIFICATE, f"{text}; {remedy}")
