"""Decides from periodic observations in which partitions the jobs of a queue do not get done.

Jobs are without a worker if two consecutive observations find waiting jobs and no worker, so workers that
restart or move to a new leader are not reported. A paused queue is never without a worker.

Jobs keep dying if `DEATHS_IN_A_ROW` have died since the last one was done. That ends when a job is done, or
when the dead jobs are retried or purged. Only the running queue knows the order of its results. If it was
loaded or paused since its last job was done, the deaths before the next observation do not count.

Tests: tests/virtual/test_virtual_unattended_work.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from liftbridge.core.queues.state import QueueCounters, QueueState
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.conditions import StatusCondition

DEATHS_IN_A_ROW = 3


def has_workers(state: QueueState) -> bool:
    return any(worker.call is not None or worker.started for worker in state.workers.values())


@dataclass
class QueueObserver:
    """What this server's observations of a queue in one partition have shown."""

    _times_without_worker: int = 0
    _done: int = 0
    _earlier_deaths: int = 0  # the number of dead letters when `_done` last changed

    def observe(
        self,
        counts: QueueCounters | pb.QueuePartition,
        described: pb.QueuePartition | None,
        earlier_deaths: int | None = None,
    ) -> None:
        """Record an observation.

        `described` may be None if the queue has workers. `earlier_deaths` is that of a running queue's state.
        """
        is_waiting = described is not None and described.waiting > 0 and not described.workers
        self._times_without_worker = self._times_without_worker + 1 if is_waiting else 0
        if counts.done != self._done:
            self._done = counts.done
            self._earlier_deaths = counts.dead_letters if earlier_deaths is None else earlier_deaths

    def causes(
        self, counts: QueueCounters | pb.QueuePartition, *, needs_worker: bool
    ) -> Iterator[StatusCondition]:
        """Yield the causes for the status. The arguments are current, and so can end a cause at once."""
        if self._times_without_worker > 1 and needs_worker:
            yield StatusCondition.NO_WORKER
        deaths = min(counts.dead, counts.dead_letters - self._earlier_deaths)
        if counts.done == self._done and deaths >= DEATHS_IN_A_ROW:
            yield StatusCondition.JOBS_DYING
