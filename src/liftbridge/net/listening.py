"""Opens the sockets on which a server listens.

"All interfaces" means IPv4 and IPv6, with a socket for each. One socket for both would show the addresses of
IPv4 clients in another notation, also in limits and logs. A machine without one of the two uses the other.

Tests: tests/system/server/test_listening.py.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence

import trio

ALL = ("", "::")
"""Hosts that mean all addresses of the machine. `0.0.0.0` means all IPv4 addresses."""

# The machine has no such address, or does not know its kind.
_MISSING = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)
# How often the system may choose a port that is taken on one of the addresses.
_CHOICES = 20
_BACKLOG = 1024


async def open_listeners(host: str, port: int) -> list[trio.SocketListener]:
    """Listen on all addresses of `host` that this machine has, at the same port. IPv4 comes first.

    With port 0 the system chooses the port. Raises OSError; socket.gaierror is one, for an unknown name.
    """
    addresses = ("0.0.0.0", "::") if host in ALL else await _addresses(host)
    choices = 1 if port else _CHOICES
    while True:
        choices -= 1
        opened, problems = await _listen(addresses, port)
        bad = [each for each in problems if not opened or each.errno not in _MISSING]
        if not bad:
            return opened
        for listener in opened:
            listener.socket.close()
        if not choices or bad[0].errno != errno.EADDRINUSE:
            raise bad[0]


async def _addresses(host: str) -> Sequence[str]:
    """Return the addresses of a host. An address is its own, with the zone that it may have."""
    found = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    names = dict.fromkeys(str(address[0]) for *_, address in sorted(found, key=lambda each: each[0]))
    return tuple(names) if len(names) > 1 else (host,)


async def _listen(addresses: Sequence[str], port: int) -> tuple[list[trio.SocketListener], list[OSError]]:
    """Listen where that is possible. Returns the sockets, and the errors of the other addresses."""
    opened: list[trio.SocketListener] = []
    problems: list[OSError] = []
    for address in addresses:
        chosen = opened[0].socket.getsockname()[1] if opened else port
        try:
            opened += await trio.open_tcp_listeners(chosen, host=address, backlog=_BACKLOG)
        except OSError as error:
            problems.append(error)
    return opened, problems
