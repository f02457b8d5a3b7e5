"""Keeps the connections of a client: one for each address, and more if its calls need them.

Servers and proxies limit the calls on a connection, and a subscription is a call that does not end. When the
subscriptions have taken a connection, the next one gets another.

Behind a proxy, a subscription that is not being read can block every call on its connection, as it does with
HAProxy. So subscriptions and workers get connections of their own there, and share them only above a limit.

The connections run in the tasks of the client. All callers that request the same address at the same
time wait for the same connection.
"""

from __future__ import annotations

import ssl
import weakref
from collections.abc import Mapping

import anyio

from liftbridge.client._connections.connection import NO_METADATA, Connection, open_connection
from liftbridge.client._connections.credentials import Credentials
from liftbridge.client._util.background import Background
from liftbridge.client.errors import ClientClosedError
from liftbridge.client.options import Options

_MAX_RESERVED = 16  # connections for lasting calls to one proxy, before these calls share them


class Pool:
    """The connections of a client. All their calls carry `metadata`."""

    def __init__(
        self,
        tasks: Background,
        tls: ssl.SSLContext | None,
        options: Options,
        credentials: Credentials | None = None,
        metadata: Mapping[str, str] = NO_METADATA,
    ) -> None:
        self._metadata = metadata
        self.tasks = tasks
        self.tls = tls
        self.credentials = credentials
        self._options = options
        self._connections: dict[str, list[Connection]] = {}
        self._reserved: weakref.WeakSet[Connection] = weakref.WeakSet()  # opened for lasting calls
        self._locks: dict[str, anyio.Lock] = {}
        self._closed = False

    def at_hand(self, address: str, *, lasting: bool = False) -> Connection | None:
        """As `get`, but None if there is no such connection yet."""
        self.tasks.check_loop()
        if self._closed:
            raise ClientClosedError("the client is closed: use it inside of its `async with` block")
        return self._with_room(address, lasting=lasting)

    async def get(self, address: str, *, lasting: bool = False) -> Connection:
        """Return a connection that takes calls; `lasting` ones, such as subscriptions, leave room for others.

        Raises:
            UnavailableError: the server cannot be reached.
            TlsError: TLS with it failed.
            ClientClosedError: the client is closed.
        """
        connection = self.at_hand(address, lasting=lasting)
        if connection is not None:
            return connection
        async with self._locks.setdefault(address, anyio.Lock()):
            return self._with_room(address, lasting=lasting) or await self._open(address, lasting=lasting)

    def _with_room(self, address: str, *, lasting: bool) -> Connection | None:
        reserved = []
        for connection in self._connections.get(address, ()):
            if connection.lost is not None or connection.draining or not connection.has_room(lasting=lasting):
                continue
            if not connection.maybe_proxied:
                return connection
            if connection in self._reserved:
                reserved.append(connection)
            elif not lasting:
                return connection
        if not lasting or not reserved:
            return None
        least_busy = min(reserved, key=lambda each: each.lasting_calls)
        return least_busy if not least_busy.lasting_calls or len(reserved) >= _MAX_RESERVED else None

    async def _open(self, address: str, *, lasting: bool) -> Connection:
        connection = await open_connection(address, self.tls, self._options, self.credentials, self._metadata)
        # From here on the client's tasks own it, so that giving up the wait leaks nothing.
        try:
            self.tasks.start_soon(connection.run)
        except ClientClosedError:
            connection.close("the client was closed")
            await connection.run()  # closes the socket
            raise
        ready = False
        try:
            with anyio.move_on_after(self._options.connect_timeout):
                await connection.ready()
                ready = True
        finally:
            if not ready:  # also if the caller has given up: nobody would use it
                connection.close("it sends no HTTP/2 settings")
        if not ready:
            await connection.ready()  # raises why
        if lasting:
            self._reserved.add(connection)
        others = self._connections.get(address, ())
        self._connections[address] = [*(each for each in others if each.lost is None), connection]
        return connection

    def close(self) -> None:
        """End every connection, and with them every call."""
        self._closed = True
        for connections in self._connections.values():
            for connection in connections:
                connection.close("the client was closed")
