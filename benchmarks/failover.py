"""How long a cluster of three servers is without a leader, in several ways to lose one.

    python benchmarks/failover.py [--runs 30] [--partitions 1] [--sync always] [--balanced]

Each run takes one server away and brings it back. The next begins as soon as all replicas are in sync, when
one server may lead all partitions, or, with `--balanced`, when each leads its share again. What is measured,
with one message after the other of ack policy ALL, or one stream created after the other, from a client that
knows all servers:

- killed: from `kill -9` of the leader of a partition to the first ack after it,
- stopped: the longest time between two acks while the leader is told to stop (SIGTERM),
- controller killed: from `kill -9` of the controller to the first stream created after it.

With many partitions, in streams of 100, "killed" is until the first, the middle and the last of them have
acked. The servers, NATS and the client share one machine. Times are of the wall clock, in seconds; each is
told on standard error when it is known. `--idle 30` tells first how busy the servers are for so long while
nothing happens, of a core.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

import deployments
import trio
from deployments import RESTART_TIMEOUT, Deployment, Server, Settings

from liftbridge.bench.cpu import CpuMeter
from liftbridge.client import AckPolicy, Client, LiftbridgeError, Options, connect

SERVERS = 3
STREAM = "failover"
STREAM_PARTITIONS = 100  # of more than that a stream of their own
ATTEMPT_SECONDS = 0.1  # nobody hears a message while a partition has no leader: so often another one is sent
CONNECT_SECONDS = 0.2
SETTLE_SECONDS = 5.0
TIMEOUT_SECONDS = 60.0


def client_of(cluster: Deployment) -> AbstractAsyncContextManager[Client]:
    """Connect to the servers that are running."""
    addresses = [server.address for server in cluster.servers if server.poll() is None]
    options = Options(ack_timeout=TIMEOUT_SECONDS, connect_timeout=CONNECT_SECONDS, timeout=TIMEOUT_SECONDS)
    return connect(*addresses, options=options)


async def leader_of(cluster: Deployment, client: Client) -> Server:
    """Return the leader of the first partition."""
    while True:
        found = await client.metadata([name_of(0)])
        if leader := found.streams[name_of(0)].partitions[0].leader:
            return cluster.servers[int(leader.removeprefix("n"))]
        await trio.sleep(0.01)


async def restart(server: Server) -> None:
    server.start()
    await trio.to_thread.run_sync(server.wait_ready, RESTART_TIMEOUT, abandon_on_cancel=True)


def name_of(partition: int) -> str:
    """The stream that a partition belongs to, counted over all of them."""
    return f"{STREAM}-{partition // STREAM_PARTITIONS}"


async def acked(client: Client, partition: int = 0) -> None:
    """Publish now and again until a message is acked, whichever it is."""

    async def attempt() -> None:
        with suppress(LiftbridgeError):
            await client.publish(
                name_of(partition), b"x", partition=partition % STREAM_PARTITIONS, ack_policy=AckPolicy.ALL
            )
            nursery.cancel_scope.cancel()

    with trio.fail_after(TIMEOUT_SECONDS):
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(attempt)
                await trio.sleep(ATTEMPT_SECONDS)


async def in_sync(client: Client) -> None:
    """Wait until all replicas are."""
    while True:
        found = await client.metadata()
        partitions = [each for stream in found.streams.values() for each in stream.partitions.values()]
        if all(len(each.isr) == len(each.replicas) for each in partitions):
            return
        await trio.sleep(0.005 + len(partitions) / 5_000)  # asking for many costs the servers something


async def killed(cluster: Deployment, partitions: int) -> float:
    async with client_of(cluster) as client:
        leader = await leader_of(cluster, client)
        await acked(client)
        began = time.monotonic()
        leader.kill()
        async with trio.open_nursery() as nursery:
            for partition in range(partitions) if partitions <= 16 else (0, partitions // 2, partitions - 1):
                nursery.start_soon(acked, client, partition)
        took = time.monotonic() - began
    await restart(leader)
    return took


async def stopped(cluster: Deployment, partitions: int) -> float:
    longest = 0.0
    async with client_of(cluster) as client:
        leader = await leader_of(cluster, client)
        async with trio.open_nursery() as nursery:
            over = trio.Event()

            async def publish() -> None:
                nonlocal longest
                last = time.monotonic()
                while not over.is_set():
                    await acked(client)
                    now = time.monotonic()
                    longest, last = max(longest, now - last), now

            nursery.start_soon(publish)
            await trio.sleep(0.1)
            longest = 0.0
            await trio.to_thread.run_sync(leader.stop)
            await trio.sleep(0.1)
            over.set()
    await restart(leader)
    return longest


async def controller_killed(cluster: Deployment, partitions: int) -> float:
    """Whoever it is: each server is killed in turn, and the longest time counts."""
    longest = 0.0
    for victim in cluster.servers:
        victim.kill()
        began = time.monotonic()
        async with client_of(cluster) as client:
            while True:
                try:
                    name = f"s{time.monotonic_ns()}"
                    await client.create_stream(name, name, timeout=1.0)
                except LiftbridgeError:
                    continue
                break
        longest = max(longest, time.monotonic() - began)
        await restart(victim)
    return longest


async def idle(cluster: Deployment, seconds: float) -> str:
    """How busy each server is while nothing happens."""
    await trio.sleep(4 * SETTLE_SECONDS)  # after so many partitions were made
    meter = CpuMeter({each.address: each.pid for each in cluster.servers})
    await trio.sleep(seconds)
    return ", ".join(f"{100 * used / seconds:.1f} %" for used in meter.used().values() if used is not None)


SCENARIOS: dict[str, Callable[[Deployment, int], Awaitable[float]]] = {
    "killed": killed,
    "stopped": stopped,
    "controller killed": controller_killed,
}


async def measure(cluster: Deployment, options: argparse.Namespace) -> None:
    async with client_of(cluster) as client:
        for first in range(0, options.partitions, STREAM_PARTITIONS):
            await client.create_stream(
                name_of(first),
                partitions=min(STREAM_PARTITIONS, options.partitions - first),
                replication_factor=SERVERS,
                min_isr=2,
            )
        await acked(client)
    print(f"{options.partitions} partitions, sync {options.sync}, {options.runs} runs; seconds")
    if options.idle:
        print(f"idle: {await idle(cluster, options.idle)} of a core", flush=True)
    for title in options.only or SCENARIOS:
        took = []
        for _ in range(options.runs):
            took.append(await SCENARIOS[title](cluster, options.partitions))
            print(f"{title}: {took[-1]:.3f}", file=sys.stderr, flush=True)
            async with client_of(cluster) as client:
                await in_sync(client)
                if options.balanced:
                    await client.cluster.elect(timeout=RESTART_TIMEOUT)
                    await trio.sleep(SETTLE_SECONDS)
        print(f"{title:>17}  median {statistics.median_high(took):.3f}  longest {max(took):.3f}", flush=True)


def main(options: argparse.Namespace) -> None:
    settings = Settings(servers=SERVERS, sync=options.sync)
    with (
        tempfile.TemporaryDirectory(prefix="liftbridge-failover-", dir=options.data_dir) as name,
        deployments.liftbridge(settings, Path(name), Path(name), sys.executable) as cluster,
    ):
        trio.run(measure, cluster, options)


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--runs", type=int, default=30)
    parser.add_argument("--partitions", type=int, default=1)
    parser.add_argument("--sync", choices=("never", "interval", "always"), default="always")
    parser.add_argument("--only", action="append", choices=tuple(SCENARIOS))
    parser.add_argument("--balanced", action="store_true")
    parser.add_argument("--idle", type=float, default=0.0)
    parser.add_argument("--data-dir", type=Path, default=Path())
    return parser


if __name__ == "__main__":
    main(parser().parse_args())
