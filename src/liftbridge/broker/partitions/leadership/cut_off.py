"""Sends away the clients of partitions about which this server learns nothing new.

While the server is cut off, those are all that another server may lead. Otherwise they are those whose leader
has been out of reach for as long, because a follower learns from its leader what is committed.
"""

from __future__ import annotations

import trio

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.cluster.health.monitor import POLL_INTERVAL, HealthService
from liftbridge.broker.partitions.replica import following
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.periodic import next_check
from liftbridge.broker.time_slices import in_slices
from liftbridge.util.containment import contained


async def mark_cut_off(replicas: ReplicaManager, cluster: ClusterMember, health: HealthService) -> None:
    """Keep `cut_off` and `may_be_stale` of all replicas up to date, until cancelled."""
    timeouts = cluster.timeouts
    has_marked = False
    while True:
        await trio.sleep_until(next_check(POLL_INTERVAL))
        problem = health.cut_off
        unlinked = {broker.id for broker in cluster.unlinked() if broker.alive}
        is_behind = not cluster.health.duties.is_up_to_date
        if not (is_behind or unlinked or has_marked):
            continue
        has_marked = is_behind or bool(unlinked)
        now = trio.current_time()
        async for partition in in_slices(replicas):
            with contained("cut_off", partition):
                leader = partition.metadata.leader
                reason = ""
                if problem is not None and not following.has_contact_since(partition, now - timeouts.lease):
                    reason = f"may have another leader: {problem}"
                elif (
                    leader in unlinked
                    and following.stalled_for(partition, now) >= timeouts.cut_off + timeouts.lease
                ):
                    reason = f"is led by {leader}, to which this server has no connection"
                may_be_stale = is_behind or leader in unlinked
                if (reason, may_be_stale) != (partition.cut_off, partition.may_be_stale):
                    partition.cut_off = reason
                    partition.may_be_stale = may_be_stale
                    partition.waiters.wake()
