"""Checks whether other servers are reachable at their advertised addresses.

A wrong advertised address does not disturb the cluster: the misconfigured server can open its control links
itself, and other servers also try its other addresses. The mistake would therefore go unnoticed until clients
are directed to that server. To detect this early, each server periodically connects to the advertised
addresses of servers to which it has no outgoing link. The same check finds the servers whose security
settings do not fit those of this one.

Tests: tests/cli/clusters/test_cli_health.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from . import link_limits
from .model import AddressBook, HandshakeError, LinkError
from .registry import PeerLinkRegistry

DialFailure = LinkError | HandshakeError
ConnectAttempt = Callable[[str], Awaitable[DialFailure | None]]


class ReachabilityCheck:
    """A task (`run`) that periodically tests the advertised addresses of the other servers.

    Arguments:
        connect: connects to a server. Returns the error if that fails.

    Attributes:
        failures: the unreachable servers with the errors.
    """

    def __init__(self, address_book: AddressBook, links: PeerLinkRegistry, connect: ConnectAttempt) -> None:
        self.failures: dict[str, DialFailure] = {}
        self._address_book = address_book
        self._links = links
        self._connect = connect
        self._tried: dict[str, float] = {}

    async def run(self) -> None:
        """Keep `failures` up to date until cancelled."""
        while True:
            others = self._address_book.anybody()
            for gone in self._tried.keys() - set(others):
                del self._tried[gone]
                self.failures.pop(gone, None)
            async with trio.open_nursery() as nursery:
                for server_id in others:
                    if self._links.reaches(server_id, self._address_book.advertised(server_id)):
                        self.failures.pop(server_id, None)
                        self._tried.pop(server_id, None)  # so that the loss of this link is reported soon
                    elif self._is_due(server_id):
                        nursery.start_soon(self._try, server_id)
            with trio.move_on_after(link_limits.REACHABILITY_RETRY_DELAY):
                await self._links.wait_changed()

    def _is_due(self, server_id: str) -> bool:
        is_in_doubt = server_id in self.failures or server_id not in self._links.servers
        pause = link_limits.REACHABILITY_RETRY_DELAY if is_in_doubt else link_limits.REACHABILITY_INTERVAL
        return self._tried.get(server_id, -pause) + pause <= trio.current_time()

    async def _try(self, server_id: str) -> None:
        self._tried[server_id] = trio.current_time()
        if (failure := await self._connect(server_id)) is not None:
            self.failures[server_id] = failure
        else:
            self.failures.pop(server_id, None)
