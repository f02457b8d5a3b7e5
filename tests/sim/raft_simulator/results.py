"""The result of a run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class SimulationResult:
    """The outcome and the statistics of one simulated run.

    Attributes:
        seed, profile: the arguments that reproduce the run.
        problem: the violated invariant or the exception; "" if the run passed.
        trace: the last events; empty if the run passed and no trace was requested.
        events: the number of events that were handled.
        operations: the number of commands and reads that clients have begun.
        acked: the number of commands that were acked.
        terms: the highest Raft term.
        digest: a checksum of all events; "" unless requested.
    """

    seed: int
    profile: str
    problem: str
    trace: tuple[str, ...]
    events: int
    operations: int
    acked: int
    terms: int
    digest: str

    def report(self, last: int | None = 60) -> str:
        """Format the problem, the `last` events (all if None), and the command that reproduces the run."""
        events = self.trace if last is None else self.trace[-last:]
        again = f"tests/python tests/sim/simulate.py --seed {self.seed} --profile {self.profile} --trace"
        what = f"seed {self.seed}, profile {self.profile}: {self.problem}"
        return "\n".join([what, *events, what, f"again: {again}"])
