"""The role of a replica whose log is unusable.

The replica's task keeps trying to reopen the log (`lifecycle.py`). In the meantime, the intake of a leader
sends negative acks with the reason, so that publishers do not have to wait for a timeout.

A leader whose log has failed can usually still read it. If its followers lack messages that it has acked, it
lets them copy those before it withdraws (`broker/replication/handover.py`).
"""

from __future__ import annotations

from dataclasses import replace

from liftbridge.broker.partition_health import PartitionHealthProblem
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.broker.replication.followers import PartitionFollowerTracker
from liftbridge.broker.replication.handover import Handover
from liftbridge.protocol.conditions import StatusCondition


class OfflineRole(ReplicaRole):
    """The role of a replica whose log is unusable because of `problem`.

    Attributes:
        followers: those of the failed leadership while they are copying its acked messages, or None.
    """

    __slots__ = ("followers", "problem")

    def __init__(self, problem: PartitionHealthProblem) -> None:
        super().__init__()
        self.problem = problem
        self.followers: PartitionFollowerTracker | None = None

    async def hand_over(self) -> None:
        """Wait until the followers have the acked messages, or cannot get them."""
        with Handover() as handover:
            await handover.wait_for_all_followers(lambda: filter(None, [self.followers]))
            self.drop_followers()

    def drop_followers(self) -> None:
        if self.followers is not None:
            self.followers.end()
            self.followers = None

    def end(self) -> None:
        super().end()
        self.drop_followers()

    def explain(self, problem: PartitionHealthProblem) -> None:
        """Replace the problem, keeping its start time if the cause is unchanged."""
        if problem.cause is self.problem.cause:
            problem = replace(problem, since_ns=self.problem.since_ns)
        self.problem = problem

    @property
    def is_lost(self) -> bool:
        """Whether the log may lack messages that it once had."""
        return self.problem.cause is StatusCondition.LOG_DAMAGED
