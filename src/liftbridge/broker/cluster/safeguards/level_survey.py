"""Asks the running servers of a cluster whether `FeatureLevel.MINIMUM` is in effect.

    a server of      tells it
    this release     in its identity, which every handshake carries
    0.4.0 to 0.8.0   by the format version in its report on upgrades, which follows the level in effect
    an earlier one   by declining the request for that report

Requests need a control link, and so an identity in the cluster, which a server lacks until it has opened or
created its journal. The survey therefore opens a link of its own, as a Raft node that does not exist.

Invariant: a survey changes no file and no metadata, here or on the other servers.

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
            identity = await self._peers.identity_at(server_id, addresses)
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
        return standings

    async def _ask_earlier_release(self, other: ServerIdentity, addresses: Sequence[Address]) -> Standing:
        guest = ServerIdentity(self._own_id, new_node_id(), other.cluster_id, self._incarnation)
        links = self._guest_links(guest, _OneServer(other.server_id, addresses))
        async with trio.open_nursery() as nursery:
            await nursery.start(links.run)
            report = await UPGRADE.send(partial(links.ask, other.node_id), UpgradeRequest())
            nursery.cancel_scope.cancel()
        if isinstance(report, NoResponse):
            return Standing.OLD if report.declined else Standing.UNCLEAR
        return Standing.REACHED if report.format_version >= FeatureLevel.MINIMUM else Standing.OLD
