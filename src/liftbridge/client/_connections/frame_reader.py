"""The receiving half of a connection: handles each frame that arrives, and passes responses to their calls.

Its methods are callbacks of the transport, and may run outside a task.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

from liftbridge.client._connections.call import LONG_LIVED_METHODS, GrpcClientCall
from liftbridge.client._connections.credentials import AuthTokenProvider
from liftbridge.client._connections.frame_writer import FrameWriter
from liftbridge.client._connections.header_blocks import HeaderBlockDecoder, is_grpc, status_error
from liftbridge.client._connections.proxies import reset_error
from liftbridge.client._connections.silence import ConnectionActivity
from liftbridge.client._connections.socket_errors import ONLY_TLS, is_alert, other_protocol
from liftbridge.client._connections.uplink import PROBE_PING
from liftbridge.client._util.background import current_clock
from liftbridge.client.errors import (
    Reason,
    StatusCode,
    TlsError,
    TokenRefusedError,
    UnauthenticatedError,
    UnavailableError,
    from_status,
)
from liftbridge.client.options import Options
from liftbridge.protocol import http2
from liftbridge.protocol.heartbeats import HEARTBEAT_HEADER, heartbeat_interval
from liftbridge.protocol.http2 import Http2ConnectionFailure, Http2ErrorCode
from liftbridge.protocol.http2_state import (
    CONNECTION_FRAMES,
    Http2ConnectionState,
    Http2Endpoint,
    PeerSettings,
)
from liftbridge.protocol.http2_windows import ConnectionWindow
from liftbridge.protocol.names import SUBSCRIBE_METHODS

MAX_FRAME_SIZE = 256 * 1024
"""The largest frame that the client accepts or sends."""

_MAX_HEADER_BLOCK = 64 * 1024

_STATUS_OF_RESET: dict[int, StatusCode] = {
    Http2ErrorCode.REFUSED_STREAM: StatusCode.UNAVAILABLE,
    Http2ErrorCode.CANCEL: StatusCode.CANCELLED,
    Http2ErrorCode.ENHANCE_YOUR_CALM: StatusCode.RESOURCE_EXHAUSTED,
}


class GrpcClientConnection(Protocol):
    """What a reader needs of the class of this name in `connection.py`.

    That class handles the events that concern all calls.
    """

    address: str
    options: Options
    peer: PeerSettings
    writer: FrameWriter
    receive_window: ConnectionWindow

    def on_settings(self) -> None: ...

    def on_goaway(self, last: int, text: str) -> None: ...

    def fail_handshake(self, error: UnavailableError) -> None: ...


class FrameReader(Http2Endpoint):
    """Handles the frames of one connection. `calls` are its open calls by id."""

    def __init__(
        self,
        connection: GrpcClientConnection,
        calls: Mapping[int, GrpcClientCall],
        activity: ConnectionActivity,
        credentials: AuthTokenProvider | None,
    ) -> None:
        self._connection = connection
        self._peer = connection.peer
        self._writer = connection.writer
        self._calls = calls
        self._activity = activity
        self._credentials = credentials
        self._now = current_clock()
        self._frames = http2.Http2FrameParser(MAX_FRAME_SIZE)
        self._decoder = HeaderBlockDecoder(_MAX_HEADER_BLOCK)
        self._block: bytearray | None = None  # a header block that awaits CONTINUATION frames
        self._block_call = 0
        self._block_flags = 0
        self._window = connection.receive_window
        self._state = Http2ConnectionState(self, self._peer, self._now, self._window)
        self._handlers: dict[int, Callable[[int, int, http2.Buffer], None]] = {
            http2.DATA: self._on_data,
            http2.HEADERS: self._on_headers,
            http2.RST_STREAM: self._on_rst_stream,
            http2.WINDOW_UPDATE: self._on_window_update,
            http2.CONTINUATION: self._on_continuation,
            **{kind: partial(self._state.on_frame, kind) for kind in CONNECTION_FRAMES},
        }

    def send_preface(self) -> None:
        """Announce what the client is able to receive."""
        self._state.connect(
            {
                http2.SETTINGS_INITIAL_WINDOW_SIZE: self._connection.options.stream_window,
                http2.SETTINGS_MAX_FRAME_SIZE: MAX_FRAME_SIZE,
                http2.SETTINGS_MAX_HEADER_LIST_SIZE: _MAX_HEADER_BLOCK,
            }
        )

    def on_received(self, received: bytes) -> None:
        """Handle the frames that these bytes complete. Raises Http2ConnectionFailure."""
        activity = self._activity
        now = self._now()
        self._window.on_read(len(received), now - activity.last_received)
        activity.last_received = now
        activity.unanswered_since = math.inf
        activity.received_in_tick += len(received)
        if not self._peer.have_arrived:
            if is_alert(received):
                self._connection.fail_handshake(TlsError.of(Reason.TLS_REQUIRED, ONLY_TLS))
                return
            if other := other_protocol(received):
                self._connection.fail_handshake(UnavailableError.of(Reason.WRONG_PORT, other))
                return
        for kind, flags, call_id, payload in self._frames.frames(received):
            if self._block is not None and (kind != http2.CONTINUATION or call_id != self._block_call):
                text = "received another frame inside a header block"
                raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, text)
            if kind in self._handlers:
                self._handlers[kind](flags, call_id, payload)

    def _on_data(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        size = len(payload)
        if frames := self._window.on_data(size, self._activity.last_received):
            self._writer.write(frames)
        call = self._calls.get(call_id)
        if call is None:
            return  # the call was cancelled
        data = http2.without_padding(flags, payload)
        call.feed(data, size - len(data))
        if flags & http2.END_STREAM:
            self._end(call, {})

    def _on_headers(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        block, _ = http2.header_block_fragment(flags, call_id, payload)
        if flags & http2.END_HEADERS:
            self._on_header_block(flags, call_id, block)
        else:
            self._block = bytearray(block)
            self._block_call = call_id
            self._block_flags = flags

    def _on_continuation(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if self._block is None:
            raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        self._block += payload
        if len(self._block) > _MAX_HEADER_BLOCK:
            raise Http2ConnectionFailure(
                Http2ErrorCode.ENHANCE_YOUR_CALM, "received a header block that is too long"
            )
        if flags & http2.END_HEADERS:
            block = self._block
            self._block = None
            self._on_header_block(self._block_flags, call_id, block)

    def _on_header_block(self, flags: int, call_id: int, block: http2.Buffer) -> None:
        # Decode the block even for a cancelled call, to keep the HPACK table in sync.
        headers = self._decoder.decode(bytes(block))
        call = self._calls.get(call_id)
        if call is None:
            return
        if flags & http2.END_STREAM:
            if self._peer.maybe_proxied and call.method in LONG_LIVED_METHODS:
                # A half-closed HTTP/2 stream counts towards a proxy's limit of calls.
                self._writer.reset(call_id)
            self._end(call, headers)
        elif headers.get(":status") != "200" or not is_grpc(headers):
            self._writer.reset(call_id)
            self._end(call, headers)
        else:
            call.leading = headers
            if self._peer.maybe_proxied and call.method in SUBSCRIBE_METHODS:
                # Without a promise of heartbeats, a quiet partition is indistinguishable from a dead server.
                interval = heartbeat_interval(headers.get(HEARTBEAT_HEADER)) or math.inf
                call.max_silence = interval + self._connection.options.keepalive_timeout

    def _end(self, call: GrpcClientCall, trailers: Mapping[str, str]) -> None:
        """Finish a call with the status in the server's trailers."""
        head = call.leading or trailers
        error = status_error(head, trailers, streaming=call.method in LONG_LIVED_METHODS)
        if isinstance(error, UnauthenticatedError) and self._credentials is not None:
            self._credentials.invalidate_token(call.token)
            if not call.token_is_new or call.leading:  # a newer token may be available
                error = TokenRefusedError.of(Reason.UNAVAILABLE, error.message)
        call.end(error)

    def _on_rst_stream(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        code = http2.parse_uint32(payload, "RST_STREAM")
        call = self._calls.get(call_id)
        if call is not None:
            name = Http2ErrorCode(code).name if code <= max(Http2ErrorCode) else str(code)
            if self._peer.maybe_proxied and code != Http2ErrorCode.REFUSED_STREAM:
                call.end(reset_error(self._connection.address, name))
                return
            status = _STATUS_OF_RESET.get(code, StatusCode.INTERNAL)
            refused = code == Http2ErrorCode.REFUSED_STREAM and not call.leading
            text = f"the server at {self._connection.address} has reset the call ({name})"
            call.end(from_status(status, text, may_have_run=not refused, reason=status.name))

    def _on_window_update(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if not call_id:
            self._state.on_frame(http2.WINDOW_UPDATE, flags, call_id, payload)
        elif (call := self._calls.get(call_id)) is not None:
            call.send_window += http2.parse_window_update(payload)
            self._writer.unblocked.wake()

    # Called by `Http2ConnectionState`.

    def write_control(self, frames: bytes, *, is_urgent: bool) -> None:
        self._writer.write(frames)

    def on_settings(self, window_change: int) -> None:
        for call in self._calls.values():
            call.send_window += window_change
        self._connection.on_settings()
        self._writer.unblocked.wake()

    def grow_send_window(self, increment: int) -> int:
        self._writer.window += increment
        self._writer.unblocked.wake()
        return self._writer.window

    def on_goaway(self, last_stream_id: int, reason: str) -> None:
        self._connection.on_goaway(last_stream_id, reason)

    def on_ping_ack(self, payload: bytes) -> None:
        if payload == PROBE_PING:
            self._writer.uplink.on_answer(self._now())
