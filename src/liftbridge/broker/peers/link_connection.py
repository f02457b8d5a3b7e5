"""Outgoing connections to other servers, which run the client's HTTP/2 code on a `SocketConnection`."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from contextlib import ExitStack

import trio

from liftbridge.client._connections.connection import GrpcClientConnection, scheme_of
from liftbridge.client._connections.socket_errors import connect_error, words
from liftbridge.client.errors import TlsError, UnavailableError
from liftbridge.client.options import Options
from liftbridge.net.sockets import ReadCycle, SocketConnection
from liftbridge.protocol.reasons import Reason


class _SocketTransport:
    """An adapter that gives a `SocketConnection` the interface of the client's `ByteTransport`."""

    def __init__(self, connection: SocketConnection) -> None:
        self._connection = connection
        self._output = connection.output
        self._on_sent: Callable[[], None] = lambda: None
        self.close = connection.close

    @property
    def unsent(self) -> int:
        # Register `_on_sent` now, because a caller that finds the buffer full waits for that callback.
        self._output.when_sent(self._on_sent)
        return self._output.queued

    def write(self, data: bytes) -> None:
        self._output.write(data)

    async def run(self, take: Callable[[bytes], None], on_sent: Callable[[], None]) -> None:
        def on_data(data: memoryview) -> bool:
            take(bytes(data))
            return True

        self._on_sent = on_sent
        await self._connection.read(on_data)


async def connect(
    host: str, port: int, tls: ssl.SSLContext | None, options: Options, read_cycle: ReadCycle
) -> GrpcClientConnection:
    """Connect to a server; the caller then runs `GrpcClientConnection.run`. Raises UnavailableError or
    TlsError."""
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    try:
        with trio.fail_after(options.connect_timeout), ExitStack() as on_failure:
            connection = await SocketConnection.connect(host, port, read_cycle)
            on_failure.callback(connection.close)
            if tls is not None:
                session = await connection.start_tls(tls, host)
                if session.selected_alpn_protocol() not in ("h2", None):
                    text = f"cannot connect to {address}: it does not offer HTTP/2 over TLS"
                    raise TlsError.of(Reason.UNAVAILABLE, text)
            on_failure.pop_all()
    except trio.TooSlowError:
        text = f"cannot connect to {address}: no answer in {options.connect_timeout:g} s"
        raise UnavailableError.of(Reason.CONNECT_FAILED, text) from None
    except (OSError, ValueError) as error:  # ValueError: an invalid host name
        raise connect_error(f"cannot connect to {address}: {words(error)}", error) from error
    return GrpcClientConnection(_SocketTransport(connection), address, scheme_of(tls), options)
