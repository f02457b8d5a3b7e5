"""Knows the NATS servers that a connection may use, and opens TCP connections to them.

Invariant: each server list from NATS replaces the previously discovered servers, so the list stays bounded.
"""

from __future__ import annotations

from collections.abc import Sequence

from liftbridge.net.nats.link import NatsLink
from liftbridge.net.nats.transport import (
    EstablishedConnection,
    NatsAddress,
    NatsCredentials,
    discovered_servers,
    open_connection,
)
from liftbridge.net.sockets import ReadCycle

CONNECT_TIMEOUT = 5.0


class NatsDialer:
    """The addresses and the login of one `NatsConnection`, which documents the arguments."""

    def __init__(
        self,
        urls: Sequence[str],
        name: str,
        credentials: NatsCredentials,
        read_cycle: ReadCycle,
        *,
        echo: bool,
    ) -> None:
        self.name = name
        self.credentials = credentials
        self.read_cycle = read_cycle
        self._echo = echo
        self.given_servers = [NatsAddress(url) for url in urls]
        self._first = 0  # the index of the given server that is tried first
        self._discovered: list[NatsAddress] = []

    @property
    def servers(self) -> list[NatsAddress]:
        """All known servers, in the order of attempts: the given ones, then the discovered ones."""
        given = self.given_servers[self._first :] + self.given_servers[: self._first]
        urls = {address.url for address in given}
        return given + [address for address in self._discovered if address.url not in urls]

    def try_first(self, index: int) -> None:
        """Begin later attempts with another one of the given servers."""
        self._first = index

    def discover(self, link: NatsLink) -> None:
        """Learn the other members of a NATS server's cluster from its INFO line."""
        if "connect_urls" in link.info:
            self._discovered = discovered_servers(link.info, link.opened.address)

    async def open(self, servers: Sequence[NatsAddress]) -> EstablishedConnection:
        """Connect to the first of `servers` that responds. Raises NatsConnectError."""
        return await open_connection(
            servers, self.name, self.credentials, CONNECT_TIMEOUT, echo=self._echo, read_cycle=self.read_cycle
        )
