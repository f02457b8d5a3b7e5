"""Places the replicas of new partitions, by the rule of `topology.py`.

The load includes the partitions already placed for the same request. Otherwise all partitions of a large
stream would go to the server that had the least load at first. If loads are equal, the server id decides, so
the same request and state always give the same result.

Of a partition's replicas, the one that leads the fewest partitions of the same stream becomes the leader.
Streams differ in traffic, so equal totals alone could leave all the work of a busy stream to one server.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache, partial

from liftbridge.core.metadata.topology import Topology


@dataclass(frozen=True, slots=True)
class BrokerLoad:
    """The load of a server. Paused partitions do not count.

    Attributes:
        partitions: number of partitions with a replica on it.
        leaders: number of partitions that it leads.
    """

    broker: str
    partitions: int
    leaders: int


@dataclass(frozen=True, slots=True)
class ReplicaPlacement:
    """The replicas and the first leader of a new partition. The first replica is the preferred leader."""

    replicas: tuple[str, ...]
    leader: str


def place(
    partitions: int,
    replication_factor: int,
    brokers: Sequence[BrokerLoad],
    topology: Topology,
    existing_leaders: Iterable[str] = (),
) -> tuple[ReplicaPlacement, ...]:
    """Return the placement of each new partition of a stream, on the given servers.

    `existing_leaders` has the preferred leader of each partition that the stream already has.
    """
    assert partitions >= 1, partitions
    assert 1 <= replication_factor <= len(brokers), (replication_factor, len(brokers))
    hosted = {load.broker: load.partitions for load in brokers}
    led = {load.broker: load.leaders for load in brokers}
    led_in_stream = Counter(existing_leaders)
    assert len(hosted) == len(brokers), "a broker is listed twice"

    # This runs in the event loop for up to 100,000 partitions, and few combinations of servers occur.
    suitable = cache(partial(topology.suitable, hosted))
    placements = []
    for _ in range(partitions):
        replicas: tuple[str, ...] = ()
        while len(replicas) < replication_factor:
            replicas += (min(suitable(replicas), key=hosted.__getitem__),)
        leader = min(
            replicas,
            key=lambda each: (each in topology.avoided, led_in_stream[each], led[each], hosted[each], each),
        )
        for broker in replicas:
            hosted[broker] += 1
        led[leader] += 1
        led_in_stream[leader] += 1
        followers = (broker for broker in replicas if broker != leader)
        placements.append(ReplicaPlacement(replicas=(leader, *followers), leader=leader))
    return tuple(placements)
