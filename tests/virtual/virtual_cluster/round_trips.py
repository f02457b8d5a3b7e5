"""Counts the round trips that work takes on a stream with one partition, and on one with a hundred.

A script runs once for each size, in a cluster of its own, and its steps are compared by their names.

Invariant: a round trip takes `ROUND_TRIP` virtual seconds, and all other work takes next to none.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from liftbridge.client import AckPolicy, Client
from virtual_cluster import servers
from virtual_cluster.calls import reassign
from virtual_cluster.cluster import Cluster
from virtual_cluster.steps import STREAM, wait_healthy
from virtual_cluster.world import world

ROUND_TRIP = 0.1
MANY = 100
MAX_EXTRA_ROUND_TRIPS = 10
LAYOUTS = ("far-client", "one-address", "far-servers")
"""The client is far from three servers and reaches all or only one, or the servers are far apart."""


@dataclass
class Script:
    """One run of a script, on `STREAM` with this many partitions. Its clients start from `entries`."""

    cluster: Cluster
    entries: tuple[str, ...]
    partitions: int
    round_trips: dict[str, float] = field(default_factory=dict)

    @property
    def addresses(self) -> list[str]:
        return self.cluster.addresses(*self.entries)

    def client(self) -> AbstractAsyncContextManager[Client]:
        return self.cluster.client(*self.entries)

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        assert name not in self.round_trips, f"two steps are called {name!r}"
        world.log(f"begin {name}")
        began = world.now()
        yield
        self.round_trips[name] = (world.now() - began) / ROUND_TRIP

    async def create(self, client: Client) -> None:
        await client.create_stream(STREAM, partitions=self.partitions, replication_factor=2)
        await self.place(client)

    async def place(self, client: Client) -> None:
        """Let the second server lead partition 0, so that no seed gives a single partition a shorter way."""
        first, second, _ = self.cluster.names
        await reassign(self.entries[0], [second, first])
        await wait_healthy(self.cluster)
        await client.cluster.elect(STREAM, [0], leader=second)

    async def fill(self, client: Client) -> None:
        """Publish a message with the key `k` to each partition."""
        async with client.publisher(STREAM, ack_policy=AckPolicy.ALL) as publisher:
            for number in range(self.partitions):
                await publisher.send(b'{"n": 1}', key=b"k", partition=number)


async def _form(cluster: Cluster, first: str, layout: str) -> tuple[str, ...]:
    """Form a cluster from the server `first` on, and return the servers that its clients are told."""
    # The cluster is the source of its own mirrors.
    (address,) = cluster.addresses(first)
    (sources := Path(f"sources-{first}.yaml")).write_text(f"self:\n  servers: ['{address}']\n")
    await servers.form_quiet(cluster, {"cursors.stream.partitions": 3, "mirrors.sources.file": str(sources)})
    if layout == "far-servers":
        for name in cluster.names:
            cluster.network.delay(name, cluster.others(name), ROUND_TRIP / 2)
    else:
        cluster.network.delay("client", list(cluster.names), ROUND_TRIP / 2)
    entries = cluster.names[-1:]  # this server is not the controller, so it has more to ask
    if layout == "one-address":
        for name in cluster.others(*entries):
            cluster.network.refuse("client", name)
    return entries


async def compare(cluster: Cluster, layout: str, run: Callable[[Script], Awaitable[None]]) -> None:
    """Fail if a step of `run` takes too many more round trips with `MANY` partitions than with one."""
    one = Script(cluster, await _form(cluster, "s1", layout), 1)
    await run(one)
    cluster.kill(*cluster.names)
    many = Script(other := cluster.another(), await _form(other, "m1", layout), MANY)
    await run(many)
    slow = []
    for name, few in one.round_trips.items():
        more = many.round_trips[name]
        world.log(text := f"{name}: {few:.0f} round trips for one partition, {more:.0f} for {MANY}")
        if round(more - few) > MAX_EXTRA_ROUND_TRIPS:
            slow.append(text)
    assert not slow, "; ".join(slow)
