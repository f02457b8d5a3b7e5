"""The receiving half of a connection: handles each frame that arrives, and passes responses to their calls.

Its methods are callbacks of the transport, and may run outside a task.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Mapping
from typing import Protocol

from liftbridge.client._connections.call import LONG_LIVED_METHODS, GrpcClientCall
from liftbridge.client._connections.credentials import AuthTokenProvider
from liftbridge.client._connections.frame_writer import FrameWriter
from liftbridge.client._connections.header_blocks import HeaderBlockDecoder, is_grpc, status_error
from liftbridge.client._connections.peer_settings import MAX_FRAME_SIZE, PeerSettings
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
from liftbridge.protocol.http2_windows import WINDOW_PING, ConnectionWindow
from liftbridge.protocol.names import SUBSCRIBE_METHODS

_MAX_HEADER_BLOCK = 64 * 1024
_LENGTH = struct.Struct(">L")

_STATUS_OF_RESET: dict[int, StatusCode] = {
    Http2ErrorCode.REFUSED_STREAM: StatusCode.UNAVAILABLE,
    Http2ErrorCode.CANCEL: StatusCode.CANCELLED,
    Http2ErrorCode.ENHANCE_YOUR_CALM: StatusCode.RESOURCE_EXHAUSTED,
}


def preface(stream_window: int) -> bytes:
    """Return the first bytes of a connection, which announce what the client is able to receive."""
    settings = {
        http2.SETTINGS_ENABLE_PUSH: 0,
        http2.SETTINGS_INITIAL_WINDOW_SIZE: stream_window,
        http2.SETTINGS_MAX_FRAME_SIZE: MAX_FRAME_SIZE,
        http2.SETTINGS_MAX_HEADER_LIST_SIZE: _MAX_HEADER_BLOCK,
    }
    return http2.PREFACE + http2.settings(settings)


class ReaderOwner(Protocol):
    """What a reader needs of its `GrpcClientConnection`, which handles the events that concern all calls."""

    address: str
    options: Options
    peer: PeerSettings
    writer: FrameWriter
    receive_window: ConnectionWindow

    def on_settings(self) -> None: ...

    def on_goaway(self, last: int, text: str) -> None: ...

    def fail_handshake(self, error: UnavailableError) -> None: ...


class FrameReader:
    """Handles the frames of one connection. `calls` are its open calls by id."""

    def __init__(
        self,
        connection: ReaderOwner,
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
        self._handlers: dict[int, Callable[[int, int, http2.Buffer], None]] = {
            http2.DATA: self._on_data,
            http2.HEADERS: self._on_headers,
            http2.RST_STREAM: self._on_rst_stream,
            http2.SETTINGS: self._on_settings,
            http2.PUSH_PROMISE: self._on_push_promise,
            http2.PING: self._on_ping,
            http2.GOAWAY: self._on_goaway,
            http2.WINDOW_UPDATE: self._on_window_update,
            http2.CONTINUATION: self._on_continuation,
        }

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

    def _on_settings(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if flags & http2.ACK:
            self._window.on_settings_ack(self._now())
            return
        window = self._peer.call_window
        self._peer.update(dict(http2.parse_settings(payload)))
        for call in self._calls.values():
            call.send_window += self._peer.call_window - window
        self._writer.write(http2.SETTINGS_ACK)
        self._connection.on_settings()
        self._writer.unblocked.wake()

    def _on_push_promise(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        raise Http2ConnectionFailure(
            Http2ErrorCode.PROTOCOL_ERROR, "received a PUSH_PROMISE frame, although push is disabled"
        )

    def _on_ping(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if len(payload) != 8:
            raise Http2ConnectionFailure(
                Http2ErrorCode.FRAME_SIZE_ERROR, f"received a PING of {len(payload)} bytes, not 8"
            )
        if not flags & http2.ACK:
            self._peer.allows_pings = self._peer.allows_pings or payload == http2.LIVE_PING
            self._writer.write(http2.frame(http2.PING, http2.ACK, 0, bytes(payload)))
        elif payload == WINDOW_PING:
            if frames := self._window.on_probe_answer(self._now()):
                self._writer.write(frames)
        elif payload == PROBE_PING:
            self._writer.uplink.on_answer(self._now())

    def _on_goaway(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if len(payload) < 8:
            raise Http2ConnectionFailure(
                Http2ErrorCode.FRAME_SIZE_ERROR, f"received a GOAWAY of only {len(payload)} bytes"
            )
        last = _LENGTH.unpack_from(payload)[0] & http2.MAX_STREAM_ID
        text = bytes(payload[8:]).decode("utf-8", "replace") or "no reason given"
        self._connection.on_goaway(last, text)

    def _on_window_update(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        increment = http2.parse_uint32(payload, "WINDOW_UPDATE") & http2.MAX_WINDOW
        if not call_id:
            self._writer.window += increment
        elif (call := self._calls.get(call_id)) is not None:
            call.send_window += increment
        self._writer.unblocked.wake()
