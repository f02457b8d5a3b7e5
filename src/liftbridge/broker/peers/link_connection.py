"""Lets the poller read the connections that this server opens to others.

Tests: tests/broker/peers/test_peers_tls.py.
"""

from __future__ import annotations

import socket
from collections.abc import Callable

from liftbridge.client.connection import Connection
from liftbridge.client.transport import SocketTransport
from liftbridge.poller import read_ready
from liftbridge.sockets import Turn


def read_in_poller(connection: Connection, turn: Turn) -> None:
    """Handle each read of a connection in a turn. Call it before `Connection.run`."""

    async def watch(watched: socket.socket, callback: Callable[[], None]) -> None:
        def on_readable() -> bool:
            callback()
            return True

        await read_ready(watched.fileno(), on_readable, turn)

    assert isinstance(connection.transport, SocketTransport)
    connection.transport.watch = watch
