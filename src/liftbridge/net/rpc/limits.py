"""The limits of the gRPC server per connection, IP address and call.

No client may block the server for others, whether it is malicious, buggy or slow. No known client comes near
the defaults. Times are in seconds and sizes in bytes. These limits do not depend on the client's identity,
which `RpcAuthorizer.client_of` determines (`broker/authz/authorizer.py`).
"""

from dataclasses import dataclass, fields

import trio

from liftbridge.native._wire import ConnectionFlowControl
from liftbridge.protocol.http2 import Http2ConnectionFailure, Http2ErrorCode

__all__ = ["Http2FloodDetector", "RpcLimits", "RateLimiter"]

KIB = 1024
MIB = 1024 * KIB
# Sending a response resets the count of control frames. A second limit, this many times `max_control_frames`,
# applies regardless of responses.
_HARD_LIMIT_FACTOR = 20
_SMALL_UPDATE = 64  # window updates below this many bytes are rate-limited, since they force tiny frames


@dataclass(frozen=True)
class RpcLimits:
    """Limits of the gRPC server. Raises ValueError if one is not positive, or outside the range of HTTP/2."""

    max_connections: int = 10_000
    """Maximum number of concurrent connections. Calls on connections above the limit are refused."""
    max_connections_per_address: int = 2_000
    """Concurrent connections from one IPv4 address or IPv6 /64 network, so one client cannot take
    them all."""
    max_concurrent_streams: int = 10_000
    """Concurrent calls on one connection. This is high because the Go client uses a single connection."""
    max_request_message: int = 4 * MIB
    """Maximum size of a request message. A larger one ends its call with RESOURCE_EXHAUSTED."""
    max_header_list_size: int = 16 * KIB
    """Decoded size of the headers of one request, as RFC 9113 counts it. A call with more is refused. A
    connection that sends four times as much, encoded or decoded, is closed."""
    max_continuations: int = 32
    """Maximum number of CONTINUATION frames in one header block."""
    max_frame_size: int = 256 * KIB
    """Maximum size of an accepted frame (SETTINGS_MAX_FRAME_SIZE)."""
    stream_window: int = 1 * MIB
    """Bytes that a client may send on a new stream before the handler takes them, if `max_held` has room."""
    connection_window: int = 16 * MIB
    """The size to which the window of a connection can grow."""
    max_partial_bytes: int = 64 * MIB
    """Bytes that one connection may reserve for incomplete request messages. Further ones wait."""
    max_held: int = 1024 * MIB
    """Bytes of requests across all connections, in memory or allowed by windows; see `RequestBudgetBase`."""
    stall_timeout: float = 5.0
    """How long a call may hold a part of `max_held` without progress, while others wait for it."""
    write_buffer: int = 1 * MIB
    """The size of a connection's send buffer for responses. Handlers wait while it is full."""
    max_unsent: int = 256 * MIB
    """Bytes of unsent responses across all connections; see `BufferBudget`."""
    handshake_timeout: float = 10.0
    """Timeout of the TLS handshake."""
    preface_timeout: float = 10.0
    """Time from the start of the connection to the client's preface and first SETTINGS."""
    request_timeout: float = 60.0
    """The time that a client has to finish sending a frame, a header block or a unary request."""
    idle_timeout: float = 3_600.0
    """A connection that has had no call for this long gets a GOAWAY. Infinity disables this timeout."""
    keepalive_interval: float = 60.0
    """The client gets a PING after this time without data from it."""
    keepalive_timeout: float = 20.0
    """The connection is closed if the client sends nothing for this long after a keepalive PING."""
    max_resets: int = 2_000
    """Stream resets allowed per `abuse_period`."""
    max_control_frames: int = 10_000
    """Control frames, such as PING and SETTINGS, allowed per `abuse_period`; see `Http2FloodDetector`."""
    abuse_period: float = 10.0

    def __post_init__(self) -> None:
        for field in fields(self):
            if not getattr(self, field.name) > 0:
                raise ValueError(f"{field.name} must be positive, not {getattr(self, field.name)!r}")
        if not 16 * KIB <= self.max_frame_size < 1 << 24:
            raise ValueError(f"max_frame_size must lie between 16384 and 16777215, not {self.max_frame_size}")
        for name in ("stream_window", "connection_window"):
            if not 64 * KIB <= getattr(self, name) < 1 << 31:
                raise ValueError(f"{name} must lie between 65536 and 2147483647, not {getattr(self, name)}")


class RateLimiter:
    """A fixed-window rate limiter."""

    __slots__ = ("_count", "_limit", "_period", "_start")

    def __init__(self, limit: int, period: float) -> None:
        self._limit = limit
        self._period = period
        self._count = 0
        self._start = trio.current_time()

    def exceeded(self) -> bool:
        """Count one event. Returns whether the current period exceeds the limit."""
        self._count += 1
        if self._count <= self._limit:
            return False
        now = trio.current_time()
        if now - self._start < self._period:
            return True
        self._start = now
        self._count = 1
        return False

    def reset(self) -> None:
        """Reset the count, after an event that the client cannot trigger cheaply."""
        self._count = 0


class Http2FloodDetector:
    """A detector for floods of HTTP/2 frames that are cheap to send but expensive to handle.

    The `count_` methods raise Http2ConnectionFailure when a limit is exceeded. gRPC clients measure bandwidth
    with PINGs while they receive data, so sending a response resets the count of control frames. A second
    limit, twenty times as high, is not reset by responses. Window updates for data that the client has
    received do not count, unless they open the window in tiny steps, which makes the server send tiny frames.
    """

    __slots__ = ("_all_control_frames", "_control_frames", "_flow", "_resets", "_small_updates")

    def __init__(self, limits: RpcLimits, flow: ConnectionFlowControl) -> None:
        self._flow = flow
        period = limits.abuse_period
        self._resets = RateLimiter(limits.max_resets, period)
        self._control_frames = RateLimiter(limits.max_control_frames, period)
        self._all_control_frames = RateLimiter(_HARD_LIMIT_FACTOR * limits.max_control_frames, period)
        self._small_updates = RateLimiter(limits.max_control_frames, period)

    def count_reset(self) -> None:
        """Count a RST_STREAM from either side."""
        if self._resets.exceeded():
            raise Http2ConnectionFailure(Http2ErrorCode.ENHANCE_YOUR_CALM, "too many streams are reset")

    def count_control_frame(self) -> None:
        """Count a received frame that carries no data for a call."""
        if self._flow.answered:  # the server has sent data since the last control frame
            self._flow.answered = False
            self._control_frames.reset()
        if self._control_frames.exceeded() or self._all_control_frames.exceeded():
            raise Http2ConnectionFailure(
                Http2ErrorCode.ENHANCE_YOUR_CALM, "too many control frames without call data"
            )

    def count_window_update(self, increment: int) -> None:
        """Count a WINDOW_UPDATE of `increment` bytes."""
        if self._flow.due_updates:
            self._flow.due_updates -= 1
            return
        self.count_control_frame()
        if increment < _SMALL_UPDATE and self._small_updates.exceeded():
            raise Http2ConnectionFailure(
                Http2ErrorCode.ENHANCE_YOUR_CALM, "too many window updates by a few bytes"
            )
