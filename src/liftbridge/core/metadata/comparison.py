"""Compares the logs of a partition without a leader, and chooses the replica that should lead.

The metadata knows which replicas had every committed message (`PartitionRecord.elr`), but not what their
disks have lost since. A server cannot always detect such a loss itself, because its manifest lags behind its
logs. The controller therefore asks all replicas where their logs end, and the one with the longest log leads,
whether or not the metadata lists it as eligible.

This loses no committed message. Suppose that replica R has every committed message, and that another log is
chosen. If that log ends in the same leader epoch as R's, it is at least as long and so contains R's log. If
it ends in a later epoch, it was copied from that epoch's leader, which had all earlier commits, and that
epoch committed nothing that R lacks.

Invariant: the controller waits only a limited time for the replicas' log ends, unless all eligible replicas
that have reported doubt their own (`core/replication/verdict.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum

from liftbridge.core.metadata.elections import LeaderCandidateRanker
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.metadata.replica_operations import ElectionMode


class AwaitedReplicas(IntEnum):
    """The replicas that must report their log ends before an election relies on a log, however late."""

    NONE = 0
    CANDIDATES = 1
    ALL = 2

    def of(self, partition: PartitionRecord) -> tuple[str, ...]:
        return ((), partition.elr, partition.replicas)[self]


@dataclass(frozen=True, slots=True)
class LogEndPosition:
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
    awaits: AwaitedReplicas = AwaitedReplicas.NONE


def has_enough_reports(partition: PartitionRecord, positions: Mapping[str, LogEndPosition]) -> bool:
    """Whether enough replicas have reported their log ends to elect a leader.

    This is the case if all replicas have reported, or if the eligible replicas that have reported are a
    majority of all replicas.
    """
    eligible = sum(broker in partition.elr for broker in positions)
    return len(positions) == len(partition.replicas) or eligible > len(partition.replicas) // 2


def awaited_replicas(partition: PartitionRecord, positions: Mapping[str, LogEndPosition]) -> list[str]:
    """Return the replicas that have not reported, but may have messages that all eligible reporters lack."""
    doubts = [each.awaits for broker, each in positions.items() if broker in partition.elr and not each.lost]
    awaited = min(doubts, default=AwaitedReplicas.NONE).of(partition)
    return [broker for broker in awaited if broker not in positions]


def most_complete_leader(
    partition: PartitionRecord, positions: Mapping[str, LogEndPosition], ranker: LeaderCandidateRanker
) -> tuple[str, ElectionMode]:
    """Return the replica that should lead, and the mode of its election.

    The log with the highest last epoch and next offset wins. Ties go to the log with the fewest damaged
    offsets, and then to eligible replicas. `positions` holds the log ends of the replicas that can lead, at
    least one of which must be eligible.
    """

    def content(broker: str) -> tuple[int, int, int]:
        position = positions[broker]
        return position.last_epoch, position.next_offset, -position.damaged

    most = max(map(content, positions))
    best = [broker for broker in positions if content(broker) == most]
    leader = ranker.best(partition, [broker for broker in best if broker in partition.elr])
    if leader:
        return leader, ElectionMode.CLEAN
    return ranker.best(partition, best), ElectionMode.COMPARED
