"""Derives the id and the metadata of a new cluster of one from those of a cluster that has lost its majority.

The new cluster has another id, so its servers never link to former members. The id also records its descent:
it is a UUID of version 8 with the first 48 bits of the old id, followed by the number of recoveries so far.
Every server can therefore tell from two ids which cluster has replaced the other.

Invariants:
- Epochs are higher than any that the old cluster has issued, even after the survivor's last entry.
- The feature level does not change, so an open upgrade stays open.

Tests: tests/admin/test_recovery.py, tests/virtual/test_virtual_recovery.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping

from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.features import supported_level
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto import internal_pb2

# Epochs are Raft indices. The old cluster cannot have committed this many operations without the survivor.
SKIPPED_INDICES = 1 << 32
_RECOVERED_VERSION = 8


def recoveries_of(cluster_id: uuid.UUID | None) -> int:
    """Return how many recoveries have led to a cluster."""
    return (
        cluster_id.time_hi_version & 0xFFF if cluster_id and cluster_id.version == _RECOVERED_VERSION else 0
    )


def successor_id(old: uuid.UUID, random: uuid.UUID) -> uuid.UUID:
    """Return the id of a cluster that replaces `old`. `random` distinguishes it from other recoveries."""
    generation = _RECOVERED_VERSION << 12 | recoveries_of(old) + 1
    return uuid.UUID(bytes=old.bytes[:6] + generation.to_bytes(2, "big") + random.bytes[8:])


def replaces(new: uuid.UUID | None, old: uuid.UUID | None) -> bool:
    """Whether both clusters have the same origin, and `new` comes from a later recovery."""
    if new is None or old is None:
        return False
    return new.bytes[:6] == old.bytes[:6] and recoveries_of(new) > recoveries_of(old)


def has_never_run(state: ClusterState, cluster_id: uuid.UUID | None) -> bool:
    """Whether this is the metadata of a recovered cluster whose server has not registered yet."""
    return any(broker.incarnation == cluster_id for broker in state.brokers.values())


def recovered_state(
    old: ClusterState, broker: str, cluster_id: uuid.UUID, node_id: int, read: Mapping[PartitionKey, int]
) -> ClusterState:
    """Return the metadata in which `broker` is the only server, and has the only replica of each partition.

    `read` has the offsets up to which consumers have read. New messages get later ones.
    """
    index = old.applied_index + SKIPPED_INDICES
    snapshot = internal_pb2.ClusterSnapshot.FromString(old.snapshot())
    snapshot.applied_index = index
    snapshot.balancing = False
    del snapshot.groups[:]  # only their members, which join again; positions are cursors
    del snapshot.brokers[:]
    snapshot.brokers.add(
        broker=broker,
        incarnation=cluster_id.bytes,  # see `has_never_run`
        broker_epoch=index,
        feature_level=supported_level(old.brokers.values()),
        node_id=node_id,
        state=BrokerState.FENCED.value,
    )
    for stream in snapshot.streams:
        before = old.streams[stream.name]
        stream.wanted_replicas = before.replication_factor if before.replication_factor > 1 else 0
        for number, partition in enumerate(stream.partitions):
            partition.paused |= partition.running_for_move
            for field in ("leader", "isr", "last_known", "adding", "removing", "running_for_move"):
                partition.ClearField(field)
            partition.replicas[:] = partition.elr[:] = [broker]
            # Even a replica that was in sync lacks whatever the others have committed without it.
            partition.epoch = partition.leader_epoch = partition.unclean_epoch = index
            partition.erased_end = max(partition.erased_end, read.get((before.stream_id, number), 0))
    state = ClusterState()
    state.restore(snapshot.SerializeToString())
    return state
