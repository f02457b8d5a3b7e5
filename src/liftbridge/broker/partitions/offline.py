"""The role of a replica whose log is unusable: it refuses messages with the reason.

Its task opens the log again until that succeeds (`lifecycle.py`). Meanwhile, publishers get negative
acks. Otherwise they would wait for acks in vain.
"""

from __future__ import annotations

from dataclasses import replace

from liftbridge.broker.partition_health import Cause, Problem
from liftbridge.broker.partitions.reception import Reception
from liftbridge.broker.partitions.replica_log import ReplicaLog
from liftbridge.broker.partitions.role import Role


class OfflineRole(Role):
    """Refuses messages until the log is open again.

    Arguments:
        refusals: the subscription of the last role, if it had one.

    Attributes:
        problem: why the log is unusable.
    """

    __slots__ = ("_data", "_sink", "problem")

    def __init__(self, data: ReplicaLog, problem: Problem, refusals: Reception | None) -> None:
        super().__init__(refusals)
        self._data = data
        self._sink = data.make_sink(self) if refusals is None else refusals.sink
        self._sink.readonly = True
        self.problem = problem
        self.explain(problem)

    def explain(self, problem: Problem) -> None:
        """Change the reason. It keeps the time at which the problem began."""
        if problem.cause is self.problem.cause:
            problem = replace(problem, since_ns=self.problem.since_ns)
        self.problem = problem
        self._sink.reason = str(problem)

    @property
    def is_lost(self) -> bool:
        """Whether the log may lack messages that it once had."""
        return self.problem.cause is Cause.LOG_DAMAGED

    @property
    def refuses(self) -> bool:
        """Whether NATS delivers messages. The subscription of a leader may have ended before it began."""
        return self.refusals is not None and self.refusals.active

    async def refuse(self, group: str) -> None:
        """Subscribe in a queue group, to refuse messages from here on."""
        self.refusals = self._data.reception(self._sink, group)
        # The partition has a more severe problem than a refused subscription.
        await self.refusals.begin(lambda _: None)

    def on_messages(self) -> None:
        """Send the negative acks for messages that have arrived."""
        self._data.send_refusals(self._sink)
