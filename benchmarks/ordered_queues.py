"""What the order per key costs a work queue, on one server.

    python benchmarks/ordered_queues.py [--sync always] [--jobs 200000] [--slow-jobs 15000] [--repeat 3]

Rate: the measurement of queues.py, with and without order. Each job has a random one of 10,000 keys.
Busy: the share of the time that 50 handlers spend in jobs of 10 ms, each with a random one of 100 keys. The
time runs from the first job to the last.

Tests: tests/bench/test_bench_queues.py.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import queues
import queues_clients as clients
from tables import machine_line, spread, table

from liftbridge.bench import common, machine
from liftbridge.client import Job, Outgoing, connect

HANDLERS, FEW_KEYS, JOB_SECONDS = 50, 100, 0.01
COLUMNS = {
    "jobs/s": 0,
    "server CPU us/job": 1,
    "worker CPU us/job": 1,
    "% busy, 1 worker": 0,
    f"% busy, {HANDLERS} workers": 0,
}


async def busy_percent(address: str, jobs: int, workers: int, *, ordered: bool) -> float:
    """Measure how busy the handlers are, if they are divided among so many workers."""
    stream, chance = f"jobs{time.monotonic_ns()}", random.Random(0)
    runs: list[tuple[float, float]] = []
    all_done = asyncio.get_running_loop().create_future()

    async def handle(job: Job) -> None:
        began = time.perf_counter()
        await asyncio.sleep(JOB_SECONDS)
        runs.append((began, time.perf_counter()))
        if len(runs) == jobs:
            all_done.set_result(None)

    async with connect(address) as client:
        await client.create_stream(stream)
        async with client.publisher(stream) as publisher:
            await publisher.send_batch(
                Outgoing(b"job", key=b"%d" % chance.randrange(FEW_KEYS)) for _ in range(jobs)
            )
        settings = {"group": clients.GROUP, "concurrency": HANDLERS // workers, "ordered": ordered}
        tasks = [asyncio.create_task(client.work(stream, handle, **settings)) for _ in range(workers)]
        ended, _ = await asyncio.wait([all_done, *tasks], return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        ended.pop().result()
        await client.delete_stream(stream)
    return 100 * sum(end - began for began, end in runs) / HANDLERS / (runs[-1][1] - min(runs)[0])


async def measure(target: queues.Target, options: argparse.Namespace) -> list[float]:
    """Return the figures of one run, in the order of `COLUMNS`."""
    rate, ordered = await queues.rate(target, options), target.client.ordered
    busy = [await busy_percent(target.address, options.slow_jobs, n, ordered=ordered) for n in (1, HANDLERS)]
    return [*rate.values(), *busy]


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("--jobs", type=common.positive, default=200_000, help="for the rate (200000)")
    add("--workers", type=common.positive, default=2, help="processes for the rate (2)")
    add("--size", type=common.positive, default=256, help="bytes in a job for the rate (256)")
    add("--slow-jobs", type=common.positive, default=15_000, help="for the busy time (15000)")
    add("--sync", choices=("always", "never"), default="always", help="the sync policy (always)")
    add("--repeat", type=common.positive, default=3, help="runs; the median counts (3)")
    add("--data-dir", type=Path, default=Path(), help="where the server's data is kept (.)")
    return parser.parse_args(arguments)


def main(options: argparse.Namespace) -> None:
    print(machine_line(machine.describe()))
    runs: dict[str, list[list[float]]] = {"unordered": [], "ordered": []}
    with (
        tempfile.TemporaryDirectory(dir=options.data_dir) as directory,
        queues.liftbridge(Path(directory).resolve(), options.sync) as (target, _),
    ):
        for _ in range(options.repeat):
            for name, client in zip(runs, (clients.LiftbridgeKeys, clients.LiftbridgeOrdered), strict=True):
                runs[name].append(asyncio.run(measure(replace(target, client=client), options)))
    rows = [
        [name, *map(spread, zip(*figures, strict=True), COLUMNS.values())] for name, figures in runs.items()
    ]
    print(table(["", *COLUMNS], rows))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no server is left
    main(parse())
