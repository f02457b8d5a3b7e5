"""The result of a run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class SimulationResult:
    """The outcome and the statistics of one simulated run.

    Attributes:
        kind, seed, profile: the arguments that reproduce the run.
        problem: the violated invariant or the exception; "" if the run passed.
        trace: the last events; empty if the run passed and no trace was requested.
        events: the number of events that were handled.
        operations: the number of client requests: commands and reads for Raft alone; published and read
            messages, cursor requests and metadata changes for a cluster.
        acked: the number of commands or messages that were acked.
        terms: the highest Raft term.
        digest: a checksum of all events; "" unless requested.
        counts: further statistics of the workload, by name.
    """

    kind: str
    seed: int
    profile: str
    problem: str
    trace: tuple[str, ...]
    events: int
    operations: int
    acked: int
    terms: int
    digest: str
    counts: tuple[tuple[str, int], ...] = ()

    def report(self, last: int | None = 60) -> str:
        """Format the problem, the `last` events (all if None), and the command that reproduces the run."""
        events = self.trace if last is None else self.trace[-last:]
        again = f"liftbridge sim {self.kind} --seed {self.seed} --profile {self.profile} --trace"
        what = f"seed {self.seed}, profile {self.profile}: {self.problem}"
        return "\n".join([what, *events, what, f"again: {again}"])
