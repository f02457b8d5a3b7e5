"""Relays the responses of a forwarded call to its client, within the server's budget for responses.

The responsible server can send only what the call's flow-control window allows, and the window is replenished
only for bytes that the client's connection has taken. It starts small, grows with reservations from the
budget while the call is busy, and shrinks when little arrives. Without a reservation, a call continues more
slowly. Beyond `BUSY_WINDOW`, it grows by the rule of `protocol/http2_windows.py`, as a far client's does.

Whole messages are passed on in the read cycle that receives them. The call's task continues when the client
has no room for them, when a message does not fit into the window, and when the call ends.

Invariants:
- The buffered bytes and the other server's credit together never exceed the window.
- The client receives whole messages, even if the other server dies in the middle of one. Only a message that
  does not fit into the window is passed on in parts; a failure then resets the client's call.

Tests: tests/broker/forwarding/test_relay.py, tests/system/clustering/test_forwarded_calls.py,
tests/system/server/test_server_memory.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Protocol

from liftbridge.broker.forwarding.upstreams import INITIAL_WINDOW, ForwardedCall
from liftbridge.net.rpc import EncodedGrpcMessages, Metadata, NonblockingResponseSender, RpcRequest
from liftbridge.protocol.grpc_messages import PREFIX_SIZE
from liftbridge.protocol.http2_windows import CallWindow

# The window that any busy call may have, so that even its largest responses are passed on whole.
BUSY_WINDOW = 2 * 1024 * 1024
# A call that receives this much at once is busy. It is also the smallest update of a window.
_BUSY_BYTES = INITIAL_WINDOW // 4


class ResponseSink(Protocol):
    """Takes bytes whose memory the relay accounts for. With `is_complete`, a message ends there."""

    async def __call__(self, data: memoryview, *, is_complete: bool) -> None: ...


class ResponseRelay:
    """The relay of one call, which keeps its reservation until the end of a `with` block.

    Its methods raise the RpcError of `call`.
    """

    __slots__ = (
        "_budget",
        "_call",
        "_credit",
        "_failure",
        "_is_busy",
        "_limit",
        "_message_rest",
        "_request",
        "_window",
    )

    def __init__(self, request: RpcRequest, call: ForwardedCall) -> None:
        self._request = request
        self._call = call
        self._budget = request.outlet.connection.budget
        self._window = INITIAL_WINDOW
        self._limit = CallWindow(call.in_flight, BUSY_WINDOW)
        self._credit = INITIAL_WINDOW  # what the other server could still send at the last `_adjust_window`
        self._message_rest = 0  # the unsent bytes of a message that is being passed on in parts
        self._is_busy = False
        self._failure: Exception | None = None  # raised by an outlet, outside the task

    def __enter__(self) -> ResponseRelay:
        return self

    def __exit__(self, *_: object) -> None:
        self._budget.release(self._window - INITIAL_WINDOW)
        self._limit.close()

    async def unary(self) -> EncodedGrpcMessages:
        """Relay the only response, and return what the handler has yet to send of it."""
        call = self._call
        outlet = self._request.outlet
        while not call.ended:
            self._adjust_window()
            if call.waiting < self._window:
                await call.wait()
            else:
                await self._send_buffered(outlet.send_reserved)
        call.check_status()
        self._request.trailing = _own_metadata(call.trailing)
        if self._message_rest or call.waiting > outlet.room:
            await self._send_buffered(outlet.send_reserved)  # wait here, while the bytes are reserved
        return EncodedGrpcMessages(call.take(call.waiting))

    async def wait_for_response(self) -> None:
        """Wait for the first bytes of a stream of responses, or for its end."""
        if not self._call.waiting and not self._call.ended:
            await self._call.wait()
        if not self._call.waiting:
            self._call.check_status()

    @property
    def headers(self) -> Metadata:
        return _own_metadata(self._call.leading)

    async def stream(self) -> None:
        """Relay all responses, after `wait_for_response`."""
        self._request.begin_response(self.headers)
        if "grpc-encoding" in self._call.leading:
            self._request.outlet.compressor = None  # the other server has compressed whatever shrinks
        await self.pass_to(self._request.outlet.send_reserved, self._request.outlet)

    async def pass_to(self, sink: ResponseSink, outlet: NonblockingResponseSender | None = None) -> None:
        """Like `stream`, but give the responses to `outlet`, and those that it declines to `sink`.

        `outlet` gets whole messages in the read cycle, never while `sink` runs. This raises its errors.
        """
        call = self._call
        pass_at_once = None if outlet is None else partial(self._pass_at_once, outlet)
        while self._failure is None:
            self._adjust_window()
            if await self._send_buffered(sink):
                continue
            if call.ended:
                return call.check_status()
            await call.wait(pass_at_once)
        raise self._failure

    def _pass_at_once(self, outlet: NonblockingResponseSender) -> bool:
        """Offer the whole messages to `outlet`, and return False if the task has to continue."""
        call = self._call
        if self._message_rest:
            return False
        if size := call.whole_size():
            try:
                if size > outlet.room or not outlet.send_at_once(call.peek(size)):
                    return False
            except Exception as error:  # it must not end the connection, which other calls share
                self._failure = error
                return False
            call.take(size, size)
        self._adjust_window()
        return call.waiting < self._window

    async def _send_buffered(self, sink: ResponseSink) -> bool:
        """Send the whole messages, or a part of one that exceeds the window. Return False for neither."""
        call = self._call
        if self._message_rest:
            size = min(self._message_rest, call.waiting)
            self._message_rest -= size
        else:
            size = call.whole_size()
            if not size and call.waiting >= self._window:
                size = call.waiting
                self._message_rest = PREFIX_SIZE + call.first_header()[1] - size
        if size:
            await sink(memoryview(call.take(size)), is_complete=not self._message_rest)
        return size > 0

    def _adjust_window(self) -> None:
        """Resize the window, and offer its free part to the other server. No sink may hold any bytes."""
        call = self._call
        credit = call.receive_window
        if received := self._credit - credit:
            self._is_busy = received >= _BUSY_BYTES or not credit
            if self._is_busy or self._limit.size > BUSY_WINDOW:
                self._limit.on_consumed(received, call.connection.last_received)
        limit = self._limit.size if self._is_busy else INITIAL_WINDOW
        if (growth := min(received, limit - self._window)) > 0:
            self._window += self._budget.reserve(growth, is_large=self._window >= BUSY_WINDOW)
        free = self._window - call.waiting - credit
        if (surplus := min(free, self._window - limit)) > 0:
            self._budget.release(surplus)
            self._window -= surplus
            free -= surplus
        if free >= _BUSY_BYTES or (free and not credit):
            call.grant_window(free)
        self._credit = call.receive_window


def _own_metadata(headers: Mapping[str, str]) -> Metadata:
    """Return only the `liftbridge-*` entries of a response's headers or trailers."""
    return tuple((name, value) for name, value in headers.items() if name.startswith("liftbridge-"))
