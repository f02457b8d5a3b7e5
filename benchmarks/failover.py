"""How long a cluster of three servers is without a leader, in several ways to lose one.

    python benchmarks/failover.py [--turns 5] [--only controller]

Each turn takes one server away and brings it back, and the next begins as soon as all replicas are in sync.
The servers have their default settings, and the stream has one partition. A client that knows all servers
sends one message after the other with the ack policy ALL, or creates one stream after the other.

- leader killed: from `kill -9` of the partition's leader to the first ack after it;
- leader stopped: the longest time between two acks while the leader shuts down after SIGTERM;
- controller killed: from `kill -9` of the controller to the first stream created after it.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress

import trio
from deployments import THREE_DEFAULT, Deployment, Server
from runner import Runner, option_parser, print_table, run

from liftbridge.client import AckPolicy, Client, LiftbridgeError, Options, connect

STREAM = "failover"
ATTEMPT_SECONDS = 0.1  # between two messages, because nobody hears one while there is no leader
CONNECT_SECONDS = 0.2
TIMEOUT_SECONDS = 60.0


def client_of(cluster: Deployment) -> AbstractAsyncContextManager[Client]:
    """Connect to the servers that are running."""
    addresses = [server.address for server in cluster.servers if server.poll() is None]
    options = Options(ack_timeout=TIMEOUT_SECONDS, connect_timeout=CONNECT_SECONDS, timeout=TIMEOUT_SECONDS)
    return connect(*addresses, options=options)


async def leader_of(cluster: Deployment, client: Client) -> Server:
    while True:
        found = await client.metadata([STREAM])
        if leader := found.streams[STREAM].partitions[0].leader:
            return cluster.servers[int(leader.removeprefix("n"))]
        await trio.sleep(0.01)


async def restart(server: Server) -> None:
    server.start()
    await trio.to_thread.run_sync(server.wait_ready, abandon_on_cancel=True)


async def acked(client: Client) -> None:
    """Publish repeatedly until any of the messages is acked."""

    async def attempt() -> None:
        with suppress(LiftbridgeError):
            await client.publish(STREAM, b"x", ack_policy=AckPolicy.ALL)
            nursery.cancel_scope.cancel()

    with trio.fail_after(TIMEOUT_SECONDS):
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(attempt)
                await trio.sleep(ATTEMPT_SECONDS)


async def wait_in_sync(cluster: Deployment) -> None:
    async with client_of(cluster) as client:
        while True:
            found = await client.metadata()
            partitions = [each for stream in found.streams.values() for each in stream.partitions.values()]
            if all(len(each.isr) == len(each.replicas) for each in partitions):
                return
            await trio.sleep(0.005)


async def leader_killed(cluster: Deployment) -> float:
    async with client_of(cluster) as client:
        leader = await leader_of(cluster, client)
        await acked(client)
        began = time.monotonic()
        leader.kill()
        await acked(client)
        took = time.monotonic() - began
    await restart(leader)
    return took


async def leader_stopped(cluster: Deployment) -> float:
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


async def controller_killed(cluster: Deployment) -> float:
    """Kill each server in turn. The longest time counts, which is that of the controller."""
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


Scenario = Callable[[Deployment], Awaitable[float]]
SCENARIOS: dict[str, Scenario] = {
    "leader killed": leader_killed,
    "leader stopped": leader_stopped,
    "controller killed": controller_killed,
}


async def create_stream(cluster: Deployment) -> None:
    async with client_of(cluster) as client:
        await client.create_stream(STREAM, replication_factor=3, min_isr=2)
        await acked(client)


async def row(cluster: Deployment, name: str, scenario: Scenario, turns: int) -> list[str]:
    seconds = []
    for _ in range(turns):
        seconds.append(await scenario(cluster))
        await wait_in_sync(cluster)
    return [name, f"{statistics.median_high(seconds):.3f}", f"{max(seconds):.3f}"]


def measure(runner: Runner) -> None:
    scenarios, turns = runner.select(SCENARIOS), runner.options.turns
    with runner.deploy("liftbridge", THREE_DEFAULT) as cluster:
        trio.run(create_stream, cluster)
        rows = (trio.run(row, cluster, name, scenario, turns) for name, scenario in scenarios.items())
        print_table(["fault", "median, s", "longest, s"], rows)


def main() -> int:
    return run(option_parser(__doc__, has_size=False, turns=30), measure)


if __name__ == "__main__":
    sys.exit(main())
