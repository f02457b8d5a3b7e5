"""Runs blocking socket loops in threads that Trio can cancel, and performs the NATS handshake."""

from __future__ import annotations

import contextlib
import json
import resource
import socket
from collections.abc import Callable
from typing import TypeVar

import trio

T = TypeVar("T")

CONNECT_SECONDS = 10.0

_CONNECT = {"verbose": False, "pedantic": False, "name": "liftbridge-bench", "lang": "python", "version": "0"}


def connect(address: tuple[str, int], seconds: float = CONNECT_SECONDS) -> socket.socket:
    """Open a TCP connection with TCP_NODELAY. Raises OSError."""
    connection = socket.create_connection(address, timeout=seconds)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def connect_nats(
    address: tuple[str, int], subscription: str, headers: bool = False
) -> tuple[socket.socket, int]:
    """Connect to a NATS server and subscribe. Returns the connection, and the server's payload limit."""
    connection = connect(address)
    try:
        return connection, greet(connection, f"SUB {subscription}\r\n".encode(), headers=headers)
    except BaseException:
        connection.close()
        raise


def allow_many() -> None:
    """Raise the limit of open files for this process and its children as far as permitted."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


async def receive_in_thread(connection: socket.socket, receive: Callable[[], T]) -> T:
    """Run `receive`, which reads from `connection`, in its own thread; return its result.

    When the caller is cancelled, the socket is shut down, so that `receive` sees its end and the thread is
    never abandoned. The socket is also shut down after a success, so each connection is used once.
    """
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_shut_down_at_end, connection)
        try:
            received = await trio.to_thread.run_sync(receive, limiter=trio.CapacityLimiter(1))
        except Exception:
            # If we were cancelled, the socket shutdown caused this error, so raise Cancelled instead.
            await trio.lowlevel.checkpoint_if_cancelled()
            raise
        nursery.cancel_scope.cancel()
    return received


async def _shut_down_at_end(connection: socket.socket) -> None:
    try:
        await trio.sleep_forever()
    finally:
        with contextlib.suppress(OSError):  # the peer may have closed it first
            connection.shutdown(socket.SHUT_RDWR)


def greet(connection: socket.socket, more: bytes = b"", *, headers: bool = False) -> int:
    """Do the NATS handshake, send `more`, and wait until the server has processed it.

    `headers` enables NATS headers and "no responders" statuses. Returns the largest payload that the server
    accepts, in bytes. Raises ConnectionError if the peer is not a NATS server, or rejects the connection.
    """
    info = _line(connection)
    if not info.startswith(b"INFO "):
        raise ConnectionError(f"the peer is not a NATS server; its first line is {info[:80]!r}")
    offered = json.loads(info[5:])
    if offered.get("tls_required"):
        raise ConnectionError("NATS requires TLS")
    connect = _CONNECT | ({"headers": True, "no_responders": True} if headers else {})
    connection.sendall(b"CONNECT " + json.dumps(connect).encode() + b"\r\n" + more)
    _ping(connection)
    return int(offered["max_payload"])


def _ping(connection: socket.socket) -> None:
    """Wait until the server has processed everything. Raises ConnectionError if it refuses something."""
    connection.sendall(b"PING\r\n")
    while True:
        line = _line(connection)
        if line == b"PONG":
            return
        if line == b"PING":
            connection.sendall(b"PONG\r\n")
        elif line.startswith(b"-ERR"):
            raise ConnectionError(f"NATS refuses: {line.decode(errors='replace')}")


def _line(connection: socket.socket) -> bytes:
    """Receive a line, byte by byte, which is fast enough for the NATS handshake."""
    line = bytearray()
    while not line.endswith(b"\r\n"):
        byte = connection.recv(1)
        if not byte:
            raise ConnectionError("NATS closed the connection")
        line += byte
    return bytes(line[:-2])
