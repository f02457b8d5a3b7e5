"""Refuses to start a server whose NATS namespace has another cluster.

Invariant: another cluster ends a start only while no other server of this server's own cluster answers.

Tests: tests/virtual/test_virtual_joining.py, tests/system/clustering/test_identities.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from dataclasses import replace

import trio

from liftbridge.broker.cluster.bootstrap import FOREIGN_CLUSTER_CHECK_INTERVAL
from liftbridge.broker.cluster.discovery import ServerAnnouncement, ServerDiscovery
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.initial_journal import BootstrapError
from liftbridge.broker.metadata.raft_node import RaftNode
from liftbridge.broker.peers import PeerLinkManager
from liftbridge.core.metadata.recovery import replaces

# How long a restarted server waits for a response from its own cluster before it checks whether a different
# cluster is using the namespace.
OWN_CLUSTER_RESPONSE_TIMEOUT = 1.0


class NamespaceConflictDetector:
    """Checks the responses to discovery. `asked_at` is the time at which the first request was sent."""

    def __init__(self, data: DataDirectory, discovery: ServerDiscovery, peers: PeerLinkManager) -> None:
        self._data = data
        self._discovery = discovery
        self._peers = peers

    async def refuse_second_cluster(self, asked_at: float) -> None:
        """Raise BootstrapError if another cluster runs in this namespace and this server's own does not.

        Both clusters would use the same NATS subjects.
        """
        discovery = self._discovery
        own = self._data.cluster_id

        def foreign(announcements: Iterable[ServerAnnouncement]) -> list[ServerAnnouncement]:
            return [each for each in announcements if each.runs and each.cluster_id != own]

        await discovery.ask()  # so the others learn to which cluster this server belongs
        with trio.move_on_at(asked_at + OWN_CLUSTER_RESPONSE_TIMEOUT):
            while not discovery.nobody and not any(
                each.runs and each.cluster_id == own for each in discovery.announced.values()
            ):
                await discovery.wait_for_announcement()
            return
        for announcement in foreign(discovery.announced.values()):
            if self._is_unrelated(announcement.cluster_id):
                raise self._other_cluster_error(announcement)
        for announcement in foreign(discovery.strangers.values()):
            # Any NATS client can forge an announcement, so verify it by connecting to the address.
            if (
                await self._peers.claimed_cluster(announcement.server_id, announcement.addresses)
                == announcement.cluster_id
            ):
                raise self._other_cluster_error(announcement)

    async def refuse_wrong_directory(self, consensus: RaftNode) -> None:
        """Raise BootstrapError if the reachable servers all belong to another cluster.

        That means that this server was started with the wrong data directory. A single-server cluster is not
        checked.
        """
        own = self._data.cluster_id
        while not consensus.alone:
            await trio.sleep(FOREIGN_CLUSTER_CHECK_INTERVAL)
            announced = self._discovery.announced.values()
            if self._peers.linked or any(each.cluster_id == own for each in announced):
                continue
            for announcement in tuple(announced):
                other = await self._peers.cluster_of(announcement.server_id)
                if self._is_unrelated(other):
                    raise self._other_cluster_error(replace(announcement, cluster_id=other))

    def _is_unrelated(self, other: uuid.UUID | None) -> bool:
        """Whether `other` is another cluster, and no recovery links the two (`former_members.py`)."""
        own = self._data.cluster_id
        return other not in (None, own) and not replaces(own, other) and not replaces(other, own)

    def _other_cluster_error(self, other: ServerAnnouncement) -> BootstrapError:
        return BootstrapError(
            f"data directory {self._data.path} belongs to cluster {self._data.cluster_id}, of which no "
            f"other server was found, and server {other.server_id} at {other.host}:{other.port} belongs to "
            f"cluster {other.cluster_id}. If the directory holds no streams, move it away, and start this "
            "server again: it joins the other cluster. Otherwise restore the directory that belongs here, "
            "start the other servers of its cluster first, or give each cluster a clustering.namespace of "
            "its own"
        )
