"""Replaces a server's damaged metadata with a copy from its cluster.

All servers have the same metadata, so local damage loses nothing while the others work. The server moves its
metadata directory aside and rejoins its cluster as a new Raft node, because it no longer knows how it voted.
It keeps its logs, and the manifest shows whether they are complete.

Invariant: the metadata is moved aside only if two other members respond. With fewer, this server may be
needed for a majority, and its metadata may be the last copy. Startup then fails and reports the damage.

Tests: tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from uuid import UUID

import trio

from liftbridge.broker.cluster.discovery import ServerDiscovery
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.initial_journal import DAMAGED_METADATA, replace_journal

# How long the server looks for other members of its cluster, which may all be starting at the same time.
SEARCH_TIMEOUT = 10.0
REQUIRED_MEMBERS = 2

logger = logging.getLogger("liftbridge.cluster")


async def replace_metadata(
    data: DataDirectory,
    discovery: ServerDiscovery,
    cluster_of: Callable[[str], Awaitable[UUID | None]],
    reason: str,
) -> bool:
    """Replace the journal if enough other members respond. Returns whether it was replaced.

    `reason` describes the damage. Raises BootstrapError, OSError.
    """
    cluster_id = data.cluster_id
    if cluster_id is None:  # the identity file was damaged, too
        cluster_id = await _only_cluster(discovery)
    if cluster_id is None:
        return False
    others = await _others(data.server_id, cluster_id, discovery, cluster_of)
    if len(others) < REQUIRED_MEMBERS:
        return False
    await trio.to_thread.run_sync(data.join_cluster, cluster_id)
    kept = await trio.to_thread.run_sync(partial(replace_journal, data, DAMAGED_METADATA, only_metadata=True))
    logger.error(
        "%s. The metadata is copied from %s; the damaged files are in %s", reason, ", ".join(others), kept
    )
    return True


async def _only_cluster(discovery: ServerDiscovery) -> UUID | None:
    """Return the cluster of the other servers in the namespace. None if there are several, or none."""
    with trio.move_on_after(SEARCH_TIMEOUT):
        while not discovery.nobody and not discovery.announced:
            await discovery.ask_and_wait()
    cluster_ids = {each.cluster_id for each in discovery.announced.values() if each.cluster_id is not None}
    return cluster_ids.pop() if len(cluster_ids) == 1 else None


async def _others(
    own_id: str,
    cluster_id: UUID,
    discovery: ServerDiscovery,
    cluster_of: Callable[[str], Awaitable[UUID | None]],
) -> tuple[str, ...]:
    """Return the other servers that confirm that they belong to the cluster."""
    confirmed: set[str] = set()
    with trio.move_on_after(SEARCH_TIMEOUT):
        while len(confirmed) < REQUIRED_MEMBERS and not discovery.nobody:
            await discovery.ask_and_wait()
            for server_id, announcement in dict(discovery.announced).items():
                member = announcement.cluster_id == cluster_id and server_id != own_id
                if member and server_id not in confirmed and await cluster_of(server_id) == cluster_id:
                    confirmed.add(server_id)
    return tuple(sorted(confirmed))
