"""`liftbridge-bench ingest`: plain messages into one partition, at full speed or at a given rate.

The time counts from the first message until the server reports the last one as committed, which means on disk
with the sync policy `always`. The publishers request no acks, so only NATS slows them down. A server that is
too slow loses messages, and the result reports how many. With `--rate`, messages are sent on a fixed
schedule, however slow the server is.

Every plain message passes nats-server first, so no server that reads from it can be faster. On a machine with
few cores, NATS is often the limit. The throughput of NATS alone is therefore measured too, with the same
publishers and the same nats-server. This happens right before each run, so that other load on the machine
affects both measurements equally.

A message counts as lost if it is not stored and the server has stored nothing for ten seconds.
"""

from __future__ import annotations

import argparse
import secrets
import socket
import time

import trio

from liftbridge.bench import common, publish, rounds, running
from liftbridge.bench.errors import BenchError
from liftbridge.bench.publishing import PublishResult, publishers
from liftbridge.bench.report import BenchmarkMetricSpec, WorkloadResult
from liftbridge.bench.sockets import connect_nats, receive_in_thread
from liftbridge.bench.target import BenchmarkTarget, PublishWorkload

WARM_UP_MESSAGES = 100_000
RECEIVE_BYTES = 1 << 20

FIGURES = (
    *publish.SPEED_FIGURES,
    BenchmarkMetricSpec("published_seconds", "seconds until NATS had all", 3),
    BenchmarkMetricSpec("nats_alone_messages_per_second", "messages/s of NATS alone"),
    BenchmarkMetricSpec("lost", "messages lost"),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_arguments(parser)
    common.add_sync(parser)
    common.add_replicas(parser)
    rounds.add_arguments(parser)
    parser.add_argument(
        "--publishers",
        type=common.positive,
        default=2,
        help="connections that publish (2); a nats-server spends one core on each",
    )
    publish.add_rate(parser, "as fast as NATS takes them")
    parser.add_argument(
        "--no-ceiling",
        action="store_true",
        help="do not measure before each run how fast NATS alone delivers the same messages",
    )


async def run(options: argparse.Namespace) -> list[WorkloadResult]:
    rounds.check(options)
    load = PublishWorkload(
        options.messages,
        options.size,
        publishers=options.publishers,
        via="plain",
        policy="none",
        rate=options.rate,
    )
    running.check_nats(options, load.via, "liftbridge-bench publish --via batches")

    async def once(target: BenchmarkTarget, _: None, label: str, warm_up: bool) -> rounds.BenchmarkRunResult:
        if warm_up:
            return await publish.run_once(target, load.only(WARM_UP_MESSAGES), label)
        alone = None if options.no_ceiling or load.rate else await measure_nats(target, load)
        measured = await publish.run_once(target, load, label)
        return rounds.BenchmarkRunResult({**measured.figures, "nats_alone_messages_per_second": alone})

    settings: dict[str, str | int | bool] = {
        "messages": load.messages,
        "size": load.size,
        "publishers": load.publishers,
        "partitions": 1,
        "acks": "none",
        "rate": publish.rate_of(load),
    }
    return await rounds.measure(options, FIGURES, settings, once, rounds.nothing)


async def measure_nats(target: BenchmarkTarget, load: PublishWorkload) -> float:
    """Measure how fast NATS alone delivers the same messages to a client that discards them.

    Returns messages per second, from the first send to the last receipt. Raises BenchError if any are lost.
    """
    subject = f"bench-{secrets.token_hex(4)}"
    expected = load.messages * len(f"MSG {subject} 1 {load.size}\r\n{'':{load.size}}\r\n")
    published: list[PublishResult] = []
    async with publishers(target, subject, load) as source:
        nats = target.server.nats
        connection, _ = await trio.to_thread.run_sync(connect_nats, nats, f"{subject} 1")
        with connection:

            async def publish() -> None:
                published.append(await source.run())

            async with trio.open_nursery() as nursery:
                nursery.start_soon(publish)
                end_ns = await receive_in_thread(connection, lambda: _discard(connection, expected))
    return load.messages / ((end_ns - published[0].first_ns) / 1e9)


def _discard(connection: socket.socket, expected: int) -> int:
    """Receive `expected` bytes; return the time of the last one in monotonic ns."""
    buffer = bytearray(RECEIVE_BYTES)
    received = 0
    while received < expected:
        try:
            count = connection.recv_into(buffer)
        except OSError as error:
            raise BenchError(
                f"the baseline measurement failed: NATS alone delivered {received} of {expected} bytes: "
                f"{error}"
            ) from error
        if not count:
            raise BenchError(f"NATS closed the connection after {received} of {expected} bytes")
        received += count
    return time.monotonic_ns()
