"""The command-line options that all workloads share, and the servers that they run against."""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from liftbridge.admin import connection
from liftbridge.bench import disk, output, running
from liftbridge.bench.errors import BenchError
from liftbridge.bench.running import REQUEST_TIMEOUT
from liftbridge.bench.server import ServerUnderTest, own_cluster
from liftbridge.util.progress import ProgressBar

SYNC_POLICIES = ("never", "interval", "always")
STOP_SECONDS = 20.0
PROGRESS_SECONDS = 0.1


def add_arguments(
    parser: argparse.ArgumentParser, *, messages: int = 1_000_000, size: int = 128, repeat: int = 3
) -> None:
    """Add the options of every workload, with these defaults."""
    parser.add_argument("--messages", type=positive, default=messages, help=f"messages in a run ({messages})")
    parser.add_argument("--size", type=positive, default=size, help=f"bytes in a message ({size})")
    parser.add_argument(
        "--repeat", type=positive, default=repeat, help=f"runs; the median is reported ({repeat})"
    )
    output.add_arguments(parser)
    parser.add_argument(
        "--data-dir",
        type=output.expanded_path,
        default=Path(),
        help="where the server's temporary data directory is made; its disk is measured (current directory)",
    )
    group = parser.add_argument_group("running servers, instead of those started for the benchmark")
    group.add_argument("--context", metavar="NAME", help="use this saved connection of `liftbridge context`")
    connection.add_flags(
        group, "--server", "gRPC address of a server; may be repeated", default_timeout=REQUEST_TIMEOUT
    )
    group.add_argument(
        "--nats",
        help=f"their NATS server, host:port ({running.LOCAL_NATS} if --server is a loopback address)",
    )
    group.add_argument(
        "--server-pid",
        type=positive,
        action="append",
        help="the process id of a server, to measure its CPU time; may be repeated",
    )
    group.add_argument("--nats-pid", type=positive, help="the process id of their NATS server")


def add_replicas(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--replicas",
        type=positive,
        help="replicas of each partition (1); without running servers, as many servers are started",
    )


def add_sync(parser: argparse.ArgumentParser, default: str = "always") -> None:
    parser.add_argument(
        "--sync",
        choices=(*SYNC_POLICIES, "both"),
        default=default,
        help=f"sync policy of the server that is started ({default}); both: never, then always",
    )


def sync_policies(options: argparse.Namespace) -> list[str]:
    """Return the sync policies to measure. `both` does not apply to an already running server."""
    return ["never", "always"] if options.sync == "both" and not running.selected(options) else [options.sync]


@asynccontextmanager
async def server_under_test(options: argparse.Namespace, sync: str) -> AsyncIterator[ServerUnderTest]:
    """Yield the servers that the options name, or start some with the policy `sync`. Raises BenchError."""
    if running.selected(options):
        yield running.cluster(options)
        return
    check_data_dir(options)
    async with own_cluster(sync, options.data_dir, options.replicas or 1) as server:
        yield server


def check_data_dir(options: argparse.Namespace) -> None:
    """Raise BenchError if `--data-dir` is not a directory."""
    if not options.data_dir.is_dir():
        raise BenchError(f"--data-dir {options.data_dir} is not a directory; create it, or name another")


async def disk_speed(server: ServerUnderTest) -> dict[str, float]:
    """Measure the sync latency of the server's disk. Returns {} if its data directory is unknown."""
    if server.directory is None:
        return {}
    return await trio.to_thread.run_sync(disk.probe, server.directory)


async def show_progress(done: Callable[[], int], total: int, label: str) -> None:
    """Show a progress bar until cancelled."""
    with ProgressBar(total, label) as bar:
        while True:
            bar.update(done())
            await trio.sleep(PROGRESS_SECONDS)


def positive(text: str) -> int:
    """Parse a number of at least 1; underscores are allowed."""
    number = int(text.replace("_", ""))
    if number < 1:
        raise argparse.ArgumentTypeError(f"{text} is not positive")
    return number
