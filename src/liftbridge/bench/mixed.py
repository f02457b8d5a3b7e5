"""`liftbridge-bench mixed`: publishers with acks and subscribers at the same time, at full speed.

It shows how much reading and writing slow each other down: the throughput of both, and the latencies to the
ack and to the delivery. Publishers wait for acks before they send more, unless `--rate` is given.

To size a cluster, give it the partitions, replicas, keys and payloads of an application.
"""

from __future__ import annotations

import argparse

from liftbridge.bench import common, e2e, events, latency, publish, rounds, subscribe
from liftbridge.bench.report import BenchmarkMetricSpec, WorkloadResult

MESSAGES = 500_000

FIGURES = (
    BenchmarkMetricSpec("published_per_second", "messages/s published"),
    BenchmarkMetricSpec("messages_per_second", "messages/s delivered, all"),
    BenchmarkMetricSpec("megabytes_per_second", "MB/s of payload delivered", 1),
    *e2e.TIME_FIGURES,
    BenchmarkMetricSpec("acks", "acks"),
    BenchmarkMetricSpec("delivered", "messages delivered"),
    *latency.figures("ack", "publish to ack"),
    *latency.figures("delivery", "publish to delivery"),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_arguments(parser, messages=MESSAGES, size=256)
    common.add_sync(parser)
    publish.add_load_arguments(parser, window=publish.DEFAULT_WINDOW, publishers=2)
    common.add_replicas(parser)
    rounds.add_arguments(parser)
    subscribe.add_subscriber_arguments(parser, subscribers=4)
    events.add_arguments(parser)


async def run(options: argparse.Namespace) -> list[WorkloadResult]:
    return await e2e.follow(options, FIGURES)
