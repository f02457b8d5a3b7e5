"""Decides from periodic observations in which partitions the jobs of a queue do not get done.

Jobs are without a worker if two consecutive observations find waiting jobs and no worker, so workers that
restart or move to a new leader are not reported. A paused queue is never without a worker.

Jobs keep dying if `DEATHS_IN_A_ROW` have died since the last one was done. That ends when a job is done, or
when the dead jobs are retried or purged. Observations do not show the order of the results between them, so
the deaths in an interval in which a job was done do not count.

Tests: tests/virtual/test_virtual_unattended_work.py.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass

from liftbridge.core.metadata.validation import shown
from liftbridge.core.queues.state import QueueState
from liftbridge.proto import cluster_pb2
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.names import JOBS_DYING_CAUSE, NO_WORKER_CAUSE

DEATHS_IN_A_ROW = 3


def has_workers(state: QueueState) -> bool:
    return any(worker.call is not None or worker.started for worker in state.workers.values())


@dataclass
class QueueObserver:
    """What the observations of a queue in one partition have shown since the queue was loaded."""

    _times_without_worker: int = 0
    _done: int = 0
    _earlier_deaths: int = 0  # the number of dead letters when `_done` last changed

    def observe(self, state: QueueState, described: pb.QueuePartition | None) -> None:
        """Record an observation. `described` may be None if the queue has workers."""
        is_waiting = described is not None and described.waiting > 0 and not described.workers
        self._times_without_worker = self._times_without_worker + 1 if is_waiting else 0
        if state.counts.done != self._done:
            self._done = state.counts.done
            self._earlier_deaths = state.counts.dead_letters

    def risks(
        self, state: QueueState, stream: str, partition: int, group: str
    ) -> Iterator[cluster_pb2.PlacementRisk]:
        """Yield the entries for the status. The current `state` ends them before the next observation."""
        queue = f"queue {shown(group)} of stream {shown(stream)}"
        names = f"{shlex.quote(stream)} --group {shlex.quote(group)}"
        partitions = [cluster_pb2.PlacementRisk.Partition(stream=stream, partition=partition)]
        if self._times_without_worker > 1 and not (has_workers(state) or state.paused):
            yield cluster_pb2.PlacementRisk(
                cause=NO_WORKER_CAUSE,
                reason=f"{queue} has waiting jobs and no worker",
                advice=f"start a worker, or see `liftbridge queue describe {names}`",
                partitions=partitions,
            )
        counts = state.counts
        deaths = min(counts.dead, counts.dead_letters - self._earlier_deaths)
        if counts.done == self._done and deaths >= DEATHS_IN_A_ROW:
            yield cluster_pb2.PlacementRisk(
                cause=JOBS_DYING_CAUSE,
                reason=f"the latest jobs of {queue} have all died",
                advice=f"`liftbridge queue dead {names}` shows why",
                partitions=partitions,
            )
