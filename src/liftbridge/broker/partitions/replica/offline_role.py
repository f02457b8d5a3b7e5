"""The role of a replica whose log is unusable.

The replica's task keeps trying to reopen the log (`lifecycle.py`). In the meantime, the intake of a leader
sends negative acks with the reason, so that publishers do not have to wait for a timeout.
"""

from __future__ import annotations

from dataclasses import replace

from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCause
from liftbridge.broker.partitions.replica.role import ReplicaRole


class OfflineRole(ReplicaRole):
    """The role of a replica whose log is unusable because of `problem`."""

    __slots__ = ("problem",)

    def __init__(self, problem: PartitionHealthProblem) -> None:
        super().__init__()
        self.problem = problem

    def explain(self, problem: PartitionHealthProblem) -> None:
        """Replace the problem, keeping its start time if the cause is unchanged."""
        if problem.cause is self.problem.cause:
            problem = replace(problem, since_ns=self.problem.since_ns)
        self.problem = problem

    @property
    def is_lost(self) -> bool:
        """Whether the log may lack messages that it once had."""
        return self.problem.cause is PartitionProblemCause.LOG_DAMAGED
