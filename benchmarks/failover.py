"""How long a cluster of three servers is without a leader, in several ways to lose one.

    python benchmarks/failover.py [--runs 30] [--partitions 1] [--sync always] [--balanced]

Each run takes one server away and brings it back. The next begins as soon as all replicas are in sync, when
one server may lead all partitions, or, with `--balanced`, when each leads its share again. What is measured,
with one message after the other of ack policy ALL, or one stream created after the other, from a client that
knows all servers:

- killed: from `kill -9` of the leader of a partition to the first ack after it,
- stopped: the longest time between two acks while the leader is told to stop (SIGTERM),
- decider killed: from `kill -9` of the server that decides on metadata to the first stream created after it,
- back in sync: from when a killed server serves clients again until it is in sync with everything.

With many partitions, in streams of 100, "killed" is until the first, the middle and the last of them have
acked. The servers, NATS and the client share one machine. Times are of the wall clock, in seconds; each is
told on standard error when it is known. `--idle 30` tells first how busy the servers are for so long while
nothing happens, of a core.
"""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import trio

from liftbridge.bench.cpu import CpuMeter
from liftbridge.bench.server import RunningServerProcess, run
from liftbridge.client import AckPolicy, Client, LiftbridgeError, Options, connect
from liftbridge.net.nats.embedded import EmbeddedNats

SERVERS = 3
STREAM = "failover"
STREAM_PARTITIONS = 100  # of more than that a stream of their own
ATTEMPT_SECONDS = 0.1  # nobody hears a message while a partition has no leader: so often another one is sent
CONNECT_SECONDS = 0.2
SETTLE_SECONDS = 5.0
START_SECONDS = 300.0  # with ten thousand partitions on a slow machine it takes one
TIMEOUT_SECONDS = 60.0


class Member:
    """A server of the cluster, started again and again on its directory."""

    def __init__(self, directory: Path, sync: str, nats: str, nursery: trio.Nursery) -> None:
        self._run = partial(run, directory, sync, START_SECONDS, joins=nats)
        self._nursery = nursery
        self.life: RunningServerProcess | None = None
        self._end = trio.Event()
        self._ended = trio.Event()

    async def start(self) -> None:
        self._end, self._ended = trio.Event(), trio.Event()
        await self._nursery.start(self._live)

    async def _live(self, task_status: trio.TaskStatus[None]) -> None:
        async with self._run() as self.life:
            task_status.started()
            await self._end.wait()
        self.life = None
        self._ended.set()

    async def kill(self) -> None:
        assert self.life is not None
        await self.life.kill()
        self._end.set()
        await self._ended.wait()

    async def stop(self) -> None:
        self._end.set()
        await self._ended.wait()

    @property
    def address(self) -> str:
        assert self.life is not None
        return "{}:{}".format(*self.life.server.grpc)


class Cluster:
    """The servers, and a client to them."""

    def __init__(self, members: list[Member]) -> None:
        self.members = members

    @asynccontextmanager
    async def client(self):
        addresses = [member.address for member in self.members if member.life is not None]
        options = Options(
            ack_timeout=TIMEOUT_SECONDS, connect_timeout=CONNECT_SECONDS, timeout=TIMEOUT_SECONDS
        )
        async with connect(*addresses, options=options) as client:
            yield client

    async def leader(self, client: Client) -> Member:
        """Who leads the first partition."""
        while True:
            found = await client.metadata([name_of(0)])
            leader = found.streams[name_of(0)].partitions[0].leader
            for broker in found.brokers.values():
                for member in self.members:
                    at = f":{broker.port}"
                    if broker.id == leader and member.life is not None and member.address.endswith(at):
                        return member
            await trio.sleep(0.01)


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


async def killed(cluster: Cluster, partitions: int) -> float:
    async with cluster.client() as client:
        leader = await cluster.leader(client)
        await acked(client)
        began = time.monotonic()
        await leader.kill()
        async with trio.open_nursery() as nursery:
            for partition in range(partitions) if partitions <= 16 else (0, partitions // 2, partitions - 1):
                nursery.start_soon(acked, client, partition)
        took = time.monotonic() - began
    await leader.start()
    return took


async def stopped(cluster: Cluster, partitions: int) -> float:
    longest = 0.0
    async with cluster.client() as client:
        leader = await cluster.leader(client)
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
            await leader.stop()
            await trio.sleep(0.1)
            over.set()
    await leader.start()
    return longest


async def back_in_sync(cluster: Cluster, partitions: int) -> float:
    async with cluster.client() as client:
        leader = await cluster.leader(client)
        other = next(member for member in cluster.members if member is not leader)
        await other.kill()
        for _ in range(100):
            await acked(client)
        await other.start()
        began = time.monotonic()
        await in_sync(client)
        return time.monotonic() - began


async def decider_killed(cluster: Cluster, partitions: int) -> float:
    """Whoever it is: each server is killed in turn, and the longest time counts."""
    longest = 0.0
    for victim in cluster.members:
        await victim.kill()
        began = time.monotonic()
        async with cluster.client() as client:
            while True:
                try:
                    name = f"s{time.monotonic_ns()}"
                    await client.create_stream(name, name, timeout=1.0)
                except LiftbridgeError:
                    continue
                break
        longest = max(longest, time.monotonic() - began)
        await victim.start()
    return longest


async def idle(cluster: Cluster, seconds: float) -> str:
    """How busy each server is while nothing happens."""
    await trio.sleep(4 * SETTLE_SECONDS)  # after so many partitions were made
    meter = CpuMeter({each.address: each.life.server.pid for each in cluster.members if each.life})
    await trio.sleep(seconds)
    return ", ".join(f"{100 * used / seconds:.1f} %" for used in meter.used().values() if used is not None)


SCENARIOS: dict[str, Callable[[Cluster, int], Awaitable[float]]] = {
    "killed": killed,
    "stopped": stopped,
    "decider killed": decider_killed,
    "back in sync": back_in_sync,
}


async def main(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory(prefix="liftbridge-failover-", dir=options.data_dir) as name:
        async with trio.open_nursery() as nursery:
            nats = EmbeddedNats(
                config_file=None,
                host="127.0.0.1",
                port=0,
                log_to=logging.getLogger("nats"),
                runtime_dir=Path(name) / "nats",
            )
            url = await nursery.start(nats.run)
            members = [Member(Path(name) / str(each), options.sync, url, nursery) for each in range(SERVERS)]
            for member in members:
                await member.start()
            cluster = Cluster(members)
            async with cluster.client() as client:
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
                    async with cluster.client() as client:
                        await in_sync(client)
                        if options.balanced:
                            await client.cluster.elect(timeout=START_SECONDS)
                            await trio.sleep(SETTLE_SECONDS)
                took.sort()
                middle, last = (
                    took[len(took) // 2],
                    took[-1],
                )  # of so few runs the last is the 99th percentile
                print(f"{title:>16}  median {middle:.3f}  p99 {last:.3f}", flush=True)
            for member in members:
                await member.stop()
            nursery.cancel_scope.cancel()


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
    trio.run(main, parser().parse_args())
