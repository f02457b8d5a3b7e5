"""The time to an ack at a steady rate, with three replicas and syncs, beside JetStream. Needs Go.

    python benchmarks/latency.py [--rate 2000] [--mib 1024] [--repeat 3] [--catch-up]

It is measured three times: alone, while a reader replays another stream that is not in the page cache, and
while a third replica of that stream catches up.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import deployments
import nats
from deployments import Settings
from real_clients import build_go_load
from tables import machine_line, spread, table

from liftbridge.bench import machine
from liftbridge.client import connect

ALONE_SECONDS = 5.0
SETTLE_SECONDS = 6.0  # on a virtual machine, the eviction itself can stall the disk for a few seconds
OLD_MESSAGE_BYTES = 16_384
DEPLOYMENTS = {
    "Liftbridge": ("liftbridge", Settings(servers=3, sync="always")),
    "JetStream": ("jetstream", Settings(servers=3, others_sync=True)),
}


@contextmanager
def load(program: Path, **flags: object) -> Iterator[Callable[[], list[float]]]:
    """Start the load program, and yield a function that sends it a line and returns its answer."""
    command = [str(program), *(f"--{flag}={value}" for flag, value in flags.items())]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def read_line() -> str:
            if not (line := process.stdout.readline()):
                raise SystemExit(f"this load has failed: {' '.join(command)}")
            return line

        def ask() -> list[float]:
            print(file=process.stdin, flush=True)
            return [float(each) for each in read_line().split()]

        read_line()
        yield ask


def evict(directory: Path) -> None:
    """Remove the files below a directory from the page cache."""
    os.sync()
    for path in directory.rglob("*"):
        if path.suffix in (".log", ".blk"):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


async def _add_jetstream_replica(address: str) -> None:
    async with await nats.connect(address) as connection:
        stream = connection.jetstream(timeout=60)
        before = await stream.stream_info("old0")
        await stream.update_stream(before.config.evolve(num_replicas=3))
        while True:
            await asyncio.sleep(0.25)
            followers = (await stream.stream_info("old0")).cluster.replicas or []
            if len(followers) == 2 and all(each.current and not each.lag for each in followers):
                return


async def _add_liftbridge_replica(address: str) -> None:
    async with connect(address) as client:
        await client.cluster.set_replication_factor("old0", 3)
        while True:
            await asyncio.sleep(0.25)
            if len((await client.metadata(["old0"])).streams["old0"].partitions[0].isr) == 3:
                return


def measure(name: str, program: Path, options: argparse.Namespace) -> dict[str, list[float]]:
    """Return the median, the 99th percentile and the duration of each phase."""
    system, settings = DEPLOYMENTS[name]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=program.parent)))
        if system == "liftbridge":
            servers = stack.enter_context(
                deployments.liftbridge(settings, directory, directory, options.python)
            )
        else:
            servers = stack.enter_context(deployments.jetstream(settings, directory, directory))
        target = {"system": system, "address": servers.address}
        old = {
            "prefix": "old",
            "size": OLD_MESSAGE_BYTES,
            "messages": (options.mib << 20) // OLD_MESSAGE_BYTES,
        }
        latencies = stack.enter_context(load(program, **target, mode="steady", replicas=3, rate=options.rate))
        results = {}

        def phase(title: str, run: Callable[[], object]) -> None:
            if options.catch_up and "catch-up" not in title:
                return
            evict(directory)
            time.sleep(SETTLE_SECONDS)
            latencies()
            began = time.monotonic()
            run()
            results[title] = [*latencies(), time.monotonic() - began]
            print(name, title, *(f"{each:.2f}" for each in results[title]), file=sys.stderr, flush=True)

        phase("alone", lambda: time.sleep(ALONE_SECONDS))
        phase(
            "during a replay", stack.enter_context(load(program, **target, **old, mode="replay", replicas=2))
        )
        add_replica = _add_liftbridge_replica if system == "liftbridge" else _add_jetstream_replica
        phase("during a catch-up", lambda: asyncio.run(add_replica(servers.address)))
        return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rate", type=int, default=2000, help="messages per second (2000)")
    parser.add_argument("--mib", type=int, default=1024, help="size of the other stream (1024)")
    parser.add_argument("--repeat", type=int, default=3, help="runs, each with new servers (3)")
    parser.add_argument("--only", default="", help="deployments whose names contain this text")
    parser.add_argument("--catch-up", action="store_true", help="measure only during the catch-up")
    parser.add_argument("--python", default=sys.executable, help="the interpreter that runs Liftbridge")
    parser.add_argument("--data-dir", type=Path, help="where the servers keep their data (a temporary one)")
    options = parser.parse_args()
    facts, runs = machine.describe(), {name: [] for name in DEPLOYMENTS if options.only in name}
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=options.data_dir) as directory:
        program = build_go_load(Path(directory).resolve())
        for _ in range(options.repeat):
            for name, results in runs.items():
                results.append(measure(name, program, options))
    rows = [
        [
            f"{name}, {phase}",
            *(spread(each, 1) for each in zip(*(run[phase] for run in results), strict=True)),
        ]
        for name, results in runs.items()
        for phase in results[0]
    ]
    print(f"{table(['', 'p50 ms', 'p99 ms', 'seconds'], rows)}\n{machine_line(facts)}")


if __name__ == "__main__":
    main()
