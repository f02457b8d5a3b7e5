"""The parts of a requested period for which a stream or a backup may lack messages.

Nobody records the times of removed messages. An uncovered period therefore extends to the nearest messages
that still exist, and it may have had no messages at all.

Tests: tests/cli/transfer/test_backup_history.py.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from liftbridge.util.formatting import time_as_text

EARLIEST = -(1 << 63)
LATEST = (1 << 63) - 1
REMOVED = "older messages have been removed, for example by retention or a purge"


@dataclass(frozen=True, slots=True)
class UncoveredPeriod:
    """A part of the requested period in which the messages of a partition may be missing."""

    stream: str
    partition: int
    since: int
    """The start, in ns since the epoch."""
    until: int
    """The end, in ns since the epoch."""
    reason: str
    """Why messages may be missing, for people."""


@dataclass(frozen=True)
class Period:
    """The times that a read asks for, in ns since the epoch. Both are inclusive."""

    since: int = EARLIEST
    until: int = LATEST

    @property
    def has_start(self) -> bool:
        return self.since != EARLIEST

    @property
    def has_end(self) -> bool:
        return self.until != LATEST

    def uncovered(
        self, stream: str, partition: int, reason: str, *, after: int = EARLIEST, before: int = LATEST
    ) -> list[UncoveredPeriod]:
        """Return the part of this period that lies between two times, or nothing if there is none.

        A period without a start begins with whatever is oldest, so nothing before that is uncovered.
        """
        if after >= self.until or before <= self.since or (after == EARLIEST and not self.has_start):
            return []
        return [UncoveredPeriod(stream, partition, max(after, self.since), min(before, self.until), reason)]


def describe_uncovered(periods: Iterable[UncoveredPeriod]) -> list[str]:
    """Return sentences for people. Overlapping periods of a stream with the same reason share a sentence."""
    groups: list[tuple[UncoveredPeriod, set[int]]] = []
    for period in sorted(periods, key=lambda each: (each.stream, each.reason, each.since)):
        if groups and _overlaps(groups[-1][0], period):
            merged, partitions = groups[-1]
            groups[-1] = replace(merged, until=max(merged.until, period.until)), partitions
        else:
            groups.append((period, set()))
        groups[-1][1].add(period.partition)
    return [
        f"the period from {time_as_text(period.since or 1)} to {time_as_text(period.until)} is not covered "
        f"in {_partitions_text(partitions)} of stream {period.stream!r}: {period.reason}"
        for period, partitions in sorted(groups, key=lambda group: (group[0].stream, group[0].since))
    ]


def _overlaps(earlier: UncoveredPeriod, later: UncoveredPeriod) -> bool:
    return (earlier.stream, earlier.reason) == (later.stream, later.reason) and later.since <= earlier.until


def _partitions_text(partitions: set[int]) -> str:
    numbers = sorted(partitions)
    if len(numbers) == 1:
        return f"partition {numbers[0]}"
    if len(numbers) > 2 and numbers[-1] - numbers[0] == len(numbers) - 1:
        return f"partitions {numbers[0]} to {numbers[-1]}"
    return f"partitions {', '.join(map(str, numbers))}"
