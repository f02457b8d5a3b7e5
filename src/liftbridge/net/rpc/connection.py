"""One client connection: its HTTP/2 state, its flow control and its tasks.

The poller calls the reader, which parses frames and starts calls, most of them with a task of their own and
some without (`inline_calls`). One task owns the connection, and a watchdog closes it if it is silent.

Invariants:
- The write buffer contains at most `RpcLimits.write_buffer` of DATA. Other frames (headers, trailers, answers
  to control frames) are limited too, because the reader stops while the buffer holds more than
  twice that amount.
- Frames of one stream are sent in order. Urgent frames (PING answers, window updates) overtake the others.
- Header blocks are decoded in order, even for rejected calls, because the compression state depends on them.
- An orderly end is announced first (RFC 9113, 6.8), so the final GOAWAY excludes no call of a client that
  answers PINGs. Libraries retry excluded calls themselves, and grpcio can then block for ever.
- A misbehaving peer can affect only its own connection.
"""

import logging
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import NoReturn

import trio

from liftbridge.native._wire import ConnectionFlowControl, Http2FrameReader
from liftbridge.net.sockets import SocketConnection, wait_sent
from liftbridge.protocol import http2
from liftbridge.protocol.http2 import Http2ConnectionFailure, Http2ErrorCode, Http2StreamFailure
from liftbridge.protocol.http2_state import (
    CONNECTION_FRAMES,
    KEEPALIVE_PING,
    Http2ConnectionState,
    Http2Endpoint,
    PeerSettings,
)
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import report_failure

from . import headers
from .budget import BufferBudget
from .call import RpcMethod, RpcMethodTable
from .context import CallContext
from .deadlines import DeadlineScheduler
from .errors import ErrorStatus
from .inline_calls import InlineUnaryCall
from .limits import Http2FloodDetector, RpcLimits
from .send_queue import SendQueue
from .stream import Http2ServerStream
from .timeouts import ConnectionTimeouts, TimeoutKind
from .tls_handshake import TLS_HANDSHAKE_RECORD

logger = logging.getLogger("liftbridge.rpc")

# The longest delay of the answer to a bandwidth probe (see `ConnectionFlowControl`).
MAX_PROBE_DELAY = 0.05
# How long the final GOAWAY waits for the client to confirm the announced one.
GOAWAY_TIMEOUT = 0.5
_GOAWAY_PING = b"goingawy"
_REMEMBERED_RESETS = 1_000
_ONLY_SERVERS = "this connection is only for other servers of the cluster: open another one"
_SHUTTING_DOWN = "the server is shutting down"
_STALLED = (
    "the call has held memory without progress while others waited for it; call again and read the "
    "responses, or raise limits.inflight.max.bytes"
)


def log_broken(peer: str, error: Exception) -> None:
    """Log a broken client connection at debug level, since it is not a server error."""
    logger.debug("the connection of %s broke: %r", peer, error)


@dataclass(slots=True)
class _Delayed:
    """A callback for the `DeadlineScheduler`."""

    expire: Callable[[], object]
    ended: bool = False


class GrpcServerConnection(Http2Endpoint):
    """The server side of one HTTP/2 connection from a gRPC client."""

    def __init__(
        self,
        transport: SocketConnection,
        methods: RpcMethodTable,
        limits: RpcLimits,
        peer: str,
        budget: BufferBudget,
        deadlines: DeadlineScheduler,
        *,
        over_limit: "Callable[[], str] | None" = None,
        on_uncount: "Callable[[], None] | None" = None,
    ) -> None:
        """`over_limit` is given for a connection that exceeds a connection limit. It returns the error
        message for clients, since such a connection accepts calls only from other servers.

        `on_uncount` is called when `uncount` exempts the connection from the limits.
        """
        self.limits = limits
        self.budget = budget
        self._deadlines = deadlines
        self._counted = True  # counts against the connection limits for clients
        self._internal = over_limit is not None
        self._over_limit = over_limit
        self._on_uncount = on_uncount
        self.peer = peer
        self._peer_certificate = (transport.session and transport.session.getpeercert()) or None
        self._transport = transport
        self._methods = methods
        self._decoder = headers.RequestHeaderDecoder(limits.max_header_list_size)
        self._streams: dict[int, Http2ServerStream] = {}  # streams whose handler is running
        self._frames = Http2FrameReader(
            self._streams, limits.max_frame_size, limits.connection_window, partial(_too_long, limits)
        )
        self._frames.on_whole_call = self._on_whole_call
        # Calls of the current read that may be served without a task.
        self._inline_candidates: dict[int, RpcMethod] = {}
        self._reset_streams: OrderedDict[int, None] = OrderedDict()  # streams that the server ended first
        self._highest_stream = 0
        self._accepted_stream = http2.MAX_STREAM_ID  # the highest stream id to accept; lowered by our GOAWAY
        self._goaway_reason = ""  # set once a GOAWAY is announced
        self._is_stopping = False  # whether streaming calls have to end
        self._header_block: bytearray | None = None  # an incomplete block that awaits CONTINUATION frames
        self._header_stream = 0
        self._header_flags = 0
        self._continuations = 0
        self._settings = PeerSettings()
        self._no_table_due = False
        self._preface = http2.PREFACE  # the part of the preface that has not arrived yet
        self.read_cycle = transport.read_cycle
        self._writer = transport.output
        self.flow = ConnectionFlowControl(
            self._writer,
            self._frames,
            budget,
            send_window=http2.DEFAULT_WINDOW,
            frame_size=http2.DEFAULT_FRAME_SIZE,
            max_partial_bytes=limits.max_partial_bytes,
            on_probe_delayed=self._answer_probe_later,
        )
        self._floods = Http2FloodDetector(limits, self.flow)
        # With more unsent bytes than this, the client is not reading its responses, so stop reading its
        # requests.
        self._max_unsent = 2 * limits.write_buffer
        self.send_queue = SendQueue(self.flow, transport, limits.write_buffer, limits_unsent=True)
        self._read_scope = trio.CancelScope()
        self._calls: trio.Nursery | None = None
        self._timeouts = ConnectionTimeouts(limits)
        self._now = trio.lowlevel.current_clock().current_time  # faster than `trio.current_time`
        self._state = Http2ConnectionState(self, self._settings, self._now)
        self._broken = False
        self._handlers: dict[int, Callable[[int, int, http2.Buffer], None]] = {
            http2.DATA: self._on_data,
            http2.HEADERS: self._on_headers,
            http2.PRIORITY: self._on_priority,
            http2.RST_STREAM: self._on_rst_stream,
            http2.WINDOW_UPDATE: self._on_window_update,
            http2.CONTINUATION: self._on_continuation,
            **{kind: partial(self._on_connection_frame, kind) for kind in CONNECTION_FRAMES},
        }

    @property
    def last_received(self) -> float:
        """When the client last sent something, on Trio's clock."""
        return self._timeouts.last_received

    # Lifetime of the connection.

    async def serve(self) -> None:
        """Serve until the client closes the connection or violates the protocol, or a shutdown completes."""
        self._write_preface()
        async with trio.open_nursery() as io:
            io.start_soon(self._watch)
            async with trio.open_nursery() as calls:
                self._calls = calls
                try:
                    with self._read_scope:
                        await self._read()
                finally:
                    self._forget_calls()
                # Without the reader, handlers would not notice that the client is gone.
                calls.cancel_scope.cancel()
            io.cancel_scope.cancel()
        if not self._broken:
            await self._transport.finish()

    def shut_down(self, reason: str = _SHUTTING_DOWN) -> None:
        """End streaming calls with UNAVAILABLE, and close after the last unary call has ended."""
        self._announce_goaway(reason)
        self._is_stopping = True
        for stream in list(self._streams.values()):
            if stream.streaming:
                stream.abort(ErrorStatus(Reason.UNAVAILABLE, _SHUTTING_DOWN))

    def _announce_goaway(self, reason: str) -> None:
        """Tell the client to begin no more calls here. Those that are on their way are still accepted."""
        if not self._goaway_reason and self._accepted_stream == http2.MAX_STREAM_ID:
            self._goaway_reason = reason
            announcement = http2.goaway(http2.MAX_STREAM_ID, Http2ErrorCode.NO_ERROR, reason)
            self.flow.write(announcement + http2.frame(http2.PING, 0, 0, _GOAWAY_PING))
            self._deadlines.add(self._now() + GOAWAY_TIMEOUT, _Delayed(self._send_final_goaway))

    def _send_final_goaway(self) -> None:
        """Refuse new calls, and close after the last call has ended."""
        if self._accepted_stream == http2.MAX_STREAM_ID and self._writer.is_open:
            self._accepted_stream = self._highest_stream
            self.flow.write(http2.goaway(self._highest_stream, Http2ErrorCode.NO_ERROR, self._goaway_reason))
            if not self._streams:
                self._read_scope.cancel()

    def end_calls(self) -> None:
        """End all calls with UNAVAILABLE; the second step after `shut_down`."""
        for stream in list(self._streams.values()):
            stream.abort(ErrorStatus(Reason.UNAVAILABLE, _SHUTTING_DOWN))

    def reset_progress(self) -> None:
        """Begin a period in which the budget watches the connection's progress."""
        self.flow.progress = 0
        self.flow.has_used_window = False
        for stream in self._streams.values():
            stream.is_stalled = True

    def end_stalled_calls(self) -> None:
        """End the calls that hold memory and have read no request since, unless they only wait for more."""
        for stream in list(self._streams.values()):
            if stream.is_stalled and (stream.granted or (stream.held and not stream.wanted)):
                stream.abort(ErrorStatus(Reason.UNAVAILABLE, _STALLED))

    def _forget_calls(self) -> None:
        """Abort the inline calls, which have no task that could be cancelled."""
        for stream in list(self._streams.values()):
            if stream.abort_inline is not None:
                stream.abort(None)

    def release(self) -> None:
        """Close the socket, and return the connection's buffered bytes to the server-wide memory account."""
        self.flow.close()
        self._transport.close()

    def _write_preface(self) -> None:
        limits = self.limits
        self.flow.write(
            http2.settings(
                {
                    http2.SETTINGS_MAX_CONCURRENT_STREAMS: limits.max_concurrent_streams,
                    http2.SETTINGS_INITIAL_WINDOW_SIZE: self.flow.open(limits.stream_window),
                    http2.SETTINGS_MAX_FRAME_SIZE: limits.max_frame_size,
                    http2.SETTINGS_MAX_HEADER_LIST_SIZE: limits.max_header_list_size,
                    http2.SETTINGS_TAKES_PINGS: 1,
                    http2.SETTINGS_TAKES_ZSTD: 1,
                }
            )
        )
        self.flow.replenish()

    async def _read(self) -> None:
        try:
            while await self._transport.read(self._on_received):
                while self._writer.queued > self._max_unsent:
                    await wait_sent(self._writer)
            self._broken = True
        except Http2ConnectionFailure as failure:
            logger.info("closing the connection of %s: %s (%s)", self.peer, failure, failure.code.name)
            self._accepted_stream = min(self._accepted_stream, self._highest_stream)
            self.flow.write(http2.goaway(self._highest_stream, failure.code, str(failure)))
        except Exception as error:
            if error is self._transport.error:  # the socket itself failed, as opposed to a handler
                log_broken(self.peer, error)
                self._broken = True
                return
            report_failure("connection", None, error)
            self.flow.write(http2.goaway(self._highest_stream, Http2ErrorCode.INTERNAL_ERROR))

    def _on_received(self, data: memoryview) -> bool:
        """Handle data from the client. Return False to pause reading until the client has read
        its responses."""
        self._timeouts.last_received = self._now()
        if self._preface:
            start = data[: len(self._preface)]
            data = data[len(self._preface) :]
            if not self._preface.startswith(start):
                is_tls = self._transport.session is None and start[:1] == TLS_HANDSHAKE_RECORD
                text = "uses TLS, but this server has no tls.cert" if is_tls else "does not speak HTTP/2"
                raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, f"the client {text}")
            self._preface = self._preface[len(start) :]
        try:
            for kind, flags, stream_id, payload in self._frames.frames(data):
                self._handle(kind, flags, stream_id, payload)
        finally:
            if self._inline_candidates:
                self._start_incomplete_calls()
        if (
            self._frames.pending
            or self._timeouts.incomplete_since is not None
            or self._header_block is not None
        ):
            self._timeouts.set_incomplete(
                pending=self._frames.pending,
                in_block=self._header_block is not None,
                progress=self._frames.progress,
            )
        return self._writer.queued <= self._max_unsent

    async def _watch(self) -> None:
        """Close the connection when one of its timeouts expires."""
        # A call that crosses the GOAWAY keeps an idle connection open.
        while (expired := await self._timeouts.wait_expired(self._ping)) is TimeoutKind.IDLE:
            logger.debug("closing the connection of %s: %s", self.peer, expired.value)
            self._announce_goaway(f"{expired.value}; connect again")
        logger.info("closing the connection of %s: %s", self.peer, expired.value)
        if expired is TimeoutKind.INCOMPLETE_FRAME:
            self._accepted_stream = min(self._accepted_stream, self._highest_stream)
            self.flow.write(
                http2.goaway(self._highest_stream, Http2ErrorCode.ENHANCE_YOUR_CALM, expired.value)
            )
        else:
            self._broken = True
        self._read_scope.cancel()

    def _ping(self) -> None:
        self._writer.write_urgent(KEEPALIVE_PING)

    def _answer_probe_later(self) -> None:
        # The deadline is rounded so that one wakeup answers the probes of all connections.
        deadline = (math.floor(self._now() / MAX_PROBE_DELAY) + 1) * MAX_PROBE_DELAY
        self._deadlines.add(deadline, _Delayed(self.flow.answer_probe))

    # Writing.

    def header_prefix(self) -> bytes:
        """Return the HPACK table size update that must precede the next header block, or b"" if
        none is due."""
        if not self._no_table_due:
            return b""
        self._no_table_due = False
        return headers.NO_TABLE

    def uncount(self) -> None:
        """Exempt the connection from the client limits because the peer is a server, and refuse client calls
        on it."""
        if not self._counted:
            return
        self._counted = False
        default = RpcLimits()
        waiting = [stream for stream in self._streams.values() if stream.wanted]
        for stream in waiting:
            self.budget.remove_waiter(stream)
        self.budget = BufferBudget(default)
        self.flow.move_to(self.budget)
        for stream in waiting:
            self.budget.enqueue(stream)
        self.limits = replace(self.limits, write_buffer=default.write_buffer)
        self._max_unsent = 2 * default.write_buffer
        self.send_queue.use_whole_buffer(default.write_buffer)
        self.flow.max_partial_bytes = default.max_partial_bytes
        self._internal = True
        self._over_limit = None
        if self._on_uncount is not None:
            self._on_uncount()

    def reset_by_server(self, stream_id: int) -> None:
        """Remember a stream that the server ended first: frames in flight for it are not an error."""
        self._reset_streams[stream_id] = None
        if len(self._reset_streams) > _REMEMBERED_RESETS:
            self._reset_streams.popitem(last=False)

    # Frames.

    def _handle(self, kind: int, flags: int, stream_id: int, payload: http2.Buffer) -> None:
        in_block = self._header_block is not None
        if in_block and (kind != http2.CONTINUATION or stream_id != self._header_stream):
            raise Http2ConnectionFailure(
                Http2ErrorCode.PROTOCOL_ERROR, "another frame inside of a header block"
            )
        if not self._timeouts.has_settings and (kind != http2.SETTINGS or flags & http2.ACK):
            raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
        handler = self._handlers.get(kind)
        if handler is None:
            self._floods.count_control_frame()  # an unknown type, which must be ignored
            return
        try:
            handler(flags, stream_id, payload)
        except Http2StreamFailure as failure:
            self._fail_stream(failure)

    def _fail_stream(self, failure: Http2StreamFailure) -> None:
        logger.debug("resetting stream %d of %s: %s", failure.stream_id, self.peer, failure)
        self._floods.count_reset()
        stream = self._streams.get(failure.stream_id)
        if stream is not None and not stream.finished:
            stream.reset(failure.code)
            stream.abort(None)
        else:
            self.flow.write(http2.rst_stream(failure.stream_id, failure.code))
            self.reset_by_server(failure.stream_id)

    def _on_data(self, flags: int, stream_id: int, payload: http2.Buffer) -> None:
        """Handle a DATA frame that `Http2FrameReader` left to Python, because it ends a request or
        is unusual."""
        flow_length = len(payload)
        data = http2.without_padding(flags, payload)
        self._frames.window -= flow_length
        if self._frames.window < 0:
            raise Http2ConnectionFailure(
                Http2ErrorCode.FLOW_CONTROL_ERROR, "DATA beyond the connection's window"
            )
        last = flags & http2.END_STREAM
        if not data and not last:
            self._floods.count_control_frame()
        stream = self._streams.get(stream_id)
        if stream is None:
            self._check_not_idle(stream_id, "DATA")
            if stream_id not in self._reset_streams:
                raise Http2StreamFailure(
                    stream_id, Http2ErrorCode.STREAM_CLOSED, "DATA for a stream that has ended"
                )
            return
        if flow_length:
            stream.feed(data, flow_length)
        if last:
            self._end_request(stream)

    def _end_request(self, stream: Http2ServerStream) -> None:
        if stream.ended:
            raise Http2StreamFailure(stream.id, Http2ErrorCode.STREAM_CLOSED, "the stream is ended twice")
        stream.feed_end()
        if self._inline_candidates:
            method = self._inline_candidates.pop(stream.id, None)
            if method is not None and not method.try_inline(stream, self._deadlines):
                self._start(method, stream)

    def _start_incomplete_calls(self) -> None:
        """Start tasks for the calls that could not be served inline because their requests are
        still incomplete."""
        undecided = self._inline_candidates
        self._inline_candidates = {}
        for stream_id, method in undecided.items():
            self._start(method, self._streams[stream_id])

    def _on_headers(self, flags: int, stream_id: int, payload: http2.Buffer) -> None:
        if not stream_id & 1:
            raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, f"HEADERS for stream {stream_id}")
        block, self_dependent = http2.header_block_fragment(flags, stream_id, payload)
        self._check_block_size(len(block))
        if not flags & http2.END_HEADERS:
            self._header_block = bytearray(block)
            self._frames.in_header_block = True
            self._header_stream = stream_id
            self._header_flags = flags
            self._continuations = 0
        else:
            self._on_header_block(flags, stream_id, bytes(block))
        if self_dependent:
            raise Http2StreamFailure(stream_id, Http2ErrorCode.PROTOCOL_ERROR, "a stream depends on itself")

    def _on_continuation(self, flags: int, stream_id: int, payload: http2.Buffer) -> None:
        if self._header_block is None:
            raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        self._continuations += 1
        self._check_block_size(len(self._header_block) + len(payload))
        if self._continuations > self.limits.max_continuations:
            raise Http2ConnectionFailure(Http2ErrorCode.ENHANCE_YOUR_CALM, "too many CONTINUATION frames")
        self._header_block += payload
        if flags & http2.END_HEADERS:
            block = bytes(self._header_block)
            self._header_block = None
            self._frames.in_header_block = False
            self._on_header_block(self._header_flags, stream_id, block)

    def _check_block_size(self, size: int) -> None:
        if size > 4 * self.limits.max_header_list_size:
            raise Http2ConnectionFailure(
                Http2ErrorCode.ENHANCE_YOUR_CALM, f"a header block of {size} bytes or more"
            )

    def _on_header_block(self, flags: int, stream_id: int, block: bytes) -> None:
        last = bool(flags & http2.END_STREAM)
        if stream_id > self._highest_stream:
            self._highest_stream = stream_id
            self._open(stream_id, self._decode_head(stream_id, block), last=last)
            return
        stream = self._streams.get(stream_id)
        try:
            if stream is not None and not stream.ended:
                self._decoder.trailers(block)
                if not last:
                    raise Http2StreamFailure(
                        stream_id, Http2ErrorCode.PROTOCOL_ERROR, "trailers not at the end of the stream"
                    )
                self._end_request(stream)
                return
        except headers.MalformedHeadersError as error:
            raise Http2StreamFailure(stream_id, Http2ErrorCode.PROTOCOL_ERROR, str(error)) from None
        self._decoder.skip(block)
        if stream is not None:
            raise Http2StreamFailure(
                stream_id, Http2ErrorCode.STREAM_CLOSED, "HEADERS after the end of the stream"
            )
        if stream_id not in self._reset_streams:
            raise Http2ConnectionFailure(Http2ErrorCode.STREAM_CLOSED, "HEADERS for a stream that has ended")

    def _decode_head(self, stream_id: int, block: bytes) -> headers.ParsedRequestHeaders:
        try:
            return self._decoder.request(block)
        except headers.MalformedHeadersError as error:
            raise Http2StreamFailure(stream_id, Http2ErrorCode.PROTOCOL_ERROR, str(error)) from None

    def _on_whole_call(self, stream_id: int, block: bytes, request: bytes) -> bool:
        """Handle the HEADERS of a unary call whose request is in the next frame.

        Returns whether that DATA frame is handled too. In that case, the call has no stream unless it waits.
        """
        limits = self.limits
        if not (
            self._highest_stream < stream_id <= self._accepted_stream
            and stream_id & 1
            and self._timeouts.has_settings
            and not self._internal
            and len(block) <= limits.max_header_list_size
            and len(request) <= limits.max_request_message
            and len(self._streams) < limits.max_concurrent_streams
        ):
            self._handle(http2.HEADERS, http2.END_HEADERS, stream_id, block)
            return False
        self._highest_stream = stream_id
        try:
            head = self._decode_head(stream_id, block)
            method = self._methods.get(head.path)
            if method is None or not method.inline or head.refusal is not None:
                self._open(stream_id, head, last=False)
            elif method.offer_inline(request, InlineUnaryCall(self, stream_id, head), self._deadlines):
                return True
            else:
                self._start(method, self.add_stream(stream_id, head, ended=False))
        except Http2StreamFailure as failure:
            self._fail_stream(failure)
        return False

    def respond_without_stream(self, stream_id: int, data: bytes) -> bool:
        """Send the response of a call that has no stream. Returns False if flow control does not allow it."""
        flow = self.flow
        size = len(data)
        if size > self._settings.call_window or size > flow.frame_size or size > flow.send_room():
            return False
        flow.respond(stream_id, self.header_prefix() + headers.RESPONSE_HEADERS, data, headers.TRAILERS_OK)
        if not self._streams:
            self._timeouts.idle_since = self._timeouts.last_received
        return True

    def add_stream(
        self, stream_id: int, head: headers.ParsedRequestHeaders, *, ended: bool
    ) -> Http2ServerStream:
        """Create the stream of a call that began without one."""
        stream = Http2ServerStream(self.flow, stream_id, self, head, self._settings.call_window)
        stream.ended = ended
        self._streams[stream_id] = stream
        self._timeouts.idle_since = None
        return stream

    def context_of(self, head: headers.ParsedRequestHeaders, deadline: float) -> CallContext:
        """Return the context that the handler and the guard of a call receive."""
        return CallContext(
            head.path, self.peer, deadline, head.metadata, self._peer_certificate, head.authority
        )

    @property
    def uses_tls(self) -> bool:
        return self._transport.session is not None

    def _open(self, stream_id: int, head: headers.ParsedRequestHeaders, *, last: bool) -> None:
        """Start the handler of a new call, or reject the call immediately."""
        if stream_id > self._accepted_stream:
            raise Http2StreamFailure(stream_id, Http2ErrorCode.REFUSED_STREAM, _SHUTTING_DOWN)
        if len(self._streams) >= self.limits.max_concurrent_streams:
            raise Http2StreamFailure(stream_id, Http2ErrorCode.REFUSED_STREAM, "too many concurrent streams")
        stream = Http2ServerStream(self.flow, stream_id, self, head, self._settings.call_window)
        stream.ended = last
        if head.refusal is not None:
            stream.refuse(head.refusal.status, head.refusal.http_status)
            return
        method = self._methods.get(head.path)
        if method is None:
            stream.refuse(self._methods.refusal(head.path))
            return
        if self._internal and not method.internal:
            self._refuse_client(stream)
            return
        if self._is_stopping and method.streaming:
            stream.refuse(ErrorStatus(Reason.UNAVAILABLE, _SHUTTING_DOWN))
            return
        stream.streaming = method.streaming
        self._streams[stream_id] = stream
        self._timeouts.idle_since = None
        if method.inline and not last:
            self._inline_candidates[stream_id] = method
        else:
            self._start(method, stream)

    def _refuse_client(self, stream: Http2ServerStream) -> None:
        if self._over_limit is None:
            stream.refuse(ErrorStatus(Reason.UNAVAILABLE, _ONLY_SERVERS))
            return
        # Use RESOURCE_EXHAUSTED, because every client shows it to the user. After UNAVAILABLE, a GOAWAY or a
        # closed connection, clients would retry until their deadline and then report a different error.
        reason = self._over_limit()
        stream.refuse(ErrorStatus(Reason.RESOURCE_EXHAUSTED, reason))
        self.shut_down(reason)

    def _start(self, method: RpcMethod, stream: Http2ServerStream) -> None:
        self.start_task(stream, method.run, stream)

    def start_task(
        self, stream: Http2ServerStream, work: Callable[..., Awaitable[None]], argument: object
    ) -> None:
        """Run `work(argument)`, the rest of a call, in a task of its own."""
        assert self._calls is not None
        self._calls.start_soon(self._run_call, stream, work, argument)

    async def _run_call(
        self, stream: Http2ServerStream, work: Callable[..., Awaitable[None]], argument: object
    ) -> None:
        try:
            await work(argument)
        finally:
            self.call_ended(stream)

    def call_ended(self, stream: Http2ServerStream) -> None:
        """Remove the stream of a call that has ended."""
        del self._streams[stream.id]
        self.send_queue.pass_on()
        if not self._streams:
            self._timeouts.idle_since = trio.current_time()
            if self._accepted_stream != http2.MAX_STREAM_ID:
                self._read_scope.cancel()

    def _on_priority(self, flags: int, stream_id: int, payload: http2.Buffer) -> None:
        self._floods.count_control_frame()
        http2.check_priority(stream_id, payload)

    def _on_rst_stream(self, flags: int, stream_id: int, payload: http2.Buffer) -> None:
        code = http2.parse_uint32(payload, "RST_STREAM")
        self._check_not_idle(stream_id, "RST_STREAM")
        stream = self._streams.get(stream_id)
        if stream is None:
            self._floods.count_control_frame()
            return
        self._floods.count_reset()
        logger.debug("%s reset stream %d (error code %d)", self.peer, stream_id, code)
        stream.ended = True
        stream.abort(None)

    def _on_connection_frame(self, kind: int, flags: int, stream_id: int, payload: http2.Buffer) -> None:
        self._floods.count_control_frame()
        self._state.on_frame(kind, flags, stream_id, payload)

    def _on_window_update(self, flags: int, stream_id: int, payload: http2.Buffer) -> None:
        increment = http2.parse_window_update(payload)
        self._floods.count_window_update(increment)
        if not stream_id:
            self._state.on_frame(http2.WINDOW_UPDATE, flags, stream_id, payload)
            return
        self._check_not_idle(stream_id, "WINDOW_UPDATE")
        if not increment:
            raise Http2StreamFailure(stream_id, Http2ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE by 0")
        stream = self._streams.get(stream_id)
        if stream is not None:
            stream.grow_window(increment)

    def _check_not_idle(self, stream_id: int, frame: str) -> None:
        if not stream_id or stream_id > self._highest_stream or not stream_id & 1:
            raise Http2ConnectionFailure(
                Http2ErrorCode.PROTOCOL_ERROR, f"{frame} for idle stream {stream_id}"
            )

    # Called by `Http2ConnectionState`.

    def write_control(self, frames: bytes, *, is_urgent: bool) -> None:
        # Bypass `flow.write`, which would count an ack as a response and so reset the flood detector.
        if is_urgent:
            self._writer.write_urgent(frames)
        else:
            self._writer.write(frames)

    def on_settings(self, window_change: int) -> None:
        self._timeouts.has_settings = True
        self.flow.frame_size = self._settings.frame_size
        self._no_table_due = self._settings.has_small_table
        try:
            for stream in self._streams.values() if window_change else ():
                stream.grow_window(window_change)
        except Http2StreamFailure as failure:
            raise Http2ConnectionFailure(failure.code, str(failure)) from None

    def grow_send_window(self, increment: int) -> int:
        self.flow.send_window += increment
        self.send_queue.pass_on()
        return self.flow.send_window

    def on_goaway(self, last_stream_id: int, reason: str) -> None:
        """Do nothing: the client's running calls continue until it closes the connection."""

    def on_settings_ack(self) -> None:
        self.flow.on_settings_ack()

    def on_ping_ack(self, payload: bytes) -> None:
        if self._goaway_reason and payload == _GOAWAY_PING:
            self._send_final_goaway()


def _too_long(limits: RpcLimits, length: int) -> NoReturn:
    raise Http2ConnectionFailure(
        Http2ErrorCode.FRAME_SIZE_ERROR, f"a frame of {length} bytes; the limit is {limits.max_frame_size}"
    )
