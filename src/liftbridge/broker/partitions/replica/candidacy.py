"""The standing of a replica in elections: what it reports, who could lead instead, and its withdrawal.

The controller decides the elections (`core/metadata/elections.py`), and nothing here changes the replica.

Tests: tests/virtual/test_virtual_failover.py, tests/virtual/test_virtual_damage.py.
"""

from __future__ import annotations

from liftbridge.broker.partitions.replica.offline_role import OfflineRole
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.broker.replication.replicator import PartitionReplicator
from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.model import PartitionRecord

# The position of a replica that may have lost messages.
LOST = LogEndPosition(0, 0, 0, lost=True)


def is_named_leader(replicator: PartitionReplicator, metadata: PartitionRecord) -> bool:
    """Return whether the metadata names this server as the leader, and this process has registered."""
    return metadata.leader == replicator.broker and replicator.broker_epoch != 0


def position(replica: ReplicaLog) -> LogEndPosition | None:
    """Return the end of the log, which the controller compares in a leader election.

    It is None while the log is being opened or is unreadable, and the election then waits for this replica.
    It is LOST if the log may have lost messages, and the election then goes ahead without it.
    """
    if isinstance(replica.role, OfflineRole):
        return LOST if replica.role.is_lost else None
    return replica.position


def successors(replica: ReplicaLog) -> set[str]:
    """Return the servers that could lead instead of this one, according to the metadata."""
    return {*replica.metadata.isr, *replica.metadata.elr} - {replica.services.replicator.broker}


def is_candidate(replica: ReplicaLog) -> bool:
    """Return whether an automatic election may prefer this replica's log to another one."""
    metadata = replica.metadata
    return len(metadata.replicas) > 1 and metadata.is_candidate(replica.services.replicator.broker)


def withdraw(replica: ReplicaLog, *, lost: bool) -> None:
    """Ask the controller to remove a replica from the ISR. `lost` means that it may have lost messages, so
    that it must not stay eligible either.

    If nothing was lost, this does nothing when no other replica could lead, because the controller would only
    elect this one again. A loss is always reported: a replica that is out of sync may have the messages.
    """
    replicator = replica.services.replicator
    if is_candidate(replica) if lost else (successors(replica) and replicator.broker in replica.metadata.isr):
        replicator.withdraw(replica, lost=lost)


def may_keep_leading(replica: ReplicaLog, metadata: PartitionRecord) -> bool:
    """Return whether a leader is the only replica, and may continue although `metadata` has dropped it.

    This is safe because no other replica can be elected. It lets a server keep storing incoming messages
    while it shuts down.
    """
    own = replica.services.replicator.broker
    return metadata.replicas == (own,) and own in metadata.elr and not metadata.leader and not metadata.paused
