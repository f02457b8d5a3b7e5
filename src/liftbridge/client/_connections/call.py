"""One gRPC call: sends its requests within the flow control windows, and buffers and parses its responses.

Invariants:
- A call's window is replenished only when its reader takes messages. A slow reader therefore delays only its
  own call, and buffers at most one window plus one message. `protocol/http2_windows.py` sizes that window.
- A cancelled call is reset with RST_STREAM, so that the server stops working on it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import NoReturn, Protocol

import anyio

from liftbridge.client._connections.compression import ConnectionCompression
from liftbridge.client._connections.frame_writer import FrameWriter
from liftbridge.client._connections.silence import SilenceTimer
from liftbridge.client._connections.uplink import Upload
from liftbridge.client.errors import Reason, ResponseTooLargeError, RpcError, UnavailableError
from liftbridge.client.options import Options
from liftbridge.protocol import http2
from liftbridge.protocol.grpc_compression import DecompressedTooLargeError
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE
from liftbridge.protocol.heartbeats import HEARTBEAT
from liftbridge.protocol.http2_windows import CallWindow
from liftbridge.protocol.names import QUEUE_SERVICE, SUBSCRIBE_METHODS

NO_METADATA: Mapping[str, str] = MappingProxyType({})
LONG_LIVED_METHODS = (*SUBSCRIBE_METHODS, "PublishAsync", "PublishBatches", "Consume", QUEUE_SERVICE + "Work")
"""The methods whose calls stay open until the client ends them."""

_SEND_CHUNK_BYTES = 256 * 1024  # bytes that one call writes at a time, so that calls share the connection
_RECEIVE_BATCH_BYTES = 64 * 1024  # bytes of messages that `GrpcClientCall.receive` returns at a time
# If more than this is buffered, the messages are left for `receive` instead of passed to `on_messages`.
_MAX_INLINE_BYTES = 32 * 1024


class GrpcClientConnection(Protocol):
    """What a call needs of the class of this name in `connection.py`."""

    options: Options
    writer: FrameWriter
    now: Callable[[], float]
    new_event: Callable[[], anyio.Event]

    def new_call_window(self) -> CallWindow | None: ...

    def abandon(self, call: GrpcClientCall) -> None:
        """Reset a call that the client gives up."""

    def forget(self, call: GrpcClientCall, error: RpcError | None) -> None:
        """Release the slot of a call that has ended."""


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
        "_window",
        "_window_owed",
        "_writer",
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
        self._writer = connection.writer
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
        self._window: CallWindow | None = None  # while this is None, the window has its initial size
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
        if self._window is not None:
            self._window.close()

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
            self._writer.write_data(self.id, view, last=True)
        while True:
            if upload is not None:
                self._writer.track(upload)
            if position == size:
                return
            count = await self._reserve(min(size - position, _SEND_CHUNK_BYTES))
            end = position + count
            self._writer.write_data(self.id, view[position:end], last=last and end == size)
            position = end

    def send_at_once(self, data: bytes, *, last: bool = False) -> bool:
        """Send complete length-prefixed messages without waiting. No other task may be sending.

        Returns False, having sent nothing, if they do not all fit. The caller must then use `send`.
        """
        writer = self._writer
        if self._finished or len(data) > min(self.send_window, writer.room(), writer.uplink.room):
            return False
        if self.compression is not None:
            data = bytes(self.compression.compress(data))
        size = len(data)
        self.send_window -= size
        writer.window -= size
        writer.write_data(self.id, data, last=last)
        return True

    async def _reserve(self, size: int) -> int:
        writer = self._writer
        granted = 0
        while True:
            if self._finished:
                text = "the server has ended the call"
                raise self._error or UnavailableError.of(Reason.UNAVAILABLE, text, may_have_run=True)
            room = min(size, self.send_window, writer.room())
            if room <= 0:
                granted = 0
                await writer.unblocked.wait()
            elif (count := min(room, max(granted, writer.uplink.room))) > 0:
                self.send_window -= count
                writer.window -= count
                return count
            else:
                granted = await writer.uplink.wait_for_turn(self.id, room)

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
    def has_unread(self) -> bool:
        """Whether responses, or a part of one, have arrived and are not read yet."""
        return bool(self._inbound)

    @property
    def window_size(self) -> int:
        """How many bytes the server may send ahead of the reader. It follows the link and the reader."""
        return self._connection.options.stream_window if self._window is None else self._window.size

    def widen_window(self, size: int) -> None:
        """Let the server send at least `size` bytes ahead. `window_size` does not count them."""
        if (missing := size - self._connection.options.stream_window) > 0:
            self._grant_window(missing)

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
        self._release_window()
        self._connection.forget(self, error)
        self._writer.uplink.dismiss(self.id)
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
        if self._finished:
            self._release_window()

    def _release_window(self) -> None:
        """Leave the window's growth to other calls, unless this ended call still buffers responses."""
        if self._window is not None and not self._inbound:
            self._window.close()

    def _replenish_early(self) -> None:
        """Replenish the window for an incomplete message, so that the server can send the rest of it."""
        size = len(self._inbound) - self._precredited
        if size:
            self._precredited += size
            self._replenish_window(size)

    def _replenish_window(self, size: int) -> None:
        self._window_owed += size
        if self._window_owed * 4 < self._connection.options.stream_window or self._finished:
            return
        credit = self._window_owed
        self._window_owed = 0
        self._window = self._window or self._connection.new_call_window()
        if self._window is not None:
            credit = self._window.on_consumed(credit, self._connection.now())
        if credit:
            self._grant_window(credit)

    def _grant_window(self, size: int) -> None:
        """Allow the server to send `size` more bytes."""
        if not self._finished:
            self._writer.write(http2.window_update(self.id, size))


def _malformed(text: str) -> RpcError:
    return RpcError.of(Reason.INTERNAL, text, may_have_run=True)
