"""The problems of queues and delayed jobs, for the health report and the metrics of the server.

Tests: tests/system/server/test_server_queue_health.py.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterable, Iterator, Mapping

from liftbridge.broker.partitions.maintenance.long_delays import (
    DELAY_BEYOND_RETENTION,
    delay_beyond_retention,
    problems_of_delays,
)
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.queues.description import longest_delay
from liftbridge.broker.queues.running import RunningQueue
from liftbridge.broker.services import ServerProblem
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.util.prometheus import MetricFamilies

BLOCKED = "queue_blocked"
LOST = "jobs_lost"
# The maximum number of reported problems per cause. The metrics count all of them.
MAX_REPORTED = 20

_METRICS = {
    BLOCKED: ("queues_blocked", "Queues that are blocked in a partition."),
    LOST: ("queues_with_lost_jobs", "Queues from which retention has removed jobs recently, in a partition."),
    DELAY_BEYOND_RETENTION: (
        "delays_beyond_retention",
        "Streams with jobs that are removed before they are due.",
    ),
}


def by_cause(replicas: ReplicaManager, queues: Iterable[RunningQueue]) -> dict[str, list[ServerProblem]]:
    """Return the problems of this server's queues and delayed jobs by cause, without duplicates."""
    problems = [problem for queue in queues for problem in _problems_of(queue)]
    if replicas.counts.has_delays:
        problems += problems_of_delays(replicas)
    return {cause: [each for each in dict.fromkeys(problems) if each.cause == cause] for cause in _METRICS}


def add_problem_metrics(metrics: MetricFamilies, problems: Mapping[str, list[ServerProblem]]) -> None:
    """Add a gauge with the number of queue problems for each cause."""
    for cause, (name, text) in _METRICS.items():
        metrics.gauge(name, text, len(problems[cause]))


def _problems_of(queue: RunningQueue) -> Iterator[ServerProblem]:
    state = queue.core.state
    stream = queue.name.stream
    names = f"{shlex.quote(stream)} --group {shlex.quote(queue.name.group)}"
    if state.jobs.dying and queue.dead_jobs.problem:
        yield ServerProblem(
            BLOCKED,
            f"{queue} is blocked: {len(state.jobs.dying)} jobs cannot become dead letters: "
            f"{queue.dead_jobs.problem}",
            f"see `liftbridge stream info {shlex.quote(stream + DEAD_LETTER_SUFFIX)}`",
        )
    elif queue.limit:
        yield ServerProblem(BLOCKED, queue.limit, f"see `liftbridge queue describe {names}`")
    if state.counts.lost:
        yield ServerProblem(
            LOST,
            f"{queue} has lost {state.counts.lost} job{'s' * (state.counts.lost > 1)}: retention removed the "
            "messages before they were done",
            "add workers, raise the retention, or delete the queue if it is not used; "
            f"`liftbridge queue purge {names} --lost` clears this report",
        )
    if problem := delay_beyond_retention(queue.partition, longest_delay(state, time.time_ns())):
        yield problem
