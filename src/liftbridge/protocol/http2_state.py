"""The state that belongs to an HTTP/2 connection as a whole: settings, pings, its windows and GOAWAY.

The Python client, the gRPC server and the connections between servers all use it. Each passes the frames
whose type is in `CONNECTION_FRAMES`, and window updates for stream 0, to `Http2ConnectionState.on_frame`.
That checks them, answers them, and tells the `Http2Endpoint` what they mean for its calls. Streams remain
with the endpoints, because the server keeps theirs in Cython. There is no I/O here.

Invariant: an invalid frame raises Http2ConnectionFailure, and is not answered.

Tests: tests/protocol/test_http2_state.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from liftbridge.protocol import http2
from liftbridge.protocol.http2 import Http2ConnectionFailure, Http2ErrorCode
from liftbridge.protocol.http2_windows import WINDOW_PING, ConnectionWindow

CONNECTION_FRAMES = (http2.SETTINGS, http2.PING, http2.GOAWAY, http2.PUSH_PROMISE)
"""The frame types that concern the whole connection, whichever stream they name."""
KEEPALIVE_PING = http2.frame(http2.PING, 0, 0, http2.LIVE_PING)


class PeerSettings:
    """The limits and abilities of the other end. They have defaults until its first SETTINGS arrive.

    Args:
        max_frame_size: The largest frame that this end wants to send, whatever the peer accepts.

    Attributes:
        have_arrived: Whether the first SETTINGS have arrived, which completes the handshake.
        maybe_proxied: Whether a server may be a proxy, because it did not send our custom
            `SETTINGS_TAKES_PINGS`. The original Liftbridge server does not send that setting either.
        allows_pings: Whether the peer accepts PINGs at any rate.
        takes_zstd: Whether the peer accepts requests that are compressed with zstd.
        has_small_table: Whether the peer has reduced the size of the HPACK table.
        max_calls: The limit of concurrent calls.
        call_window: The flow control window with which a call begins.
        frame_size: The largest frame to send.
    """

    def __init__(self, max_frame_size: int = http2.MAX_FRAME_SIZE) -> None:
        self.have_arrived = False
        self.maybe_proxied = False
        self.allows_pings = False
        self.takes_zstd = False
        self.has_small_table = False
        self.max_calls = 100
        self.call_window = http2.DEFAULT_WINDOW
        self.frame_size = http2.DEFAULT_FRAME_SIZE
        self._max_frame_size = max_frame_size

    def update(self, settings: list[tuple[int, int]]) -> None:
        """Apply the values of a SETTINGS frame, in their order."""
        if not self.have_arrived:
            values = dict(settings)
            self.have_arrived = True
            self.maybe_proxied = http2.SETTINGS_TAKES_PINGS not in values
            self.takes_zstd = values.get(http2.SETTINGS_TAKES_ZSTD) == 1
            self.max_calls = http2.MAX_STREAM_ID  # no limit, unless this frame sets one
        for name, value in settings:
            if name == http2.SETTINGS_MAX_FRAME_SIZE:
                self.frame_size = min(value, self._max_frame_size)
            elif name == http2.SETTINGS_HEADER_TABLE_SIZE and value < http2.DEFAULT_TABLE_SIZE:
                self.has_small_table = True
            elif name == http2.SETTINGS_TAKES_PINGS:
                self.allows_pings = value == 1
            elif name == http2.SETTINGS_MAX_CONCURRENT_STREAMS:
                self.max_calls = value
            elif name == http2.SETTINGS_INITIAL_WINDOW_SIZE:
                self.call_window = value


class Http2Endpoint(Protocol):
    """One end of a connection, as its `Http2ConnectionState` sees it. By default, it ignores acks."""

    def write_control(self, frames: bytes, *, is_urgent: bool) -> None:
        """Send frames that belong to no call. Urgent ones may overtake what is queued."""

    def on_settings(self, window_change: int) -> None:
        """Adapt to new `PeerSettings`, which change the send window of each open call by this much."""

    def grow_send_window(self, increment: int) -> int:
        """Add to the connection's send window, wake those who wait for it, and return its new size."""

    def on_goaway(self, last_stream_id: int, reason: str) -> None:
        """Begin no more calls. The peer will not process those after `last_stream_id`."""

    def on_settings_ack(self) -> None:
        return

    def on_ping_ack(self, payload: bytes) -> None:
        return


class Http2ConnectionState:
    """Handles the frames that concern a whole connection.

    Args:
        receive_window: Limits what the peer has in flight, unless the endpoint renews that window itself.
        now: The clock by which that window measures the link.
    """

    def __init__(
        self,
        endpoint: Http2Endpoint,
        peer: PeerSettings,
        now: Callable[[], float],
        receive_window: ConnectionWindow | None = None,
    ) -> None:
        self._endpoint = endpoint
        self._peer = peer
        self._now = now
        self._receive_window = receive_window

    def connect(self, settings: Mapping[int, int]) -> None:
        """Send the first bytes of the connecting end, with these settings."""
        preface = http2.PREFACE + http2.settings({http2.SETTINGS_ENABLE_PUSH: 0, **settings})
        if self._receive_window is not None:
            preface += self._receive_window.open(self._now())
        self._endpoint.write_control(preface, is_urgent=False)

    def on_frame(self, kind: int, flags: int, stream_id: int, payload: http2.Buffer) -> None:
        """Handle a frame, or ignore it if its type is unknown. Raises Http2ConnectionFailure."""
        if kind == http2.PUSH_PROMISE:
            raise _protocol_error("a PUSH_PROMISE frame, although push is disabled")
        if stream_id:
            raise _protocol_error(f"a frame of type {kind} for stream {stream_id}, not for the connection")
        if kind == http2.WINDOW_UPDATE:
            self._on_window_update(http2.parse_window_update(payload))
        elif kind == http2.PING:
            self._on_ping(flags, bytes(payload))
        elif kind == http2.SETTINGS and flags & http2.ACK:
            self._on_settings_ack(payload)
        elif kind == http2.SETTINGS:
            self._on_settings(payload)
        elif kind == http2.GOAWAY:
            self._on_goaway(payload)

    def _on_settings(self, payload: http2.Buffer) -> None:
        window = self._peer.call_window
        self._peer.update(http2.parse_settings(payload))
        self._endpoint.on_settings(self._peer.call_window - window)
        # The ack must follow the DATA that was written under the previous settings.
        self._endpoint.write_control(http2.SETTINGS_ACK, is_urgent=False)

    def _on_settings_ack(self, payload: http2.Buffer) -> None:
        if payload:
            raise _size_error("a SETTINGS ACK must have no payload")
        if self._receive_window is not None:
            self._receive_window.on_settings_ack(self._now())
        self._endpoint.on_settings_ack()

    def _on_ping(self, flags: int, payload: bytes) -> None:
        if len(payload) != 8:
            raise _size_error(f"a PING of {len(payload)} bytes, not 8")
        if not flags & http2.ACK:
            self._peer.allows_pings = self._peer.allows_pings or payload == http2.LIVE_PING
            self._endpoint.write_control(http2.frame(http2.PING, http2.ACK, 0, payload), is_urgent=True)
        elif self._receive_window is None or payload != WINDOW_PING:
            self._endpoint.on_ping_ack(payload)
        elif frames := self._receive_window.on_probe_answer(self._now()):
            self._endpoint.write_control(frames, is_urgent=True)

    def _on_window_update(self, increment: int) -> None:
        if not increment:
            raise _protocol_error("WINDOW_UPDATE by 0")
        if self._endpoint.grow_send_window(increment) > http2.MAX_WINDOW:
            text = "the connection's window overflows"
            raise Http2ConnectionFailure(Http2ErrorCode.FLOW_CONTROL_ERROR, text)

    def _on_goaway(self, payload: http2.Buffer) -> None:
        if len(payload) < 8:
            raise _size_error(f"a GOAWAY of only {len(payload)} bytes")
        last_stream_id = http2.parse_uint32(payload[:4], "GOAWAY") & http2.MAX_STREAM_ID
        reason = bytes(payload[8:]).decode("utf-8", "replace") or "no reason given"
        self._endpoint.on_goaway(last_stream_id, reason)


def _protocol_error(text: str) -> Http2ConnectionFailure:
    return Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, text)


def _size_error(text: str) -> Http2ConnectionFailure:
    return Http2ConnectionFailure(Http2ErrorCode.FRAME_SIZE_ERROR, text)
