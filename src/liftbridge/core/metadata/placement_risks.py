"""Finds what would not survive the loss of one zone, and says how to change that.

A partition survives if enough replicas remain to commit messages, which is its minimum ISR. The metadata
survives if a majority of the Raft voters remains. Replicas that are moving count as having arrived.

A cluster with fewer than two zones is checked for the loss of a machine instead. Only what is lost because
servers share a machine is reported then, and nothing if all of them share one.

A stream with a single copy is reported in any cluster with several servers, unless it has the durability
`standard`.

Tests: tests/core/metadata/test_topology.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache

from liftbridge.core.metadata.brokers import RegisteredBroker
from liftbridge.core.metadata.durability import REPLICAS
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.topology import FailureDomains, Topology
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.names import RESERVED_NAMES
from liftbridge.util.formatting import counted


@dataclass(frozen=True, slots=True)
class PlacementRisk:
    """A weakness of the placement. The attributes are those of the message in `cluster.proto`."""

    cause: StatusCondition
    reason: str
    advice: str = ""  # if the remedy of the cause does not say enough
    partitions: Sequence[tuple[str, int]] = ()


def placement_risks(
    streams: Collection[StreamRecord], members: Collection[RegisteredBroker], voters: Collection[str]
) -> Iterator[PlacementRisk]:
    """Yield the risks of a cluster, given its current servers and the ids of those that vote."""
    streams = [each for each in streams if each.settings.is_replicated or not _has_single_copy(each)]
    if len(members) > 1 and (lone := list(filter(_has_single_copy, streams))):
        yield PlacementRisk(
            StatusCondition.ONE_REPLICA,
            f"{counted(len(lone), 'stream')} with one replica would not survive the loss of a server",
            f"run `liftbridge cluster replicas STREAM {min(len(members), REPLICAS)}`",
            [(each.name, part.id) for each in lone for part in each.partitions if len(part.target) == 1],
        )
    topology = Topology(members)
    zones = {each.zone for each in members}
    if "" in zones and len(zones) > 1:
        names = ", ".join(sorted(each.id for each in members if not each.zone))
        reason = f"the zone of {names} is unknown, so replicas there may share a zone with others"
        yield PlacementRisk(StatusCondition.ZONE_UNKNOWN, reason)
    if len(zones - {""}) > 1:
        kind = "zone"
        shared, few = StatusCondition.ZONE_SHARED, StatusCondition.FEW_ZONES
        domains = topology.zones
        least = 1
    # A server that is down may still have the id that its machine had before a reboot.
    elif topology.machines.matters and len({each.machine for each in members if each.alive}) > 1:
        kind = "machine"
        shared, few = StatusCondition.MACHINE_SHARED, StatusCondition.FEW_MACHINES
        domains = topology.machines
        least = 2
    else:
        return
    if domains.most_lost(voters) >= max(least, len(voters) / 2):
        reason = f"the loss of one {kind} would leave no majority of the voters, and so stop the cluster"
        advice = f"spread the servers over three {kind}s or more"
        if domains.can_spread(3, 1):
            advice = "start all servers, end their drains, and allow three voters or more"
        yield PlacementRisk(StatusCondition.MAJORITY, reason, advice)
    closed = sorted(each.id for each in members if not (each.serves and each.duties.preferred_for_replicas))
    exposed = _exposed(streams, domains, least, shared, few)
    for cause in sorted(exposed, key=lambda cause: cause.label, reverse=True):
        reason = f"{counted(len(exposed[cause]), 'partition')} would not survive the loss of one {kind}"
        advice = cause.remedy
        if cause is shared and closed:
            advice += f", which cannot move replicas to {', '.join(closed)} now"
        yield PlacementRisk(cause, reason, advice, exposed[cause])


def _has_single_copy(stream: StreamRecord) -> bool:
    """Return whether only one server has some of a stream's messages.

    The source of a mirror has another copy, and the servers choose the replicas of internal streams.
    """
    return stream.fewest_replicas == 1 and stream.mirror is None and stream.name not in RESERVED_NAMES


def _exposed(
    streams: Iterable[StreamRecord],
    domains: FailureDomains,
    least: int,
    shared: StatusCondition,
    few: StatusCondition,
) -> dict[StatusCondition, list[tuple[str, int]]]:
    """Return, by cause, the partitions that cannot spare the `least` or more replicas in one domain."""
    by_cause: dict[StatusCondition, list[tuple[str, int]]] = {}
    most_lost = cache(domains.most_lost)
    for stream in streams:
        for partition in stream.partitions:
            replicas = partition.target
            spare = max(0, len(replicas) - stream.guarantees.min_isr_of(len(replicas)))
            if most_lost(replicas) >= max(least, spare + 1):
                cause = shared if domains.can_spread(len(replicas), spare) else few
                by_cause.setdefault(cause if spare else StatusCondition.FEW_REPLICAS, []).append(
                    (stream.name, partition.id)
                )
    return by_cause
