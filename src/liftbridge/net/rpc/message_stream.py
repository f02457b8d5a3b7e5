"""One end of an HTTP/2 stream, on which a task receives and sends gRPC messages under flow control.

The texts call the other end the client, although it is another server on a link.

Invariant: the send windows are reduced in the same step in which bytes are written, so a cancelled task leaks
none.
"""

from __future__ import annotations

from typing import Protocol

import trio

from liftbridge.native._wire import STREAM_CHUNK, ConnectionFlowControl, Http2MessageStreamBase
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol import http2
from liftbridge.protocol.grpc_compression import DecompressedTooLargeError, MessageCodec, compress_messages
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_frame
from liftbridge.protocol.http2 import Http2ErrorCode, Http2StreamFailure
from liftbridge.protocol.reasons import Reason

from .compression import MessageCompressor
from .errors import RpcFailedError, rpc_error
from .send_queue import QueuedResponse, SendQueue

_HEAD_BYTES = 32  # the prefix of a message, and the header of a zstd frame


class StreamCarrier(Protocol):
    """What a stream needs of its connection. `connection.py` documents the members."""

    read_cycle: ReadCycle
    send_queue: SendQueue

    @property
    def last_received(self) -> float: ...


class Http2MessageStream(Http2MessageStreamBase):
    """One end of an HTTP/2 stream. What does not wait is in the base class (`native/wire/stream.pxi`)."""

    __slots__ = ("_arrived", "_queued", "_window_changed", "connection", "was_delayed")

    compressor: MessageCompressor | None
    request_codec: MessageCodec | None

    def __init__(self, flow: ConnectionFlowControl, stream_id: int, connection: StreamCarrier) -> None:
        self.connection = connection
        self.was_delayed = False  # whether the handler has had to wait for the server's budget
        self._arrived: trio.Event | None = None
        self._window_changed: trio.Event | None = None
        self._queued: QueuedResponse | None = None  # the latest one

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
        if not self.finished:
            self.add(data)
            self.on_data()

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
        if self.send_window > 0:
            self.wake_sender()

    def wake_sender(self) -> None:
        if self._window_changed is not None:
            self._window_changed.set()

    def wake(self) -> None:
        """Wake the handler, which waits for more data."""
        self.needed = 0
        if self._arrived is not None:
            self._arrived.set()

    # Receiving: called by the task of the handler.

    async def receive_message(self, copies: int = 0) -> bytes | None:
        """Return the next request message, None at the end of the stream.

        The message counts `copies` times towards the budget, until `handled` is called. Raises RpcFailedError
        if it is too long, invalid or cut off.
        """
        while not self._has_message(copies):
            if not await self._wait():
                return None
        size = self.waiting
        message = self._take_message()
        self.consumed(size - self.waiting, copies * len(message))
        return message

    async def receive_batch(self, copies: int = 0) -> bytes | None:
        """Return all complete messages that have arrived, at least one. See `receive_message`."""
        while not (end := self.whole(self.max_message)[0]) and not self._has_message(copies):
            if not await self._wait():
                return None
        size = self.waiting
        batch = self.take(end) if end else self._take_compressed_batch()
        self.consumed(size - self.waiting, copies * len(batch))
        return batch

    def _has_message(self, copies: int) -> bool:
        """Return whether the next message has arrived and has its memory, which this asks for."""
        flag, length = self.first_header()
        if length < 0:
            return False
        self._check_message(flag, length)
        size = PREFIX_SIZE + length
        if flag:  # unless a message declares its size, that is known only when it is too late to wait
            assert self.request_codec is not None, "`_check_message` has checked the flag"
            head = self.peek(min(size, self.waiting, _HEAD_BYTES))[PREFIX_SIZE:]
            memory = size + copies * min(self.max_message, self.request_codec.max_size(head, length))
        else:
            memory = max(size, copies * length)
        is_reserved = self.reserve(memory)
        self.was_delayed |= not is_reserved
        return is_reserved and self.waiting >= size

    def _take_compressed_batch(self) -> bytes:
        """Decompress the complete messages, until they fill a chunk. The first one must be complete."""
        batch = bytearray()
        while len(batch) < STREAM_CHUNK:
            flag, length = self.first_header()
            if length < 0 or self.waiting < PREFIX_SIZE + length:
                break
            try:
                self._check_message(flag, length)
                batch += message_frame(self._take_message())
            except RpcFailedError:
                if not batch:
                    raise
                break  # the handler gets the earlier messages first, and the error with its next call
        return bytes(batch)

    def _take_message(self) -> bytes:
        """Remove and return the first message, which is complete. An invalid one stays."""
        flag, length = self.first_header()
        size = PREFIX_SIZE + length
        if not flag:
            return self.take(size, PREFIX_SIZE)
        assert self.request_codec is not None, "`_check_message` has checked the flag"
        try:
            message = self.request_codec.decompress(self.peek(size)[PREFIX_SIZE:], self.max_message)
        except DecompressedTooLargeError:
            limit = f"the limit is {self.max_message} (limits.request.max.bytes)"
            raise rpc_error(
                Reason.MESSAGE_TOO_LARGE, f"a decompressed request is too large; {limit}"
            ) from None
        except ValueError as error:
            raise rpc_error(Reason.INTERNAL, f"a compressed message is {error}") from None
        self.take(size, size)
        return message

    def _check_message(self, flag: int, length: int) -> None:
        if flag > (self.request_codec is not None):
            raise rpc_error(
                Reason.INTERNAL,
                f"invalid compression flag {flag}: it must be 0, or 1 with a `grpc-encoding`",
            )
        if length > self.max_message:
            raise rpc_error(
                Reason.MESSAGE_TOO_LARGE,
                f"a request message of {length} bytes; the limit is {self.max_message} "
                "(limits.request.max.bytes)",
            )

    async def _wait(self) -> bool:
        """Wait for the rest of the next message, or for its memory. Return False at the end of the stream."""
        needed = PREFIX_SIZE + max(self.first_header()[1], 0)
        if self.ended and self.waiting < needed:
            if self.waiting:
                raise rpc_error(Reason.INTERNAL, "the request ends in the middle of a message")
            return False
        self.needed = needed
        self.replenish()
        self._arrived = trio.Event()
        try:
            await self._arrived.wait()
        finally:
            self.needed = 0
            self._arrived = None
        return True

    # Sending.

    async def send_reserved(self, data: bytes | memoryview, *, is_complete: bool) -> None:
        """Send bytes whose memory the caller accounts for. With `is_complete`, a message ends there."""
        rest = memoryview(data)
        if self.compressor is not None and not self.mid_message:
            rest = memoryview(compress_messages(self.compressor.codec, rest) or rest)
        queued = self._place_in_queue(len(rest))
        while rest:
            await self._wait_for_room(queued, len(rest))
            rest = rest[self._write(queued, rest, is_complete=is_complete) :]
        await trio.lowlevel.checkpoint()

    def _place_in_queue(self, size: int) -> QueuedResponse:
        self._queued = self.connection.send_queue.place(size, self._queued)
        return self._queued

    def _write(self, queued: QueuedResponse, data: memoryview, *, is_complete: bool) -> int:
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
        flow.count_sent(count, is_whole)
        self.connection.send_queue.on_written(queued, count)
        return count

    async def _wait_for_room(self, queued: QueuedResponse, rest: int) -> None:
        """Wait until both windows and the send buffer have room for some of the `rest` of a response."""
        queue = self.connection.send_queue
        has_turn = False
        while True:
            if self.finished:
                queue.pass_on()
                # The client reset the stream just before the handler resumed. This checkpoint delivers the
                # pending cancellation.
                await trio.lowlevel.checkpoint()
                raise trio.ClosedResourceError("the call has ended")
            if self.send_window <= 0:
                queue.pass_on()
                has_turn = False
                self._window_changed = trio.Event()
                try:
                    await self._window_changed.wait()
                finally:
                    self._window_changed = None
                continue
            if self.flow.send_room() > 0 and (has_turn or not queue.waiting):
                return
            await queue.wait_for_turn(queued, rest)
            has_turn = True
