"""Asks the running servers of a cluster whether `FeatureLevel.MINIMUM` is in effect.

    a server of      tells it
    this release     in its identity, which every handshake carries
    0.4.0 to 0.8.0   by the format version in its report on upgrades, which follows the level in effect
    an earlier one   by declining the request for that report

Requests need a control link, and so an identity in the cluster, which a server lacks until it has opened or
created its journal. Without a link, the survey therefore opens its own, as a Raft node that does not exist.

Invariants:
- A survey changes no file and no metadata, here or on the other servers.
- A server of an earlier release that has a link to this one is in the result, even if its addresses cannot
  be reached. It takes part in Raft, and could otherwise elect a controller that takes it for stopped.

Tests: tests/system/clustering/test_minimum_level.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

import trio

from liftbridge.broker.cluster.upgrade import UPGRADE
from liftbridge.broker.connections.own_addresses import Address
from liftbridge.broker.metadata.initial_journal import new_node_id
from liftbridge.broker.peers import AddressBook, PeerLinkManager, ServerIdentity
from liftbridge.broker.requests import NoResponse
from liftbridge.core.raft import NodeId
from liftbridge.proto.internal_pb2 import UpgradeRequest
from liftbridge.protocol.feature_levels import FeatureLevel

# A server that has not answered after this time counts as stopped.
SURVEY_TIMEOUT = 5.0

# Creates links that use the given identity and address book, and that ignore whatever arrives unasked.
GuestLinks = Callable[[ServerIdentity, AddressBook], PeerLinkManager]


class Standing(Enum):
    """What a running server has answered."""

    REACHED = auto()  # the minimum level is in effect
    WAITING = auto()  # it runs this release, and waits for that level
    OLD = auto()  # it runs an earlier release at a lower level
    UNCLEAR = auto()  # it runs an earlier release, and has not told its level


@dataclass(frozen=True)
class _OneServer:
    """The `AddressBook` of links to a single server."""

    server_id: str
    addresses: Sequence[Address]

    def by_node(self, node: NodeId) -> tuple[str, Sequence[Address]]:
        return self.server_id, self.addresses

    def by_server(self, server_id: str) -> Sequence[Address]:
        return self.addresses

    def advertised(self, server_id: str) -> Sequence[Address]:
        return self.addresses

    def anybody(self) -> Sequence[str]:
        return [self.server_id]


class LevelSurvey:
    """Asks servers for their standing, on behalf of the process `incarnation` of the server `own_id`."""

    def __init__(
        self, own_id: str, incarnation: uuid.UUID, peers: PeerLinkManager, guest_links: GuestLinks
    ) -> None:
        self._own_id = own_id
        self._incarnation = incarnation
        self._peers = peers
        self._guest_links = guest_links

    async def ask(
        self, cluster_id: uuid.UUID, servers: Mapping[str, Sequence[Address]]
    ) -> dict[str, Standing]:
        """Return the standings of the servers that run in the cluster. The first REACHED ends the survey."""
        standings: dict[str, Standing] = {}

        async def ask_one(server_id: str, addresses: Sequence[Address]) -> None:
            identity = self._linked_earlier_release(server_id)
            identity = identity or await self._peers.identity_at(server_id, addresses)
            if identity is None or identity.cluster_id != cluster_id:
                return
            if identity.feature_level is None:
                standings[server_id] = Standing.UNCLEAR
                standings[server_id] = await self._ask_earlier_release(identity, addresses)
            elif identity.feature_level >= FeatureLevel.MINIMUM:
                standings[server_id] = Standing.REACHED
            else:
                standings[server_id] = Standing.WAITING
            if standings[server_id] is Standing.REACHED:
                nursery.cancel_scope.cancel()

        with trio.move_on_after(SURVEY_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for server_id, addresses in servers.items():
                    nursery.start_soon(ask_one, server_id, addresses)
        for server_id in filter(self._linked_earlier_release, self._peers.linked):
            standings.setdefault(server_id, Standing.UNCLEAR)  # its link was opened during the survey
        return standings

    def _linked_earlier_release(self, server_id: str) -> ServerIdentity | None:
        """Return the identity of a server if it runs an earlier release and has a link to this one."""
        identity = self._peers.identity_on_link(server_id)
        return identity if identity is not None and identity.feature_level is None else None

    async def _ask_earlier_release(self, other: ServerIdentity, addresses: Sequence[Address]) -> Standing:
        links = self._peers
        async with trio.open_nursery() as nursery:
            if other.server_id not in links.linked:
                guest = ServerIdentity(self._own_id, new_node_id(), other.cluster_id, self._incarnation)
                links = self._guest_links(guest, _OneServer(other.server_id, addresses))
                await nursery.start(links.run)
            report = await UPGRADE.send(partial(links.ask, other.node_id), UpgradeRequest())
            nursery.cancel_scope.cancel()
        if isinstance(report, NoResponse):
            return Standing.OLD if report.declined else Standing.UNCLEAR
        return Standing.REACHED if report.format_version >= FeatureLevel.MINIMUM else Standing.OLD
