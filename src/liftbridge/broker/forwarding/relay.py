"""Relays the responses of a forwarded call to its client, within the server's budget for responses.

The responsible server can send only what the call's flow-control window allows, and the window is replenished
only for bytes that the client's connection has taken. It starts small, grows with reservations from the
budget while the call is busy, and shrinks when little arrives. Without a reservation, a call continues more
slowly.

Invariants:
- The buffered bytes and the other server's credit together never exceed the window.
- The client receives whole messages, even if the other server dies in the middle of one. Only a message that
  does not fit into the window is passed on in parts; a failure then resets the client's call.

Tests: tests/system/clustering/test_forwarded_calls.py, tests/system/server/test_server_memory.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from liftbridge.broker.forwarding.older_leaders import as_batches
from liftbridge.broker.forwarding.upstreams import INITIAL_WINDOW
from liftbridge.client._connections.connection import GrpcClientCall
from liftbridge.native._wire import whole_messages
from liftbridge.net.rpc import EncodedGrpcMessages, Metadata, RpcRequest
from liftbridge.protocol.grpc_messages import PREFIX_SIZE

MAX_WINDOW = 2 * 1024 * 1024
# A call that receives this much at once is busy. It is also the smallest update of a window.
_BUSY_BYTES = INITIAL_WINDOW // 4
_LARGEST_MESSAGE = (1 << 32) - 1


class ResponseSink(Protocol):
    """Takes bytes whose memory the relay accounts for. With `is_complete`, a message ends there."""

    async def __call__(self, data: memoryview, *, is_complete: bool) -> None: ...


class ResponseRelay:
    """The relay of one call, which keeps its reservation until the end of a `with` block.

    Its methods raise the RpcError of `call`.
    """

    __slots__ = ("_budget", "_buffer", "_call", "_credit", "_is_busy", "_message_rest", "_request", "_window")

    def __init__(self, request: RpcRequest, call: GrpcClientCall) -> None:
        self._request = request
        self._call = call
        self._budget = request.outlet.connection.budget
        self._buffer = bytearray()
        self._window = INITIAL_WINDOW
        self._credit = INITIAL_WINDOW  # what the other server may still send
        self._message_rest = 0  # the unsent bytes of a message that is being passed on in parts
        self._is_busy = False
        call.replenishes_window = False

    def __enter__(self) -> ResponseRelay:
        return self

    def __exit__(self, *_: object) -> None:
        self._budget.release(self._window - INITIAL_WINDOW)

    async def unary(self) -> EncodedGrpcMessages:
        """Relay the only response, and return what the handler has yet to send of it."""
        sink = self._request.outlet.send_reserved
        while await self.receive():
            if len(self._buffer) >= self._window:
                await self._send_buffer(sink)
        self._request.trailing = _own_metadata(self._call.trailing)
        if self._message_rest or len(self._buffer) > self._request.outlet.room:
            await self._send_buffer(sink)  # wait for the client here, while the bytes are reserved
        return EncodedGrpcMessages(self._buffer)

    @property
    def headers(self) -> Metadata:
        return _own_metadata(self._call.leading)

    async def stream(self) -> None:
        """Relay all responses. `receive` must have been called once."""
        self._request.begin_response(self.headers)
        await self.pass_to(self._request.outlet.send_reserved)

    async def pass_to(self, sink: ResponseSink) -> None:
        """Like `stream`, but give the responses to `sink` instead of the client."""
        await self._send_buffer(sink)
        while await self.receive():
            await self._send_buffer(sink)

    async def stream_as_batches(self, max_bytes: int) -> None:
        """Like `stream`, but convert the messages of an older leader. Each is buffered whole."""
        self._request.begin_response(self.headers)
        pending = bytearray()
        while self._buffer or await self.receive():
            pending += self._buffer
            self._buffer.clear()
            if end := whole_messages(pending, _LARGEST_MESSAGE)[0]:
                for frames in as_batches(memoryview(pending)[:end], max_bytes):
                    await self._request.outlet.send_reserved(frames, is_complete=True)
                pending = pending[end:]

    async def receive(self) -> bool:
        """Wait for more bytes, and return False if the call has ended instead."""
        self._replenish_window()
        received = await self._call.receive_bytes()
        self._credit -= len(received)
        self._is_busy = len(received) >= _BUSY_BYTES or not self._credit
        if self._is_busy:
            self._window += self._budget.reserve(min(len(received), MAX_WINDOW - self._window))
        if self._buffer:
            self._buffer += received
        else:
            self._buffer = received
        return bool(received)

    def _replenish_window(self) -> None:
        """Offer the free part of the window to the other server, or return it to the budget."""
        free = self._window - len(self._buffer) - self._credit
        if not self._is_busy:
            surplus = min(free, self._window - INITIAL_WINDOW)
            self._budget.release(surplus)
            self._window -= surplus
            free -= surplus
        if free >= _BUSY_BYTES or not self._credit:
            self._call.grant_window(free)
            self._credit += free

    async def _send_buffer(self, sink: ResponseSink) -> None:
        """Send the whole messages in the buffer, or a part of one that is too large for it."""
        buffer = memoryview(self._buffer)
        end = min(self._message_rest, len(buffer))
        self._message_rest -= end
        whole, _, next_length = whole_messages(buffer[end:], _LARGEST_MESSAGE)
        end += whole
        if not end and len(buffer) >= self._window:
            end = len(buffer)
            self._message_rest = PREFIX_SIZE + next_length - end
        if end:
            await sink(buffer[:end], is_complete=not self._message_rest)
            self._buffer = self._buffer[end:]


def _own_metadata(headers: Mapping[str, str]) -> Metadata:
    """Return only the `liftbridge-*` entries of a response's headers or trailers."""
    return tuple((name, value) for name, value in headers.items() if name.startswith("liftbridge-"))
