"""Compares the logs of a partition that nobody leads, and names the replica that is to lead.

The metadata knows which replicas have every committed message (`Partition.elr`), but not what their disks
have lost since. A server often cannot tell by itself: a log that lost its end looks like one that was never
longer. The other replicas can tell. So the controller asks all of them where their logs end. The one with
most leads, whether or not the metadata counted on it.

This costs no committed message. A log that ends in the same leader epoch as a complete one, and not before
it, contains it. A log that ends in a later epoch was copied from the leader of that epoch, which had
everything, and nothing was committed in that epoch without the complete replica.

Invariant: nobody is waited for without a limit. A replica that is alone after the time limit leads as it is.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from liftbridge.core.metadata.elections import Electorate
from liftbridge.core.metadata.model import Partition
from liftbridge.core.metadata.replica_operations import Mode


@dataclass(frozen=True, slots=True)
class Position:
    """The end of a replica's log, as reported by its broker.

    Attributes:
        last_epoch: leader epoch of its last record, 0 for an empty log.
        next_offset: the offset after its last record.
        synced_offset: the offset after its last record that is on disk.
        lost: whether it may lack records that were on disk.
        damaged: number of offsets within the log that cannot be read.
    """

    last_epoch: int
    next_offset: int
    synced_offset: int
    lost: bool
    damaged: int = 0


def suffices(partition: Partition, positions: Mapping[str, Position]) -> bool:
    """Whether the known positions are enough to elect a leader.

    This is the case if all replicas have reported theirs, or a majority of the eligible ones with at least
    one undamaged log.
    """
    eligible = sum(broker in partition.elr for broker in positions)
    return len(positions) == len(partition.replicas) or eligible > len(partition.replicas) // 2


def most_complete_leader(
    partition: Partition, positions: Mapping[str, Position], electorate: Electorate
) -> tuple[str, Mode]:
    """Return the replica that should lead, and the mode of its election.

    The log with the last end wins; of equal ones, that with the fewest damaged offsets. If several remain,
    eligible replicas take precedence.

    Arguments:
        positions: of the replicas that can lead, at least one of them eligible.
    """

    def content(broker: str) -> tuple[int, int, int]:
        position = positions[broker]
        return position.last_epoch, position.next_offset, -position.damaged

    most = max(map(content, positions))
    best = [broker for broker in positions if content(broker) == most]
    leader = electorate.best(partition, [broker for broker in best if broker in partition.elr])
    if leader:
        return leader, Mode.CLEAN
    return electorate.best(partition, best), Mode.COMPARED
