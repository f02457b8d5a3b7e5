"""Describes the problems of partitions, for `Status` and `DescribeStreams`.

The metadata cannot show why a partition has no leader although an eligible replica is running, so the
controller adds the verdict of `core/metadata/comparison.py` to its reports. It replaces the problem
`no_leader`, whose advice would be to start servers that are running.

Tests: tests/virtual/test_virtual_doubtful_logs.py.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import islice

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.partition_health import PartitionHealthProblem
from liftbridge.core.metadata.comparison import Wait
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.conditions import StatusCondition

# The maximum number of partition problems in a response.
MAX_LISTED = 1000


def partition_problem(
    stream: str, partition: int, problem: PartitionHealthProblem, broker: str
) -> cluster_pb2.PartitionProblem:
    """Return the entry for a problem that `broker` reports."""
    encoded = cluster_pb2.Problem(
        cause=problem.cause.label,
        reason=problem.reason,
        advice=problem.advice,
        stores=problem.stores,
        reads=problem.reads,
        since=problem.since_ns,
        broker=broker,
    )
    return cluster_pb2.PartitionProblem(stream=stream, partition=partition, problem=encoded)


def blocked_elections(
    cluster: ClusterMember, broker: str, streams: Container[str]
) -> list[cluster_pb2.PartitionProblem]:
    """Return what up to `MAX_LISTED` elections of `streams` wait for, if this server is the controller."""
    blocked = cluster.sessions.blocked_elections() if cluster.is_running else []
    problems = (
        cluster_pb2.PartitionProblem(
            stream=stream.name, partition=partition.id, problem=_explain(stream.name, wait, broker)
        )
        for stream, partition, wait in blocked
        if stream.name in streams
    )
    return list(islice(problems, MAX_LISTED))


def _explain(stream: str, wait: Wait, broker: str) -> cluster_pb2.Problem:
    awaited = " and ".join(wait.awaited)
    if wait.doubtful:
        reason = f"{' and '.join(wait.doubtful)} may have lost messages, so the election waits for {awaited}"
        advice = (
            f"start {awaited}, or if a server is running, fix what keeps it from opening its log. If that is "
            f"impossible, accept the risk of a loss with `liftbridge cluster elect {stream} --unclean`"
        )
    else:
        reason = f"the election waits until {' or '.join(wait.awaited)} has opened its log"
        advice = f"if that lasts, fix the problem that the status or the log shows for {awaited}"
    cause = StatusCondition.ELECTION_WAITS.label
    reason = f"nobody leads the partition: {reason}"
    return cluster_pb2.Problem(cause=cause, reason=reason, advice=advice, broker=broker)
