"""One HTTP/2 connection to a server, for Trio and asyncio: its lifecycle, and which calls are open on it.

`call.py` is one call, and `transport.py` moves the bytes. `frame_writer.py` and `frame_reader.py` convert
between the two, with the state in `protocol/http2_state.py`. `keepalive.py` and `deadlines.py` are the tasks
that give calls up. purerpc's client is not used, because it hangs when a connection is lost, and lacks
cancellation, deadlines and back-pressure.

Invariants:
- When the connection is lost, every call on it fails with `UnavailableError`.
- An error's `may_have_run` is False only if the server cannot have seen the call, or reports that it
  did not run it.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack

import anyio

from liftbridge.client._connections.call import LONG_LIVED_METHODS, NO_METADATA, GrpcClientCall
from liftbridge.client._connections.compression import ConnectionCompression
from liftbridge.client._connections.credentials import AuthTokenProvider
from liftbridge.client._connections.deadlines import CallDeadlines, OverdueCallError
from liftbridge.client._connections.frame_reader import MAX_FRAME_SIZE, FrameReader
from liftbridge.client._connections.frame_writer import FrameWriter
from liftbridge.client._connections.header_blocks import NO_TABLE, method_headers
from liftbridge.client._connections.keepalive import Keepalive
from liftbridge.client._connections.silence import MIN_UNANSWERED, ConnectionActivity, response_limit
from liftbridge.client._connections.socket_errors import connect_error, is_tls, words
from liftbridge.client._connections.transport import ByteTransport, SocketTransport, connect_socket
from liftbridge.client._connections.uplink import Uplink, Upload
from liftbridge.client._util.background import current_clock, current_event_class, protected
from liftbridge.client.errors import (
    DeadlineExceededError,
    Reason,
    RpcError,
    StatusCode,
    TlsError,
    TokenRefusedError,
    UnavailableError,
)
from liftbridge.client.options import DefaultBytes, Options
from liftbridge.protocol import http2
from liftbridge.protocol.credentials import HEADER, is_loopback
from liftbridge.protocol.grpc_compression import COMPRESSION_METADATA
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.heartbeats import HEARTBEAT_HEADER, heartbeat_header
from liftbridge.protocol.http2 import Http2ConnectionFailure
from liftbridge.protocol.http2_state import PeerSettings
from liftbridge.protocol.http2_windows import CallWindow, ConnectionWindow
from liftbridge.protocol.names import DELAYS_HEADER, SUBSCRIBE_METHODS
from liftbridge.protocol.send_window import SendWindow
from liftbridge.util.addresses import split_address
from liftbridge.util.wakeup import Wakeup

_MAX_CALL_ID = http2.MAX_STREAM_ID - 2
_MAX_UPLOAD_SECONDS = 3600.0  # added to the server's timeout if a call's own one excludes the upload


class GrpcClientConnection:
    """An HTTP/2 connection, created by `open_connection` and served by a task that calls `run`."""

    def __init__(
        self,
        transport: ByteTransport,
        address: str,
        scheme: str,
        options: Options,
        credentials: AuthTokenProvider | None = None,
        metadata: Mapping[str, str] = NO_METADATA,
    ) -> None:
        self.address = address
        self.options = options
        self.peer = PeerSettings(MAX_FRAME_SIZE)
        self.receive_window = ConnectionWindow(options.stream_window)
        self.lost: str | None = None
        """The reason why the connection was closed, or None while it is open."""
        self.draining = False
        """Whether the connection has stopped accepting new calls."""
        self.unsupported: set[str] = set()
        """Methods that the peer has turned down. Callers use their older equivalents on this connection."""
        self.on_failure: Callable[[], None] = lambda: None
        """Reports that the server is silent, unavailable or not the leader, so that another is tried."""
        self._handshake_error = UnavailableError.of(Reason.UNAVAILABLE, "")  # `ready` adds the text
        self._transport = transport
        self.now = current_clock()
        self.new_event = current_event_class()
        head = {":method": "POST", ":scheme": scheme, ":authority": address}
        self._head = b"".join(http2.literal(name, value) for name, value in head.items())
        self._metadata = b"".join(http2.literal(name, value) for name, value in metadata.items())
        self._credentials = credentials
        self._compression: ConnectionCompression | None = None  # set when the server's SETTINGS arrive
        self._calls: dict[int, GrpcClientCall] = {}
        self._long_lived: set[int] = set()  # ids of the open long-lived calls
        self._next_id = 1
        self._handshake_done = anyio.Event()
        self._slot_freed = Wakeup()
        self._scope = anyio.CancelScope()
        self._activity = ConnectionActivity(self.now())
        uplink = Uplink(SendWindow(opposite=self.receive_window.link))
        self.writer = FrameWriter(transport, self.peer, self._activity, uplink, options.write_buffer)
        self._reader = FrameReader(self, self._calls, self._activity, credentials)
        self.keepalive = Keepalive(address, options, self.peer, self.writer, self._calls, self._activity)
        self._deadlines = CallDeadlines(self._calls)

    # Lifecycle.

    async def run(self) -> None:
        """Serve the connection until it is lost or closed. Server errors fail the calls, not this method."""
        self._reader.send_preface()
        try:
            with self._scope:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(protected(self._transfer))
                    tasks.start_soon(protected(self._keep_alive))
                    tasks.start_soon(protected(self._deadlines.run))
        finally:
            self.close("the client was closed")
            self._transport.close()

    async def ready(self) -> None:
        """Wait for the server's SETTINGS frame. Raises UnavailableError if the connection closes first."""
        await self._handshake_done.wait()
        if self.lost is not None:
            raise self._handshake_error.reworded(type(self._handshake_error), self.lost)

    def on_settings(self) -> None:
        """Adapt new calls to the SETTINGS that have just arrived. The first ones complete the handshake."""
        if not self._handshake_done.is_set():
            if self.options.compression != "none":
                self._compression = ConnectionCompression(
                    self.options.compression, takes_zstd=self.peer.takes_zstd
                )
            self._handshake_done.set()
        if self.peer.has_small_table:
            # Start every header block with a table size update. Only the first needs it, but repeating it is
            # harmless.
            self._head = NO_TABLE + self._head.removeprefix(NO_TABLE)
        self._slot_freed.wake()

    def fail_handshake(self, error: UnavailableError) -> None:
        """Close the connection, and let `ready` raise an error of this kind."""
        self._handshake_error = error
        self.close(error.message)

    def on_goaway(self, last: int, text: str) -> None:
        """Stop accepting calls, and fail those after `last`, which the server will not process."""
        self.draining = True
        for call in list(self._calls.values()):
            if call.id > last:  # the server never processed this call, so a retry is safe
                call.end(UnavailableError.of(Reason.UNAVAILABLE, f"{self.address} takes no calls: {text}"))
        self._slot_freed.wake()
        if not self._calls:
            self.close(text)

    def close(self, reason: str) -> None:
        """Close the connection and fail every call on it."""
        if self.lost is not None:
            return
        self.lost = f"the connection to {self.address} is closed: {reason}"
        for call in list(self._calls.values()):
            call.end(UnavailableError.of(Reason.UNAVAILABLE, self.lost, may_have_run=True))
        self._handshake_done.set()
        self._slot_freed.wake()
        self.writer.close()
        self._scope.cancel()

    @property
    def is_quiet(self) -> bool:
        """Whether nothing has arrived recently, so that the connection may be dead."""
        return self.now() >= self._activity.last_received + MIN_UNANSWERED

    def retire(self) -> None:
        """Stop accepting calls, and close the connection when the last open call ends."""
        self.draining = True
        self._slot_freed.wake()
        if not self._calls:
            self.close("the client has replaced it")

    async def _transfer(self) -> None:
        reason = "the server has closed it"
        try:
            await self._transport.run(self._reader.on_received, self.writer.unblocked.wake)
        except OSError as error:
            reason = words(error)
            if is_tls(error):
                self._handshake_error = connect_error(reason, error)
        except Http2ConnectionFailure as failure:
            reason = f"the server violates HTTP/2: {failure}"
        self.close(reason)

    async def _keep_alive(self) -> None:
        await self._handshake_done.wait()
        await self.keepalive.run()
        self.close("the server does not answer any more")

    # Calls.

    @property
    def lasting_calls(self) -> int:
        """The number of open long-lived calls."""
        return len(self._long_lived)

    def has_room(self, *, lasting: bool) -> bool:
        """Return whether a new call fits within the server's limit of concurrent calls.

        Only long-lived calls are counted, because short ones end soon. A new long-lived (`lasting`) call must
        leave one slot free for short calls.
        """
        return len(self._long_lived) < self.peer.max_calls - (lasting and self.peer.max_calls > 1)

    async def call(
        self,
        method: str,
        timeout: float | None = None,
        metadata: Mapping[str, str] = NO_METADATA,
        *,
        retries: int | None = None,
    ) -> GrpcClientCall:
        """Open a call, waiting while the connection is at the server's limit of concurrent calls.

        Args:
            method: A method of `proto.API`, such as "Publish", or a full path that starts with a slash.
            timeout: Seconds to send as `grpc-timeout`. The caller must enforce the timeout itself.
            metadata: Additional request headers, with lower-case names.
            retries: The number of earlier attempts, if the caller repeats a call that fails.

        Raises:
            UnavailableError: The connection no longer accepts calls. Nothing was sent.
        """
        token = ""
        token_is_new = True
        if self._credentials is not None:
            token, token_is_new = await self._credentials.current()
        while True:
            if self.lost is not None or self.draining:
                reason = self.lost or f"the server at {self.address} is stopping"
                raise UnavailableError.of(Reason.UNAVAILABLE, reason)
            if self._next_id >= _MAX_CALL_ID:
                self.draining = True
                continue
            if method in LONG_LIVED_METHODS and not self.has_room(lasting=False):
                # Concurrently opened long-lived calls took all slots. Fail instead of waiting forever, so
                # that the caller retries on another connection.
                text = f"the connection to {self.address} has {self.peer.max_calls} long-lived calls"
                raise UnavailableError.of(Reason.UNAVAILABLE, text)
            if len(self._calls) < self.peer.max_calls:
                break
            await self._slot_freed.wait()
        block = self._head + method_headers(method, timeout) + self._metadata  # pseudo-headers come first
        if token:
            block += http2.literal(HEADER, f"Bearer {token}")
        if self.peer.maybe_proxied and method in SUBSCRIBE_METHODS:
            metadata = {HEARTBEAT_HEADER: heartbeat_header(self.options.keepalive_interval), **metadata}
        if self.peer.maybe_proxied and method == "FetchKey":
            metadata = {DELAYS_HEADER: "1", **metadata}  # a wait for a quota would look like silence
        for name, value in metadata.items():
            block += http2.literal(name, value)
        compression = None if COMPRESSION_METADATA in metadata else self._compression
        if compression is not None:
            block += compression.headers
        call_id = self._next_id
        self._next_id = self._next_id + 2
        self.writer.write(http2.frame(http2.HEADERS, http2.END_HEADERS, call_id, block))
        call = GrpcClientCall(self, call_id, method, self.peer.call_window)
        call.compression = compression
        call.token = token
        call.token_is_new = token_is_new
        if self.peer.maybe_proxied and method.startswith(("Subscribe", "Fetch")):  # these calls only read
            call.max_silence = response_limit(self.options, retries)
        self._calls[call.id] = call
        if method in LONG_LIVED_METHODS:
            self._long_lived.add(call.id)
        return call

    async def unary(
        self,
        method: str,
        request: bytes,
        timeout: float,
        metadata: Mapping[str, str] = NO_METADATA,
        *,
        margin: float = 0.0,
        retries: int | None = None,
        excludes_upload: bool = False,
    ) -> bytes:
        """Make a call with one serialized request and return its serialized response. Raises RpcError.

        The timeout sent to the server is `margin` seconds shorter than `timeout`, so that the server's
        explanation of a timeout still arrives. With `excludes_upload`, the timeout restarts whenever the
        request makes progress.
        """
        attempt = method, message_frame(request), timeout - margin, metadata, retries, self.now() + timeout
        try:
            try:
                return await self._unary_attempt(*attempt, excludes_upload)
            except TokenRefusedError:
                return await self._unary_attempt(*attempt, excludes_upload)
        except OverdueCallError:
            pass
        reason = Reason.DEADLINE_EXCEEDED
        text = f"{method}: no answer from {self.address} in {timeout:g} s"
        if len(self._calls) >= self.peer.max_calls:
            reason = Reason.TOO_MANY_CALLS
            text += (
                f", as the connection has {self.peer.max_calls} calls, which is the limit of the server "
                "(limits.streams.per.connection) or of a proxy"
            )
        raise DeadlineExceededError.of(reason, text, may_have_run=True)

    async def _unary_attempt(
        self,
        method: str,
        frame: bytes,
        timeout: float,
        metadata: Mapping[str, str],
        retries: int | None,
        deadline: float,
        excludes_upload: bool,
    ) -> bytes:
        server_timeout = timeout + _MAX_UPLOAD_SECONDS if excludes_upload else timeout
        if len(self._calls) < self.peer.max_calls and (
            self._credentials is None or self._credentials.is_ready
        ):
            call = await self.call(method, server_timeout, metadata, retries=retries)  # this cannot wait
        else:
            with anyio.CancelScope(deadline=deadline) as waiting:
                call = await self.call(method, server_timeout, metadata, retries=retries)
            if waiting.cancelled_caught:
                raise OverdueCallError.of(Reason.DEADLINE_EXCEEDED, "")
        self._deadlines.set(call, deadline)
        with call:
            if excludes_upload:
                upload = Upload(self.now())
                call.extended_deadline = lambda: upload.last_progress() + timeout
                await call.send(frame, last=True, upload=upload)
            elif not call.send_at_once(frame, last=True):
                await call.send(frame, last=True)
            return await call.response()

    def new_call_window(self) -> CallWindow | None:
        """Return the window of a call that has begun to receive much, or None if the program has fixed it."""
        size = self.options.stream_window
        return CallWindow(self.receive_window, size) if isinstance(size, DefaultBytes) else None

    def forget(self, call: GrpcClientCall, error: RpcError | None) -> None:
        """Release the slot of a call that has ended, and report an error that calls for another server."""
        self._calls.pop(call.id, None)
        self._long_lived.discard(call.id)
        self.writer.unblocked.wake()
        self._slot_freed.wake()
        if self.draining and not self._calls:
            self.close("the server has ended it")
        if error is None or isinstance(error, TokenRefusedError):
            return
        if error.code is StatusCode.UNAVAILABLE or error.reason == Reason.NOT_LEADER:
            self.on_failure()

    def abandon(self, call: GrpcClientCall) -> None:
        """Reset a call that the client gives up, and retire the connection if the call found it silent."""
        self.writer.reset(call.id)
        is_subscribed = call.method in SUBSCRIBE_METHODS and bool(call.leading)  # so it awaits no response
        if not is_subscribed and self.now() >= self._activity.unanswered_since + MIN_UNANSWERED:
            self.retire()
            self.on_failure()
        elif self.now() >= self._activity.last_received + call.max_silence:
            self.retire()


async def open_connection(
    address: str,
    tls: ssl.SSLContext | None,
    options: Options,
    credentials: AuthTokenProvider | None = None,
    metadata: Mapping[str, str] = NO_METADATA,
    connect: Callable[[str, int], Awaitable[socket.socket]] = connect_socket,
) -> GrpcClientConnection:
    """Connect to "host:port". The caller must then run `GrpcClientConnection.run`.

    Every call on the connection carries `credentials` and `metadata`. `connect` opens the socket.

    Raises:
        UnavailableError: The server cannot be reached.
        TlsError: TLS failed, or the credentials would cross the network unencrypted.
        ValueError: The address is not of the form host:port.
    """
    host, port = split_address(address)
    with ExitStack() as on_failure:
        try:
            with anyio.fail_after(options.connect_timeout):
                transport = SocketTransport(await connect(host, port))
                on_failure.callback(transport.close)
                remote = transport.socket.getpeername()[0]
                if tls is not None:
                    await transport.start_tls(tls, host)
        except TimeoutError:
            text = f"cannot connect to {address}: no answer in {options.connect_timeout:g} s"
            raise UnavailableError.of(Reason.CONNECT_FAILED, text) from None
        except OSError as error:
            raise connect_error(f"cannot connect to {address}: {words(error)}", error) from error
        if transport.tls is not None and transport.tls.selected_alpn_protocol() not in ("h2", None):
            text = f"cannot connect to {address}: it does not offer HTTP/2 over TLS"
            raise TlsError.of(Reason.UNAVAILABLE, text)
        if credentials is not None and tls is None and not is_loopback(remote):
            text = f"the token is not sent to {address} in plain text: connect with TLS"
            raise TlsError.of(Reason.UNAVAILABLE, text)
        on_failure.pop_all()
    scheme = "http" if tls is None else "https"
    return GrpcClientConnection(transport, address, scheme, options, credentials, metadata)
