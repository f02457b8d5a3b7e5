"""The CPU time and the memory that idle `Consume` members and idle subscribers cost the servers.

    python benchmarks/idle_readers.py [--readers 1000] [--group-sizes 0 1 10 1000] [--servers 1 3]

The group size 0 stands for plain subscribers. The readers are spread over all servers, and no messages are
published. Each measurement has new servers, without busy polling. The figures are sums over the servers,
and the CPU time is a share of one core. A call that fails ends the benchmark.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import deployments
import grpc
from group_joins import CHANNEL_OPTIONS, MEMBERS_PER_CONNECTION, STREAM
from partitions import memory_kib
from tables import machine_line, table

from liftbridge.bench import machine
from liftbridge.bench.cpu import cpu_seconds
from liftbridge.client import connect
from liftbridge.proto import api_pb2

CONFIG = {"busy.polling": False, "cursors.stream.partitions": 1}
READERS_PER_WAVE = 100
SETTLE_SECONDS = 6.0  # before a measurement
BASELINE_SECONDS = 5.0


async def _member(channel: grpc.aio.Channel, group: str, name: str, started: asyncio.Event) -> None:
    call = channel.stream_stream(
        "/proto.API/Consume", api_pb2.ConsumeRequest.SerializeToString, api_pb2.ConsumeResponse.FromString
    )()
    opening = api_pb2.ConsumeOpen(groupId=group, consumerId=name, streams=[STREAM])
    await call.write(api_pb2.ConsumeRequest(open=opening))
    async for response in call:
        started.set()
        await call.write(api_pb2.ConsumeRequest(commit=response.id))


async def _subscriber(channel: grpc.aio.Channel, partition: int, started: asyncio.Event) -> None:
    subscribe = channel.unary_stream("/proto.API/Subscribe", api_pb2.SubscribeRequest.SerializeToString)
    async for _ in subscribe(api_pb2.SubscribeRequest(stream=STREAM, partition=partition)):
        started.set()


async def _usage(servers: Sequence[deployments.Server], seconds: float) -> tuple[float, int]:
    """Return the share of a core that the servers use during `seconds`, and their memory in KiB."""

    def cpu() -> float:
        return sum(cpu_seconds(server.pid) or 0.0 for server in servers)

    cpu_before, started_at = cpu(), time.monotonic()
    await asyncio.sleep(seconds)
    share = (cpu() - cpu_before) / (time.monotonic() - started_at)
    return share, sum(memory_kib(server.pid) for server in servers)


async def _measure(
    servers: Sequence[deployments.Server], group_size: int, options: argparse.Namespace
) -> list[str]:
    async with connect(servers[0].address) as client:
        await client.create_stream(STREAM, partitions=options.partitions, replication_factor=len(servers))
    await asyncio.sleep(SETTLE_SECONDS)  # so that the start of the servers is not counted
    base_cpu, base_memory = await _usage(servers, BASELINE_SECONDS)
    channels = [
        grpc.aio.insecure_channel(servers[number % len(servers)].address, CHANNEL_OPTIONS)
        for number in range(max(len(servers), options.readers // MEMBERS_PER_CONNECTION))
    ]
    tasks: list[asyncio.Task[None]] = []

    async def start(number: int) -> None:
        channel = channels[number % len(channels)]
        started = asyncio.Event()
        if group_size:
            reader = _member(channel, f"g{number // group_size}", f"m{number}", started)
        else:
            reader = _subscriber(channel, number // len(servers) % options.partitions, started)
        tasks.append(asyncio.create_task(reader))
        tasks[-1].add_done_callback(lambda _: started.set())
        await started.wait()

    try:
        for first in range(0, options.readers, READERS_PER_WAVE):
            await asyncio.gather(*map(start, range(options.readers)[first : first + READERS_PER_WAVE]))
        await asyncio.sleep(SETTLE_SECONDS)
        cpu, memory = await _usage(servers, options.seconds)
        for task in tasks:
            if task.done():
                raise RuntimeError("a call has ended") from task.exception()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, *(channel.close() for channel in channels), return_exceptions=True)
    kind = f"members, {group_size:,} in a group" if group_size else "subscribers"
    each = (memory - base_memory) / options.readers
    return [str(len(servers)), f"{options.readers:,} {kind}", f"{base_cpu:.1%}", f"{cpu:.1%}", f"{each:.0f}"]


def _row(count: int, group_size: int, options: argparse.Namespace) -> list[str]:
    settings = deployments.Settings(servers=count, config=CONFIG)
    with (
        tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as name,
        deployments.liftbridge(settings, Path(name), Path(name), sys.executable) as deployment,
    ):
        return asyncio.run(_measure(deployment.servers, group_size, options))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--readers", type=int, default=1000, help="(%(default)s)")
    parser.add_argument("--group-sizes", type=int, nargs="+", default=[0, 1, 10, 1000], help="(%(default)s)")
    parser.add_argument("--servers", type=int, nargs="+", default=[1, 3], help="(%(default)s)")
    parser.add_argument("--partitions", type=int, default=3, help="of the stream (%(default)s)")
    parser.add_argument("--seconds", type=float, default=15.0, help="of a measurement (%(default)s)")
    options = parser.parse_args()
    facts = machine.describe()
    rows = [_row(count, size, options) for count in options.servers for size in options.group_sizes]
    head = ["servers", "idle readers", "CPU without them", "CPU with them", "KiB for each"]
    print(f"### idle readers\n\n{table(head, rows)}\n{machine_line(facts)}")


if __name__ == "__main__":
    main()
