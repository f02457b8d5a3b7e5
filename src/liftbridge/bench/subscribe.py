"""`liftbridge-bench subscribe`: subscribers that replay a stream from its beginning or tail it.

*Replay*, from the first message to the last: the stream is filled before the measurement, so the messages are
in the page cache, as usual for recent ones. The time counts from the first request until all clients have
received the last message.

*Tail* (`--tail`): the subscribers are at the end of the stream while publishers publish. The time counts from
the first message until every subscriber has received every message. The CPU time of the server includes the
work for the publishers.
"""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from liftbridge.bench import common, delivery, publish, replay, rounds, running
from liftbridge.bench.cpu import CpuMeter, cpu_figures
from liftbridge.bench.jetstream_subscriber import KINDS
from liftbridge.bench.report import BenchmarkMetricSpec, WorkloadResult
from liftbridge.bench.target import BenchmarkSubscriber, BenchmarkTarget, PublishWorkload, SubscriberResult

# Large enough that the server never waits for window updates on one machine.
DEFAULT_WINDOW = 16 << 20
FILL_WINDOW = 8192

FIGURES = (
    BenchmarkMetricSpec("messages_per_second", "messages/s, all subscribers"),
    BenchmarkMetricSpec("megabytes_per_second", "MB/s of payload", 1),
    BenchmarkMetricSpec("server_cpu_us_per_message", "server CPU us/message", 3),
    BenchmarkMetricSpec("all_cpu_us_per_message", "CPU us/message of all servers", 3),
    BenchmarkMetricSpec("generator_cpu_us_per_message", "subscriber CPU us/message", 3),
    BenchmarkMetricSpec("seconds", "seconds", 3),
    BenchmarkMetricSpec("wire_bytes_per_message", "bytes/message on the wire", 1),
    BenchmarkMetricSpec("bytes_per_data_frame", "bytes/DATA frame"),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_arguments(parser)
    parser.set_defaults(sync="never")
    common.add_replicas(parser)
    rounds.add_arguments(parser)
    parser.add_argument("--batches", action="store_true", help="use SubscribeBatches and PublishBatches")
    parser.add_argument("--tail", action="store_true", help="follow the stream while publishers publish")
    parser.add_argument(
        "--publishers", type=common.positive, default=1, help="with --tail: connections that publish (1)"
    )
    add_subscriber_arguments(parser, "--window")


def add_subscriber_arguments(
    parser: argparse.ArgumentParser, window: str = "--flow-control-window", subscribers: int = 1
) -> None:
    parser.add_argument(
        "--subscribers",
        type=common.positive,
        default=subscribers,
        help=f"connections with a subscription each ({subscribers})",
    )
    parser.add_argument(
        window,
        type=_window,
        default=DEFAULT_WINDOW,
        help=f"HTTP/2 flow-control window in bytes ({DEFAULT_WINDOW}; {replay.HTTP2_WINDOW} is HTTP/2's own)",
    )
    parser.add_argument(
        "--jetstream-consumer",
        choices=KINDS,
        default=KINDS[0],
        help=f"with --against jetstream: the kind of its ordered consumers ({KINDS[0]})",
    )


async def run(options: argparse.Namespace) -> list[WorkloadResult]:
    rounds.check(options)
    via = "batches" if options.batches else "nats"
    running.check_nats(options, via, "--batches")
    load = PublishWorkload(
        options.messages, options.size, publishers=options.publishers, window=FILL_WINDOW, via=via
    )
    settings = {
        "messages": options.messages,
        "size": options.size,
        "subscribers": options.subscribers,
        "partitions": 1,
        "window": options.window,
    }

    async def replayed(
        target: BenchmarkTarget, stream: str, label: str, warm_up: bool
    ) -> rounds.BenchmarkRunResult:
        async with AsyncExitStack() as stack:
            subscribers = [
                await stack.enter_async_context(target.subscriber(options.window, batches=load.batches))
                for _ in range(options.subscribers)
            ]
            cpu = CpuMeter(target.server.pids)
            received = await _replay(subscribers, stream, options.messages, label)
            used = cpu.used()
        seconds = (max(one.end_ns for one in received) - min(one.begin_ns for one in received)) / 1e9
        return _measured(options, target, received, seconds, used)

    async def followed(
        target: BenchmarkTarget, _: None, label: str, warm_up: bool
    ) -> rounds.BenchmarkRunResult:
        this = load.only(load.messages // publish.WARM_UP_SHARE) if warm_up else load
        done = await delivery.deliver(target, this, options.subscribers, options.window, label)
        return _measured(options, target, done.received, done.seconds, done.used)

    @asynccontextmanager
    async def filled(target: BenchmarkTarget) -> AsyncIterator[str]:
        async with target.stream() as stream:
            await publish.store(target, stream, load, f"filling the stream, {target.name}")
            yield stream

    if load.batches:
        settings["via"] = via
    if options.tail:
        settings |= {"tail": True, "publishers": options.publishers}
        return await rounds.measure(options, FIGURES, settings, followed, rounds.nothing)
    return await rounds.measure(options, FIGURES, settings, replayed, filled)


async def _replay(
    subscribers: list[BenchmarkSubscriber], stream: str, messages: int, label: str
) -> list[SubscriberResult]:
    received: list[SubscriberResult] = []

    async def one(subscriber: BenchmarkSubscriber) -> None:
        received.append(await subscriber.run(stream, messages))

    async with trio.open_nursery() as watching:
        watching.start_soon(delivery.show_received, subscribers, messages * len(subscribers), label)
        async with trio.open_nursery() as nursery:
            for subscriber in subscribers:
                nursery.start_soon(one, subscriber)
        watching.cancel_scope.cancel()
    return received


def _measured(
    options: argparse.Namespace,
    target: BenchmarkTarget,
    received: list[SubscriberResult],
    seconds: float,
    used: Mapping[str, float | None],
) -> rounds.BenchmarkRunResult:
    count = options.messages * options.subscribers
    data_bytes = sum(one.data_bytes for one in received)
    data_frames = sum(one.data_frames for one in received)
    return rounds.BenchmarkRunResult(
        {
            **cpu_figures(target.server.pids, used, count, sum(one.cpu_ns for one in received)),
            "messages_per_second": count / seconds,
            "megabytes_per_second": count * options.size / seconds / 1e6,
            "seconds": seconds,
            "wire_bytes_per_message": data_bytes / count,
            "bytes_per_data_frame": data_bytes / data_frames if data_frames else None,
        }
    )


def _window(text: str) -> int:
    window = int(text.replace("_", ""))
    if not replay.HTTP2_WINDOW <= window < 1 << 31:
        raise argparse.ArgumentTypeError(f"the window must be {replay.HTTP2_WINDOW} to {2**31 - 1} bytes")
    return window
