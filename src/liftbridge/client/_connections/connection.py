"""One HTTP/2 connection to a server, and the gRPC calls on it. It uses anyio, so it runs on Trio and asyncio.

`transport.py` moves the bytes, and `liftbridge.protocol.http2` parses the frames, whose contents go to the
calls. A task checks whether a silent server still responds. docs/internals/networking.md explains why neither
purerpc's client nor h2 is used.

Invariants:
- The window of the connection is renewed when data arrives, and the window of a call when its reader takes
  messages. So a slow reader delays only its own call, and keeps at most one window in memory, plus one
  message that exceeds it.
- When the connection is lost, every call on it ends with `UnavailableError`, and none waits for ever.
- A call that is abandoned early is reset (RST_STREAM), so the server stops working for it.
- `may_have_run` of an error is False only if the server cannot have seen the call, or says that it has not
  run it.
"""

from __future__ import annotations

import ssl
import struct
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from types import MappingProxyType
from typing import NoReturn

import anyio

from liftbridge.client._connections.credentials import Credentials
from liftbridge.client._connections.header_blocks import (
    NO_TABLE,
    BlockDecoder,
    is_grpc,
    method_headers,
    status_error,
)
from liftbridge.client._connections.proxies import reset_error
from liftbridge.client._connections.socket_errors import ONLY_TLS, is_alert, is_tls, other_protocol, words
from liftbridge.client._connections.transport import SocketTransport, Transport, connect_socket
from liftbridge.client._util.background import current_clock, protected
from liftbridge.client._util.wakeups import Wakeup
from liftbridge.client.errors import (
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
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE, message_frame
from liftbridge.protocol.http2 import ConnectionFailure, ErrorCode

NO_METADATA: Mapping[str, str] = MappingProxyType({})

# grpc-go closes connections that get more than two PINGs in shorter intervals than five minutes.
_POLITE_INTERVAL = 310.0
_LATE = 0.5  # seconds by which a task wakes up late when the program blocks the event loop
_SHORTEST_SILENCE = 1.0  # seconds without a byte before a missing answer is blamed on the connection
_MAX_FRAME_SIZE = 256 * 1024
_CONNECTION_WINDOW = http2.MAX_WINDOW
_MAX_HEADER_BLOCK = 64 * 1024
_LAST_ID = http2.MAX_STREAM_ID - 2
# Calls that last until the client ends them.
_LASTING = ("Subscribe", "PublishAsync", "/liftbridge.queue.Queue/Work")
_CHUNK = 256 * 1024  # of one call at a time, so that calls take turns
_TAKE = 64 * 1024  # messages a reader gets at once
_TAKE_IN_TURN = 32 * 1024  # bytes that `Call.on_messages` gets; more is worth waking a task
_WORTH_AN_UPDATE = 1 << 20  # of the connection's window
_LENGTH = struct.Struct(">L")

_STATUS_OF_RESET: dict[int, StatusCode] = {
    ErrorCode.REFUSED_STREAM: StatusCode.UNAVAILABLE,
    ErrorCode.CANCEL: StatusCode.CANCELLED,
    ErrorCode.ENHANCE_YOUR_CALM: StatusCode.RESOURCE_EXHAUSTED,
}


class Call:
    """One gRPC call. As a context manager, it is reset when the block is left before its end."""

    __slots__ = (
        "_ahead",
        "_arrived",
        "_connection",
        "_error",
        "_finished",
        "_inbound",
        "_needed",
        "_window_owed",
        "id",
        "is_idle",
        "leading",
        "method",
        "on_messages",
        "send_window",
        "token",
        "token_is_new",
        "trailing",
    )

    def __init__(self, connection: Connection, call_id: int, method: str, send_window: int) -> None:
        self._connection = connection
        self.id = call_id
        self.method = method
        self.send_window = send_window
        self.token = ""
        self.token_is_new = True
        """Whether the source of the token was asked for this call."""
        self.leading: Mapping[str, str] = NO_METADATA
        """The headers of the response."""
        self.trailing: dict[str, str] = {}
        """The metadata that came with the status."""
        self._inbound = bytearray()
        self._ahead = 0  # bytes of `_inbound` whose window is given back already
        self._window_owed = 0
        self.on_messages: Callable[[list[bytes]], bool] | None = None
        """Takes a few messages as soon as they are read, while `receive` waits; False to leave them to it.
        It may run outside of a task."""
        self.is_idle: Callable[[], bool] | None = None
        """Says that the call expects nothing now, so that a silent server needs no PING."""
        self._arrived: anyio.Event | None = None
        self._needed = 0  # bytes that `receive` waits for, 0 while it does not
        self._finished = False
        self._error: RpcError | None = None

    def __enter__(self) -> Call:
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()

    def cancel(self) -> None:
        """Leave the call: the server is told to stop. Without effect when it has ended."""
        if not self._finished:
            self._connection.reset(self)
            self.end(from_status(StatusCode.CANCELLED, "the call was cancelled"))

    # Sending.

    async def send(self, data: bytes | memoryview, *, last: bool = False) -> None:
        """Send whole length-prefixed messages, waiting while the server or the socket cannot take more.

        Args:
            data: the messages; with `last` there may be none.
            last: nothing comes behind them.

        Raises:
            RpcError: the call has ended; the status says why.
        """
        view = memoryview(data)
        position, size = 0, len(view)
        if last and not size and not self._finished:
            self._connection.write_data(self.id, view, last=True)
        while position < size:
            count = await self._reserve(min(size - position, _CHUNK))
            end = position + count
            self._connection.write_data(self.id, view[position:end], last=last and end == size)
            position = end

    @property
    def room(self) -> int:
        """Bytes that `send_at_once` takes now."""
        return 0 if self._finished else min(self.send_window, self._connection.send_room())

    def send_at_once(self, data: bytes) -> bool:
        """Send whole length-prefixed messages if there is room for all of them; False: nothing has happened,
        and `send` is due. No other task may be sending."""
        connection = self._connection
        size = len(data)
        if size > self.room:
            return False
        self.send_window -= size
        connection.send_window -= size
        connection.write_data(self.id, memoryview(data), last=False)
        return True

    async def _reserve(self, wanted: int) -> int:
        connection = self._connection
        while True:
            if self._finished:
                raise self._error or from_status(StatusCode.UNAVAILABLE, "the server has ended the call")
            room = min(self.send_window, connection.send_room())
            if room > 0:
                count = min(wanted, room)
                self.send_window -= count
                connection.send_window -= count
                return count
            await connection.sending.wait()

    # Receiving.

    def feed(self, data: http2.Buffer, padding: int) -> None:
        """Take the payload of a DATA frame; called by the connection's reader."""
        self._inbound += data
        if padding:
            self._give_back(padding)
        if not self._needed:
            return
        if len(self._inbound) < self._needed:
            self._give_back_ahead()
        elif not self._hand_over():
            self._wake()

    def _wake(self) -> None:
        if self._arrived is not None:
            self._arrived.set()

    def _hand_over(self) -> bool:
        """Give `on_messages` what has arrived; False when `receive` has to see to the rest."""
        while self.on_messages is not None and len(self._inbound) <= _TAKE_IN_TURN:
            messages, size, needed = self._whole_messages()
            if messages:
                if not self.on_messages(messages):
                    return False
                self._consume(size)
            if not needed:
                return False
            if len(self._inbound) < needed:
                self._needed = needed
                self._give_back_ahead()
                return True
        return False

    def end(self, error: RpcError | None, trailing: dict[str, str] | None = None) -> None:
        """Note how the call has ended, None for OK; called once, by the connection or by `cancel`."""
        self._finished = True
        self._error = error
        self.trailing = trailing or {}
        self._connection.forget(self)
        self._wake()

    async def receive(self) -> list[bytes]:
        """Return messages that have arrived, at least one; an empty list when the call has ended with OK.

        What has arrived is returned before the error that ended the call is raised.

        Raises:
            RpcError: the call ended with another status, or what came is not gRPC.
        """
        while True:
            messages, size, needed = self._whole_messages()
            if messages:
                self._consume(size)
                return messages
            if not needed:
                self._refuse()
            if self._finished:
                if self._error is not None:
                    raise self._error
                if self._inbound:
                    raise from_status(StatusCode.INTERNAL, "the response ends in the middle of a message")
                return []
            await self._wait_for(needed)

    async def receive_bytes(self, least: int = 1) -> bytearray:
        """As `receive`, for C code that finds the messages: all bytes, when there are `least` or the end."""
        while len(self._inbound) < least and not self._finished:
            await self._wait_for(least)
        if not self._inbound and self._error is not None:
            raise self._error
        received, self._inbound = self._inbound, bytearray()
        self._consume(len(received))
        return received

    async def _wait_for(self, size: int) -> None:
        self._give_back_ahead()
        self._needed, self._arrived = size, anyio.Event()
        try:
            await self._arrived.wait()
        finally:
            self._needed, self._arrived = 0, None

    def _whole_messages(self) -> tuple[list[bytes], int, int]:
        """The next whole messages, the bytes they take, and how many bytes have to be there for the one after
        them, 0 if it cannot be taken."""
        inbound = self._inbound
        size = len(inbound)
        messages: list[bytes] = []
        position = 0
        limit = min(size, _TAKE)
        unpack = PREFIX.unpack_from
        with memoryview(inbound) as view:
            while size - position >= PREFIX_SIZE:
                flag, length = unpack(view, position)
                end = position + PREFIX_SIZE + length
                if flag or length > self._connection.options.max_message_bytes:
                    return messages, position, 0
                if end > size:
                    return messages, position, end - position
                messages.append(bytes(view[position + PREFIX_SIZE : end]))
                position = end
                if position >= limit:
                    break
        return messages, position, PREFIX_SIZE

    def _refuse(self) -> NoReturn:
        """Give up the call, whose next message cannot be taken."""
        flag, length = PREFIX.unpack_from(self._inbound)
        self.cancel()
        if flag:
            raise from_status(StatusCode.INTERNAL, f"a message begins with {flag} where 0 is expected")
        limit = self._connection.options.max_message_bytes
        raise ResponseTooLargeError(
            StatusCode.RESOURCE_EXHAUSTED,
            f"{self.method}: the server sends a message of {length} bytes, the limit is {limit} "
            "(max_message_bytes)",
            may_have_run=True,
        )

    def _consume(self, size: int) -> None:
        del self._inbound[:size]
        ahead = min(size, self._ahead)
        self._ahead -= ahead
        if size > ahead:
            self._give_back(size - ahead)

    def _give_back_ahead(self) -> None:
        """Give back the window of an incomplete message, so that the rest of it can come."""
        size = len(self._inbound) - self._ahead
        if size:
            self._ahead += size
            self._give_back(size)

    def _give_back(self, size: int) -> None:
        self._window_owed += size
        if self._window_owed * 4 >= self._connection.options.stream_window and not self._finished:
            self._connection.write(http2.window_update(self.id, self._window_owed))
            self._window_owed = 0


class Connection:
    """A connection; made by `open_connection`, alive as long as `run` runs."""

    def __init__(
        self,
        transport: Transport,
        address: str,
        scheme: str,
        options: Options,
        credentials: Credentials | None = None,
        metadata: Mapping[str, str] = NO_METADATA,
    ) -> None:
        self.address = address
        self.options = options
        self.send_window = http2.DEFAULT_WINDOW
        self.lost: str | None = None
        """Why the connection is over, None while it is not."""
        self.draining = False
        """It takes no new calls."""
        self.maybe_proxied = False
        """The peer lacks the HTTP/2 setting of our servers: it is a proxy, the original server or 0.1.0."""
        self.sending = Wakeup()
        """Wakes tasks that wait to send: bytes have left, a window has grown, or a call has ended."""
        self._tls_failed = False
        self._transport = transport
        self._now = current_clock()
        head = {":method": "POST", ":scheme": scheme, ":authority": address}
        self._head = b"".join(http2.literal(name, value) for name, value in head.items())
        self._metadata = b"".join(http2.literal(name, value) for name, value in metadata.items())
        self._credentials = credentials
        self._frames = http2.FrameReader(_MAX_FRAME_SIZE)
        self._decoder = BlockDecoder(_MAX_HEADER_BLOCK)
        self._calls: dict[int, Call] = {}
        self._lasting: set[int] = set()  # those of the calls that do not end soon
        self._next_id = 1
        self._takes_pings = False
        self._max_calls = 100  # until the server has told
        self._peer_window = http2.DEFAULT_WINDOW
        self._peer_frame_size = http2.DEFAULT_FRAME_SIZE
        self._block: bytearray | None = None  # while CONTINUATION frames are due
        self._block_call = 0
        self._block_flags = 0
        self._window_owed = 0
        self._written = 0
        self._settled = anyio.Event()
        self._has_settings = False
        self._slot = Wakeup()
        self.last_received = self._now()
        """When any byte has come from the server last, on anyio's clock."""
        self._last_wanted = self.last_received  # when there were no calls last, as far as the keep-alive saw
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

    # Life of the connection.

    async def run(self) -> None:
        """Serve the connection until it is lost or closed; raises nothing for what the server does."""
        self._write_preface()
        try:
            with self._scope:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(protected(self._transfer))
                    tasks.start_soon(protected(self._keep_alive))
        finally:
            self.close("the client was closed")
            self._transport.close()

    async def ready(self) -> None:
        """Wait for the settings, which only a server sends. Raises UnavailableError if it ends before."""
        await self._settled.wait()
        if self.lost is not None:
            raise (TlsError if self._tls_failed else UnavailableError)(StatusCode.UNAVAILABLE, self.lost)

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
        """End the connection and every call on it."""
        if self.lost is not None:
            return
        self.lost = f"the connection to {self.address} is over: {reason}"
        for call in list(self._calls.values()):
            call.end(UnavailableError(StatusCode.UNAVAILABLE, self.lost, may_have_run=True))
        self._settled.set()
        self._slot.wake()
        self.sending.wake()
        self._scope.cancel()

    def is_silent_since(self, time: float) -> bool:
        """Whether no byte has come since a request at this time, whose answer is overdue.

        Firewalls and load balancers drop idle connections and tell neither end. The keep-alive notices that
        only when a publish has used up its time.
        """
        return self.last_received < min(time, anyio.current_time() - _SHORTEST_SILENCE)

    def retire(self) -> None:
        """Take no new calls, and end with the last one that is open."""
        self.draining = True
        self._slot.wake()
        if not self._calls:
            self.close("the client has replaced it")

    async def _transfer(self) -> None:
        reason = "the server has closed it"
        try:
            await self._transport.run(self._take, self.sending.wake)
        except OSError as error:
            reason = words(error)
            self._tls_failed = is_tls(error)
        except ConnectionFailure as failure:
            reason = f"the server breaks HTTP/2: {failure}"
        self.close(reason)

    def _take(self, received: bytes) -> None:
        self.last_received = self._now()
        if not self._has_settings and is_alert(received):
            self._tls_failed = True
            self.close(ONLY_TLS)
            return
        if not self._has_settings and (other := other_protocol(received)):
            self.close(other)
            return
        for kind, flags, call_id, payload in self._frames.frames(received):
            self._handle(kind, flags, call_id, payload)

    def _give_back(self, size: int) -> None:
        self._window_owed += size
        if self._window_owed >= _WORTH_AN_UPDATE:
            self.write(http2.window_update(0, self._window_owed))
            self._window_owed = 0

    @property
    def ping_interval(self) -> float:
        """For how long the server may be silent, in seconds, until it is sent a PING."""
        interval = self.options.keepalive_interval
        return interval if self._takes_pings else max(interval, _POLITE_INTERVAL)

    async def _keep_alive(self) -> None:
        """Give up a connection whose server says nothing, not even to a PING."""
        options = self.options
        await self._settled.wait()
        while True:
            due = max(self.last_received, self._last_wanted) + self.ping_interval
            now = anyio.current_time()
            if now < due:
                # `due` may become earlier.
                await anyio.sleep_until(min(due, now + options.keepalive_interval))
                continue
            if all(call.is_idle is not None and call.is_idle() for call in self._calls.values()):
                self._last_wanted = anyio.current_time()
                continue
            asked = anyio.current_time()
            self.write(http2.frame(http2.PING, 0, 0, http2.LIVE_PING))
            await anyio.sleep_until(asked + options.keepalive_timeout)
            if anyio.current_time() > asked + options.keepalive_timeout + _LATE:
                continue  # the program has blocked this task, and maybe the reader: the answer may be there
            if self.last_received < asked:
                self.close("the server does not answer any more")
                return

    # Calls.

    @property
    def lasting_calls(self) -> int:
        """The number of open calls that do not end soon."""
        return len(self._lasting)

    def has_room(self, *, lasting: bool) -> bool:
        """Whether a call will find room soon. Lasting calls leave room for one that is short."""
        return len(self._lasting) < self._max_calls - (lasting and self._max_calls > 1)

    async def call(
        self, method: str, timeout: float | None = None, metadata: Mapping[str, str] = NO_METADATA
    ) -> Call:
        """Open a call, waiting while the server has no room for one more.

        Args:
            method: its name in `proto.API`, "Publish"; or its path, which begins with a slash.
            timeout: what the server is told, in seconds; keeping it is up to the caller.
            metadata: what else it is told, by lower-case names.

        Raises:
            UnavailableError: the connection takes no calls any more; the call was not sent.
        """
        token, token_is_new = "", True
        if self._credentials is not None:
            token, token_is_new = await self._credentials.current()
        while True:
            if self.lost is not None or self.draining:
                reason = self.lost or f"the server at {self.address} is stopping"
                raise UnavailableError(StatusCode.UNAVAILABLE, reason)
            if self._next_id >= _LAST_ID:
                self.draining = True
                continue
            if method in _LASTING and not self.has_room(lasting=False):
                # They came at the same time. It would wait for ever, and gets another connection.
                text = f"the connection to {self.address} has {self._max_calls} calls that do not end"
                raise UnavailableError(StatusCode.UNAVAILABLE, text)
            if len(self._calls) < self._max_calls:
                break
            await self._slot.wait()
        block = self._head + method_headers(method, timeout) + self._metadata  # pseudo-headers come first
        if token:
            block += http2.literal(HEADER, f"Bearer {token}")
        block += b"".join(http2.literal(name, value) for name, value in metadata.items())
        call_id, self._next_id = self._next_id, self._next_id + 2
        self.write(http2.frame(http2.HEADERS, http2.END_HEADERS, call_id, block))
        call = Call(self, call_id, method, self._peer_window)
        call.token, call.token_is_new = token, token_is_new
        self._calls[call.id] = call
        if method in _LASTING:
            self._lasting.add(call.id)
        return call

    async def unary(
        self,
        method: str,
        request: bytes,
        timeout: float,
        metadata: Mapping[str, str] = NO_METADATA,
        *,
        margin: float = 0.0,
    ) -> bytes:
        """Make a call with one request and one response.

        Args:
            method: its name.
            request: the serialized request.
            timeout: in seconds; the server is told as well.
            metadata: as for `call`.
            margin: by how much the server's time is shorter, so that its reason for being late still arrives.

        Raises:
            RpcError: as `from_status` makes it.
        """
        told = timeout - margin
        with anyio.move_on_after(timeout):
            try:
                return await self._ask(method, request, told, metadata)
            except TokenRefusedError:
                return await self._ask(method, request, told, metadata)
        text = f"{method}: no answer from {self.address} in {timeout:g} s"
        if len(self._calls) >= self._max_calls:
            text += (
                f", as the connection has {self._max_calls} calls, which is the limit of the server "
                "(limits.streams.per.connection) or of a proxy"
            )
        raise from_status(StatusCode.DEADLINE_EXCEEDED, text)

    async def _ask(self, method: str, request: bytes, timeout: float, metadata: Mapping[str, str]) -> bytes:
        with await self.call(method, timeout, metadata) as call:
            await call.send(message_frame(request), last=True)
            messages: list[bytes] = []
            while more := await call.receive():
                messages += more
        if len(messages) != 1:
            raise from_status(StatusCode.INTERNAL, f"{method} was answered {len(messages)} times")
        return messages[0]

    def forget(self, call: Call) -> None:
        """The call has ended."""
        self._calls.pop(call.id, None)
        self._lasting.discard(call.id)
        self.sending.wake()
        self._slot.wake()
        if self.draining and not self._calls:
            self.close("the server has ended it")

    def reset(self, call: Call) -> None:
        """Tell the server that nobody wants the call any more."""
        self.write(http2.rst_stream(call.id, ErrorCode.CANCEL))

    # Writing.

    def write(self, frames: bytes) -> None:
        """Send complete frames soon."""
        self._written += len(frames)
        self._transport.write(frames)

    def write_data(self, call_id: int, data: memoryview, *, last: bool) -> None:
        """Append DATA frames; the caller has reserved the room."""
        size, step = len(data), self._peer_frame_size
        for position in range(0, size or 1, step):  # the end may come without data
            end = min(position + step, size)
            flags = http2.END_STREAM if last and end == size else 0
            self.write(http2.frame(http2.DATA, flags, call_id, bytes(data[position:end])))

    def send_room(self) -> int:
        """How many bytes of DATA may be written now: the lesser of window and buffer."""
        return min(self.send_window, self.options.write_buffer - self._transport.unsent)

    async def flushed(self) -> None:
        """Wait until the socket has what was written so far, or the connection is lost."""
        wanted = self._written
        while self._written - self._transport.unsent < wanted and self.lost is None:
            await self.sending.wait()

    # Frames.

    def _handle(self, kind: int, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if self._block is not None and (kind != http2.CONTINUATION or call_id != self._block_call):
            raise ConnectionFailure(ErrorCode.PROTOCOL_ERROR, "another frame inside of a header block")
        handler = self._handlers.get(kind)
        if handler is not None:
            handler(flags, call_id, payload)

    def _on_data(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        size = len(payload)
        self._give_back(size)
        call = self._calls.get(call_id)
        if call is None:
            return  # it was cancelled
        data = http2.without_padding(flags, payload)
        call.feed(data, size - len(data))
        if flags & http2.END_STREAM:
            self._end(call, {})

    def _on_headers(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        block, _ = http2.header_block_fragment(flags, call_id, payload)
        self._block, self._block_call, self._block_flags = bytearray(block), call_id, flags
        if flags & http2.END_HEADERS:
            self._on_header_block()

    def _on_continuation(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if self._block is None:
            raise ConnectionFailure(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        self._block += payload
        if len(self._block) > _MAX_HEADER_BLOCK:
            raise ConnectionFailure(ErrorCode.ENHANCE_YOUR_CALM, "a header block that is too long")
        if flags & http2.END_HEADERS:
            self._on_header_block()

    def _on_header_block(self) -> None:
        assert self._block is not None
        # Whoever it is for: the compression state depends on it.
        headers = self._decoder.decode(bytes(self._block))
        self._block = None
        call = self._calls.get(self._block_call)
        if call is None:
            return
        if self._block_flags & http2.END_STREAM:
            if self.maybe_proxied and call.method in _LASTING:
                self.reset(call)  # our side may still be open, and would count towards the proxy's limit
            self._end(call, headers)
        elif headers.get(":status") != "200" or not is_grpc(headers):
            self.reset(call)
            self._end(call, headers)
        else:
            call.leading = headers

    def _end(self, call: Call, trailers: dict[str, str]) -> None:
        """The server has ended a call; its trailers tell how."""
        head = dict(call.leading) or trailers
        error = status_error(head, trailers, streaming=call.method in _LASTING)
        if isinstance(error, UnauthenticatedError) and self._credentials is not None:
            self._credentials.note_refusal(call.token)
            if not call.token_is_new or call.leading:  # it was valid when the call began
                error = TokenRefusedError(StatusCode.UNAVAILABLE, error.message)
        call.end(error, trailers)

    def _on_rst_stream(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        code = http2.parse_uint32(payload, "RST_STREAM")
        call = self._calls.get(call_id)
        if call is not None:
            name = ErrorCode(code).name if code <= max(ErrorCode) else str(code)
            if self.maybe_proxied and code != ErrorCode.REFUSED_STREAM:
                call.end(reset_error(self.address, name))
                return
            status = _STATUS_OF_RESET.get(code, StatusCode.INTERNAL)
            refused = code == ErrorCode.REFUSED_STREAM and not call.leading
            text = f"the server at {self.address} has reset the call ({name})"
            call.end(from_status(status, text, may_have_run=not refused))

    def _on_settings(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if flags & http2.ACK:
            return
        settings = dict(http2.parse_settings(payload))
        if not self._has_settings:
            settings.setdefault(http2.SETTINGS_MAX_CONCURRENT_STREAMS, http2.MAX_STREAM_ID)  # no limit
            self.maybe_proxied = http2.SETTINGS_TAKES_PINGS not in settings
            self._has_settings = True
            self._settled.set()
        for name, value in settings.items():
            if name == http2.SETTINGS_MAX_FRAME_SIZE:
                self._peer_frame_size = min(value, _MAX_FRAME_SIZE)
            elif name == http2.SETTINGS_HEADER_TABLE_SIZE and value < http2.DEFAULT_TABLE_SIZE:
                self._head = NO_TABLE + self._head.removeprefix(NO_TABLE)  # repeating it is harmless
            elif name == http2.SETTINGS_TAKES_PINGS:
                self._takes_pings = value == 1
            elif name == http2.SETTINGS_MAX_CONCURRENT_STREAMS:
                self._max_calls = value
            elif name == http2.SETTINGS_INITIAL_WINDOW_SIZE:
                for call in self._calls.values():
                    call.send_window += value - self._peer_window
                self._peer_window = value
        self.write(http2.SETTINGS_ACK)
        self._slot.wake()
        self.sending.wake()

    def _on_push_promise(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        raise ConnectionFailure(ErrorCode.PROTOCOL_ERROR, "a push, which was declined")

    def _on_ping(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if len(payload) != 8:
            raise ConnectionFailure(ErrorCode.FRAME_SIZE_ERROR, f"a PING of {len(payload)} bytes")
        if not flags & http2.ACK:
            self._takes_pings = self._takes_pings or payload == http2.LIVE_PING
            self.write(http2.frame(http2.PING, http2.ACK, 0, bytes(payload)))

    def _on_goaway(self, flags: int, call_id: int, payload: http2.Buffer) -> None:
        if len(payload) < 8:
            raise ConnectionFailure(ErrorCode.FRAME_SIZE_ERROR, f"a GOAWAY of {len(payload)} bytes")
        last = _LENGTH.unpack_from(payload)[0] & http2.MAX_STREAM_ID
        text = bytes(payload[8:]).decode("utf-8", "replace") or "no reason given"
        self.draining = True
        for call in list(self._calls.values()):
            if call.id > last:  # never looked at, so it is safe elsewhere
                call.end(UnavailableError(StatusCode.UNAVAILABLE, f"{self.address} takes no calls: {text}"))
        self._slot.wake()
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
    credentials: Credentials | None = None,
    metadata: Mapping[str, str] = NO_METADATA,
) -> Connection:
    """Connect to "host:port"; the caller then runs `Connection.run`. Each call carries `credentials` and
    `metadata`.

    Raises:
        UnavailableError: the server cannot be reached.
        TlsError: TLS has failed, or the credentials would cross the network in plain text.
        ValueError: the address is not of the form host:port.
    """
    host, port = split_address(address)
    with ExitStack() as on_failure:
        try:
            with anyio.fail_after(options.connect_timeout):
                transport = SocketTransport(await connect_socket(host, port))
                on_failure.callback(transport.close)
                remote = transport.socket.getpeername()[0]
                if tls is not None:
                    await transport.start_tls(tls, host)
        except TimeoutError:
            text = f"cannot connect to {address}: no answer in {options.connect_timeout:g} s"
            raise UnavailableError(StatusCode.UNAVAILABLE, text) from None
        except OSError as error:
            kind = TlsError if is_tls(error) else UnavailableError
            raise kind(StatusCode.UNAVAILABLE, f"cannot connect to {address}: {words(error)}") from error
        if transport.tls is not None and transport.tls.selected_alpn_protocol() not in ("h2", None):
            text = f"cannot connect to {address}: it does not offer HTTP/2 over TLS"
            raise TlsError(StatusCode.UNAVAILABLE, text)
        if credentials is not None and tls is None and not is_loopback(remote):
            text = f"the token is not sent to {address} in plain text: connect with TLS"
            raise TlsError(StatusCode.UNAVAILABLE, text)
        on_failure.pop_all()
    return Connection(transport, address, scheme_of(tls), options, credentials, metadata)


def scheme_of(tls: ssl.SSLContext | None) -> str:
    return "http" if tls is None else "https"


def split_address(address: str) -> tuple[str, int]:
    """Take "host:port" apart; IPv6 addresses stand in brackets. Raises ValueError for another form."""
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or "/" in host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(f"the address {address!r} is not of the form host:port")
    return host, int(port)
