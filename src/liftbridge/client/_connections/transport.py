"""The byte transport of one connection: a non-blocking socket, an optional TLS session and a send buffer.

anyio's streams pass several checkpoints per read and write, and twice as many with TLS, which costs more than
handling a small message. This module therefore uses the socket directly, and the event loop only for waiting.

Invariants:
- Bytes are encrypted and sent in the order in which they were written.
- The receive callback `take` is not called again after it has raised an exception.
- The socket is closed only when no task is waiting on it.
"""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Protocol

import anyio

from liftbridge.client._util.background import call_when_readable, protected
from liftbridge.util.wakeup import Wakeup

# `recv` allocates a buffer of the requested size on every call, and malloc needs an mmap for a large one. The
# large size is therefore requested only after a read has filled the small buffer.
_SMALL_READ = 64 * 1024
_LARGE_READ = 256 * 1024
_TLS_RECORD = 16 * 1024
# Writes are combined until the event loop runs the writing task, but at most this many: those of eight unary
# calls. The server then works on these while the client prepares the next, instead of both taking turns.
_MAX_COMBINED_WRITES = 16
_NEXT_ADDRESS_DELAY = 0.25  # as RFC 8305 recommends


class ByteTransport(Protocol):
    """The byte stream beneath a `Connection`. Servers have their own implementation for peer links."""

    @property
    def unsent(self) -> int:
        """The number of queued bytes that are not yet written to the socket."""

    def write(self, data: bytes) -> None:
        """Queue bytes for sending, without blocking. `run` raises any errors."""

    async def run(self, take: Callable[[bytes], None], on_sent: Callable[[], None]) -> None:
        """Transfer bytes until the peer closes the connection. Raises OSError and the errors of `take`.

        Received bytes go to `take`, and `on_sent` is called when `unsent` drops. Both may run outside a task.
        """

    def close(self) -> None:
        """Close the socket, before or after `run`."""


class SocketTransport:
    """The `ByteTransport` of a connected, non-blocking socket."""

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected
        self.tls: ssl.SSLObject | None = None
        self.unsent = 0
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._queued: list[bytes] = []
        self._sending = memoryview(b"")  # encrypted bytes that the socket has yet to take
        self._sending_size = 0  # the part of `unsent` that they belong to
        self._has_queued = Wakeup()
        self._read_size = _SMALL_READ
        self._ended = anyio.Event()
        self._failure: BaseException | None = None

    async def start_tls(self, context: ssl.SSLContext, host: str) -> None:
        """Perform the TLS handshake. Raises OSError.

        The client's final handshake message stays buffered, and is sent with the first write.
        """
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        while True:
            with suppress(ssl.SSLWantReadError):
                return self.tls.do_handshake()
            await self._send(self._outgoing.read())
            await anyio.wait_readable(self.socket)
            with suppress(BlockingIOError):
                if not self._incoming.write(self.socket.recv(_SMALL_READ)):
                    raise ConnectionError("the server has closed the connection during the TLS handshake")

    async def run(self, take: Callable[[bytes], None], on_sent: Callable[[], None]) -> None:
        self._take = take
        if self._incoming.pending:  # data that arrived with the handshake
            self._decrypt()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(protected(call_when_readable), self.socket, self._read)
            tasks.start_soon(protected(self._write), on_sent)
            await self._ended.wait()
            tasks.cancel_scope.cancel()
        if self._failure is not None:
            raise self._failure

    def close(self) -> None:
        with suppress(OSError):
            # Shut down explicitly: `close` alone sends no FIN while a forked child still holds the
            # descriptor.
            self.socket.shutdown(socket.SHUT_WR)
        self.socket.close()

    def _end(self, failure: BaseException | None = None) -> None:
        if not self._ended.is_set():
            self._failure = failure
            self._ended.set()

    def _read(self) -> None:
        if self._ended.is_set():
            return
        try:
            received = self.socket.recv(self._read_size)
            self._read_size = _LARGE_READ if len(received) >= _SMALL_READ else _SMALL_READ
            if not received:
                self._end()
            elif self.tls is None:
                self._take(received)
            else:
                self._incoming.write(received)
                self._decrypt()
        except BlockingIOError:
            pass
        except BaseException as error:  # asyncio would only log an exception from this callback
            self._end(error)

    def _decrypt(self) -> None:
        assert self.tls is not None
        records = []
        try:
            while self._incoming.pending:
                if not (record := self.tls.read(_TLS_RECORD)):
                    return self._end()
                records.append(record)
        except ssl.SSLWantReadError:
            pass
        finally:  # deliver the records that preceded a TLS alert
            if records:
                self._take(b"".join(records))

    def write(self, data: bytes) -> None:
        self._queued.append(data)
        self.unsent += len(data)
        self._has_queued.wake()
        if len(self._queued) >= _MAX_COMBINED_WRITES and not self._sending:
            try:
                self._send_queued()
            except OSError as error:
                self._end(error)

    def _send_queued(self) -> None:
        """Send until nothing is queued or the socket is full. Raises OSError."""
        while self._sending or self._queued:
            if not self._sending:
                data = b"".join(self._queued)
                self._queued = []
                self._sending = memoryview(self._encrypted(data))
                self._sending_size = len(data)
            try:
                self._sending = self._sending[self.socket.send(self._sending) :]
            except BlockingIOError:
                return
            if not self._sending:
                self.unsent -= self._sending_size

    def _encrypted(self, data: bytes) -> bytes:
        if self.tls is None:
            return data
        position = 0
        while position < len(data):
            position += self.tls.write(memoryview(data)[position:])
        return self._outgoing.read()

    async def _send(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[self.socket.send(rest) :]
            except BlockingIOError:
                await anyio.wait_writable(self.socket)

    async def _write(self, on_sent: Callable[[], None]) -> None:
        try:
            while True:
                self._send_queued()
                on_sent()
                if self._sending:
                    await anyio.wait_writable(self.socket)
                elif not self._queued:
                    await self._has_queued.wait()
        except OSError as error:
            self._read()  # the server may have sent the cause of the failure, such as a TLS alert
            self._end(error)


async def resolve(host: str, port: int) -> list[str]:
    """Return the IP addresses of a host. Raises OSError."""
    try:
        return [str(ip_address(host))]
    except ValueError:
        return [each[4][0] for each in await anyio.getaddrinfo(host, port, type=socket.SOCK_STREAM)]


async def connect_socket(host: str, port: int) -> socket.socket:
    """Connect to the first address of a host that accepts. If none does, raise the first OSError."""
    return (await connect_first(await resolve(host, port), port))[1]


async def connect_first(addresses: Sequence[str], port: int) -> tuple[str, socket.socket]:
    """Return the first IP address that accepts, and its socket. If none does, raise the first OSError."""
    opened: list[socket.socket] = []
    errors: list[OSError] = []
    connected: tuple[str, socket.socket] | None = None

    async def attempt(address: str, failed: anyio.Event) -> None:
        nonlocal connected
        try:
            opened.append(candidate := socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET))
            await _connect(candidate, address, port)
        except OSError as error:
            errors.append(error)
            failed.set()
        else:
            connected = address, candidate
            tasks.cancel_scope.cancel()

    try:
        async with anyio.create_task_group() as tasks:
            for address in addresses:
                tasks.start_soon(protected(attempt), address, failed := anyio.Event())
                with anyio.move_on_after(_NEXT_ADDRESS_DELAY):
                    await failed.wait()
        if connected is None:
            raise errors[0]
        opened.remove(connected[1])
        return connected
    finally:
        for other in opened:
            other.close()


async def _connect(candidate: socket.socket, address: str, port: int) -> None:
    candidate.setblocking(False)
    candidate.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with suppress(BlockingIOError):
        candidate.connect((address, port))
    await anyio.wait_writable(candidate)
    if code := candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(code, os.strerror(code))
