"""Updates a data directory that was restored from an outdated copy (`datadir/revision.py`).

The server rejoins its cluster as a new Raft node (`initial_journal.replace_journal`), and all its replicas
are refilled from the other servers.

Invariant: metadata is replaced only while the other servers have a controller. Replacing it discards this
server's Raft identity, so the others must be able to form a majority without it.

Tests: tests/broker/cluster/safeguards/test_replacement.py, tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Awaitable, Callable
from typing import TypeAlias

import trio

from liftbridge.broker.cluster.bootstrap import ClusterSearchStatus
from liftbridge.broker.cluster.discovery import ServerDiscovery
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.datadir.revision import REVISION_FILE, DataDirRevisionStore
from liftbridge.broker.metadata.initial_journal import replace_journal
from liftbridge.broker.peers import ServerIdentity

logger = logging.getLogger("liftbridge.cluster")

# How long startup waits for other servers that know the latest revision of this data directory.
REVISION_CHECK_TIMEOUT = 1.0
# If this server was the controller when it stopped, the others may still report it as such for this long.
STALE_CONTROLLER_SECONDS = 1.5

Identify: TypeAlias = Callable[[str], Awaitable[ServerIdentity | None]]


async def replace_old_copy(
    data: DataDirectory,
    revisions: DataDirRevisionStore,
    discovery: ServerDiscovery,
    identify: Identify,
    search: ClusterSearchStatus,
) -> None:
    """Replace the metadata if another server knows a newer revision of this data directory.

    Absent servers are waited for only briefly. If they return later, the handshake detects the old copy.

    Arguments:
        identify: connects to a server, which also compares revisions, and returns its identity. Returns None
            if the server belongs to no cluster or does not respond.
        search: updated with the reason for waiting.

    Raises BootstrapError.
    """
    asked: set[str] = set()
    with trio.move_on_after(REVISION_CHECK_TIMEOUT):
        while True:
            for server_id in [*discovery.announced]:
                if server_id not in asked and await identify(server_id) is not None:
                    asked.add(server_id)
            nobody_left = revisions.others.keys() <= asked
            if revisions.newer or (nobody_left and (asked or discovery.nobody)):
                break
            await discovery.ask_and_wait()
    if not revisions.newer:
        return
    search.reason = (
        f"{data.path} was restored from an outdated copy, and the other servers cannot elect a controller "
        "without this one. Start the servers that are down. If none is down, delete the file "
        f"{REVISION_FILE} on all servers, and start them again"
    )
    await _wait_controller(data.cluster_id, discovery, identify)
    search.reason = ""
    reason = "its data directory was restored from an outdated copy"
    old = await trio.to_thread.run_sync(replace_journal, data, reason)
    logger.error(
        "this server rejoins its cluster and copies all data from the other servers, because %s. The "
        "old metadata is in %s",
        reason,
        old,
    )
    revisions.begin_anew()


async def _wait_controller(
    cluster_id: uuid.UUID | None, discovery: ServerDiscovery, identify: Identify
) -> None:
    """Wait until the other servers have continuously reported a controller for STALE_CONTROLLER_SECONDS.

    A single report is not enough, because it may still refer to this server before its restart.
    """
    since = None
    while True:
        if not await _others_have_controller(cluster_id, discovery, identify):
            since = None
        elif since is None:
            since = trio.current_time()
        elif trio.current_time() >= since + STALE_CONTROLLER_SECONDS:
            return
        await discovery.ask_and_wait()


async def _others_have_controller(
    cluster_id: uuid.UUID | None, discovery: ServerDiscovery, identify: Identify
) -> bool:
    for server_id in [*discovery.announced]:
        identity = await identify(server_id)
        if identity is not None and identity.cluster_id == cluster_id and identity.led:
            return True
    return False
