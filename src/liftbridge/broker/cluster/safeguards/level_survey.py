"""Asks the running servers of a cluster whether `FeatureLevel.MINIMUM` is in effect.

Each handshake carries the level that a server has applied so far. Releases before 0.9.0 send none, and cannot
have reached the minimum.

Invariants:
- A survey changes no file and no metadata, here or on the other servers.
- A server of 0.9.0 that has a link to this one is in the result, even if its addresses cannot be reached. It
  takes part in Raft, and could otherwise elect a controller that takes it for stopped. Earlier releases get
  no link, and so cannot vote with this server.

Tests: tests/broker/cluster/test_level_survey.py, tests/system/clustering/test_minimum_level.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence
from enum import Enum, auto

import trio

from liftbridge.broker.connections.own_addresses import Address
from liftbridge.broker.peers import PeerLinkManager, ServerIdentity
from liftbridge.protocol.feature_levels import FeatureLevel

# A server that has not answered after this time counts as stopped.
SURVEY_TIMEOUT = 5.0


class Standing(Enum):
    """What a running server has answered."""

    REACHED = auto()  # the minimum level is in effect
    WAITING = auto()  # it runs this release, and waits for that level
    OLD = auto()  # it runs an earlier release at a lower level
    UNCLEAR = auto()  # it runs 0.9.0, and may not have applied its journal for lack of a controller


def standing_of(server: ServerIdentity) -> Standing:
    if server.feature_level is None:
        return Standing.OLD
    if server.feature_level >= FeatureLevel.MINIMUM:
        return Standing.REACHED
    if server.waits_for_minimum_level:
        return Standing.WAITING
    return Standing.OLD if server.led else Standing.UNCLEAR


async def survey(
    peers: PeerLinkManager, cluster_id: uuid.UUID, servers: Mapping[str, Sequence[Address]]
) -> dict[str, Standing]:
    """Return the standings of the servers that run in the cluster. The first REACHED ends the survey."""
    standings: dict[str, Standing] = {}

    async def ask(server_id: str, addresses: Sequence[Address]) -> None:
        identity = await peers.identity_at(server_id, addresses)
        if identity is not None and identity.cluster_id == cluster_id:
            standings[server_id] = standing_of(identity)
            if standings[server_id] is Standing.REACHED:
                nursery.cancel_scope.cancel()

    with trio.move_on_after(SURVEY_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for server_id, addresses in servers.items():
                nursery.start_soon(ask, server_id, addresses)
    for linked in filter(None, map(peers.identity_on_link, peers.linked)):
        if not linked.waits_for_minimum_level:
            standings.setdefault(linked.server_id, standing_of(linked))
    return standings
