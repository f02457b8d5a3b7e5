"""Has another server, the *relay*, forward the calls for a server whose advertised address is unreachable.

A client behind a load balancer or port forward often has no route to the addresses in the metadata. It then
sends its calls to a reachable server and names the intended one in a request header. The relay forwards only
to that server, and rejects the call as usual if the leader has changed. The client then looks up the new
leader and connects to it directly if it can.

Invariants:
- A direct connection is always preferred. Every call that finds none starts a connection attempt, unless one
  is already running.
- Once a call has timed out waiting for a direct connection, later calls use the relay without waiting.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field

import anyio

from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._connections.pool import ConnectionPool
from liftbridge.client.errors import LiftbridgeError
from liftbridge.protocol.names import UNREACHABLE

_DIRECT_CONNECT_TIMEOUT = 2.0  # seconds for which a call waits for a direct connection

logger = logging.getLogger("liftbridge.client")


@dataclass
class _ConnectAttempt:
    ended: anyio.Event = field(default_factory=anyio.Event)
    connected: bool = False


class RelayConnectionManager:
    """Direct connection attempts to advertised addresses, and the relay connections used when they fail."""

    def __init__(self, pool: ConnectionPool) -> None:
        self._pool = pool
        self._attempts: dict[str, _ConnectAttempt] = {}  # running attempts by address
        self._silent: set[str] = set()  # addresses for which a call has already timed out
        self._relays: dict[str, ConnectionPool] = {}  # by the id of the unreachable server

    async def direct(self, address: str, *, lasting: bool) -> GrpcClientConnection | None:
        """Return a connection to an advertised address, or None. Raises ClientClosedError."""
        with anyio.move_on_after(_DIRECT_CONNECT_TIMEOUT):
            while (connection := self._pool.get_if_open(address, lasting=lasting)) is None:
                attempt = self._attempts.get(address) or self._begin(address, lasting)
                if address in self._silent:
                    return None
                await attempt.ended.wait()
                # If the attempt succeeded, loop again, because other calls may have taken all of the new
                # connection's slots.
                if not attempt.connected:
                    return None
            return connection
        self._silent.add(address)
        return None

    def _begin(self, address: str, lasting: bool) -> _ConnectAttempt:
        attempt = _ConnectAttempt()
        self._pool.tasks.start_soon(self._connect, address, lasting, attempt)
        self._attempts[address] = attempt
        return attempt

    async def _connect(self, address: str, lasting: bool, attempt: _ConnectAttempt) -> None:
        try:
            await self._pool.get(address, lasting=lasting)
        except (LiftbridgeError, ValueError) as error:  # ValueError: a malformed advertised address
            logger.debug("calls for the server at %s go through another server: %s", address, error)
        else:
            attempt.connected = True
            self._silent.discard(address)
        finally:
            del self._attempts[address]
            attempt.ended.set()

    async def through(self, address: str, server: str, *, lasting: bool) -> GrpcClientConnection:
        """Return a connection to `address` whose calls are forwarded to `server`. Raises RpcError."""
        if server not in self._relays:
            self._relays[server] = self._pool.with_metadata({UNREACHABLE: server})
        return await self._relays[server].get(address, lasting=lasting)

    def close(self) -> None:
        for pool in self._relays.values():
            pool.close()
