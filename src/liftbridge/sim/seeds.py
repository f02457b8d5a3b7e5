"""Runs many seeds: which seed gets which profile, and the combined results.

There are two kinds of runs: Raft alone, and whole clusters. If the caller names no profile, all profiles of
the kind take turns, so that any range of seeds covers all of them.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from liftbridge.sim.cluster import cluster
from liftbridge.sim.raft import consensus
from liftbridge.sim.results import Result

KINDS: Final[Mapping[str, tuple[str, ...]]] = {
    consensus.KIND: tuple(consensus.PROFILES),
    cluster.KIND: tuple(cluster.PROFILES),
}
"""A kind of runs, and its profiles."""

_TURNS: Mapping[str, tuple[str, ...]] = {**KINDS, cluster.KIND: cluster.TURNS}
_RUN: Mapping[str, Callable[..., Result]] = {consensus.KIND: consensus.run, cluster.KIND: cluster.run}


def profile_of(kind: str, seed: int) -> str:
    names = _TURNS[kind]
    return names[seed % len(names)]


def runs(kind: str, first: int, count: int, profile: str | None, *, trace: bool = False) -> Iterator[Result]:
    """Run `count` seeds from `first` on, and yield each result as soon as it is there."""
    for seed in range(first, first + count):
        with _seldom_collected():
            result = _RUN[kind](seed, profile or profile_of(kind, seed), trace=trace)
        yield result


@contextmanager
def _seldom_collected() -> Iterator[None]:
    """Collect garbage rarely. A run makes many small objects that live long and are no garbage; scanning them
    again and again takes an eighth of its time."""
    before = gc.get_threshold()
    gc.set_threshold(50_000, 20, 100)
    try:
        yield
    finally:
        gc.set_threshold(*before)


@dataclass
class Sum:
    """The totals of many runs, and how many of them found a problem."""

    seeds: int = 0
    problems: int = 0
    events: int = 0
    operations: int = 0
    acked: int = 0
    terms: int = 0
    counts: dict[str, int] = field(default_factory=dict)

    def add(self, result: Result) -> None:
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
        found = f"{self.problems} found something" if self.problems else "nothing found"
        more = "".join(f", {count} {name}" for name, count in self.counts.items())
        done = f"{self.events} events, {self.operations} operations, {self.terms} terms, {self.acked} acked"
        return f"{self.seeds} seeds, {done}{more}: {found}"
