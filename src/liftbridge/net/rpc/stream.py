"""The HTTP/2 stream of one call, which buffers request data for the handler and sends its responses.

The base class `GrpcCallStream` implements the synchronous operations in C.

Invariants:
- Nothing is sent after the end of the stream, whichever side ended it.
- The send windows are reduced in the same step in which bytes are written, so a cancelled handler leaks none.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from liftbridge.native._wire import STREAM_CHUNK, ConnectionFlowControl, GrpcCallStream, data_frames
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol import http2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_frame
from liftbridge.protocol.http2 import Http2ErrorCode, Http2StreamFailure
from liftbridge.protocol.names import PYTHON_CLIENT
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import report_failure

from . import headers
from .budget import SMALL_MESSAGE, BufferBudget, WaitingResponse
from .context import CallContext, Metadata
from .errors import ErrorStatus, RpcFailedError, Status, StatusCode, failure_in, rpc_error, status_of
from .limits import RpcLimits
from .messages import EncodedGrpcMessages

_OK = Status(StatusCode.OK)
# Before 0.4.0, the Python client sent no version, and did not close calls that the server had ended. Unless
# they are reset, such calls count towards a proxy's limit on concurrent calls.
_EARLY_PYTHON_CLIENT = ("user-agent", PYTHON_CLIENT)
_TOO_MANY_REQUESTS = (
    "the server holds as many requests as it can: wait for answers before sending more, or raise "
    "limits.inflight.max.bytes"
)


class Http2ConnectionProtocol(Protocol):
    """The part of a connection that its streams and calls use. `connection.py` documents the members."""

    limits: RpcLimits
    budget: BufferBudget
    read_cycle: ReadCycle
    peer: str

    @property
    def last_received(self) -> float: ...
    async def wait_for_room(self) -> None: ...
    def pass_room_on(self) -> None: ...
    def header_prefix(self) -> bytes: ...
    def reset_by_server(self, stream_id: int) -> None: ...
    def uncount(self) -> None: ...
    def start_task(
        self, stream: Http2ServerStream, work: Callable[..., Awaitable[None]], argument: object
    ) -> None: ...
    def call_ended(self, stream: Http2ServerStream) -> None: ...
    def context_of(self, head: headers.ParsedRequestHeaders, deadline: float) -> CallContext: ...
    def respond_without_stream(self, stream_id: int, data: bytes) -> bool: ...
    def add_stream(
        self, stream_id: int, head: headers.ParsedRequestHeaders, *, ended: bool
    ) -> Http2ServerStream: ...


class Http2ServerStream(GrpcCallStream):
    """The server's end of one HTTP/2 stream."""

    __slots__ = (
        "_arrived",
        "_window_changed",
        "abort_inline",
        "connection",
        "final_status",
        "head",
        "on_handler_end",
        "rest_not_run",
        "scope",
        "started",
        "streaming",
    )

    def __init__(
        self,
        flow: ConnectionFlowControl,
        stream_id: int,
        connection: Http2ConnectionProtocol,
        head: headers.ParsedRequestHeaders,
        send_window: int,
    ) -> None:
        self.open_windows(send_window, connection.limits.stream_window)
        self.connection = connection
        self.head = head
        self.max_message = connection.limits.max_request_message  # in bytes
        self.started = connection.last_received
        self.ended = False  # the client has sent everything
        self.finished = False  # the server has ended its response, or the stream was reset or aborted
        self.streaming = False  # the response or request is a stream, so the call may last forever
        self.final_status: Status | None = None  # the status to send when the call is aborted
        self.scope: trio.CancelScope | None = None  # set while the call's task runs
        # Aborts the call; set only while it is served inline, without a task.
        self.abort_inline: Callable[[Status | None], None] | None = None
        self.rest_not_run = False  # whether the unanswered requests had no effect, and so are safe to resend
        # The cleanup callback that the call's guard returned.
        self.on_handler_end: Callable[[], None] | None = None
        self._arrived: trio.Event | None = None
        self._window_changed: trio.Event | None = None

    @property
    def deadline(self) -> float:
        """The caller's deadline, on Trio's clock."""
        return math.inf if self.head.timeout is None else self.started + self.head.timeout

    # Receiving: called by the reader of the connection.

    def feed(self, data: bytes | bytearray, flow_length: int) -> None:
        """Handle the payload of a DATA frame that the connection's `Http2FrameReader` has not taken.

        `data` has no padding, and `flow_length` is what the frame takes from the windows. Raises
        Http2StreamFailure if the client exceeds the window or has already ended the stream.
        """
        if self.ended:
            raise Http2StreamFailure(
                self.id, Http2ErrorCode.STREAM_CLOSED, "DATA after the end of the stream"
            )
        self.receive_window -= flow_length
        if self.receive_window < 0:
            raise Http2StreamFailure(
                self.id, Http2ErrorCode.FLOW_CONTROL_ERROR, "DATA beyond the stream's window"
            )
        if self.finished:
            self.flow.give_back(flow_length)
            return
        self.add(data, flow_length - len(data))
        self.on_data()

    def refuse_held(self) -> None:
        """Abort this call or another connection's, because the server buffers too many request bytes."""
        if not self.connection.budget.evict_larger(self.flow.held):
            self.refuse_requests()

    def refuse_requests(self) -> None:
        self.abort(ErrorStatus(Reason.RESOURCE_EXHAUSTED, _TOO_MANY_REQUESTS))

    def refuse_partial(self) -> None:
        """Abort the call because incomplete messages on its connection use too much memory."""
        text = "unfinished messages hold too much memory: send fewer large messages at a time"
        self.abort(ErrorStatus(Reason.RESOURCE_EXHAUSTED, text))

    def feed_end(self) -> None:
        """Record that the client has finished sending."""
        self.ended = True
        if self.needed:
            self.wake()

    def grow_window(self, increment: int) -> None:
        """Change the send window. The client's SETTINGS may also reduce it, even below zero.

        Raises Http2StreamFailure if it exceeds the maximum of HTTP/2.
        """
        self.send_window += increment
        if self.send_window > http2.MAX_WINDOW:
            raise Http2StreamFailure(
                self.id, Http2ErrorCode.FLOW_CONTROL_ERROR, "the stream's window overflows"
            )
        if self._window_changed is not None and self.send_window > 0:
            self._window_changed.set()

    def wake(self) -> None:
        """Wake the handler, which waits for more data."""
        self.needed = 0
        if self._arrived is not None:
            self._arrived.set()

    # Receiving: called by the task of the handler.

    async def receive_message(self) -> bytes | None:
        """Return the next request message, None at the end of the stream.

        Raises RpcFailedError if the message is too long, invalid or cut off.
        """
        while True:
            needed = PREFIX_SIZE
            flag, length = self.first_header()
            if length >= 0:
                self._check_message(flag, length)
                needed += length
                if self.waiting >= needed:
                    return self._take_message(flag, needed)
            if not await self._wait(needed):
                return None

    async def receive_batch(self) -> bytes | None:
        """Return all complete messages that have arrived, at least one. See `receive_message` for errors."""
        while True:
            end, flag, length = self.whole(self.max_message)
            if end:
                batch = self.take(end)
                self.consumed(end)
                return batch
            if length >= 0:
                self._check_message(flag, length)
                if self.waiting >= PREFIX_SIZE + length:
                    return self._take_compressed_batch()
            if not await self._wait(PREFIX_SIZE + max(length, 0)):
                return None

    def count_handled(self, size: int) -> None:
        """Set the memory of the requests that the handler is working on. Raises RpcFailedError."""
        # Uncompressed requests were admitted when they arrived.
        if self.keep(size if size > SMALL_MESSAGE else 0) and self.head.gzip:
            raise rpc_error(Reason.RESOURCE_EXHAUSTED, _TOO_MANY_REQUESTS)

    def _take_compressed_batch(self) -> bytes:
        """Decompress the complete messages, until they fill a chunk. The first one must be complete."""
        batch = bytearray()
        while len(batch) < STREAM_CHUNK:
            flag, length = self.first_header()
            if length < 0 or self.waiting < PREFIX_SIZE + length:
                break
            try:
                self._check_message(flag, length)
                batch += message_frame(self._take_message(flag, PREFIX_SIZE + length))
            except RpcFailedError:
                if not batch:
                    raise
                break  # the handler gets the earlier messages first, and the error with its next call
        return bytes(batch)

    def _take_message(self, flag: int, size: int) -> bytes:
        """Remove and return the first message, of `size` bytes with its prefix. An invalid one stays."""
        if flag:
            message = _decompress(self.peek(size)[PREFIX_SIZE:], self.max_message)
            self.take(size, size)
        else:
            message = self.take(size, PREFIX_SIZE)
        self.consumed(size)
        return message

    def _check_message(self, flag: int, length: int) -> None:
        if flag > self.head.gzip:
            raise rpc_error(
                Reason.INTERNAL,
                f"invalid compression flag {flag}: it must be 0, or 1 with `grpc-encoding: gzip`",
            )
        if length > self.max_message:
            raise rpc_error(
                Reason.MESSAGE_TOO_LARGE,
                f"a request message of {length} bytes; the limit is {self.max_message} "
                "(limits.request.max.bytes)",
            )

    async def _wait(self, needed: int) -> bool:
        """Wait until `needed` bytes have arrived. Return False if the client has ended the stream."""
        if self.ended:
            if self.waiting:
                raise rpc_error(Reason.INTERNAL, "the request ends in the middle of a message")
            return False
        self.needed = needed
        self.give_back_ahead()
        self._arrived = trio.Event()
        try:
            await self._arrived.wait()
        finally:
            self.needed = 0
            self._arrived = None
        return True

    # Sending: called by the task of the handler.

    def hold(self, messages: EncodedGrpcMessages) -> WaitingResponse:
        """Count a response towards the server's budget, until a `with` block on the result ends."""
        return WaitingResponse(self.connection.budget, messages, self.abort)

    async def send(self, messages: EncodedGrpcMessages) -> None:
        """Send messages as fast as the client and the socket accept them. Raises RpcFailedError."""
        await self.send_held(self.hold(messages))

    async def send_held(self, response: WaitingResponse) -> None:
        """Send and release a result of `hold`."""
        with response:
            assert not self.mid_message, "one task at a time sends, and none after it was cancelled"
            position = 0
            while position < response.size:
                await self._wait_for_room()
                position += self._write((await response.load())[position:], is_complete=True)
        # Yield, because a handler that always has more to send would otherwise starve other tasks.
        await trio.lowlevel.checkpoint()

    async def send_reserved(self, data: bytes | memoryview, *, is_complete: bool) -> None:
        """Send bytes whose memory the caller accounts for. With `is_complete`, a message ends there."""
        rest = memoryview(data)
        while rest:
            await self._wait_for_room()
            rest = rest[self._write(rest, is_complete=is_complete) :]
        await trio.lowlevel.checkpoint()

    def _write(self, data: memoryview, *, is_complete: bool) -> int:
        """Write as much as both windows and the send buffer allow, and return the number of bytes."""
        flow = self.flow
        count = min(len(data), STREAM_CHUNK, self.send_window, flow.send_room())
        if count <= 0 or self.finished:  # possible after a response has been read again
            return 0
        self.send_window -= count
        flow.send_window -= count
        is_whole = count == len(data) and not self.mid_message
        self.mid_message = count < len(data) or not is_complete
        with self.connection.read_cycle:  # flush now, not in the next iteration of Trio's loop
            if not self.responding:
                flow.write(self.response_headers())
            self.write_data(data[:count])
        flow.note_sent(count, is_whole)
        self.connection.pass_room_on()
        return count

    async def respond(self, message: EncodedGrpcMessages, trailing: Metadata = ()) -> None:
        """Send the only response, and end the call with OK and this metadata."""
        trailers = headers.with_metadata(headers.TRAILERS_OK, trailing)
        if not self.respond_at_once(bytes(message.data), trailers):
            await self.send(message)
            if not self.finished:
                self._end(self._headers_frame(trailers, last=True))

    def respond_at_once(self, data: bytes, trailers: bytes = headers.TRAILERS_OK) -> bool:
        """Respond like `respond` if flow control allows it without waiting. Otherwise do nothing
        and return False.

        `trailers` is the header block of the trailers.
        """
        flow = self.flow
        size = len(data)
        if self.finished:
            return True
        if self.responding or size > self.room:
            return False
        self.send_window -= size
        self.responding = True
        if size <= flow.frame_size:
            flow.respond(self.id, self.connection.header_prefix() + headers.RESPONSE_HEADERS, data, trailers)
            self._end(b"")
        else:
            flow.send_window -= size
            flow.note_sent(size, True)
            frames = data_frames(self.id, data, flow.frame_size)
            self._end(self.response_headers() + frames + self._headers_frame(trailers, last=True))
        return True

    async def _wait_for_room(self) -> None:
        """Wait until both windows and the send buffer have room."""
        connection = self.connection
        while True:
            if self.finished:
                # The client reset the stream just before the handler resumed. This checkpoint delivers the
                # pending cancellation.
                await trio.lowlevel.checkpoint()
                raise trio.ClosedResourceError("the call has ended")
            if self.send_window <= 0:
                connection.pass_room_on()
                self._window_changed = trio.Event()
                try:
                    await self._window_changed.wait()
                finally:
                    self._window_changed = None
                continue
            if self.flow.send_room() > 0:
                return
            await connection.wait_for_room()

    # Ending.

    async def supervise(self, work: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Run `work(*arguments)` until the caller's deadline, and end the call with the resulting status."""
        scope = self.scope = trio.CancelScope(deadline=self.deadline)
        if self.final_status is not None:
            scope.cancel()  # aborted before the task started
        try:
            with scope:
                await work(*arguments)
        except BaseException as error:
            if (failure := failure_in(error)) is None:
                raise
            self.finish(self.error_status(failure))
        else:
            self.finish((self.final_status or self.deadline_status()) if scope.cancelled_caught else _OK)
        finally:
            self.finished = True
            self.release()

    def error_status(self, error: Exception) -> Status:
        """Return the status for an exception from the handler, and log the exception if it is unexpected."""
        if (status := status_of(error)) is not None:
            return status
        report_failure("call", self.head.path, error)
        return ErrorStatus(Reason.INTERNAL, f"{self.head.path} failed: {type(error).__name__}")

    def deadline_status(self, reason: str = "") -> Status:
        """Return the status for a call whose deadline has passed."""
        text = f"{self.head.path} did not end before its deadline"
        return ErrorStatus(Reason.DEADLINE_EXCEEDED, f"{text}: {reason}" if reason else text)

    def refuse(self, status: Status, http_status: int = 200) -> None:
        """Reject a call, and report in the trailers that it had no effect."""
        assert not self.responding and not self.finished
        self._end(self._headers_frame(headers.trailers_only(status, http_status, refused=True), last=True))

    def finish(self, status: Status) -> None:
        """End the response with `status`. No effect after the end of the stream."""
        if self.finished:
            return
        if self.mid_message:
            # A response message is only partly sent. After trailers, the client would report a truncated
            # message instead of `status`, so reset the stream. Clients map REFUSED_STREAM to UNAVAILABLE and
            # CANCEL to CANCELLED.
            unavailable = status.status_code is StatusCode.UNAVAILABLE
            self.reset(Http2ErrorCode.REFUSED_STREAM if unavailable else Http2ErrorCode.CANCEL)
        elif self.responding:
            ok = status.status_code is StatusCode.OK
            block = headers.TRAILERS_OK if ok else headers.trailers(status, refused=self.rest_not_run)
            self._end(self._headers_frame(block, last=True))
        else:
            block = headers.trailers_only(status, refused=self.rest_not_run)
            self._end(self._headers_frame(block, last=True))

    def reset(self, code: Http2ErrorCode) -> None:
        """End the stream in both directions at once."""
        if not self.finished:
            self.finished = True
            self.flow.write(http2.rst_stream(self.id, code))
            self.connection.reset_by_server(self.id)
            self.release()

    def abort(self, status: Status | None) -> None:
        """Cancel the handler. The call then ends with `status`, or silently if it is None."""
        self.final_status = status
        if status is None:
            self.finished = True
        if self.abort_inline is not None:
            self.abort_inline(status)
        elif self.scope is not None:
            self.scope.cancel()

    def _end(self, last_frames: bytes) -> None:
        self.finished = True
        if not self.ended:
            # HAProxy may discard trailers that are followed by RST_STREAM. So only old Python clients get a
            # reset. Other clients close their side when they see the trailers, and their data is ignored
            # until then.
            if _EARLY_PYTHON_CLIENT in self.head.metadata:
                last_frames += http2.rst_stream(self.id, Http2ErrorCode.NO_ERROR)
            self.connection.reset_by_server(self.id)
        if last_frames:
            self.flow.write(last_frames)
        self.release()

    def begin_response(self, metadata: Metadata) -> None:
        """Start the response with headers that have this metadata. No effect after the end of the stream."""
        assert not self.responding
        if not self.finished:
            self.responding = True
            block = headers.with_metadata(headers.RESPONSE_HEADERS, metadata)
            self.flow.write(self._headers_frame(block, last=False))

    def response_headers(self) -> bytes:
        """Mark the response as started, and return its HEADERS frame."""
        self.responding = True
        return self._headers_frame(headers.RESPONSE_HEADERS, last=False)

    def _headers_frame(self, block: bytes, *, last: bool) -> bytes:
        flags = http2.END_HEADERS | (http2.END_STREAM if last else 0)
        return http2.frame(http2.HEADERS, flags, self.id, self.connection.header_prefix() + block)


def _decompress(data: bytes, limit: int) -> bytes:
    """Decompress a gzip message, and stop as soon as it exceeds `limit` bytes. Raises RpcFailedError."""
    decompressor = zlib.decompressobj(16 + zlib.MAX_WBITS)
    try:
        message = decompressor.decompress(data, limit + 1)
    except zlib.error as error:
        raise rpc_error(Reason.INTERNAL, f"a compressed message is not valid gzip: {error}") from None
    if len(message) > limit:
        text = f"a decompressed request is too large; the limit is {limit} (limits.request.max.bytes)"
        raise rpc_error(Reason.MESSAGE_TOO_LARGE, text)
    if not decompressor.eof or decompressor.unused_data:
        raise rpc_error(Reason.INTERNAL, "a compressed message is not exactly one gzip stream")
    return message
