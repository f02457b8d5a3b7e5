"""What the readers of a keyed stream cost the server. Linux only.

`idle` measures the CPU time of an append beside watchers of other keys. `starting` measures the memory of
readers that load the current values at the same time, and how long appends to another stream take meanwhile.

    python benchmarks/watchers.py [--only idle] [--watchers 1000 10000] [--keys 1000000] [--readers 60]
"""

from __future__ import annotations

import argparse
import itertools
import sys
import tempfile
import time
from pathlib import Path

import anyio

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))

from forwarding import MIB, cpu_seconds, resident_bytes
from harness import Server

from liftbridge import client as lc

# The server as it is shipped syncs each append. Without that, the share of the watchers is at its largest.
CONFIG = {"streams.sync.policy": "never"}


async def append_cost(server: Server, client: lc.Client, seconds: float) -> float:
    """Return the server's CPU seconds for one append."""
    before, end, count = cpu_seconds(server), time.monotonic() + seconds, 0
    while time.monotonic() < end:
        await client.append("devices", b"busy", [bytes(100)])
        count += 1
    return (cpu_seconds(server) - before) / count


async def idle(server: Server, options: argparse.Namespace) -> None:
    async def watch(key: bytes, task_status: anyio.abc.TaskStatus[None]) -> None:
        async with devices.subscribe(
            "devices", 0, start="latest_per_key", keys=[key], on_caught_up=task_status.started
        ) as changes:
            raise AssertionError(f"an idle watcher has received {await changes.batch()}")

    async with (
        lc.connect(server.address) as writer,
        lc.connect(server.address) as devices,
        anyio.create_task_group() as tasks,
    ):
        await writer.create_stream("devices", keyed=True)
        alone = await append_cost(server, writer, options.seconds)
        print(f"no watchers: {alone * 1e6:.0f} µs per append")
        for running, count in itertools.pairwise([0, *options.watchers]):
            for number in range(running, count):
                await tasks.start(watch, b"device %d" % number)
            cost = await append_cost(server, writer, options.seconds)
            print(f"{count:,} watchers: {cost * 1e6:.0f} µs per append, {cost / alone:.2f} times as much")
        tasks.cancel_scope.cancel()


async def starting(server: Server, options: argparse.Namespace) -> None:
    started: list[float] = []

    async def load() -> None:
        async with programs.subscribe("devices", start="latest_per_key") as values:
            await anext(values)
            started.append(time.monotonic())
            await anyio.sleep_forever()

    async with (
        lc.connect(server.address) as writer,
        lc.connect(server.address) as programs,
        anyio.create_task_group() as tasks,
    ):
        for name in "devices", "other":
            await writer.create_stream(name, keyed=True)
        async with writer.publisher("devices") as publisher:
            for first in range(0, options.keys, 5000):
                numbers = range(first, min(first + 5000, options.keys))
                await publisher.send_batch([lc.Outgoing(bytes(40), b"device %d" % each) for each in numbers])
        before, peak, slowest, began = resident_bytes(server), 0, 0.0, time.monotonic()
        for _ in range(options.readers):
            tasks.start_soon(load)
        while len(started) < options.readers or time.monotonic() < started[-1] + options.seconds:
            sent = time.monotonic()
            await writer.append("other", b"key", [b"value"])
            slowest, peak = max(slowest, time.monotonic() - sent), max(peak, resident_bytes(server))
            await anyio.sleep(0.01)
        tasks.cancel_scope.cancel()
    print(
        f"{options.readers} readers of {options.keys:,} keys: {(peak - before) / options.readers / MIB:.2f} "
        f"MiB each; all have started after {started[-1] - began:.1f} s; an append to another stream takes up "
        f"to {slowest * 1000:.0f} ms"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", choices=["idle", "starting"])
    parser.add_argument("--watchers", type=int, nargs="+", default=[1000, 10_000], help="in ascending order")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--readers", type=int, default=60)
    parser.add_argument("--seconds", type=float, default=3, help="of each measurement")
    options = parser.parse_args()
    for measure in idle, starting:
        if options.only in (None, measure.__name__):
            with tempfile.TemporaryDirectory() as directory, Server(Path(directory), CONFIG) as server:
                anyio.run(measure, server, options)


if __name__ == "__main__":
    main()
