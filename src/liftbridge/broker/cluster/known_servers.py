"""Finds the other servers of this cluster, and their addresses.

An address has two sources: the latest announcement of a server through NATS, which is not verified, and its
record in the metadata. Each server proves its identity when a connection opens, so a wrong address only costs
time. A cluster without a secret has no such proof, so a server on loopback does not follow the announcement
of an unregistered server to another machine.

Tests: tests/system/clustering/test_cluster.py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from liftbridge.broker.cluster.discovery import ServerDiscovery
from liftbridge.broker.connections.own_addresses import Address
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.raft import NodeId
from liftbridge.protocol.credentials import is_loopback


class ServerAddressBook:
    """The `AddressBook` of the connections to other servers. `state` is None until the metadata is loaded.

    The journal is applied only when a controller confirms it. A server that starts without NATS, and so
    without announcements, therefore begins with the records in `stored`, which it has read from the journal.
    """

    def __init__(
        self, data: DataDirectory, discovery: ServerDiscovery, *, is_loopback_only: bool = False
    ) -> None:
        self._is_loopback_only = is_loopback_only
        self.state: ClusterState | None = None
        self.stored: Mapping[str, RegisteredBroker] = {}
        self._data = data
        self._discovery = discovery

    @property
    def _brokers(self) -> Mapping[str, RegisteredBroker]:
        applied = {} if self.state is None else self.state.brokers
        return {**self.stored, **applied} if self.stored else applied

    def by_node(self, node: NodeId) -> tuple[str, Sequence[Address]] | None:
        for broker in self._brokers.values():
            if broker.node_id == node:
                return broker.id, self.by_server(broker.id)
        for announcement in self._discovery.announced.values():
            if announcement.node_id == node and announcement.cluster_id == self._data.cluster_id:
                return announcement.server_id, self.by_server(announcement.server_id)
        return None

    def by_server(self, server_id: str) -> Sequence[Address]:
        """Return the possible addresses of a server, the most likely first."""
        addresses: list[Address] = []
        announced = self._discovery.announced.get(server_id)
        if announced is not None:
            addresses += announced.addresses
        record = self._brokers.get(server_id)
        if record is not None:
            addresses += self.registered(server_id)
        elif self._is_loopback_only and self._brokers:
            addresses = [address for address in addresses if is_loopback(address[0])]
        return tuple(dict.fromkeys(addresses))

    def registered(self, server_id: str) -> Sequence[Address]:
        """Return the addresses in the record of a server."""
        record = self._brokers.get(server_id)
        return () if record is None else tuple(map(_address, record.addresses))

    def described(self, server_id: str) -> str:
        """Format a server's id and addresses for a log or error message."""
        addresses = ", ".join(f"{host}:{port}" for host, port in self.by_server(server_id))
        return f"{server_id} ({addresses})" if addresses else server_id

    def advertised(self, server_id: str) -> Sequence[Address]:
        """Return the addresses at which a server is expected to be reachable. One working address is enough.

        Normally this is the first address that it announces: `clustering.host` if set, otherwise the client
        address. Until its announcement arrives, all of its addresses in the metadata are returned, because
        the metadata does not say which one is meant for other servers.
        """
        announced = self._discovery.announced.get(server_id)
        return self.by_server(server_id) if announced is None else announced.addresses[:1]

    def anybody(self) -> Sequence[str]:
        announced = [
            each.server_id
            for each in self._discovery.announced.values()
            if each.cluster_id == self._data.cluster_id
        ]
        brokers = [each.id for each in self._brokers.values() if each.state is not BrokerState.REMOVED]
        return [each for each in dict.fromkeys([*announced, *brokers]) if each != self._data.server_id]


def _address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return host, int(port)
