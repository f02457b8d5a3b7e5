"""Reaches a server through another one when its advertised address is unreachable.

A client behind a load balancer or a forwarded port often has no route to the addresses in the metadata. It
then sends its calls to a server that it can reach, and names the unreachable one in their metadata. That
server forwards calls only to the named server, and refuses them as usual if the leader has changed. So a
client whose leader has died looks up the next one, and connects to it directly if it can.

Invariants:
- A direct connection is used whenever there is one, and every call without one starts an attempt to open it,
  unless an attempt is running.
- Only the first calls wait for an address that drops packets.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field

import anyio

from liftbridge.client._connections.connection import Connection
from liftbridge.client._connections.pool import Pool
from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.options import Options

UNREACHABLE = "liftbridge-unreachable"
"""Metadata with the id of the server that the client cannot reach."""

_PATIENCE = 2.0  # seconds for which a call waits for a direct connection

logger = logging.getLogger("liftbridge.client")


@dataclass
class _Attempt:
    ended: anyio.Event = field(default_factory=anyio.Event)
    connected: bool = False


class Relays:
    """The attempts to connect directly, and the connections that replace them."""

    def __init__(self, pool: Pool, options: Options) -> None:
        self._pool = pool
        self._options = options
        self._attempts: dict[str, _Attempt] = {}  # by address, while they run
        self._silent: set[str] = set()  # addresses for which a call has waited in vain
        self._relays: dict[str, Pool] = {}  # by the id of the unreachable server

    async def direct(self, address: str, *, lasting: bool) -> Connection | None:
        """Return a connection to an advertised address, or None. Raises ClientClosedError."""
        with anyio.move_on_after(_PATIENCE):
            while (connection := self._pool.at_hand(address, lasting=lasting)) is None:
                attempt = self._attempts.get(address) or self._begin(address, lasting)
                if address in self._silent:
                    return None
                await attempt.ended.wait()
                if not attempt.connected:  # otherwise other calls may have taken all room, so look again
                    return None
            return connection
        self._silent.add(address)
        return None

    def _begin(self, address: str, lasting: bool) -> _Attempt:
        attempt = _Attempt()
        self._pool.tasks.start_soon(self._connect, address, lasting, attempt)
        self._attempts[address] = attempt
        return attempt

    async def _connect(self, address: str, lasting: bool, attempt: _Attempt) -> None:
        try:
            await self._pool.get(address, lasting=lasting)
        except (LiftbridgeError, ValueError) as error:  # ValueError: what it advertises is no address
            logger.debug("calls for the server at %s go through another server: %s", address, error)
        else:
            attempt.connected = True
            self._silent.discard(address)
        finally:
            del self._attempts[address]
            attempt.ended.set()

    async def through(self, address: str, server: str, *, lasting: bool) -> Connection:
        """Return a connection to `address` whose calls are forwarded to `server`. Raises as `Pool.get`."""
        if server not in self._relays:
            pool = self._pool
            self._relays[server] = Pool(
                pool.tasks, pool.tls, self._options, pool.credentials, {UNREACHABLE: server}
            )
        return await self._relays[server].get(address, lasting=lasting)

    def close(self) -> None:
        """End the connections."""
        for pool in self._relays.values():
            pool.close()
