"""Chooses the replicas from which a server reads a partition for a client that need not read from the leader.

Bytes between zones are paid for, so a server prefers its own replica, then one in its zone, and then the
leader. A leader in its zone comes before the followers there, because it learns of commits first.

The metadata only rules followers out. Whether one may serve a reader is decided on its own server
(`broker/partitions/reading/availability.py`), and the leader serves whatever it refuses.
"""

from __future__ import annotations

from collections.abc import Mapping

from liftbridge.core.metadata.brokers import RegisteredBroker
from liftbridge.core.metadata.model import PartitionRecord


def nearer_replicas(
    partition: PartitionRecord,
    brokers: Mapping[str, RegisteredBroker],
    reader: str,
    source: str | None = None,
) -> list[str]:
    """Return the replicas that are nearer to the server `reader` than `source`, the nearest first.

    `source` is the follower from which it reads, or None for the leader.
    """
    zone = brokers[reader].zone if reader in brokers else ""

    def distance(broker: str) -> int:
        if broker == reader:
            return 0
        return 1 if zone and broker in brokers and brokers[broker].zone == zone else 2

    limit = min(distance(partition.leader), distance(source or partition.leader))
    return sorted((each for each in partition.replicas if distance(each) < limit), key=distance)


def preferred_followers(
    partition: PartitionRecord,
    brokers: Mapping[str, RegisteredBroker],
    reader: str,
    source: str | None = None,
) -> list[str]:
    """Return those of the `nearer_replicas` that are worth trying."""

    def is_fit(broker: RegisteredBroker) -> bool:
        duties = broker.duties
        return duties.is_up_to_date and duties.may_join_isr

    return [
        each
        for each in nearer_replicas(partition, brokers, reader, source)
        if each in partition.isr and not partition.paused and (each == reader or is_fit(brokers[each]))
    ]
