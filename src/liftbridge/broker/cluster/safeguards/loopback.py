"""Keeps a server that listens only on loopback out of a cluster with other machines.

Such a server could connect to the others, and so join, but they could not fetch from it or send clients to
it. It therefore refuses to start, and names the setting that it lacks.

Invariant: a start is refused only on evidence that another server runs elsewhere. A server that announces a
loopback address may run anywhere, so a failure to reach it only adds a hint to the reason for waiting.

Tests: tests/system/clustering/test_default_addresses.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from typing import NoReturn

import trio

from liftbridge.broker.cluster.discovery import ServerAnnouncement, ServerDiscovery
from liftbridge.broker.config import ConfigError
from liftbridge.broker.connections.own_addresses import AdvertisedAddresses, is_foreign_host
from liftbridge.core.metadata.state import ClusterState
from liftbridge.protocol.credentials import is_loopback
from liftbridge.util.addresses import address_text


class LoopbackGuard:
    """The checks of a starting server. They raise ConfigError, and pass if other machines can connect."""

    def __init__(self, own: AdvertisedAddresses, discovery: ServerDiscovery) -> None:
        self._own = own
        self._discovery = discovery

    async def check_announced(self, other: ServerAnnouncement) -> None:
        """Check a running server with which this one is about to form a cluster."""
        if not self._own.is_loopback_only:
            return
        # Two processes of one machine cannot listen on the same address, although they may share a proxy's.
        if set(other.addresses) <= set(self._own.servers):
            self._refuse(other.server_id, "")
        await self._check_hosts(other.server_id, [host for host, _ in other.addresses])

    async def check_cluster(self, cluster_id: uuid.UUID | None) -> None:
        """Check the members of this server's cluster that have announced themselves."""
        for other in tuple(self._discovery.announced.values()):
            if other.runs and other.cluster_id == cluster_id:
                await self.check_announced(other)

    async def watch_cluster(self, cluster_id: uuid.UUID | None) -> None:
        """Check the members that start after this server, until cancelled."""
        while self._own.is_loopback_only:
            await self._discovery.wait_for_announcement()
            await self.check_cluster(cluster_id)

    async def check_registered(self, state: ClusterState) -> None:
        """Check the live servers in current metadata, which may be cut off from this server's NATS."""
        if self._own.is_loopback_only:
            for broker in [each for each in state.brokers.values() if each.alive]:
                await self._check_hosts(broker.id, [each.rpartition(":")[0] for each in broker.addresses])

    async def _check_hosts(self, server_id: str, hosts: Sequence[str]) -> None:
        # A server on all interfaces announces `localhost`, and one on loopback the address itself.
        if any(is_loopback(host) and host != "localhost" for host in hosts):
            return
        for host in hosts:
            if is_loopback(host):
                continue
            if await trio.to_thread.run_sync(is_foreign_host, host, abandon_on_cancel=True):
                self._refuse(server_id, f" ({host})")

    def _refuse(self, server_id: str, where: str) -> NoReturn:
        address = self._own.servers[0]
        raise ConfigError(
            f"server {server_id} of the cluster runs on another machine{where}, and cannot connect to this "
            f"server, which listens only on {address_text(address)}. On every server, set the key listen "
            f"(LIFTBRIDGE_LISTEN) to an address of its machine, or to :{address[1]} for all interfaces"
        )


def loopback_hint(other: ServerAnnouncement) -> str:
    """Return a sentence to append to a failure to reach a server that listens only on loopback, or ""."""
    if not all(is_loopback(host) for host, _ in other.addresses):
        return ""
    return (
        f". {other.server_id} listens only on loopback: if it runs on another machine, set the key listen "
        f"(LIFTBRIDGE_LISTEN) there to an address of that machine, or to :{other.port} for all interfaces"
    )
