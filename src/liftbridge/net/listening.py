"""Opens the sockets on which a server listens.

"All interfaces" means IPv4 and IPv6, with one socket for each. A dual-stack socket would report IPv4 clients
in IPv6 notation, which would also show up in limits and logs. If the machine lacks one address family, only
the other is used.

Tests: tests/system/server/test_listening.py.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence

import trio

ALL = ("", "::")
"""Hosts that mean all addresses of the machine. `0.0.0.0` means all IPv4 addresses."""

# Errors which mean that the machine lacks the address or does not support its address family.
_ADDRESS_UNAVAILABLE = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)
# With port 0, the port that the kernel picks for the first address may be in use on another. This many ports
# are tried.
_PORT_ATTEMPTS = 20
_BACKLOG = 1024


async def open_listeners(host: str, port: int) -> list[trio.SocketListener]:
    """Listen on all addresses of `host` that this machine has, at the same port. IPv4 comes first.

    With port 0, the kernel picks the port. Raises OSError, including socket.gaierror for an unknown host.
    """
    addresses = ("0.0.0.0", "::") if host in ALL else await _addresses(host)
    choices = 1 if port else _PORT_ATTEMPTS
    while True:
        choices -= 1
        opened, problems = await _listen(addresses, port)
        bad = [each for each in problems if not opened or each.errno not in _ADDRESS_UNAVAILABLE]
        if not bad:
            return opened
        for listener in opened:
            listener.socket.close()
        if not choices or bad[0].errno != errno.EADDRINUSE:
            raise bad[0]


async def _addresses(host: str) -> Sequence[str]:
    """Resolve a host. If it has only one address, return the host unchanged to preserve any IPv6 zone."""
    resolved = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    names = dict.fromkeys(str(address[0]) for *_, address in sorted(resolved, key=lambda each: each[0]))
    return tuple(names) if len(names) > 1 else (host,)


async def _listen(addresses: Sequence[str], port: int) -> tuple[list[trio.SocketListener], list[OSError]]:
    """Listen on each address, and return the listeners that opened and the errors of those that did not."""
    opened: list[trio.SocketListener] = []
    problems: list[OSError] = []
    for address in addresses:
        chosen = opened[0].socket.getsockname()[1] if opened else port
        try:
            opened += await trio.open_tcp_listeners(chosen, host=address, backlog=_BACKLOG)
        except OSError as error:
            problems.append(error)
    return opened, problems
