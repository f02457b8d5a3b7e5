"""The problems of queues and delayed jobs, for the health report and the metrics of the server.

Tests: tests/system/server/test_server_queue_health.py.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterable, Iterator, Mapping

from liftbridge.broker.partitions.maintenance.long_delays import delay_beyond_retention, problems_of_delays
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.queues.description import longest_delay
from liftbridge.broker.queues.running import RunningQueue
from liftbridge.broker.services import ServerProblem
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.util.prometheus import MetricFamilies

# The maximum number of reported problems per cause. The metrics count all of them.
MAX_REPORTED = 20

_METRICS = {
    StatusCondition.QUEUE_BLOCKED: ("queues_blocked", "Queues that are blocked in a partition."),
    StatusCondition.JOBS_LOST: (
        "queues_with_lost_jobs",
        "Queues from which retention has removed jobs recently, in a partition.",
    ),
    StatusCondition.DELAY_BEYOND_RETENTION: (
        "delays_beyond_retention",
        "Streams with jobs that are removed before they are due.",
    ),
}


def by_cause(
    replicas: ReplicaManager, queues: Iterable[RunningQueue]
) -> dict[StatusCondition, list[ServerProblem]]:
    """Return the problems of this server's queues and delayed jobs by cause, without duplicates."""
    problems = [problem for queue in queues for problem in _problems_of(queue)]
    if replicas.counts.has_delays:
        problems += problems_of_delays(replicas)
    return {cause: [each for each in dict.fromkeys(problems) if each.cause is cause] for cause in _METRICS}


def add_problem_metrics(
    metrics: MetricFamilies, problems: Mapping[StatusCondition, list[ServerProblem]]
) -> None:
    """Add a gauge with the number of queue problems for each cause."""
    for cause, (name, text) in _METRICS.items():
        metrics.gauge(name, text, len(problems[cause]))


def _problems_of(queue: RunningQueue) -> Iterator[ServerProblem]:
    state = queue.core.state
    stream = queue.name.stream
    names = f"{shlex.quote(stream)} --group {shlex.quote(queue.name.group)}"
    if state.jobs.dying and queue.dead_jobs.problem:
        yield ServerProblem(
            StatusCondition.QUEUE_BLOCKED,
            f"{queue} is blocked: {len(state.jobs.dying)} jobs cannot become dead letters: "
            f"{queue.dead_jobs.problem}",
            f"see `liftbridge stream info {shlex.quote(stream + DEAD_LETTER_SUFFIX)}`",
        )
    elif queue.limit:
        yield ServerProblem(
            StatusCondition.QUEUE_BLOCKED, queue.limit, f"see `liftbridge queue describe {names}`"
        )
    if state.counts.lost:
        yield ServerProblem(
            StatusCondition.JOBS_LOST,
            f"{queue} has lost {state.counts.lost} job{'s' * (state.counts.lost > 1)}: retention removed the "
            "messages before they were done",
            f"{StatusCondition.JOBS_LOST.remedy}; `liftbridge queue purge {names} --lost` clears this report",
        )
    if problem := delay_beyond_retention(queue.partition, longest_delay(state, time.time_ns())):
        yield problem
