"""One HTTP/2 connection to a server and the gRPC calls on it, for Trio and asyncio.

`transport.py` moves the bytes, and `liftbridge.protocol.http2` parses the frames. A keepalive task applies
the rule of `silence.py`. Another task enforces the deadlines of all unary calls, because a cancel scope for
each would cost a third of the call. docs/internals/data-path.md explains why purerpc's client is not used.

Invariants:
- The connection's flow control window is replenished when data arrives, but a call's window only when
  its reader takes messages. A slow reader therefore delays only its own call, and buffers at most one
  window plus one message.
- When the connection is lost, every call on it fails with `UnavailableError`.
- An abandoned call is reset with RST_STREAM, so that the server stops working on it.
- An error's `may_have_run` is False only if the server cannot have seen the call, or reports that it
  did not run it.
"""

from __future__ import annotations

import math
import socket
import ssl
import struct
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from types import MappingProxyType
from typing import NoReturn

import anyio

from liftbridge.client._connections.compression import ConnectionCompression
from liftbridge.client._connections.credentials import AuthTokenProvider
from liftbridge.client._connections.header_blocks import (
    NO_TABLE,
    HeaderBlockDecoder,
    is_grpc,
    method_headers,
    status_error,
)
from liftbridge.client._connections.proxies import reset_error
from liftbridge.client._connections.silence import (
    BUSY_BYTES,
    MIN_UNANSWERED,
    SilenceTimer,
    SilentCallError,
    response_limit,
)
from liftbridge.client._connections.socket_errors import (
    ONLY_TLS,
    connect_error,
    is_alert,
    is_tls,
    other_protocol,
    words,
)
from liftbridge.client._connections.transport import ByteTransport, SocketTransport, connect_socket
from liftbridge.client._connections.uplink import PROBE_PING, UplinkMonitor, Upload
from liftbridge.client._util.background import current_clock, current_event_class, protected
from liftbridge.client.errors import (
    DeadlineExceededError,
    Reason,
    ResponseTooLargeError,
    RpcError,
    StatusCode,
    TlsError,
    TokenRefusedError,
    UnauthenticatedError,
    UnavailableError,
    from_status,
)
from liftbridge.client.options import Options
from liftbridge.protocol import http2
from liftbridge.protocol.credentials import HEADER, is_loopback
from liftbridge.protocol.grpc_compression import COMPRESSION_METADATA, DecompressedTooLargeError
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE, message_frame
from liftbridge.protocol.heartbeats import HEARTBEAT, HEARTBEAT_HEADER, heartbeat_header, heartbeat_interval
from liftbridge.protocol.http2 import Http2ConnectionFailure, Http2ErrorCode
from liftbridge.protocol.names import DELAYS_HEADER, QUEUE_SERVICE, SUBSCRIBE_METHODS
from liftbridge.util.addresses import split_address
from liftbridge.util.wakeup import Wakeup

NO_METADATA: Mapping[str, str] = MappingProxyType({})

# grpc-go closes a connection after more than two PINGs that are less than five minutes apart.
_GRPC_GO_PING_INTERVAL = 310.0
_MAX_FRAME_SIZE = 256 * 1024
_CONNECTION_WINDOW = http2.MAX_WINDOW
_MAX_HEADER_BLOCK = 64 * 1024
_MAX_CALL_ID = http2.MAX_STREAM_ID - 2
# Long-lived calls, which stay open until the client ends them.
_LONG_LIVED_METHODS = (*SUBSCRIBE_METHODS, "PublishAsync", "PublishBatches", QUEUE_SERVICE + "Work")
_SEND_CHUNK_BYTES = 256 * 1024  # bytes that one call writes at a time, so that calls share the connection
_RECEIVE_BATCH_BYTES = 64 * 1024  # bytes of messages that `GrpcClientCall.receive` returns at a time
# If more than this is buffered, the messages are left for `receive` instead of passed to `on_messages`.
_MAX_INLINE_BYTES = 32 * 1024
_WINDOW_UPDATE_THRESHOLD = 1 << 20  # send a connection WINDOW_UPDATE after receiving this many bytes
_MAX_UPLOAD_SECONDS = 3600.0  # added to the server's timeout if a call's own one excludes the upload
_LENGTH = struct.Struct(">L")

_STATUS_OF_RESET: dict[int, StatusCode] = {
    Http2ErrorCode.REFUSED_STREAM: StatusCode.UNAVAILABLE,
    Http2ErrorCode.CANCEL: StatusCode.CANCELLED,
    Http2ErrorCode.ENHANCE_YOUR_CALM: StatusCode.RESOURCE_EXHAUSTED,
}


class _OverdueCallError(DeadlineExceededError):
    """A unary call has passed its deadline here, as opposed to at the server."""


class GrpcClientCall:
    """One gRPC call. Used as a context manager, it is cancelled if the block exits before the call ends."""

    __slots__ = (
        "_arrived",
        "_connection",
        "_error",
        "_finished",
        "_inbound",
        "_needed",
        "_precredited",
        "_window_owed",
        "compression",
        "deadline",
        "extended_deadline",
        "id",
        "is_idle",
        "leading",
        "max_silence",
        "method",
        "on_messages",
        "send_window",
        "silence",
        "token",
        "token_is_new",
    )

    def __init__(self, connection: GrpcClientConnection, call_id: int, method: str, send_window: int) -> None:
        self._connection = connection
        self.id = call_id
        self.method = method
        self.send_window = send_window
        self.compression: ConnectionCompression | None = None
        self.token = ""
        self.token_is_new = True
        """Whether the token was freshly read from its file or function for this call."""
        self.leading: Mapping[str, str] = NO_METADATA
        """The response headers."""
        self._inbound = bytearray()
        self._precredited = 0  # bytes of `_inbound` for which the window is already replenished
        self._window_owed = 0
        self.on_messages: Callable[[list[bytes]], bool] | None = None
        """An optional callback that handles small batches of messages inline while `receive` is waiting. It
        may run outside a task, and returns False to leave the messages to `receive`."""
        self.is_idle: Callable[[], bool] | None = None
        """An optional callback that returns True while no response is expected, so no PING is needed."""
        self.max_silence = math.inf
        """Seconds without data for this call after which it fails with UNAVAILABLE."""
        self.silence = SilenceTimer()
        self.deadline = math.inf
        """When a unary call is given up, on the event loop's clock."""
        self.extended_deadline: Callable[[], float] | None = None
        """An optional callback that may return a later deadline when `deadline` has passed."""
        self._arrived: anyio.Event | None = None
        self._needed = 0  # bytes that `receive` is waiting for, or 0 if it is not waiting
        self._finished = False
        self._error: RpcError | None = None

    def __enter__(self) -> GrpcClientCall:
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()

    def cancel(self, error: RpcError | None = None) -> None:
        """Give the call up, with `error` or CANCELLED, and notify the server. Does nothing after its end."""
        if not self._finished:
            self._connection.abandon(self)
            self.end(error or RpcError.of(Reason.CANCELLED, "the call was cancelled", may_have_run=True))

    # Sending.

    async def send(
        self, data: bytes | memoryview, *, last: bool = False, upload: Upload | None = None
    ) -> None:
        """Send complete length-prefixed messages, waiting while flow control or the socket blocks.

        Args:
            data: The messages. May be empty if `last` is set.
            last: Close the sending side of the call afterwards.
            upload: Tracks the progress of the messages.

        Raises:
            RpcError: The call has ended.
        """
        view = memoryview(data if self.compression is None else self.compression.compress(data))
        position = 0
        size = len(view)
        if last and not size and not self._finished:
            self._connection.write_data(self.id, view, last=True)
        while True:
            if upload is not None:
                self._connection.track(upload)
            if position == size:
                return
            count = await self._reserve(min(size - position, _SEND_CHUNK_BYTES))
            end = position + count
            self._connection.write_data(self.id, view[position:end], last=last and end == size)
            position = end

    @property
    def room(self) -> int:
        """The number of bytes that `send_at_once` can currently accept."""
        return 0 if self._finished else min(self.send_window, self._connection.send_room())

    def send_at_once(self, data: bytes, *, last: bool = False) -> bool:
        """Send complete length-prefixed messages without waiting. No other task may be sending.

        Returns False, having sent nothing, if they do not all fit. The caller must then use `send`.
        """
        connection = self._connection
        if len(data) > self.room:
            return False
        if self.compression is not None:
            data = bytes(self.compression.compress(data))
        size = len(data)
        self.send_window -= size
        connection.send_window -= size
        connection.write_data(self.id, data, last=last)
        return True

    async def _reserve(self, size: int) -> int:
        connection = self._connection
        while True:
            if self._finished:
                text = "the server has ended the call"
                raise self._error or UnavailableError.of(Reason.UNAVAILABLE, text, may_have_run=True)
            room = min(self.send_window, connection.send_room())
            if room > 0:
                count = min(size, room)
                self.send_window -= count
                connection.send_window -= count
                return count
            await connection.sending.wait()

    # Receiving.

    def feed(self, data: http2.Buffer, padding: int) -> None:
        """Buffer the payload of a DATA frame for the reader of this call."""
        self._inbound += data
        self.silence.heard = True
        if padding:
            self._grant_window(padding)
        if not self._needed:
            return
        if len(self._inbound) < self._needed:
            self._replenish_early()
        elif not self._deliver_inline():
            self._wake()

    @property
    def is_backlogged(self) -> bool:
        """Whether the reader is so far behind that flow control may hold the server back."""
        return (len(self._inbound) - self._precredited) * 2 > self._connection.options.stream_window

    def _wake(self) -> None:
        if self._arrived is not None:
            self._arrived.set()

    def _deliver_inline(self) -> bool:
        """Pass buffered messages to `on_messages`. Return False if some are left for `receive`."""
        while self.on_messages is not None and len(self._inbound) <= _MAX_INLINE_BYTES:
            messages, size, needed = self._whole_messages()
            if messages:
                if not self.on_messages(messages):
                    return False
                self._consume(size)
            if not needed:
                return False
            if len(self._inbound) < needed:
                self._needed = needed
                self._replenish_early()
                return True
        return False

    def end(self, error: RpcError | None) -> None:
        """Mark the call as finished, with `error` None for status OK. Must be called only once."""
        self._finished = True
        self._error = error
        self._connection.forget(self, error)
        self._wake()

    async def receive(self) -> list[bytes]:
        """Return at least one message, or an empty list once the call has ended with OK.

        Buffered messages are returned before the error that ended the call is raised. Heartbeats are dropped.

        Raises:
            RpcError: The call ended with another status, or the response is not valid gRPC.
        """
        while True:
            messages, size, needed = self._whole_messages()
            if messages:
                self._consume(size)
                if self.method in SUBSCRIBE_METHODS and HEARTBEAT in messages:
                    messages = [message for message in messages if message != HEARTBEAT]
                    if not messages:
                        continue
                return messages
            if not needed:
                self._reject_next_message()
            if self._finished:
                if self._error is not None:
                    raise self._error
                if self._inbound:
                    raise _malformed("the response ends in the middle of a message")
                return []
            await self._wait_for(needed)

    async def response(self) -> bytes:
        """Wait for the end of the call, and return its only message. Raises RpcError."""
        if not self._inbound and not self._finished:
            await self._wait_for(PREFIX_SIZE)
        size = len(self._inbound) - PREFIX_SIZE
        if (
            self._finished
            and self._error is None
            and 0 <= size <= self._connection.options.max_message_bytes
            and PREFIX.unpack_from(self._inbound) == (0, size)
        ):
            return bytes(self._inbound[PREFIX_SIZE:])  # usually the trailers arrive with the message
        messages: list[bytes] = []
        while not self._finished or self._inbound or self._error is not None:
            messages += await self.receive()
        if len(messages) != 1:
            raise _malformed(f"{self.method} returned {len(messages)} responses instead of one")
        return messages[0]

    async def receive_bytes(self, least: int = 1) -> bytearray:
        """Wait until `least` bytes are buffered or the call has ended, then return the buffer unparsed."""
        while len(self._inbound) < least and not self._finished:
            await self._wait_for(least)
        if not self._inbound and self._error is not None:
            raise self._error
        received = self._inbound
        self._inbound = bytearray()
        self._consume(len(received))
        return received

    async def _wait_for(self, size: int) -> None:
        self._replenish_early()
        self._needed = size
        self._arrived = self._connection.new_event()
        try:
            await self._arrived.wait()
        finally:
            self._needed = 0
            self._arrived = None

    def _whole_messages(self) -> tuple[list[bytes], int, int]:
        """Parse the complete messages at the start of the buffer.

        Returns:
            The messages, their size in the buffer, and the bytes needed to complete the next message. The
                last number is 0 if the next message is invalid or too large.
        """
        inbound = self._inbound
        size = len(inbound)
        messages: list[bytes] = []
        position = 0
        limit = min(size, _RECEIVE_BATCH_BYTES)
        unpack = PREFIX.unpack_from
        with memoryview(inbound) as view:
            while size - position >= PREFIX_SIZE:
                flag, length = unpack(view, position)
                end = position + PREFIX_SIZE + length
                if (
                    flag > (self.compression is not None)
                    or length > self._connection.options.max_message_bytes
                ):
                    return messages, position, 0
                if end > size:
                    return messages, position, end - position
                message = bytes(view[position + PREFIX_SIZE : end])
                if flag:
                    try:
                        message = self._decompress(message)
                    except ValueError:
                        return messages, position, 0
                    limit -= len(message)
                messages.append(message)
                position = end
                if position >= limit:
                    break
        return messages, position, PREFIX_SIZE

    def _decompress(self, message: bytes) -> bytes:
        assert self.compression is not None
        return self.compression.response_codec.decompress(message, self._connection.options.max_message_bytes)

    def _reject_next_message(self) -> NoReturn:
        """Cancel the call and raise an error, because its next message is invalid or too large."""
        flag, length = PREFIX.unpack_from(self._inbound)
        self.cancel()
        if flag > (self.compression is not None):
            raise _malformed(f"the response has the unsupported compression flag {flag}")
        limit = self._connection.options.max_message_bytes
        size = f"{length} bytes"
        if length <= limit:
            try:
                self._decompress(bytes(self._inbound[PREFIX_SIZE : PREFIX_SIZE + length]))
            except DecompressedTooLargeError as error:
                size = str(error)
            except ValueError as error:
                raise _malformed(f"a compressed response is {error}") from None
        raise ResponseTooLargeError.of(
            Reason.RESOURCE_EXHAUSTED,
            f"{self.method}: the server sends a message of {size}, the limit is {limit} (max_message_bytes)",
            may_have_run=True,
        )

    def _consume(self, size: int) -> None:
        del self._inbound[:size]
        ahead = min(size, self._precredited)
        self._precredited -= ahead
        if size > ahead:
            self._replenish_window(size - ahead)

    def _replenish_early(self) -> None:
        """Replenish the window for an incomplete message, so that the server can send the rest of it."""
        size = len(self._inbound) - self._precredited
        if size:
            self._precredited += size
            self._replenish_window(size)

    def _replenish_window(self, size: int) -> None:
        self._window_owed += size
        if self._window_owed * 4 >= self._connection.options.stream_window:
            self._grant_window(self._window_owed)
            self._window_owed = 0

    def _grant_window(self, size: int) -> None:
        """Allow the server to send `size` more bytes."""
        if not self._finished:
            self._connection.write(http2.window_update(self.id, size))


class GrpcClientConnection:
    """An HTTP/2 connection, created by `open_connection` and served by a task that calls `run`."""

    def __init__(
        self,
        transport: ByteTransport,
        address: str,
        scheme: str,
        options: Options,
        credentials: AuthTokenProvider | None = None,
        metadata: Mapping[str, str] = NO_METADATA,
    ) -> None:
        self.address = address
        self.options = options
        self.send_window = http2.DEFAULT_WINDOW
        self.lost: str | None = None
        """The reason why the connection was closed, or None while it is open."""
        self.draining = False
        """Whether the connection has stopped accepting new calls."""
        self.maybe_proxied = False
        """Whether the peer may be a proxy, because it did not send our custom `SETTINGS_TAKES_PINGS`. The Go
        server and release 0.1.0 do not send that setting either."""
        self.unsupported: set[str] = set()
        """Methods that the peer has turned down. Callers use their older equivalents on this connection."""
        self.sending = Wakeup()
        """Wakes blocked senders when bytes were sent, a window has grown or a call has ended."""
        self.on_failure: Callable[[], None] = lambda: None
        """Reports that the server is silent, unavailable or not the leader, so that another is tried."""
        self._handshake_error = UnavailableError.of(Reason.UNAVAILABLE, "")  # `ready` adds the text
        self._transport = transport
        self._now = current_clock()
        self.new_event = current_event_class()
        self._alarm = anyio.CancelScope()  # its deadline is not later than that of any call
        head = {":method": "POST", ":scheme": scheme, ":authority": address}
        self._head = b"".join(http2.literal(name, value) for name, value in head.items())
        self._metadata = b"".join(http2.literal(name, value) for name, value in metadata.items())
        self._credentials = credentials
        self._compression: ConnectionCompression | None = None  # set when the server's SETTINGS arrive
        self._frames = http2.Http2FrameParser(_MAX_FRAME_SIZE)
        self._decoder = HeaderBlockDecoder(_MAX_HEADER_BLOCK)
        self._calls: dict[int, GrpcClientCall] = {}
        self._long_lived: set[int] = set()  # ids of the open long-lived calls
        self._next_id = 1
        self._allows_pings = False
        self._max_calls = 100  # until the server's SETTINGS arrive
        self._peer_window = http2.DEFAULT_WINDOW
        self._peer_frame_size = http2.DEFAULT_FRAME_SIZE
        self._block: bytearray | None = None  # a header block that awaits CONTINUATION frames
        self._block_call = 0
        self._block_flags = 0
        self._window_owed = 0
        self._written = 0
        self._uplink = UplinkMonitor()
        self._handshake_done = anyio.Event()
        self._has_settings = False
        self._slot_freed = Wakeup()
        self.last_received = self._now()
        """When data last arrived from the server, on the event loop's clock."""
        self._received_in_tick = 0  # bytes since the last tick of the keepalive
        self._unanswered_since = math.inf  # when the first request after `last_received` was sent
        self._scope = anyio.CancelScope()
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

    # Lifecycle.

    async def run(self) -> None:
        """Serve the connection until it is lost or closed. Server errors fail the calls, not this method."""
        self._write_preface()
        try:
            with self._scope:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(protected(self._transfer))
                    tasks.start_soon(protected(self._keep_alive))
                    tasks.start_soon(protected(self._end_overdue_calls))
        finally:
            self.close("the client was closed")
            self._transport.close()

    async def ready(self) -> None:
        """Wait for the server's SETTINGS frame. Raises UnavailableError if the connection closes first."""
        await self._handshake_done.wait()
        if self.lost is not None:
            raise self._handshake_error.reworded(type(self._handshake_error), self.lost)

    def _write_preface(self) -> None:
        self.write(
            http2.PREFACE
            + http2.settings(
                {
                    http2.SETTINGS_ENABLE_PUSH: 0,
                    http2.SETTINGS_INITIAL_WINDOW_SIZE: self.options.stream_window,
                    http2.SETTINGS_MAX_FRAME_SIZE: _MAX_FRAME_SIZE,
                    http2.SETTINGS_MAX_HEADER_LIST_SIZE: _MAX_HEADER_BLOCK,
                }
            )
            + http2.window_update(0, _CONNECTION_WINDOW - http2.DEFAULT_WINDOW)
        )

    def close(self, reason: str) -> None:
        """Close the connection and fail every call on it."""
        if self.lost is not None:
            return
        self.lost = f"the connection to {self.address} is closed: {reason}"
        for call in list(self._calls.values()):
            call.end(UnavailableError.of(Reason.UNAVAILABLE, self.lost, may_have_run=True))
        self._handshake_done.set()
        self._slot_freed.wake()
        self.sending.wake()
        self._scope.cancel()

    @property
    def is_quiet(self) -> bool:
        """Whether nothing has arrived recently, so that the connection may be dead."""
        return self._now() >= self.last_received + MIN_UNANSWERED

    def retire(self) -> None:
        """Stop accepting calls, and close the connection when the last open call ends."""
        self.draining = True
        self._slot_freed.wake()
        if not self._calls:
            self.close("the client has replaced it")

    async def _transfer(self) -> None:
        reason = "the server has closed it"
        try:
            await self._transport.run(self._on_received, self.sending.wake)
        except OSError as error:
            reason = words(error)
            if is_tls(error):
                self._handshake_error = connect_error(reason, error)
        except Http2ConnectionFailure as failure:
            reason = f"the server violates HTTP/2: {failure}"
        self.close(reason)

    def _on_received(self, received: bytes) -> None:
        self.last_received = self._now()
        self._unanswered_since = math.inf
        self._received_in_tick += len(received)
        if not self._has_settings and is_alert(received):
            self._handshake_error = TlsError.of(Reason.TLS_REQUIRED, ONLY_TLS)
            self.close(ONLY_TLS)
            return
        if not self._has_settings and (other := other_protocol(received)):
            self._handshake_error = UnavailableError.of(Reason.WRONG_PORT, other)
            self.close(other)
            return
        for kind, flags, call_id, payload in self._frames.frames(received):
            if self._block is not None and (kind != http2.CONTINUATION or call_id != self._block_call):
                text = "received another frame inside a header block"
                raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, text)
            if kind in self._handlers:
                self._handlers[kind](flags, call_id, payload)

    def _replenish_window(self, size: int) -> None:
        self._window_owed += size
        if self._window_owed >= _WINDOW_UPDATE_THRESHOLD:
            self.write(http2.window_update(0, self._window_owed))
            self._window_owed = 0

    @property
    def ping_interval(self) -> float:
        """Seconds of silence from the server after which the client sends a PING."""
        interval = self.options.keepalive_interval
        return interval if self._allows_pings else max(interval, _GRPC_GO_PING_INTERVAL)

    async def _keep_alive(self) -> None:
        """Ping a silent server, close the connection if it does not respond, and fail silent calls."""
        options = self.options
        silence = SilenceTimer()
        pinged_after: float | None = None  # the seconds of silence after which the pending PING was sent
        await self._handshake_done.wait()
        while True:
            # The limits of calls are shorter than that of the connection, so they need finer ticks.
            limited = self.maybe_proxied or any(call.max_silence < math.inf for call in self._calls.values())
            tick = min(options.keepalive_interval / 2, options.keepalive_timeout / (16 if limited else 4))
            await anyio.sleep(tick)
            received = self._received_in_tick
            self._received_in_tick = 0
            self._fail_silent_calls(tick, busy=received >= BUSY_BYTES)
            idle = all(call.is_idle is not None and call.is_idle() for call in self._calls.values())
            seconds = silence.advance(tick, excused=received > 0 or (idle and pinged_after is None))
            if not seconds:
                pinged_after = None
            elif pinged_after is None:
                if seconds + tick >= self.ping_interval:  # the tick in which data arrived was not counted
                    pinged_after = seconds
                    self.write(http2.frame(http2.PING, 0, 0, http2.LIVE_PING))
            elif seconds >= pinged_after + options.keepalive_timeout:
                self.close("the server does not answer any more")
                return

    def _fail_silent_calls(self, tick: float, *, busy: bool) -> None:
        for call in [call for call in self._calls.values() if call.max_silence < math.inf]:
            # A proxy routes each call separately, so other traffic must not excuse a long-lived one.
            queued = busy and not (self.maybe_proxied and call.id in self._long_lived)
            if call.silence.advance(tick, excused=queued or call.is_backlogged) >= call.max_silence:
                text = f"{call.method}: nothing has arrived from {self.address} for {call.max_silence:g} s"
                call.cancel(SilentCallError.of(Reason.UNAVAILABLE, text, may_have_run=True))

    async def _end_overdue_calls(self) -> None:
        while True:
            with self._alarm:
                await anyio.sleep_forever()
            now = self._now()
            for call in [call for call in self._calls.values() if call.deadline <= now]:
                if call.extended_deadline is not None:
                    call.deadline = call.extended_deadline()
                if call.deadline <= now:
                    call.cancel(_OverdueCallError.of(Reason.DEADLINE_EXCEEDED, ""))
            due = min((call.deadline for call in self._calls.values()), default=math.inf)
            self._alarm = anyio.CancelScope(deadline=due)

    # Calls.

    @property
    def lasting_calls(self) -> int:
        """The number of open long-lived calls."""
        return len(self._long_lived)

    def has_room(self, *, lasting: bool) -> bool:
        """Return whether a new call fits within the server's limit of concurrent calls.

        Only long-lived calls are counted, because short ones end soon. A new long-lived (`lasting`) call must
        leave one slot free for short calls.
        """
        return len(self._long_lived) < self._max_calls - (lasting and self._max_calls > 1)

    async def call(
        self,
        method: str,
        timeout: float | None = None,
        metadata: Mapping[str, str] = NO_METADATA,
        *,
        retries: int | None = None,
    ) -> GrpcClientCall:
        """Open a call, waiting while the connection is at the server's limit of concurrent calls.

        Args:
            method: A method of `proto.API`, such as "Publish", or a full path that starts with a slash.
            timeout: Seconds to send as `grpc-timeout`. The caller must enforce the timeout itself.
            metadata: Additional request headers, with lower-case names.
            retries: The number of earlier attempts, if the caller repeats a call that fails.

        Raises:
            UnavailableError: The connection no longer accepts calls. Nothing was sent.
        """
        token = ""
        token_is_new = True
        if self._credentials is not None:
            token, token_is_new = await self._credentials.current()
        while True:
            if self.lost is not None or self.draining:
                reason = self.lost or f"the server at {self.address} is stopping"
                raise UnavailableError.of(Reason.UNAVAILABLE, reason)
            if self._next_id >= _MAX_CALL_ID:
                self.draining = True
                continue
            if method in _LONG_LIVED_METHODS and not self.has_room(lasting=False):
                # Concurrently opened long-lived calls took all slots. Fail instead of waiting forever, so
                # that the caller retries on another connection.
                text = f"the connection to {self.address} has {self._max_calls} long-lived calls"
                raise UnavailableError.of(Reason.UNAVAILABLE, text)
            if len(self._calls) < self._max_calls:
                break
            await self._slot_freed.wait()
        block = self._head + method_headers(method, timeout) + self._metadata  # pseudo-headers come first
        if token:
            block += http2.literal(HEADER, f"Bearer {token}")
        if self.maybe_proxied and method in SUBSCRIBE_METHODS:
            metadata = {HEARTBEAT_HEADER: heartbeat_header(self.options.keepalive_interval), **metadata}
        if self.maybe_proxied and method == "FetchKey":
            metadata = {DELAYS_HEADER: "1", **metadata}  # a wait for a quota would look like silence
        for name, value in metadata.items():
            block += http2.literal(name, value)
        compression = None if COMPRESSION_METADATA in metadata else self._compression
        if compression is not None:
            block += compression.headers
        call_id = self._next_id
        self._next_id = self._next_id + 2
        self.write(http2.frame(http2.HEADERS, http2.END_HEADERS, call_id, block))
        call = GrpcClientCall(self, call_id, method, self._peer_window)
        call.compression = compression
        call.token = token
        call.token_is_new = token_is_new
        if self.maybe_proxied and method.startswith(("Subscribe", "Fetch")):  # these calls only read
            call.max_silence = response_limit(self.options, retries)
        self._calls[call.id] = call
        if method in _LONG_LIVED_METHODS:
            self._long_lived.add(call.id)
        return call

    async def unary(
        self,
        method: str,
        request: bytes,
        timeout: float,
        metadata: Mapping[str, str] = NO_METADATA,
        *,
        margin: float = 0.0,
        retries: int | None = None,
        excludes_upload: bool = False,
    ) -> bytes:
        """Make a call with one serialized request and return its serialized response. Raises RpcError.

        The timeout sent to the server is `margin` seconds shorter than `timeout`, so that the server's
        explanation of a timeout still arrives. With `excludes_upload`, the timeout restarts whenever the
        request makes progress.
        """
        attempt = method, message_frame(request), timeout - margin, metadata, retries, self._now() + timeout
        try:
            try:
                return await self._unary_attempt(*attempt, excludes_upload)
            except TokenRefusedError:
                return await self._unary_attempt(*attempt, excludes_upload)
        except _OverdueCallError:
            pass
        reason = Reason.DEADLINE_EXCEEDED
        text = f"{method}: no answer from {self.address} in {timeout:g} s"
        if len(self._calls) >= self._max_calls:
            reason = Reason.TOO_MANY_CALLS
            text += (
                f", as the connection has {self._max_calls} calls, which is the limit of the server "
                "(limits.streams.per.connection) or of a proxy"
            )
        raise DeadlineExceededError.of(reason, text, may_have_run=True)

    async def _unary_attempt(
        self,
        method: str,
        frame: bytes,
        timeout: float,
        metadata: Mapping[str, str],
        retries: int | None,
        deadline: float,
        excludes_upload: bool,
    ) -> bytes:
        server_timeout = timeout + _MAX_UPLOAD_SECONDS if excludes_upload else timeout
        if len(self._calls) < self._max_calls and (self._credentials is None or self._credentials.is_ready):
            call = await self.call(method, server_timeout, metadata, retries=retries)  # this cannot wait
        else:
            with anyio.CancelScope(deadline=deadline) as waiting:
                call = await self.call(method, server_timeout, metadata, retries=retries)
            if waiting.cancelled_caught:
                raise _OverdueCallError.of(Reason.DEADLINE_EXCEEDED, "")
        call.deadline = deadline
        if deadline < self._alarm.deadline:
            self._alarm.deadline = deadline
        with call:
            if excludes_upload:
                upload = Upload(self._now())
                call.extended_deadline = lambda: upload.last_progress() + timeout
                await call.send(frame, last=True, upload=upload)
            elif not call.send_at_once(frame, last=True):
                await call.send(frame, last=True)
            return await call.response()

    def forget(self, call: GrpcClientCall, error: RpcError | None) -> None:
        """Release the slot of a call that has ended, and report an error that calls for another server."""
        self._calls.pop(call.id, None)
        self._long_lived.discard(call.id)
        self.sending.wake()
        self._slot_freed.wake()
        if self.draining and not self._calls:
            self.close("the server has ended it")
        if error is None or isinstance(error, TokenRefusedError):
            return
        if error.code is StatusCode.UNAVAILABLE or error.reason == Reason.NOT_LEADER:
            self.on_failure()

    def abandon(self, call: GrpcClientCall) -> None:
        """Reset a call that the client gives up, and retire the connection if the call found it silent."""
        self.reset(call)
        is_subscribed = call.method in SUBSCRIBE_METHODS and bool(call.leading)  # so it awaits no response
        if not is_subscribed and self._now() >= self._unanswered_since + MIN_UNANSWERED:
            self.retire()
            self.on_failure()
        elif self._now() >= self.last_received + call.max_silence:
            self.retire()

    def reset(self, call: GrpcClientCall) -> None:
        """Send RST_STREAM to cancel a call on the server."""
        self.write(http2.rst_stream(call.id, Http2ErrorCode.CANCEL))

    # Writing.

    def write(self, frames: bytes) -> None:
        """Queue complete frames for sending."""
        self._written += len(frames)
        self._transport.write(frames)

    def write_data(self, call_id: int, data: bytes | memoryview, *, last: bool) -> None:
        """Queue DATA frames. The caller must have reserved the flow control window."""
        if self._unanswered_since == math.inf:
            self._unanswered_since = self._now()
        uplink = self._uplink
        position = 0
        is_complete = False
        while not is_complete:
            size = min(len(data) - position, self._peer_frame_size)
            if self._allows_pings:
                size = min(size, uplink.bytes_until_probe)
                uplink.bytes_until_probe -= size
            end = position + size
            is_complete = end == len(data)
            flags = http2.END_STREAM if last and is_complete else 0
            self.write(http2.frame(http2.DATA, flags, call_id, bytes(data[position:end])))
            position = end
            if not uplink.bytes_until_probe:
                uplink.add_probe(self._now())
                self.write(http2.frame(http2.PING, 0, 0, PROBE_PING))

    def track(self, upload: Upload) -> None:
        """Count the delivery of all that is written so far as progress of `upload`."""
        upload.extend(self._uplink, self._now())

    def send_room(self) -> int:
        """Return how many bytes of DATA both the connection's window and its send buffer allow."""
        return min(self.send_window, self.options.write_buffer - self._transport.unsent)

    async def flushed(self) -> None:
        """Wait until all queued bytes are written to the socket, or the connection is lost."""
        queued_end = self._written
        while self._written - self._transport.unsent < queued_end and self.lost is None:
            await self.sending.wait()

    # Frames.

    def _on_data(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        size = len(payload)
        self._replenish_window(size)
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
            if self.maybe_proxied and call.method in _LONG_LIVED_METHODS:
                self.reset(call)  # a half-closed HTTP/2 stream counts towards a proxy's limit of calls
            self._end(call, headers)
        elif headers.get(":status") != "200" or not is_grpc(headers):
            self.reset(call)
            self._end(call, headers)
        else:
            call.leading = headers
            if self.maybe_proxied and call.method in SUBSCRIBE_METHODS:
                # Without a promise of heartbeats, a quiet partition is indistinguishable from a dead server.
                interval = heartbeat_interval(headers.get(HEARTBEAT_HEADER)) or math.inf
                call.max_silence = interval + self.options.keepalive_timeout

    def _end(self, call: GrpcClientCall, trailers: Mapping[str, str]) -> None:
        """Finish a call with the status in the server's trailers."""
        head = call.leading or trailers
        error = status_error(head, trailers, streaming=call.method in _LONG_LIVED_METHODS)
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
            if self.maybe_proxied and code != Http2ErrorCode.REFUSED_STREAM:
                call.end(reset_error(self.address, name))
                return
            status = _STATUS_OF_RESET.get(code, StatusCode.INTERNAL)
            refused = code == Http2ErrorCode.REFUSED_STREAM and not call.leading
            text = f"the server at {self.address} has reset the call ({name})"
            call.end(from_status(status, text, may_have_run=not refused, reason=status.name))

    def _on_settings(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if flags & http2.ACK:
            return
        settings = dict(http2.parse_settings(payload))
        if not self._has_settings:
            settings.setdefault(http2.SETTINGS_MAX_CONCURRENT_STREAMS, http2.MAX_STREAM_ID)  # no limit
            self.maybe_proxied = http2.SETTINGS_TAKES_PINGS not in settings
            if self.options.compression != "none":
                takes_zstd = settings.get(http2.SETTINGS_TAKES_ZSTD) == 1
                self._compression = ConnectionCompression(self.options.compression, takes_zstd=takes_zstd)
            self._has_settings = True
            self._handshake_done.set()
        for name, value in settings.items():
            if name == http2.SETTINGS_MAX_FRAME_SIZE:
                self._peer_frame_size = min(value, _MAX_FRAME_SIZE)
            elif name == http2.SETTINGS_HEADER_TABLE_SIZE and value < http2.DEFAULT_TABLE_SIZE:
                # Start every header block with a table size update. Only the first needs it, but repeating it
                # is harmless.
                self._head = NO_TABLE + self._head.removeprefix(NO_TABLE)
            elif name == http2.SETTINGS_TAKES_PINGS:
                self._allows_pings = value == 1
            elif name == http2.SETTINGS_MAX_CONCURRENT_STREAMS:
                self._max_calls = value
            elif name == http2.SETTINGS_INITIAL_WINDOW_SIZE:
                for call in self._calls.values():
                    call.send_window += value - self._peer_window
                self._peer_window = value
        self.write(http2.SETTINGS_ACK)
        self._slot_freed.wake()
        self.sending.wake()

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
            self._allows_pings = self._allows_pings or payload == http2.LIVE_PING
            self.write(http2.frame(http2.PING, http2.ACK, 0, bytes(payload)))
        elif payload == PROBE_PING:
            self._uplink.on_answer(self._now())

    def _on_goaway(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if len(payload) < 8:
            raise Http2ConnectionFailure(
                Http2ErrorCode.FRAME_SIZE_ERROR, f"received a GOAWAY of only {len(payload)} bytes"
            )
        last = _LENGTH.unpack_from(payload)[0] & http2.MAX_STREAM_ID
        text = bytes(payload[8:]).decode("utf-8", "replace") or "no reason given"
        self.draining = True
        for call in list(self._calls.values()):
            if call.id > last:  # the server never processed this call, so a retry is safe
                call.end(UnavailableError.of(Reason.UNAVAILABLE, f"{self.address} takes no calls: {text}"))
        self._slot_freed.wake()
        if not self._calls:
            self.close(text)

    def _on_window_update(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        increment = http2.parse_uint32(payload, "WINDOW_UPDATE") & http2.MAX_WINDOW
        if not call_id:
            self.send_window += increment
        elif (call := self._calls.get(call_id)) is not None:
            call.send_window += increment
        self.sending.wake()


async def open_connection(
    address: str,
    tls: ssl.SSLContext | None,
    options: Options,
    credentials: AuthTokenProvider | None = None,
    metadata: Mapping[str, str] = NO_METADATA,
    connect: Callable[[str, int], Awaitable[socket.socket]] = connect_socket,
) -> GrpcClientConnection:
    """Connect to "host:port". The caller must then run `GrpcClientConnection.run`.

    Every call on the connection carries `credentials` and `metadata`. `connect` opens the socket.

    Raises:
        UnavailableError: The server cannot be reached.
        TlsError: TLS failed, or the credentials would cross the network unencrypted.
        ValueError: The address is not of the form host:port.
    """
    host, port = split_address(address)
    with ExitStack() as on_failure:
        try:
            with anyio.fail_after(options.connect_timeout):
                transport = SocketTransport(await connect(host, port))
                on_failure.callback(transport.close)
                remote = transport.socket.getpeername()[0]
                if tls is not None:
                    await transport.start_tls(tls, host)
        except TimeoutError:
            text = f"cannot connect to {address}: no answer in {options.connect_timeout:g} s"
            raise UnavailableError.of(Reason.CONNECT_FAILED, text) from None
        except OSError as error:
            raise connect_error(f"cannot connect to {address}: {words(error)}", error) from error
        if transport.tls is not None and transport.tls.selected_alpn_protocol() not in ("h2", None):
            text = f"cannot connect to {address}: it does not offer HTTP/2 over TLS"
            raise TlsError.of(Reason.UNAVAILABLE, text)
        if credentials is not None and tls is None and not is_loopback(remote):
            text = f"the token is not sent to {address} in plain text: connect with TLS"
            raise TlsError.of(Reason.UNAVAILABLE, text)
        on_failure.pop_all()
    return GrpcClientConnection(transport, address, scheme_of(tls), options, credentials, metadata)


def _malformed(text: str) -> RpcError:
    return RpcError.of(Reason.INTERNAL, text, may_have_run=True)


def scheme_of(tls: ssl.SSLContext | None) -> str:
    return "http" if tls is None else "https"
