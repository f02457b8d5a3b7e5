"""The replicas that this server has lost while it was down, which its registration reports to the cluster.

The file `refill` marks all local replicas as incomplete (`metadata/initial_journal.py`).

Invariant: that file stays until the server is active, so that a start after a crash reports the loss again.

Tests: tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import logging

import trio

from liftbridge.broker.cluster.local_partitions import LocalPartitions
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.initial_journal import refill_known
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.state import ClusterState

# The maximum number of partitions in a log line.
MAX_LOGGED_PARTITIONS = 10

logger = logging.getLogger("liftbridge.cluster")


def lost_replicas(state: ClusterState, broker: str, partitions: LocalPartitions) -> tuple[PartitionKey, ...]:
    """Return the replicated partitions whose local replica is missing or unreadable."""
    replicas = [
        (stream.stream_id, partition.id)
        for stream in state.streams.values()
        for partition in stream.partitions
        if broker in partition.replicas and len(partition.replicas) > 1
    ]
    return tuple(replica for replica, position in partitions.positions(replicas).items() if position.lost)


async def finish_loss_report(data: DataDirectory, state: ClusterState, reason: str) -> None:
    """Log which replicas are being refilled from other servers, and delete the file `refill`."""
    names = [
        f"{stream.name}/{partition.id}"
        for stream in state.streams.values()
        for partition in stream.partitions
        if data.server_id in partition.replicas
    ]
    if names:
        logger.warning(
            "%d replicas of this server are filled from other servers, because %s: %s",
            len(names),
            reason,
            ", ".join(names[:MAX_LOGGED_PARTITIONS])
            + (", ..." if len(names) > MAX_LOGGED_PARTITIONS else ""),
        )
    try:
        await trio.to_thread.run_sync(refill_known, data)
    except OSError as error:
        logger.warning(
            "cannot delete the file `refill`, so the next start will treat the replicas as incomplete: %s",
            error,
        )
