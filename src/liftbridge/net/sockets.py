"""The connection class of the server. Clients, NATS and replication all use it, with or without TLS.

A `SocketConnection` owns a socket, its TLS session and its send buffer. The poller calls the connection when
the socket becomes readable or writable, so no task runs while data flows (docs/internals/data-path.md). The
system calls and the encryption are in `native/wire/socket.pxi`.

Invariants:
* Writes never block. Data that the socket does not accept is buffered, and writers must limit its amount.
* `read` raises socket and TLS errors as OSError, after it has delivered all data that arrived earlier.
* One task reads at a time, and `close` is called after it has finished.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from contextlib import suppress

import trio

from liftbridge.native._wire import ReadCycle, SendBuffer, SocketConnectionBase, SocketReader
from liftbridge.net.poller import read_ready, when_writable

__all__ = ["BROKEN", "SendBuffer", "SocketConnection", "ReadCycle", "wait_sent"]

BROKEN = (trio.BrokenResourceError, trio.ClosedResourceError)
"""The exceptions that Trio's own streams raise when their connection is lost."""

_LINGER_SECONDS = 1.0


class SocketConnection(SocketConnectionBase):
    """A connected socket. Write to its `output`, and receive with `read`.

    The base class (`native/wire/socket.pxi`) reads, writes and encrypts, and this class adds what needs Trio.
    """

    __slots__ = ("_cancel_wait", "socket")

    def __init__(self, sock: trio.socket.SocketType, read_cycle: ReadCycle) -> None:
        super().__init__(sock.fileno(), read_cycle)
        self.socket = sock
        self._cancel_wait: Callable[[], object] | None = None

    @classmethod
    async def connect(cls, host: str, port: int, read_cycle: ReadCycle) -> SocketConnection:
        """Open a TCP connection. Raises OSError."""
        return cls((await trio.open_tcp_stream(host, port)).socket, read_cycle)

    async def start_tls(self, context: ssl.SSLContext, server_hostname: str | None = None) -> ssl.SSLObject:
        """Perform the TLS handshake, as a client if `server_hostname` is given and otherwise as a server.

        Raises ssl.SSLError if it fails, and leaves the alert for the peer in `tls_output`. Raises another
        OSError if the connection breaks, or ends before this side has sent anything.
        """
        self.tls_input = ssl.MemoryBIO()
        self.tls_output = ssl.MemoryBIO()
        session = context.wrap_bio(self.tls_input, self.tls_output, server_hostname is None, server_hostname)
        begun = False
        while True:
            with suppress(ssl.SSLWantReadError):
                session.do_handshake()
                break
            begun |= self.send_tls_output()
            if received := await self.receive():
                self.tls_input.write(received)
            elif begun:
                self.tls_input.write_eof()
            else:
                raise ConnectionResetError("the peer has closed the connection before the TLS handshake")
        self.send_tls_output()  # the final handshake messages, or the session tickets of TLS 1.3
        self.session = session
        return session

    async def read(self, on_data: Callable[[memoryview], bool]) -> bool:
        """Pass incoming data to `on_data`, within a read cycle, until it returns False or the stream ends.

        The view may be empty, and is only valid during the call. Returns False at the end of the stream.
        Raises OSError, and any exception from `on_data`.
        """
        reader = SocketReader(self, on_data)
        if self.session is not None and self.tls_input.pending and not self.at_eof:
            with self.read_cycle:
                reader.on_readable()
        if reader.wants_more and not self.at_eof:
            await read_ready(self.fd, reader.on_readable, self.read_cycle)
        if reader.wants_more and self.error is not None:
            raise self.error
        return not reader.wants_more

    async def receive(self) -> bytes:
        """Return the next data of a handshake, or b"" at the end of the stream. Raises OSError."""
        received = bytearray()

        def keep(data: memoryview) -> bool:
            received.extend(data)
            return not received

        await self.read(keep)
        return bytes(received)

    def limit_unsent(self, size: int) -> None:
        """Let the kernel hold about `size` bytes beyond those in flight, or its default amount for 0."""
        if hasattr(socket, "TCP_NOTSENT_LOWAT"):
            with suppress(OSError):  # the kernel lacks the option, or the socket is closed or not for TCP
                self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, size)

    async def finish(self) -> None:
        """Flush the output, shut down the sending side, and wait up to a second for the peer to close.

        Closing a socket with unread input resets the connection, and the peer may lose the last bytes.
        """
        with trio.move_on_after(_LINGER_SECONDS), suppress(OSError):
            self._end_session()
            while self.output.queued:
                await wait_sent(self.output)
            self.socket.shutdown(socket.SHUT_WR)
            await self.read(lambda _: True)

    def close(self) -> None:
        """Send what the socket accepts immediately, discard the rest, and close the socket. This
        is idempotent."""
        if self.fd >= 0:
            self._end_session()
            if self._cancel_wait is not None:
                self._cancel_wait()
            self.detach()
            self.socket.close()

    def _end_session(self) -> None:
        """Flush and detach the send buffer, so that later writes are not sent. Then send close_notify."""
        self.replace_output(SendBuffer(self.read_cycle)).close()
        if self.session is not None and self.error is None:
            with suppress(ssl.SSLError):  # raised because the peer's close_notify has not arrived
                self.session.unwrap()
            self.send_tls_output()

    # -- called by `SocketConnectionBase`

    def wait_writable(self) -> None:
        self._cancel_wait = when_writable(self.fd, self.on_writable)

    def schedule_read_cycle(self) -> None:
        trio.lowlevel.spawn_system_task(_run_read_cycle, self.read_cycle)

    def break_off(self, error: OSError) -> None:
        self.error = self.error or error
        self.output.is_open = False
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)


async def _run_read_cycle(read_cycle: ReadCycle) -> None:
    """Flush the data that tasks have written, with one system call per socket.

    Output is flushed at the end of each read cycle, so this runs a cycle that reads nothing.
    """
    read_cycle.begin()
    read_cycle.end()


async def wait_sent(output: SendBuffer) -> None:
    """Wait until the buffer has sent some of its queued bytes, or is closed."""
    sent = trio.Event()
    output.when_sent(sent.set)
    await sent.wait()
