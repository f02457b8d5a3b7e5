"""Counts the jobs of a queue in one partition, for operators and metrics.

Tests: tests/system/server/test_server_queues.py.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Mapping
from contextlib import aclosing

import trio

from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.queues.leaders import scan
from liftbridge.core.queues.delays import SECOND
from liftbridge.core.queues.state import MILLISECOND, QueueState
from liftbridge.log.counting import count_messages
from liftbridge.proto import queue_pb2 as pb
from liftbridge.util.prometheus import MetricFamilies

OPEN_JOBS_SHOWN = 20

_GAUGES = (
    ("queue_waiting_jobs", "waiting", "Jobs that are due and not started."),
    ("queue_started_jobs", "in_progress", "Jobs in progress."),
    ("queue_delayed_jobs", "delayed", "Jobs that are not due yet."),
    ("queue_dead_jobs", "dead", "Dead jobs that were neither retried nor purged."),
    ("queue_suspect_jobs", "suspects", "Jobs that are retried in isolation, because their worker died."),
    ("queue_lost_jobs", "lost", "Jobs that retention has removed recently, before they were done."),
    ("queue_paused", "paused", "1 if the queue is paused."),
)
_COUNTERS = (
    ("queue_done_total", "done", "Jobs that are done."),
    ("queue_deliveries_total", "deliveries", "Jobs that workers have started."),
    ("queue_redeliveries_total", "redeliveries", "Deliveries of jobs that had been delivered before."),
    ("queue_dead_letters_total", "dead_letters", "Dead letters that were stored."),
    ("queue_removed_total", "removed", "Jobs whose messages were removed before they were done."),
)


async def count_unread(partition: PartitionReplica, offset: int, end: int) -> int:
    """Return the number of messages in an offset range, or its length if the log cannot be read."""
    count = None
    if offset < end and partition.replica_log.is_open:
        count = await trio.to_thread.run_sync(count_messages, partition.log, offset, end)
    return max(0, end - offset) if count is None else count


async def describe(state: QueueState, partition: PartitionReplica, limit: str = "") -> pb.QueuePartition:
    """Return the statistics of a queue in one partition, without `open_jobs`. Raises RpcFailedError."""
    jobs = state.jobs
    workers = state.workers.values()
    replica_log = partition.replica_log
    start, end = replica_log.bounds or (0, 0)
    if replica_log.is_open:
        end = replica_log.high_watermark + 1
    unread = max(state.next, start)
    wall = time.time_ns()
    # The queue tracks ranges of delayed jobs only as summaries (count, earliest and latest due time) until a
    # worker can take them. The number of due jobs in such a span is therefore an estimate.
    overdue = {
        span.first: span.count if span.latest <= wall else 1 for span in state.spans if span.earliest <= wall
    }
    due = (
        len(jobs.ready)
        + len(jobs.suspects)
        + len(jobs.deferred)
        + sum(overdue.values())
        + state.order.waiting
    )
    held = [offsets for worker in workers for offsets in (worker.reserve, worker.started) if offsets]
    # These offsets are in the unread range, but their jobs are finished or already counted above.
    ahead = sum(offset >= unread for offset in state.ahead.difference(partition.metadata.erasures.offsets))
    described = pb.QueuePartition(
        partition=partition.metadata.id,
        leader=partition.metadata.leader,
        waiting=due + sum(len(worker.reserve) for worker in workers) - ahead,
        in_progress=sum(len(worker.started) for worker in workers),
        delayed=len(jobs.delayed) + state.spans.count - sum(overdue.values()),
        paused=state.paused,
        ordered=state.keeps_order,
        suspects=sum(job.crashes > 0 and offset not in jobs.dying for offset, job in jobs.tracked.items()),
        longest_delay_ms=longest_delay(state, wall) // MILLISECOND,
        workers=sorted(worker.id for worker in workers if worker.call is not None or worker.started),
        limit=limit,
        **vars(state.counts),
    )
    described.dead += len(jobs.dying)
    firsts = (*jobs.ready[:1], *jobs.suspects[:1], *jobs.deferred, *overdue, *state.order.first_in_lines())
    oldest = max(start, min((unread, *firsts, *map(min, held))))
    described.waiting = max(0, described.waiting + await count_unread(partition, unread, end))
    if (described.waiting or described.in_progress) and replica_log.is_open:
        async with aclosing(scan(partition, oldest, end)) as messages:
            first = await anext(messages, None)
        described.oldest_timestamp = 0 if first is None else first.timestamp
    return described


def longest_delay(state: QueueState, wall: int) -> int:
    """Return the longest delay of any delayed job in ns, or 0 if there is none."""
    return state.longest_delays.longest(wall) if state.jobs.delayed or state.spans.count else 0


def open_jobs(state: QueueState) -> list[pb.OpenJob]:
    """Return the open jobs with the most deliveries."""
    jobs = state.jobs
    holders = {offset: worker.id for worker in state.workers.values() for offset in worker.started}
    failed = (offset for offset, job in jobs.tracked.items() if job.failures or job.crashes)
    counts = ((-jobs.failures(offset) - (offset in holders), offset) for offset in {*holders, *failed})
    return [
        pb.OpenJob(
            offset=offset,
            deliveries=-negative,
            worker=holders.get(offset, ""),
            due=jobs.tracked[offset].due if offset in jobs.delayed else 0,
        )
        for negative, offset in heapq.nsmallest(OPEN_JOBS_SHOWN, counts)
    ]


def add_metrics(
    metrics: MetricFamilies, described: Mapping[tuple[str, int, str], pb.QueuePartition], max_labelled: int
) -> None:
    """Add the queue metrics. Only the `max_labelled` queues with the oldest jobs get series of their own."""
    wall = time.time_ns()
    ages = {
        key: max(0, wall - each.oldest_timestamp) / SECOND if each.oldest_timestamp else 0
        for key, each in described.items()
    }
    gauges = [(metrics.gauge(name, text), field) for name, field, text in _GAUGES]
    counters = [(metrics.counter(name, text), field) for name, field, text in _COUNTERS]
    workers = metrics.gauge("queue_workers", "Workers of a queue.")
    oldest = metrics.gauge("queue_oldest_seconds", "Age of the oldest job that is waiting or in progress.")
    for key, queue in metrics.worst("queue", described.items(), max_labelled, lambda item: ages[item[0]]):
        labels = {"stream": key[0], "partition": str(key[1]), "group": key[2]}
        for family, field in (*gauges, *counters):
            family.add(int(getattr(queue, field)), **labels)
        workers.add(len(queue.workers), **labels)
        oldest.add(ages[key], **labels)
    metrics.gauge(
        "queue_oldest_seconds_max", "Age of the oldest job of any queue.", max(ages.values(), default=0)
    )
    full = sum(bool(each.limit) for each in described.values())
    metrics.gauge("queues_full", "Queues that have reached queues.max.open.jobs in a partition.", full)
