"""Finds the partitions with problems, and those that are being moved, for operators.

Paused partitions are checked like running ones, because their replicas stay in sync too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from enum import IntEnum

from liftbridge.core.metadata.model import PartitionRecord, StreamRecord


class PartitionProblem(IntEnum):
    """A partition problem that can be detected from the metadata alone. Lower values are more severe."""

    OFFLINE = 0  # it has no leader
    UNDER_MIN_ISR = 1  # too few replicas are in sync to commit messages
    UNDER_REPLICATED = 2  # a replica is not in sync
    MOVING = 3  # a reassignment adds or removes replicas


def problems_of(stream: StreamRecord, partition: PartitionRecord) -> frozenset[PartitionProblem]:
    """Return all problems of a partition. The ISR of an offline partition is not checked."""
    problems = set()
    if partition.moving:
        problems.add(PartitionProblem.MOVING)
    if not partition.leader:
        problems.add(PartitionProblem.OFFLINE)
    else:
        if len(partition.isr) < partition.required_isr(stream.guarantees):
            problems.add(PartitionProblem.UNDER_MIN_ISR)
        staying = set(partition.replicas).difference(partition.adding, partition.removing)
        if not staying <= set(partition.isr):
            problems.add(PartitionProblem.UNDER_REPLICATED)
    return frozenset(problems)


def with_problems(
    streams: Iterable[StreamRecord],
) -> Iterator[tuple[frozenset[PartitionProblem], StreamRecord, PartitionRecord]]:
    for stream in streams:
        for partition in stream.partitions:
            problems = problems_of(stream, partition)
            if problems:
                yield problems, stream, partition


def count_problems(streams: Iterable[StreamRecord]) -> Counter[PartitionProblem]:
    """Return the number of partitions with each problem."""
    return Counter(problem for problems, _, _ in with_problems(streams) for problem in problems)
