"""How well a replica keeps up with its leader. Nothing here changes the replica."""

from __future__ import annotations

from liftbridge.broker.partition_health import PartitionProblemCategory
from liftbridge.broker.partitions.replica.partition import PartitionReplica


def follows_closely(partition: PartitionReplica) -> bool:
    """Return whether a replica has an intact prefix of its leader's log, and learns of commits at once."""
    fetcher = partition.fetcher
    if fetcher is None or partition.cut_off or partition.may_be_stale:
        return False
    flaws = PartitionProblemCategory.DAMAGE, PartitionProblemCategory.DIFFERENCE
    if any(map(partition.replica_log.problems.get, flaws)):
        return False
    machine = fetcher.machine
    return fetcher.is_served and machine.accepted and partition.log.last_epoch == machine.epoch


def fill_progress(partition: PartitionReplica) -> tuple[int, int] | None:
    """Return how many committed messages a fetching follower outside the ISR has and lacks, or else None."""
    fetcher = partition.fetcher
    if fetcher is None or partition.replica_log.services.replicator.broker in partition.metadata.isr:
        return None
    start, next_offset = partition.replica_log.bounds or (0, 0)
    end = fetcher.machine.committed + 1
    return max(0, next_offset - start), max(0, end - max(next_offset, fetcher.machine.leader_start))


def has_contact_since(partition: PartitionReplica, since: float) -> bool:
    """Return whether a replica has been in contact with every possible leader since the time `since`.

    If so, it knows the current leader without asking the controller.
    """
    if (fetcher := partition.fetcher) is not None:
        return fetcher.is_served and partition.replica_log.rivals <= {fetcher.leader}
    return partition.replica_log.followed_at >= since


def stalled_for(partition: PartitionReplica, now: float) -> float:
    """Return for how many seconds a replica has followed a leader that does not serve it."""
    fetcher = partition.fetcher
    return 0.0 if fetcher is None else fetcher.stalled_for(now)
