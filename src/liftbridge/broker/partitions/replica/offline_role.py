"""The role of a replica whose log is unusable: it rejects messages with negative acks that give the reason.

The replica's task keeps trying to reopen the log (`lifecycle.py`). In the meantime, publishers get negative
acks so that they do not have to wait for a timeout.
"""

from __future__ import annotations

from dataclasses import replace

from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCause
from liftbridge.broker.partitions.nats.nats_subscriptions import NatsSubscriptions
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.protocol.reasons import Reason


class OfflineRole(ReplicaRole):
    """The role of a replica whose log is unusable because of `problem`. It sends negative acks.

    Arguments:
        refusals: the NATS subscriptions of the previous role, if it had any.
    """

    __slots__ = ("_replica", "_sink", "problem")

    def __init__(
        self, replica: ReplicaLog, problem: PartitionHealthProblem, refusals: NatsSubscriptions | None
    ) -> None:
        super().__init__(refusals)
        self._replica = replica
        self._sink = replica.make_sink(self) if refusals is None else refusals.sink
        self._sink.readonly = True
        self.problem = problem
        self.explain(problem)

    def explain(self, problem: PartitionHealthProblem) -> None:
        """Replace the problem, keeping its start time if the cause is unchanged."""
        if problem.cause is self.problem.cause:
            problem = replace(problem, since_ns=self.problem.since_ns)
        self.problem = problem
        self._sink.refusal = Reason.UNKNOWN, str(problem)

    @property
    def is_lost(self) -> bool:
        """Whether the log may lack messages that it once had."""
        return self.problem.cause is PartitionProblemCause.LOG_DAMAGED

    @property
    def refuses(self) -> bool:
        """Whether this role is subscribed on NATS, so that it can send negative acks. Subscriptions inherited
        from a leader may never have started."""
        return self.refusals is not None and self.refusals.active

    async def refuse(self, group: str) -> None:
        """Subscribe in a NATS queue group in order to reject incoming messages."""
        self.refusals = self._replica.reception(self._sink, group)
        # Ignore it if NATS refuses the subscription, because the unusable log is the more severe problem.
        await self.refusals.begin(lambda: None)

    def on_messages(self) -> None:
        """Send the negative acks for messages that have arrived."""
        self._replica.send_refusals(self._sink)
