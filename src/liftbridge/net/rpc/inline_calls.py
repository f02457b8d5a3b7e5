"""Serves unary calls without a Trio task for each. The handler starts while the request is read, and ends the
call with a callback.

A task costs two passes of Trio's event loop and a cancel scope. For a publish, which only waits for its ack,
that is most of the cost. So a method may have a second function (`inline`) beside its handler. It is called
first if the whole request arrived in one read. It takes the call, or declines before anything has happened.
Then the handler serves the call in a task as usual. It declines only if it would have to wait for something
other than its answer.

A task would notice some events by being cancelled: its deadline (`Deadlines`), a reset by the client, the end
of the server or of the connection. An inline call gets one call of `on_end` instead.

A call that arrives in two frames, and is answered while it is read, needs no `Stream` either. It gets one
when it has to wait, or fails.

Invariants: an inline call with a stream is the `pending` call of that stream until its end. It ends once.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

import trio

from .context import CallContext
from .errors import Status, StatusCode, status_of
from .headers import RequestHead
from .stream import Stream

if TYPE_CHECKING:
    from .call import Method
    from .connection import Connection

Begin: TypeAlias = Callable[[bytes, "InlineCall"], bool]
"""Gets the undecoded request and the call. Returns whether it accepts the call, or raises an
RpcFailedError."""


class InlineCall:
    """A call that a handler has accepted, or is asked to accept.

    `timeout` is the caller's time limit in seconds; None for no limit. `on_end`, if set, is called after the
    end of the call. `on_late`, if set, returns the text for a caller whose deadline has passed.
    """

    __slots__ = (
        "_id",
        "_method",
        "_stream",
        "connection",
        "ended",
        "head",
        "on_end",
        "on_late",
        "timeout",
    )

    def __init__(
        self, method: Method, connection: Connection, stream_id: int, head: RequestHead, stream: Stream | None
    ) -> None:
        self._method = method
        self.connection = connection
        self._id = stream_id
        self.head = head
        self._stream = stream
        self.timeout = head.timeout
        self.on_end: Callable[[], None] | None = None
        self.on_late: Callable[[], str] | None = None
        self.ended = False

    @property
    def context(self) -> CallContext:
        """Who calls, without the deadline."""
        return self.connection.caller_of(self.head)

    def _own_stream(self) -> Stream:
        if self._stream is None:
            self._stream = self.connection.add_stream(self._id, self.head, ended=True)
            self._stream.pending = self
        return self._stream

    def wait(self) -> None:
        """The handler has accepted the call but not ended it. From now on, the deadline applies."""
        if not self.ended:
            stream = self._own_stream()
            if self.timeout is not None:
                self.connection.deadlines.add(stream.started + self.timeout, self)

    def respond(self, frame: bytes) -> None:
        """End with OK and one response, serialized and length-prefixed. No effect after the end."""
        if self.ended:
            return
        if self._stream is None and self.connection.respond_without_stream(self._id, frame):
            self._leave()
            return
        stream = self._own_stream()
        if stream.respond_at_once(frame):
            self._end(stream)
            return
        self._leave()  # the client has no room yet, and only a task can wait
        context = self.connection.context_of(stream)
        send = partial(stream.respond, frame)
        self.connection.start_task(stream, partial(self._method.supervise, stream, context, send))

    def fail(self, error: Exception, *, not_run: bool = False) -> None:
        """End with the status of an RpcFailedError, or as an unexpected error. No effect after the end.

        With `not_run`, the client learns that the call has had no effect.
        """
        if not self.ended:
            self._own_stream().rest_not_run = not_run
            self.abort(status_of(error) or self._method.defect(error, self.connection.peer))

    def expire(self) -> None:
        """The deadline has passed."""
        text = self._method.too_late
        if self.on_late is not None and (reason := self.on_late()):
            text += f": {reason}"
        self.abort(Status(StatusCode.DEADLINE_EXCEEDED, text))

    def abort(self, status: Status | None) -> None:
        """End with `status`, or silently if it is None. No effect after the end."""
        if self.ended:
            return
        stream = self._own_stream()
        if status is None:
            stream.finished = True
            stream.release()
        else:
            stream.finish(status)
        self._end(stream)

    def _end(self, stream: Stream) -> None:
        self._leave()
        self.connection.call_ended(stream)

    def _leave(self) -> None:
        self.ended = True
        stream = self._stream
        if stream is not None:
            stream.pending = None
        if self.on_end is not None:
            self.on_end()
            self.on_end = None


class Deadlines:
    """The deadlines of all inline calls, in one task for the whole server.

    Ended calls stay in the queue until they are about half of it, so ending a call costs nothing.
    """

    _FEW = 256

    def __init__(self) -> None:
        self._queue: list[tuple[float, int, InlineCall]] = []
        self._added = 0
        self._clean_at = self._FEW
        self._scope = trio.CancelScope()

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, deadline: float, call: InlineCall) -> None:
        """End `call` at `deadline`, on Trio's clock, if it still runs."""
        self._added += 1
        heapq.heappush(self._queue, (deadline, self._added, call))
        if deadline < self._scope.deadline:
            self._scope.deadline = deadline
        if len(self._queue) >= self._clean_at:
            self._queue = [entry for entry in self._queue if not entry[2].ended]
            heapq.heapify(self._queue)
            self._clean_at = 2 * len(self._queue) + self._FEW

    async def run(self) -> None:
        """End expired calls until cancelled."""
        while True:
            with trio.CancelScope(deadline=self._queue[0][0] if self._queue else math.inf) as self._scope:
                await trio.sleep_forever()
            now = trio.current_time()
            while self._queue and self._queue[0][0] <= now:
                heapq.heappop(self._queue)[2].expire()
