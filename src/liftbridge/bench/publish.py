"""`liftbridge-bench publish`: messages with acks, one at a time or many in flight, over NATS or gRPC.

The run is timed from the first message to the last ack. Without acks, it ends when the server reports the
last message as committed. The benchmark checks that each message gets exactly one ack, that no ack reports an
error, and that all offsets differ. Afterwards the server must have stored exactly the published messages.

Latency is measured from a message's send time to its ack. With `--rate`, it is measured from the scheduled
send time instead. That avoids coordinated omission: it includes the time for which a slow server delays
sending, as a real application would experience it.
"""

from __future__ import annotations

import argparse
import time

import trio

from liftbridge.bench import common, latency, rounds, running
from liftbridge.bench.cpu import CpuMeter, cpu_figures
from liftbridge.bench.errors import BenchError
from liftbridge.bench.messages import POLICIES
from liftbridge.bench.publishing import PublisherGroup, PublishResult, publishers
from liftbridge.bench.report import BenchmarkMetricSpec, WorkloadResult
from liftbridge.bench.target import BenchmarkTarget, PublishWorkload
from liftbridge.util.progress import ProgressBar

DEFAULT_WINDOW = 1024
MAX_WINDOW = 1 << 20
IDLE_SECONDS = 10.0
"""Messages count as lost when the server has stored nothing new for this long."""
# The range of intervals for polling the stored count. Polls load the server, so they are frequent only when a
# run is nearly complete.
POLL_MIN_SECONDS = 0.001
POLL_MAX_SECONDS = 0.1
PIPELINED_MESSAGES = 1_000_000
SYNCHRONOUS_MESSAGES = 20_000
WARM_UP_SHARE = 10

SPEED_FIGURES = (
    BenchmarkMetricSpec("messages_per_second", "messages/s"),
    BenchmarkMetricSpec("megabytes_per_second", "MB/s of payload", 1),
    BenchmarkMetricSpec("server_cpu_us_per_message", "server CPU us/message", 3),
    BenchmarkMetricSpec("nats_cpu_us_per_message", "nats-server CPU us/message", 3),
    BenchmarkMetricSpec("all_cpu_us_per_message", "CPU us/message of all servers", 3),
    BenchmarkMetricSpec("generator_cpu_us_per_message", "publisher CPU us/message", 3),
    BenchmarkMetricSpec("seconds", "seconds", 3),
)
FIGURES = (
    *SPEED_FIGURES,
    BenchmarkMetricSpec("acks", "acks"),
    BenchmarkMetricSpec("lost", "messages lost"),
    *latency.figures("ack", "ack latency"),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_arguments(parser, size=256)
    parser.set_defaults(messages=None)
    common.add_sync(parser)
    common.add_replicas(parser)
    rounds.add_arguments(parser)
    add_load_arguments(parser, window=DEFAULT_WINDOW)


def add_load_arguments(
    parser: argparse.ArgumentParser, window: int, rate: float = 0.0, publishers: int = 1
) -> None:
    """Add the options that say how to publish."""
    parser.add_argument(
        "--publishers",
        type=common.positive,
        default=publishers,
        help=f"connections that publish ({publishers})",
    )
    parser.add_argument(
        "--window",
        type=_window,
        default=window,
        help=f"messages of a publisher that may wait for their acks ({window}); 1 publishes one at a time",
    )
    parser.add_argument(
        "--via",
        choices=("nats", "grpc", "async", "batches"),
        help="nats: publish envelopes with an ack inbox (default); "
        "grpc: PublishAsync, or with --window 1 the unary Publish; async: PublishAsync with any window; "
        "batches: PublishBatches, and SubscribeBatches for subscribers",
    )
    parser.add_argument("--ack-policy", choices=tuple(POLICIES), default="leader", help="(leader)")
    add_rate(parser, "as fast as acks come", rate)


def add_rate(parser: argparse.ArgumentParser, without: str, rate: float = 0.0) -> None:
    """Add `--rate`. `without` is the help text for the behaviour when no rate is set."""
    parser.add_argument(
        "--rate",
        type=_rate,
        default=rate,
        help="messages a second, all publishers together: an open loop, in which each message has a time at "
        "which it is to be sent, and latency counts from there "
        f"({f'{rate:.0f}; 0: ' if rate else ''}{without})",
    )


def rate_of(load: PublishWorkload) -> str:
    """Return the description of a load's rate."""
    if load.rate:
        return f"{load.rate:,.0f}/s, open loop"
    return "closed loop" if load.acked else "as fast as it is taken"


def load_of(options: argparse.Namespace, *, stamped: bool = False) -> PublishWorkload:
    default = SYNCHRONOUS_MESSAGES if options.window == 1 else PIPELINED_MESSAGES
    return PublishWorkload(
        messages=default if options.messages is None else options.messages,
        size=options.size,
        publishers=options.publishers,
        window=options.window,
        via=options.via or "nats",
        policy=options.ack_policy,
        rate=options.rate,
        stamped=stamped,
    )


def settings_of(load: PublishWorkload) -> dict[str, str | int | bool]:
    return {
        "via": load.via,
        "acks": load.policy,
        "messages": load.messages,
        "size": load.size,
        "publishers": load.publishers,
        "window": load.window,
        "rate": rate_of(load),
        "partitions": load.partitions,
    }


async def run(options: argparse.Namespace) -> list[WorkloadResult]:
    rounds.check(options)
    return await measure(options)


async def measure(options: argparse.Namespace, targets: rounds.Targets | None = None) -> list[WorkloadResult]:
    """Run the publish workload. `targets` is passed to `rounds.measure`."""
    load = load_of(options)
    running.check_nats(options, load.via)

    async def once(target: BenchmarkTarget, _: None, label: str, warm_up: bool) -> rounds.BenchmarkRunResult:
        return await run_once(target, load.only(load.messages // WARM_UP_SHARE) if warm_up else load, label)

    return await rounds.measure(options, FIGURES, settings_of(load), once, rounds.nothing, targets)


async def run_once(target: BenchmarkTarget, load: PublishWorkload, label: str) -> rounds.BenchmarkRunResult:
    """Publish to a new stream. Raises BenchError."""
    async with target.stream() as stream, publishers(target, stream, load) as source:
        cpu = CpuMeter(target.server.pids)
        published = await watched(source, load, label)
        end_ns = published.end_ns
        stored = load.messages
        if load.policy == "none":
            stored, committed_ns = await wait_stored(target, stream, load.messages, label)
            end_ns = max(end_ns, committed_ns)
        used = cpu.used()
        await check_stored(target, stream, load.messages, stored)
    if not stored:
        raise BenchError("the server stored nothing; does --nats name the NATS server that it uses?")
    seconds = (end_ns - published.first_ns) / 1e9
    figures = cpu_figures(target.server.pids, used, stored, published.cpu_ns)
    figures |= {
        "messages_per_second": stored / seconds,
        "megabytes_per_second": stored * load.size / seconds / 1e6,
        "seconds": seconds,
        "sent_seconds": (published.sent_ns - published.first_ns) / 1e9,
        "published_seconds": (published.end_ns - published.first_ns) / 1e9,
        "acks": published.acks,
        "stored": stored,
        "lost": load.messages - stored,
    }
    figures |= latency.run_figures("ack", published.latency)
    return rounds.BenchmarkRunResult(figures, {"ack": published.latency} if load.acked else {})


async def store(target: BenchmarkTarget, stream: str, load: PublishWorkload, label: str) -> None:
    """Fill an empty stream and wait for the acks, without measuring. Raises BenchError."""
    async with publishers(target, stream, load) as source:
        await watched(source, load, label)
    await check_stored(target, stream, load.messages, load.messages)


async def watched(source: PublisherGroup, load: PublishWorkload, label: str) -> PublishResult:
    """Publish with a progress bar. Raises BenchError."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(common.show_progress, lambda: source.done, load.messages, label)
        published = await source.run()
        nursery.cancel_scope.cancel()
    return published


async def wait_stored(target: BenchmarkTarget, stream: str, messages: int, label: str) -> tuple[int, int]:
    """Wait until all published messages are committed, or until the committed count stops growing.

    Returns the number of committed messages, and when that count was first seen, in monotonic ns.
    """
    start = time.monotonic_ns()
    stored = 0
    changed = start
    idle_since = trio.current_time()
    with ProgressBar(messages, label) as bar:
        while stored < messages:
            count, _ = await target.stored(stream)
            now = time.monotonic_ns()
            if count > stored:
                stored = count
                changed = now
                bar.update(stored)
                idle_since = trio.current_time()
            elif trio.current_time() - idle_since > IDLE_SECONDS:
                break
            rest = (messages - stored) * (now - start) / 1e9 / stored if stored else 0.0
            await trio.sleep(min(POLL_MAX_SECONDS, max(POLL_MIN_SECONDS, rest / 2)))
    return stored, changed


async def check_stored(target: BenchmarkTarget, stream: str, messages: int, committed: int) -> None:
    """Raise BenchError unless the server has stored every committed message once."""
    stored = (await target.stored(stream))[1]
    if stored > messages or stored < committed:
        raise BenchError(
            f"{messages} messages were published, {committed} are acked, but {stored} are stored"
        )


def _window(text: str) -> int:
    window = common.positive(text)
    if window > MAX_WINDOW:
        raise argparse.ArgumentTypeError(f"the window must be at most {MAX_WINDOW} messages")
    return window


def _rate(text: str) -> float:
    rate = float(text.replace("_", ""))
    if not 0 <= rate <= 1e8:
        raise argparse.ArgumentTypeError("the rate must be between 0 (unlimited) and 100,000,000 per second")
    return rate
