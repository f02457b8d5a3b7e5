"""Serves unary calls inline, without starting a Trio task for each.

A task costs two iterations of Trio's run loop and a cancel scope, which is most of the cost of a publish. A
method can therefore have an inline function (see `inline`) in addition to its handler. If the whole request
arrives in one read, that function is called first, and later completes the call from a callback. It may
decline before it has had any effect, in which case the handler serves the call in a task. It declines only if
the call would have to wait before its work can start.

A task is cancelled when its deadline passes, the client resets the stream, or the connection or server
closes. An inline call is notified through `on_end` instead.

A call that arrives in two frames and is answered during the same read needs no stream object either, which
saves a fifth of the CPU time of a unary publish. The call gets a stream only if it has to wait or fails.

Invariant: an inline call ends exactly once. If it has a stream, `abort_inline` is set there until then.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeAlias

from .context import CallContext
from .errors import Status
from .headers import ParsedRequestHeaders
from .messages import EncodedGrpcMessages
from .stream import GrpcServerConnection, Http2ServerStream

InlineHandler: TypeAlias = Callable[[bytes, "InlineUnaryCall"], bool]
"""An inline function: receives the undecoded request and returns whether it accepts the call. It
may raise RpcFailedError."""


class InlineUnaryCall:
    """A unary gRPC call that is served by callbacks instead of a task.

    `timeout` is the caller's time limit in seconds; None for no limit. `on_end`, if set, is called after the
    end of the call. `on_late`, if set, returns an explanation to add to the DEADLINE_EXCEEDED status.
    """

    __slots__ = ("_id", "_stream", "connection", "ended", "head", "on_end", "on_late", "timeout")

    def __init__(
        self,
        connection: GrpcServerConnection,
        stream_id: int,
        head: ParsedRequestHeaders,
        stream: Http2ServerStream | None = None,
    ) -> None:
        self._id = stream_id
        self._stream = stream
        self.connection = connection
        self.head = head
        self.timeout = head.timeout
        self.on_end: Callable[[], None] | None = None
        self.on_late: Callable[[], str] | None = None
        self.ended = False

    @property
    def context(self) -> CallContext:
        """The context of the call without its deadline, so that it can be reused for later calls."""
        return self.connection.context_of(self.head, math.inf)

    @property
    def stream(self) -> Http2ServerStream:
        """The HTTP/2 stream of the call, which is created on first use."""
        if self._stream is None:
            self._stream = self.connection.add_stream(self._id, self.head, ended=True)
            self._stream.abort_inline = self.abort
        return self._stream

    def respond(self, frame: bytes, reread: Callable[[], Awaitable[bytes]] | None = None) -> None:
        """End the call with OK and one response, unless it has ended. See `EncodedGrpcMessages`."""
        if self.ended:
            return
        is_plain = self._stream is None and not self.head.response_encoding
        if is_plain and self.connection.respond_without_stream(self._id, frame):
            self._mark_ended()
            return
        stream = self.stream
        sent = stream.respond_at_once(frame)
        self._mark_ended()
        if sent:
            self.connection.call_ended(stream)
        else:  # only a task can wait for the client's flow control window
            # One read can contain thousands of calls, so the budget must apply before their tasks start.
            response = stream.charge_until_sent(stream.compressed(EncodedGrpcMessages(frame, reread)))
            self.connection.start_task(stream, stream.supervise, partial(stream.send_charged, response))

    def fail(self, error: Exception, *, not_run: bool = False) -> None:
        """End the call with the status for `error`, unless it has already ended.

        With `not_run`, the trailers report that the call had no effect.
        """
        if not self.ended:
            self.stream.rest_not_run = not_run
            self.abort(self.stream.error_status(error))

    def expire(self) -> None:
        """End the call with DEADLINE_EXCEEDED, unless it has already ended."""
        self.abort(self.stream.deadline_status("" if self.on_late is None else self.on_late()))

    def abort(self, status: Status | None) -> None:
        """End the call with `status`, or silently if that is None, unless the call has already ended."""
        if self.ended:
            return
        stream = self.stream
        if status is None:
            stream.finished = True
            stream.release()
        else:
            stream.finish(status)
        self._mark_ended()
        self.connection.call_ended(stream)

    def _mark_ended(self) -> None:
        self.ended = True
        if self._stream is not None:
            self._stream.abort_inline = None
        if self.on_end is not None:
            self.on_end()
            self.on_end = None
