"""Work queues beside a pull consumer of JetStream and a consumer group of Redis Streams, all taking turns.

    python benchmarks/queues.py [--sync both] [--jobs 100000] [--workers 2] [--rate 200] [--repeat 3]

Each system has one server. Redis needs `redis-server` and `pip install redis hiredis`. queues_clients.py has
the workers: Python processes whose handlers do nothing.

Rate: workers do the jobs that wait in a stream. The time ends when the server says that all are confirmed.
JetStream gets a tenth of the jobs, and Redis with an XACK for each a fiftieth.
Latency: from before the publishing of a job to its handler, at `--rate` jobs per second, with one worker.

With `--sync always`, all three sync the disk before they acknowledge a publish (JetStream: `sync_interval:
always`, Redis: `appendfsync always`). Liftbridge and Redis also sync before they answer a confirmation. With
`never` they leave it to the system, or to a timer (JetStream: two minutes, Redis: one second).

Tests: tests/bench/test_bench_queues.py.
"""

from __future__ import annotations

import argparse
import asyncio
import ctypes
import multiprocessing
import shutil
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import deployments
import queues_clients as clients
from deployments import Settings
from tables import machine_line, spread, table

from liftbridge.bench import common, machine
from liftbridge.bench.cpu import CpuMeter

PROCESSES = multiprocessing.get_context("spawn")
START_SECONDS = 60.0
LOOK_SECONDS = 0.005
WARM_UP = 20  # jobs whose latency does not count
COLUMNS = {"jobs/s": 0, "server CPU us/job": 1, "worker CPU us/job": 1, "p50 ms": 2, "p99 ms": 2}

Figures = dict[str, float]


@dataclass(frozen=True)
class Target:
    """A running server, and one way to use it. A slow one gets only a `share` of the jobs."""

    name: str
    client: type[clients.Client]
    address: str
    pids: Sequence[int]
    share: float = 1.0


@contextmanager
def liftbridge(directory: Path, sync: str) -> Iterator[list[Target]]:
    with deployments.standalone(directory, sync) as process:
        pids = process.pid, process.server.nats_pid
        yield [
            Target("Liftbridge, `publish`", clients.Liftbridge, process.address, pids),
            Target("Liftbridge, `publisher`", clients.LiftbridgePublisher, process.address, pids),
        ]


@contextmanager
def jetstream(directory: Path, sync: str) -> Iterator[list[Target]]:
    with deployments.jetstream(Settings(others_sync=sync == "always"), directory, directory) as server:
        yield [Target("JetStream", clients.JetStream, f"nats://{server.address}", server.pids, 0.1)]


@contextmanager
def redis(directory: Path, sync: str) -> Iterator[list[Target]]:
    with deployments.redis(Settings(sync=sync), directory) as server:
        address = f"redis://{server.address}"
        yield [
            Target("Redis, XACK per job", clients.RedisEach, address, server.pids, 0.02),
            Target("Redis, XACK per read", clients.Redis, address, server.pids),
        ]


SYSTEMS = {"liftbridge": liftbridge, "jetstream": jetstream, "redis": redis}


class Workers:
    """Worker processes for a block. They are connected when it begins, and `start` lets them work."""

    def __init__(self, target: Target, stream: str, number: int, waits: Any = None) -> None:
        self._start = PROCESSES.Barrier(number + 1, timeout=START_SECONDS)
        self._counts = [PROCESSES.RawValue(ctypes.c_int64) for _ in range(number)]
        arguments = target.client, target.address, stream, self._start
        self.all = [
            PROCESSES.Process(target=clients.work, args=(*arguments, count, waits)) for count in self._counts
        ]

    def __enter__(self) -> Workers:
        for process in self.all:
            process.start()
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.all:
            process.kill()
            process.join()

    async def start(self) -> None:
        await asyncio.to_thread(self._start.wait)

    async def handled(self, jobs: int) -> None:
        """Wait until the handlers have got so many jobs."""
        while sum(count.value for count in self._counts) < jobs:
            if not all(process.is_alive() for process in self.all):
                raise SystemExit("a worker has ended; it tells above why")
            await asyncio.sleep(LOOK_SECONDS)


@asynccontextmanager
async def new_stream(target: Target) -> AsyncIterator[tuple[clients.Client, str]]:
    async with AsyncExitStack() as stack:
        client, name = target.client(), f"jobs{time.monotonic_ns()}"
        await client.connect(target.address, stack)
        await client.create(name)
        yield client, name
        await client.delete(name)


async def rate(target: Target, options: argparse.Namespace) -> Figures:
    """Have workers do the jobs that wait."""
    jobs = max(1, round(options.jobs * target.share))
    async with new_stream(target) as (client, stream):
        for first in range(0, jobs, clients.CHUNK):
            await client.fill(stream, [bytes(options.size)] * min(clients.CHUNK, jobs - first))
        with Workers(target, stream, options.workers) as workers:
            await workers.start()
            of_servers = CpuMeter({str(pid): pid for pid in target.pids})
            of_workers = CpuMeter({process.name: process.pid for process in workers.all})
            begin = time.perf_counter()
            await workers.handled(jobs)
            while await client.unconfirmed(stream):  # noqa: ASYNC110  # another process changes it
                await asyncio.sleep(LOOK_SECONDS)
            return {
                "jobs/s": jobs / (time.perf_counter() - begin),
                "server CPU us/job": _seconds(of_servers) * 1e6 / jobs,
                "worker CPU us/job": _seconds(of_workers) * 1e6 / jobs,
            }


def _seconds(meter: CpuMeter) -> float:
    return sum(seconds or 0.0 for seconds in meter.used().values())


async def latency(target: Target, options: argparse.Namespace) -> Figures:
    """Publish jobs one by one to a worker that waits."""
    jobs = WARM_UP + max(1, round(options.rate * options.seconds))
    waits = PROCESSES.RawArray(ctypes.c_int64, jobs)
    async with new_stream(target) as (client, stream):
        with Workers(target, stream, 1, waits) as workers:
            await workers.start()
            for number in range(jobs):
                due = time.monotonic() + 1 / options.rate
                await client.publish(stream, clients.stamped(options.size))
                if number < WARM_UP:
                    await workers.handled(number + 1)
                await asyncio.sleep(due - time.monotonic())
            await workers.handled(jobs)
    ordered = sorted(waits[WARM_UP:])
    return {f"p{part} ms": ordered[len(ordered) * part // 100] / 1e6 for part in (50, 99)}


def measure(options: argparse.Namespace, sync: str) -> list[list[str]]:
    """Run all systems with one sync policy. Returns the rows of the table."""
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.data_dir))).resolve()
        systems = [stack.enter_context(SYSTEMS[name](directory / name, sync)) for name in options.system]
        for _ in range(options.repeat):
            for target in (target for targets in systems for target in targets):
                figures = asyncio.run(rate(target, options)) | asyncio.run(latency(target, options))
                told = ", ".join(f"{value:,.{COLUMNS[name]}f} {name}" for name, value in figures.items())
                print(f"{target.name}, {sync}: {told}", file=sys.stderr, flush=True)
                for column, value in figures.items():
                    found[target.name][column].append(value)
    return [
        [name, sync, *(spread(values[column], decimals) for column, decimals in COLUMNS.items())]
        for name, values in found.items()
    ]


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--system", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="(all)")
    add("--jobs", type=common.positive, default=100_000, help="that wait in a run (100000)")
    add("--workers", type=common.positive, default=2, help="processes that do them (2)")
    add("--size", type=common.positive, default=256, help="bytes in a job (256)")
    add("--rate", type=common.positive, default=200, help="jobs per second for the latency (200)")
    add("--seconds", type=float, default=3.0, help="of a run for the latency (3)")
    add("--repeat", type=common.positive, default=3, help="runs; the median counts (3)")
    add("--data-dir", type=Path, default=Path(), help="where the servers' data is kept (.)")
    common.add_sync(parser, "both")
    options = parser.parse_args(arguments)
    if "redis" in options.system and not (shutil.which("redis-server") and find_spec("hiredis")):
        parser.error("Redis needs `redis-server` and `pip install redis hiredis`; --system leaves it out")
    return options


def main(options: argparse.Namespace) -> None:
    facts = machine.describe()  # before the load: the load average is to be that of the others
    policies = ("always", "never") if options.sync == "both" else (options.sync,)
    rows = [row for sync in policies for row in measure(options, sync)]
    print(machine_line(facts))
    print(table(["", "sync", *COLUMNS], rows))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no server is left
    main(parse())
