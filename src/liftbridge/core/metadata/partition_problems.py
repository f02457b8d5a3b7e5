"""Finds the partitions with problems, and those that are being moved, for operators.

If the cluster replicates paused partitions (`replicates_paused` in `features.py`), they are checked like
running partitions. Otherwise the size of their ISR is not checked.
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


def problems_of(
    stream: StreamRecord, partition: PartitionRecord, *, replicates_paused: bool = True
) -> frozenset[PartitionProblem]:
    """Return all problems of a partition. The ISR of an offline partition is not checked.

    `replicates_paused`: whether paused partitions are replicated (`features.py`).
    """
    problems = set()
    if partition.moving:
        problems.add(PartitionProblem.MOVING)
    if not partition.leader:
        problems.add(PartitionProblem.OFFLINE)
    elif replicates_paused or not partition.paused:
        if len(partition.isr) < partition.required_isr(stream.guarantees):
            problems.add(PartitionProblem.UNDER_MIN_ISR)
        staying = set(partition.replicas).difference(partition.adding, partition.removing)
        if not staying <= set(partition.isr):
            problems.add(PartitionProblem.UNDER_REPLICATED)
    return frozenset(problems)


def with_problems(
    streams: Iterable[StreamRecord], *, replicates_paused: bool = True
) -> Iterator[tuple[frozenset[PartitionProblem], StreamRecord, PartitionRecord]]:
    for stream in streams:
        for partition in stream.partitions:
            problems = problems_of(stream, partition, replicates_paused=replicates_paused)
            if problems:
                yield problems, stream, partition


def count_problems(
    streams: Iterable[StreamRecord], *, replicates_paused: bool = True
) -> Counter[PartitionProblem]:
    """Return the number of partitions with each problem."""
    every = with_problems(streams, replicates_paused=replicates_paused)
    return Counter(problem for problems, _, _ in every for problem in problems)
