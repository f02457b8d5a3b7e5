"""The CPU time of one server while the members of a group, which call Consume, start together.

    python benchmarks/group_joins.py [--members 100 1000] [--partitions 12 100] [--turns 3]

A group has settled when every member has had a response, every partition has one owner, and no member owns
two partitions more than another. Each measurement has a new server, without busy polling, on which a small
group has run before. A call that fails ends the benchmark.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import NamedTuple

import deployments
import grpc
from tables import machine_line, table

from liftbridge.bench import machine
from liftbridge.bench.cpu import cpu_seconds
from liftbridge.client import connect
from liftbridge.proto import api_pb2

STREAM = "orders"
SETTINGS = deployments.Settings(sync="always", config={"busy.polling": False, "cursors.stream.partitions": 1})
CHANNEL_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
MEMBERS_PER_CONNECTION = 10
SETTLE_TIMEOUT = 120.0
POLL_INTERVAL = 0.02


class Cost(NamedTuple):
    cpu_seconds: float
    seconds: float


async def _member(channel: grpc.aio.Channel, group: str, name: str, shares: dict[str, set[int]]) -> None:
    call = channel.stream_stream(
        "/proto.API/Consume", api_pb2.ConsumeRequest.SerializeToString, api_pb2.ConsumeResponse.FromString
    )()
    opening = api_pb2.ConsumeOpen(groupId=group, consumerId=name, streams=[STREAM])
    await call.write(api_pb2.ConsumeRequest(open=opening))
    async for response in call:
        share = shares.setdefault(name, set())
        if response.kind == api_pb2.ConsumeResponse.ASSIGNED:
            share.add(response.partition)
        elif response.kind == api_pb2.ConsumeResponse.REVOKED:
            share.discard(response.partition)
        await call.write(api_pb2.ConsumeRequest(commit=response.id))


def _has_settled(shares: dict[str, set[int]], members: int, partitions: int) -> bool:
    owned = sorted(partition for share in shares.values() for partition in share)
    sizes = [len(share) for share in shares.values()]
    return len(shares) == members and owned == list(range(partitions)) and max(sizes) - min(sizes) <= 1


async def _start_group(server: deployments.Server, group: str, members: int, partitions: int) -> Cost:
    channels = [
        grpc.aio.insecure_channel(server.address, CHANNEL_OPTIONS)
        for _ in range(0, members, MEMBERS_PER_CONNECTION)
    ]
    shares: dict[str, set[int]] = {}
    cpu_before, started_at = cpu_seconds(server.pid), time.monotonic()
    tasks = [
        asyncio.create_task(_member(channels[number % len(channels)], group, f"m{number}", shares))
        for number in range(members)
    ]
    calls = asyncio.gather(*tasks)
    try:
        while not _has_settled(shares, members, partitions):
            await asyncio.sleep(POLL_INTERVAL)
            if calls.done():
                calls.result()
            if time.monotonic() > started_at + SETTLE_TIMEOUT:
                raise TimeoutError(
                    f"the group has not settled; {len(shares)} of {members} members have joined"
                )
        cpu_after = cpu_seconds(server.pid)
        if cpu_before is None or cpu_after is None:
            raise RuntimeError("this system does not report the CPU time of processes; use Linux")
        return Cost(cpu_after - cpu_before, time.monotonic() - started_at)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(
            calls, *tasks, *(channel.close() for channel in channels), return_exceptions=True
        )


async def _measure(members: int, partitions: int) -> Cost:
    with (
        tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as name,
        deployments.liftbridge(SETTINGS, Path(name), Path(name), sys.executable) as deployment,
    ):
        (server,) = deployment.servers
        async with connect(server.address) as client:
            await client.create_stream(STREAM, partitions=partitions)
        await _start_group(server, "warm-up", 2, partitions)
        await asyncio.sleep(0.5)  # so that the end of those calls is not counted
        return await _start_group(server, "measured", members, partitions)


async def _rows(options: argparse.Namespace) -> list[list[str]]:
    rows = []
    for partitions in options.partitions:
        first_cpu = 0.0
        for members in options.members:
            costs = [await _measure(members, partitions) for _ in range(options.turns)]
            cpu = median(cost.cpu_seconds for cost in costs)
            seconds = median(cost.seconds for cost in costs)
            first_cpu = first_cpu or cpu
            ratio = f"{cpu / first_cpu:.1f}" if first_cpu else "-"
            rows.append([str(partitions), f"{members:,}", f"{seconds:.2f}", f"{cpu:.2f}", ratio])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--members", type=int, nargs="+", default=[100, 1000], help="(%(default)s)")
    parser.add_argument("--partitions", type=int, nargs="+", default=[12, 100], help="(%(default)s)")
    parser.add_argument("--turns", type=int, default=3, help="of which the median counts (%(default)s)")
    facts = machine.describe()
    rows = asyncio.run(_rows(parser.parse_args()))
    head = ["partitions", "members", "seconds", "CPU seconds", "CPU ratio"]
    print(f"### joins\n\n{table(head, rows)}\n{machine_line(facts)}")


if __name__ == "__main__":
    main()
