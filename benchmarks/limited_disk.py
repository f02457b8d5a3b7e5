"""The latency of acks for keyed events when each server has the disk of a standard cloud volume.

    python benchmarks/limited_disk.py [--servers 1 3] [--partitions 100 1000] [--against PYTHON]

The disks are a model (`tests/system/chaos/machine.c`) with 3,000 writes a second, 125 MB/s and 1 ms per sync.
It serves all syncs, including those that a server does in the background. A producer at each server sends
256-byte events with random keys to a stream with a replica on every server, so a disk has the same load with
one server as with three. A latency counts from the time at which its batch was due.

`--against` names the interpreter of another version, which is measured in turns with this one.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import deployments
from deployments import Deployment
from real_clients import HERE, THREE_DEFAULT
from steady_producer import Producer, latencies
from tables import machine_line, table

from liftbridge.bench import machine
from liftbridge.client import AckPolicy
from liftbridge.client.sync import connect

sys.path += [str(HERE.parent / "tests" / folder) for folder in ("support", "system")]
from chaos import machine as faulty

LIMITS = 3000, 125_000_000, 0.001
BATCHES_PER_SECOND = 100  # of each producer
WARM_UP_SECONDS = 5


async def _measure(cluster: Deployment, options: argparse.Namespace) -> list[float]:
    size = -(-options.rate // (BATCHES_PER_SECOND * len(cluster.servers)))
    producers = [Producer(each.address, "events", size, BATCHES_PER_SECOND) for each in cluster.servers]
    tasks = asyncio.gather(*(work() for each in producers for work in (each.produce, each.keep_calling)))
    began = time.monotonic() + WARM_UP_SECONDS
    await asyncio.wait([tasks], timeout=WARM_UP_SECONDS + options.seconds + 1)
    if tasks.done():
        tasks.result()
    tasks.cancel()
    with suppress(asyncio.CancelledError):
        await tasks
    return latencies(producers, began, began + options.seconds)


def _run(
    python: str, servers: int, partitions: int, directory: Path, options: argparse.Namespace
) -> list[str]:
    library, machines = faulty.build(), []

    def environment(home: Path) -> dict[str, str]:
        machines.append(faulty.Machine(library, directory / f"faults-{len(machines)}", home))
        return machines[-1].environment

    settings = replace(THREE_DEFAULT, servers=servers, environment=environment)
    with deployments.liftbridge(settings, directory, directory, python) as cluster:
        with connect(cluster.address) as client:
            while sum(each.votes for each in client.cluster.status().brokers) < servers:
                time.sleep(0.2)
            client.create_stream("events", partitions=partitions, replication_factor=servers)
            for partition in range(partitions):  # waits until all replicas have opened their logs
                client.publish("events", b"", partition=partition, ack_policy=AckPolicy.ALL, timeout=60)
        for each in machines:
            each.limit(*LIMITS)
        percentiles = statistics.quantiles(asyncio.run(_measure(cluster, options)), n=100)
        for each in machines:
            each.well()
    return [f"{percentiles[49]:,.1f}", f"{percentiles[98]:,.1f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rate", type=int, default=4000, help="events per second (4000)")
    parser.add_argument("--servers", type=int, nargs="+", default=[1, 3], help="(1 and 3)")
    parser.add_argument("--partitions", type=int, nargs="+", default=[100, 1000], help="(100 and 1000)")
    parser.add_argument("--seconds", type=float, default=30, help="the length of a measurement (30)")
    parser.add_argument("--against", metavar="PYTHON", help="the interpreter of another version")
    options, facts, rows = parser.parse_args(), machine.describe(), []
    versions = {"this": sys.executable} | ({"other": options.against} if options.against else {})
    for servers, partitions in itertools.product(options.servers, options.partitions):
        for version, python in versions.items():
            with tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as directory:
                figures = _run(python, servers, partitions, Path(directory).resolve(), options)
            rows.append([str(servers), f"{partitions:,}", version, *figures])
            print(" | ".join(rows[-1]), file=sys.stderr, flush=True)
    head = ["servers", "partitions", "version", "median, ms", "99th percentile, ms"]
    print(f"### a limited disk\n\n{table(head, rows)}\n{machine_line(facts)}")


if __name__ == "__main__":
    main()
