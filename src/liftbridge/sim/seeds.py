"""Runs a range of seeds and adds up their results.

A kind selects the workload: Raft alone, or whole clusters. Unless the caller names a fault profile, the seeds
rotate through all profiles of the kind, so that any range of seeds covers them all.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from liftbridge.sim.cluster.simulation import ClusterSimulation
from liftbridge.sim.harness import SimulationBase
from liftbridge.sim.raft.simulation import RaftSimulation
from liftbridge.sim.results import SimulationResult

_WORKLOADS: Mapping[str, type[SimulationBase]] = {
    each.KIND: each for each in (RaftSimulation, ClusterSimulation)
}
KINDS: Final = {kind: tuple(workload.PROFILES) for kind, workload in _WORKLOADS.items()}
"""The fault profiles of each kind of simulation."""


def profile_of(kind: str, seed: int) -> str:
    names = _WORKLOADS[kind].ROTATION
    return names[seed % len(names)]


def runs(
    kind: str, first: int, count: int, profile: str | None, *, trace: bool = False
) -> Iterator[SimulationResult]:
    """Run `count` consecutive seeds, and yield each result as soon as its run has finished."""
    for seed in range(first, first + count):
        with _infrequent_gc():
            result = _WORKLOADS[kind].run(seed, profile or profile_of(kind, seed), trace=trace)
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
    counts: dict[str, int] = field(default_factory=dict)

    def add(self, result: SimulationResult) -> None:
        self.seeds += 1
        self.problems += bool(result.problem)
        self.events += result.events
        self.operations += result.operations
        self.acked += result.acked
        self.terms += result.terms
        for name, count in result.counts:
            known = self.counts.get(name, 0)
            self.counts[name] = max(known, count) if name == "ms without acks" else known + count

    def text(self) -> str:
        """Return the totals in one line."""
        verdict = f"{self.problems} found something" if self.problems else "nothing found"
        more = "".join(f", {count} {name}" for name, count in self.counts.items())
        done = f"{self.events} events, {self.operations} operations, {self.terms} terms, {self.acked} acked"
        return f"{self.seeds} seeds, {done}{more}: {verdict}"
