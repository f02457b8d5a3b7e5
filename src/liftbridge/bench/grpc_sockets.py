"""Connects the C loops to a gRPC server, with the TLS settings and the token of a `ConnectionTarget`.

The loops read and write plain sockets. With TLS, a loop gets one end of a socket pair, and a thread relays
between the other end and the server. That thread's CPU time is not part of the reported figures.

Invariants:
- A token is sent only over TLS or to a loopback address.
- A relay ends, and closes both of its sockets, when either side closes.
"""

from __future__ import annotations

import select
import socket
import ssl
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from liftbridge.admin.connection import ConnectionTarget
from liftbridge.bench import sockets
from liftbridge.bench.errors import BenchError
from liftbridge.protocol.credentials import HEADER, credentials_in, is_loopback
from liftbridge.util.addresses import address_text

RELAY_BYTES = 1 << 18
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


@dataclass(frozen=True)
class GrpcSocket:
    """A blocking socket to a server, and the header fields that its calls need besides the usual ones."""

    socket: socket.socket
    authority: str
    fields: dict[str, str]


def connect(addresses: Sequence[tuple[str, int]], target: ConnectionTarget) -> GrpcSocket:
    """Connect to the first of the addresses that answers. This blocks. Raises BenchError."""
    failures = []
    for address in addresses:
        try:
            return _connect(address, target)
        except OSError as error:  # noqa: PERF203
            failures.append(f"{address_text(address)}: {error}")
    raise BenchError(f"no server answers at {', '.join(failures)}; check --server or the context")


def _connect(address: tuple[str, int], target: ConnectionTarget) -> GrpcSocket:
    authority = address_text(address)
    fields = {}
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(sockets.connect(address, target.timeout))
        if target.token is not None:
            if target.tls is None and not is_loopback(connection.getpeername()[0]):
                raise BenchError(f"the token is not sent to {authority} in plain text; connect with --tls")
            token = target.token
            if isinstance(token, Path):
                token = credentials_in(token.read_bytes())
            fields[HEADER] = f"Bearer {token}"
        if target.tls is not None:
            fields[":scheme"] = "https"
            secured = on_failure.enter_context(target.tls.wrap_socket(connection, server_hostname=address[0]))
            connection, inner = socket.socketpair()
            threading.Thread(target=_relay, args=(inner, secured), daemon=True).start()
        on_failure.pop_all()
    connection.settimeout(None)  # the C loops have their own timeouts
    return GrpcSocket(connection, authority, fields)


class _Direction:
    """One direction of a relay. It reads again only when it has written everything."""

    def __init__(self, source: socket.socket, sink: socket.socket) -> None:
        self.source = source
        self.sink = sink
        self.unsent = memoryview(b"")

    def copy(self) -> bool:
        """Copy some bytes, and return False if that would block. Raises EOFError and OSError."""
        try:
            if not self.unsent:
                self.unsent = memoryview(self.source.recv(RELAY_BYTES))
                if not self.unsent:
                    raise EOFError
            self.unsent = self.unsent[self.sink.send(self.unsent) :]
        except _WOULD_BLOCK:
            return False
        return True


def _relay(inner: socket.socket, secured: ssl.SSLSocket) -> None:
    # The C loop reports a failure, because it sees its socket closed.
    with inner, secured, suppress(EOFError, OSError):
        inner.setblocking(False)
        secured.setblocking(False)
        directions = _Direction(inner, secured), _Direction(secured, inner)
        while True:
            copied = [direction.copy() for direction in directions]
            if any(copied):
                continue
            events = dict.fromkeys((inner, secured), 0)
            for direction in directions:
                if direction.unsent:
                    events[direction.sink] |= select.POLLOUT
                else:
                    events[direction.source] |= select.POLLIN
            poller = select.poll()
            for watched, mask in events.items():
                poller.register(watched, mask)
            if dict(poller.poll()).get(inner.fileno(), 0) & select.POLLHUP:
                return
