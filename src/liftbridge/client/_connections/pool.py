"""The connection pool of a client: one connection per address, and more when calls need them.

Servers and proxies limit the concurrent calls on a connection, and a subscription is a long-lived call. When
subscriptions have filled a connection, the next one opens another.

Behind a proxy such as HAProxy, a subscription that is not being read can block every call on its connection.
Subscriptions and workers therefore get dedicated connections there, and share them only when
`_MAX_RESERVED` are open.

Concurrent requests for the same address wait for the same connection attempt, and share its failure. An
attempt goes through the IP addresses of a name until a server responds.
"""

from __future__ import annotations

import ssl
import weakref
from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain

import anyio

from liftbridge.client._connections.addresses import AddressRotation, HostDialer
from liftbridge.client._connections.call import NO_METADATA
from liftbridge.client._connections.connection import GrpcClientConnection, open_connection
from liftbridge.client._connections.credentials import AuthTokenProvider
from liftbridge.client._util.background import BackgroundTaskGroup
from liftbridge.client.errors import ClientClosedError, TlsError, UnavailableError
from liftbridge.client.options import Options

# Long-lived calls through a proxy each get a dedicated connection, up to this many per proxy address.
_MAX_RESERVED = 16


class ConnectionPool:
    """A client's connections by address. Every call on them carries `metadata`."""

    def __init__(
        self,
        tasks: BackgroundTaskGroup,
        tls: ssl.SSLContext | None,
        options: Options,
        credentials: AuthTokenProvider | None = None,
        metadata: Mapping[str, str] = NO_METADATA,
    ) -> None:
        self._metadata = metadata
        self.tasks = tasks
        self.tls = tls
        self.credentials = credentials
        self._options = options
        self._connections: dict[str, list[GrpcClientConnection]] = {}
        # Opened for long-lived calls.
        self._reserved: weakref.WeakSet[GrpcClientConnection] = weakref.WeakSet()
        self._locks: dict[str, anyio.Lock] = {}
        self._errors: dict[str, UnavailableError] = {}  # of the latest failed attempt, by address
        self._hosts: dict[str, AddressRotation] = {}  # the IP addresses of each address
        self._closed = False
        self.on_failure: Callable[[str, GrpcClientConnection | None], None] = lambda *_: None
        """Called with an address that has failed, and the connection unless none could be opened."""

    def with_metadata(self, metadata: Mapping[str, str]) -> ConnectionPool:
        """Return a pool with connections of its own, which shares what this one learns of failures."""
        pool = ConnectionPool(self.tasks, self.tls, self._options, self.credentials, metadata)
        pool._hosts = self._hosts
        pool.on_failure = self.on_failure
        return pool

    def get_if_open(self, address: str, *, lasting: bool = False) -> GrpcClientConnection | None:
        """Return an open connection that has room for a call, or None."""
        self.tasks.check_loop()
        if self._closed:
            raise ClientClosedError("the client is closed: use it inside its `async with` block")
        return self._with_room(address, lasting=lasting)

    async def get(self, address: str, *, lasting: bool = False) -> GrpcClientConnection:
        """Return a connection that has room for a call, opening one if necessary.

        Raises:
            UnavailableError: The server cannot be reached.
            TlsError: The TLS handshake failed.
            ClientClosedError: The client is closed.
        """
        connection = self.get_if_open(address, lasting=lasting)
        if connection is not None:
            return connection
        earlier = self._errors.get(address)
        async with self._locks.setdefault(address, anyio.Lock()):
            if (error := self._errors.get(address)) is not None and error is not earlier:
                raise error.reworded(type(error))  # each waiting task gets its own traceback
            return self._with_room(address, lasting=lasting) or await self._open(address, lasting=lasting)

    def _with_room(self, address: str, *, lasting: bool) -> GrpcClientConnection | None:
        reserved = []
        for connection in self._connections.get(address, ()):
            if connection.lost is not None or connection.draining or not connection.has_room(lasting=lasting):
                continue
            if not connection.peer.maybe_proxied:
                return connection
            if connection in self._reserved:
                reserved.append(connection)
            elif not lasting:
                return connection
        if not lasting or not reserved:
            return None
        least_busy = min(reserved, key=lambda each: each.lasting_calls)
        return least_busy if not least_busy.lasting_calls or len(reserved) >= _MAX_RESERVED else None

    async def _open(self, address: str, *, lasting: bool) -> GrpcClientConnection:
        dialer = HostDialer(self._hosts.setdefault(address, AddressRotation()))
        while True:
            try:
                connection = await self._handshake(address, dialer)
                break
            except BaseException as error:  # a cancellation too, because the caller's timeout may be shorter
                self._avoid_failed_peer(address, dialer.peer, None)
                if not isinstance(error, UnavailableError):
                    raise
                if isinstance(error, TlsError) or not dialer.untried:
                    self._errors[address] = error
                    raise
        connection.on_failure = partial(self._avoid_failed_peer, address, dialer.peer, connection)
        if lasting:
            self._reserved.add(connection)
        others = self._connections.get(address, ())
        self._connections[address] = [*(each for each in others if each.lost is None), connection]
        return connection

    def _avoid_failed_peer(self, address: str, peer: str, connection: GrpcClientConnection | None) -> None:
        self._hosts[address].avoid(peer)
        if connection is not None and connection.is_quiet:
            # A gateway forgets all connections at once. Trying each in turn would cost a timeout each.
            for other in chain.from_iterable(self._connections.values()):
                if other.is_quiet:
                    other.retire()
        self.on_failure(address, connection)

    async def _handshake(self, address: str, dialer: HostDialer) -> GrpcClientConnection:
        connection = await open_connection(
            address, self.tls, self._options, self.credentials, self._metadata, dialer.connect
        )
        # A background task owns the connection from here on, so cancelling this wait leaks nothing.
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
            # Close it on cancellation too. It is not in the pool yet, so nothing else would close it.
            if not ready:
                connection.close("it sends no HTTP/2 settings")
        if not ready:
            await connection.ready()  # raises the reason for the failure
        return connection

    def close(self) -> None:
        """Close every connection, which fails all open calls."""
        self._closed = True
        for connections in self._connections.values():
            for connection in connections:
                connection.close("the client was closed")
