"""The order in which a client tries servers: the one that has failed most recently comes last.

This applies to the addresses of servers, and to the IP addresses of each name. Reporting a failure again
changes nothing, so many calls that fail together cannot make the client return to the same server.

Tests: tests/client/connections/test_client_silence.py.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence

from liftbridge.client._connections.transport import connect_first, resolve


def listed_addresses(given: Iterable[object]) -> list[str]:
    """Flatten lists of addresses, and split texts at commas. Raises TypeError for anything else."""
    addresses: list[str] = []
    for item in given:
        if isinstance(item, str):
            addresses += filter(None, map(str.strip, item.split(",")))
        elif isinstance(item, Iterable) and not isinstance(item, bytes):
            addresses += listed_addresses(item)
        else:
            raise TypeError(f'an address must be a string such as "localhost:9292", not {item!r}')
    return addresses


class AddressRotation:
    """A list of addresses, in the order in which to try them."""

    def __init__(self, addresses: Sequence[str] = ()) -> None:
        self.ordered = list(dict.fromkeys(addresses))

    def update(self, addresses: Sequence[str]) -> None:
        """Replace the addresses. Those that remain keep their order, and new ones follow."""
        kept = [each for each in self.ordered if each in addresses]
        self.ordered = list(dict.fromkeys([*kept, *addresses]))

    def prefer(self, address: str) -> None:
        self.ordered.sort(key=lambda each: each != address)

    def avoid(self, address: str) -> None:
        self.ordered.sort(key=lambda each: each == address)


class HostDialer:
    """Opens sockets to the IP addresses of one name in turn, until a server responds on one of them.

    Attributes:
        peer: The IP address that accepted the latest socket, or empty if none did.
        untried: The IP addresses that are left for another attempt.
    """

    def __init__(self, rotation: AddressRotation) -> None:
        self._rotation = rotation
        self.peer = ""
        self.untried: list[str] = []

    async def connect(self, host: str, port: int) -> socket.socket:
        """Connect to the first of the remaining IP addresses that accepts. Raises OSError."""
        candidates = self.untried
        self.peer = ""
        self.untried = []
        if not candidates:
            self._rotation.update(await resolve(host, port))
            candidates = list(self._rotation.ordered)
        self.peer, connected = await connect_first(candidates, port)
        self.untried = [each for each in candidates if each != self.peer]
        return connected
