"""Runs a range of seeds and adds up their results.

Unless the caller names a fault profile, the seeds rotate through all profiles, so that any range of seeds
covers them all.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from raft_simulator.faults import PROFILES
from raft_simulator.results import SimulationResult
from raft_simulator.simulation import run


def runs(first: int, count: int, profile: str | None, *, trace: bool = False) -> Iterator[SimulationResult]:
    """Run `count` consecutive seeds, and yield each result as soon as its run has finished."""
    for seed in range(first, first + count):
        with _infrequent_gc():
            result = run(seed, profile or list(PROFILES)[seed % len(PROFILES)], trace=trace)
        yield result


@contextmanager
def _infrequent_gc() -> Iterator[None]:
    """Raise the garbage collector's thresholds.

    A run creates many small, long-lived objects, and scanning them repeatedly takes an eighth of its time.
    """
    before = gc.get_threshold()
    gc.set_threshold(50_000, 20, 100)
    try:
        yield
    finally:
        gc.set_threshold(*before)


@dataclass
class SimulationTotals:
    """The totals of many runs, and how many of them found a problem."""

    seeds: int = 0
    problems: int = 0
    events: int = 0
    operations: int = 0
    acked: int = 0
    terms: int = 0

    def add(self, result: SimulationResult) -> None:
        self.seeds += 1
        self.problems += bool(result.problem)
        self.events += result.events
        self.operations += result.operations
        self.acked += result.acked
        self.terms += result.terms

    def text(self) -> str:
        """Return the totals in one line."""
        verdict = f"{self.problems} found something" if self.problems else "nothing found"
        done = f"{self.events} events, {self.operations} operations, {self.terms} terms, {self.acked} acked"
        return f"{self.seeds} seeds, {done}: {verdict}"
