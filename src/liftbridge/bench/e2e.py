"""`liftbridge-bench e2e`: the latency from publish to delivery, at a given rate.

Each message carries its scheduled send time, so the latency includes every delay: a publisher that is late
because its window is full, NATS, the server, the disk with `--sync always`, and the subscriber. `--rate 0`
sends each message as soon as the window has room.
"""

from __future__ import annotations

import argparse

from liftbridge.bench import common, delivery, events, latency, publish, rounds, running, subscribe
from liftbridge.bench.report import BenchmarkMetricSpec, WorkloadResult
from liftbridge.bench.target import BenchmarkTarget

RATE = 10_000.0
MESSAGES = 100_000
WINDOW = 1 << 16

TIME_FIGURES = (
    BenchmarkMetricSpec("server_cpu_us_per_message", "server CPU us/delivery", 3),
    BenchmarkMetricSpec("nats_cpu_us_per_message", "nats-server CPU us/delivery", 3),
    BenchmarkMetricSpec("all_cpu_us_per_message", "CPU us/delivery of all servers", 3),
    BenchmarkMetricSpec("generator_cpu_us_per_message", "load CPU us/delivery", 3),
    BenchmarkMetricSpec("seconds", "seconds", 3),
)
FIGURES = (
    *latency.figures("delivery", "publish to delivery"),
    *latency.figures("ack", "publish to ack"),
    BenchmarkMetricSpec("published_per_second", "messages/s published"),
    BenchmarkMetricSpec("messages_per_second", "messages/s delivered"),
    *TIME_FIGURES,
    BenchmarkMetricSpec("delivered", "messages delivered"),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_arguments(parser, messages=MESSAGES, size=256)
    common.add_sync(parser)
    publish.add_load_arguments(parser, window=WINDOW, rate=RATE)
    common.add_replicas(parser)
    rounds.add_arguments(parser)
    subscribe.add_subscriber_arguments(parser)
    events.add_arguments(parser)


async def run(options: argparse.Namespace) -> list[WorkloadResult]:
    return await follow(options, FIGURES)


async def follow(
    options: argparse.Namespace, figures: tuple[BenchmarkMetricSpec, ...]
) -> list[WorkloadResult]:
    """Run publishers and subscribers concurrently, for this workload and `mixed`. Raises BenchError."""
    rounds.check(options)
    load = events.applied(options, publish.load_of(options, stamped=True))
    running.check_nats(options, load.via)

    async def once(target: BenchmarkTarget, _: None, label: str, warm_up: bool) -> rounds.BenchmarkRunResult:
        this = load.only(load.messages // publish.WARM_UP_SHARE) if warm_up else load
        delivered = await delivery.deliver(
            target, this, options.subscribers, options.flow_control_window, label
        )
        latencies = {"delivery": delivered.latency}
        if this.acked:
            latencies["ack"] = delivered.published.latency
        return rounds.BenchmarkRunResult(delivered.figures(this), latencies)

    settings = publish.settings_of(load) | events.settings_of(load) | {"subscribers": options.subscribers}
    return await rounds.measure(options, figures, settings, once, rounds.nothing)
