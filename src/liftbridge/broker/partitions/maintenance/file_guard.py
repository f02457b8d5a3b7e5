"""Notices when another program removes or replaces the file that a log appends to, and has it restored.

A check costs two system calls per open log, in a worker thread, and no ack waits for it. `log/unlinked.py`
restores the files.

Invariant: a pass over all logs takes at most `MAX_STEPS` steps.

Tests: tests/virtual/test_virtual_unlinked_files.py.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import trio

from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.log import Log
from liftbridge.util.containment import contained

MIN_LOGS_PER_STEP = 250
MAX_STEPS = 10


class LogFileGuard:
    """Checks the logs of `replicas` in turn. Call `step` once a second."""

    def __init__(self, replicas: Iterable[PartitionReplica]) -> None:
        self._replicas = replicas
        self._unchecked: list[PartitionReplica] = []
        self._per_step = MIN_LOGS_PER_STEP

    async def step(self) -> None:
        if not self._unchecked:
            self._unchecked = list(self._replicas)
            self._per_step = max(MIN_LOGS_PER_STEP, math.ceil(len(self._unchecked) / MAX_STEPS))
        due = self._unchecked[-self._per_step :]
        del self._unchecked[-self._per_step :]
        await _check(due)


async def _check(replicas: Iterable[PartitionReplica]) -> None:
    logs = {each: each.log for each in replicas if each.replica_log.is_open}
    if not logs:
        return
    for replica in await trio.to_thread.run_sync(_affected, logs):
        with contained("open_files", replica):
            missing = await trio.to_thread.run_sync(logs[replica].repair.restore_unlinked)
            if replica.replica_log.is_open and not replica.closing:
                for offset in missing:
                    replica.report_damage(offset, "scrub")


def _affected(logs: Mapping[PartitionReplica, Log]) -> list[PartitionReplica]:
    return [replica for replica, log in logs.items() if log.repair.has_unlinked()]
