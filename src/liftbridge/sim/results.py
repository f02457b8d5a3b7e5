"""The result of a run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Result:
    """The result of a run.

    Attributes:
        kind, seed, profile: the arguments that repeat the run.
        problem: what went wrong; "" if nothing did.
        trace: the last events; empty when nothing went wrong and nobody asked for it.
        events: how many were handled.
        operations: the requests of clients. For the core, commands and reads; for clusters, messages
            published, messages read, cursors and changes of the metadata.
        acked: commands, or messages, that clients got an ack for.
        terms: the term of the last leader of the consensus.
        digest: of all events; "" unless asked for.
        counts: other counts, by name.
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
        """Return the problem as text, with the last events (all if None) and the command that repeats the
        run."""
        events = self.trace if last is None else self.trace[-last:]
        again = f"liftbridge sim {self.kind} --seed {self.seed} --profile {self.profile} --trace"
        what = f"seed {self.seed}, profile {self.profile}: {self.problem}"
        return "\n".join([what, *events, what, f"again: {again}"])
