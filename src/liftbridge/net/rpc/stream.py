"""The server's end of a call: its responses, and how it ends.

Invariants:
- No part of a response is sent after the end of the stream, whichever side ended it.
- The request of a call that the server has ended never waits for the call's window.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from liftbridge.native._wire import ConnectionFlowControl, data_frames
from liftbridge.protocol import http2
from liftbridge.protocol.http2 import Http2ErrorCode
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import report_failure

from . import headers
from .budget import BufferBudget, WaitingResponse
from .context import CallContext, Metadata
from .errors import ErrorStatus, Status, StatusCode, failure_in, status_of
from .limits import RpcLimits
from .message_stream import Http2MessageStream, StreamCarrier
from .messages import EncodedGrpcMessages

_OK = Status(StatusCode.OK)
# The window for the ignored rest of a request. It leaves room for later SETTINGS, which also move windows.
_DISCARD_WINDOW = http2.MAX_WINDOW // 2


class GrpcServerConnection(StreamCarrier, Protocol):
    """What streams and calls need of the class of this name in `connection.py`, which documents it."""

    limits: RpcLimits
    budget: BufferBudget
    peer: str

    @property
    def uses_tls(self) -> bool: ...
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


class Http2ServerStream(Http2MessageStream):
    """The server's end of one HTTP/2 stream."""

    __slots__ = (
        "_response_block",
        "abort_inline",
        "final_status",
        "head",
        "on_handler_end",
        "rest_not_run",
        "scope",
        "started",
        "streaming",
    )

    connection: GrpcServerConnection

    def __init__(
        self,
        flow: ConnectionFlowControl,
        stream_id: int,
        connection: GrpcServerConnection,
        head: headers.ParsedRequestHeaders,
        send_window: int,
    ) -> None:
        super().__init__(flow, stream_id, connection)
        if head.request_encoding:
            self.request_codec = connection.budget.compressors[head.request_encoding].codec
        if head.response_encoding:
            self.compressor = connection.budget.compressors[head.response_encoding]
        self._response_block = headers.RESPONSE_HEADERS_BY_ENCODING[head.response_encoding]
        self.open_windows(send_window, flow.stream_window)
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

    @property
    def deadline(self) -> float:
        """The caller's deadline, on Trio's clock."""
        return math.inf if self.head.timeout is None else self.started + self.head.timeout

    # Sending: called by the task of the handler.

    def compressed(self, messages: EncodedGrpcMessages) -> EncodedGrpcMessages:
        """Return a response in the form that the caller has asked for."""
        return messages if self.compressor is None else self.compressor.compress_response(messages)

    def charge_until_sent(self, messages: EncodedGrpcMessages) -> WaitingResponse:
        """Count a response towards the server's budget, until a `with` block on the result ends."""
        return WaitingResponse(self.connection.budget, messages, self.abort)

    async def send(self, messages: EncodedGrpcMessages) -> None:
        """Send messages as fast as the client and the socket accept them. Raises RpcFailedError."""
        await self.send_charged(self.charge_until_sent(self.compressed(messages)))

    async def send_charged(self, response: WaitingResponse) -> None:
        """Send and release a result of `charge_until_sent`."""
        with response:
            assert not self.mid_message, "one task at a time sends, and none after it was cancelled"
            queued = self._place_in_queue(response.size)
            position = 0
            while position < response.size:
                await self._wait_for_room(queued, response.size - position)
                position += self._write(queued, (await response.load())[position:], is_complete=True)
        # Yield, because a handler that always has more to send would otherwise starve other tasks.
        await trio.lowlevel.checkpoint()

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
        if self.finished:
            return True
        if self.compressor is not None:
            data = self.compressor.compress(data)
        size = len(data)
        if self.responding or size > self.room:
            return False
        self.send_window -= size
        self.responding = True
        if size <= flow.frame_size:
            flow.respond(self.id, self.connection.header_prefix() + self._response_block, data, trailers)
            self._end(b"")
        else:
            flow.send_window -= size
            flow.count_sent(size, True)
            frames = data_frames(self.id, data, flow.frame_size)
            self._end(self.response_headers() + frames + self._headers_frame(trailers, last=True))
        return True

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
            # HAProxy may discard trailers that are followed by RST_STREAM, so there is no reset. Clients
            # close their side when they see the trailers, and their data is ignored until then.
            if (increment := _DISCARD_WINDOW - self.receive_window) > 0:
                # HAProxy reads nothing more from its client, not even a reset or another call, until it has
                # forwarded the data that came before.
                self.receive_window += increment
                last_frames = http2.window_update(self.id, increment) + last_frames
            self.connection.reset_by_server(self.id)
        if last_frames:
            self.flow.write(last_frames)
        self.release()

    def begin_response(self, metadata: Metadata) -> None:
        """Start the response with headers that have this metadata. No effect after the end of the stream."""
        assert not self.responding
        if not self.finished:
            self.responding = True
            block = headers.with_metadata(self._response_block, metadata)
            self.flow.write(self._headers_frame(block, last=False))

    def response_headers(self) -> bytes:
        """Mark the response as started, and return its HEADERS frame."""
        self.responding = True
        return self._headers_frame(self._response_block, last=False)

    def _headers_frame(self, block: bytes, *, last: bool) -> bytes:
        flags = http2.END_HEADERS | (http2.END_STREAM if last else 0)
        return http2.frame(http2.HEADERS, flags, self.id, self.connection.header_prefix() + block)
