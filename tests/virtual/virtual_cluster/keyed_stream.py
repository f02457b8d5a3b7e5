"""The workloads of the chaos test that use keys: competing writers, changing values, ordered jobs and stubs.

Invariant: they begin with the replicas and the leader of the main stream, so a fault hits all alike.
Only the leaders of `BATCHES` stay spread, so that a batch is split among servers.
"""

from __future__ import annotations

from functools import partial

from chaos.changing_values import ChangingValues
from chaos.competing_writers import CompetingWriters, random_settings
from chaos.ordered_jobs import OrderedJobs
from chaos.stub_producers import StubProducers

from liftbridge.client import Client, Move
from virtual_cluster.balancer import open_balanced_call
from virtual_cluster.cluster import Cluster
from virtual_cluster.steps import STREAM, elect, until, within
from virtual_cluster.world import world

KEYED, VALUES, JOBS = "keyed", "values", "jobs"
BATCHES = "batches"
PAUSE = 2.0  # between two appends of a writer


class KeyedStream:
    """Call `create` and `start`, cause faults and end them, and call `finish`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._writers = CompetingWriters(KEYED, cluster.client, world.choices, writers=4, pause=PAUSE)
        self._values = ChangingValues(VALUES, world.choices)
        self._jobs = OrderedJobs(JOBS, cluster.client, world.choices, PAUSE)
        open_call = partial(open_balanced_call, cluster)
        self._stubs = StubProducers(BATCHES, cluster.client, open_call, world.choices, PAUSE * 0.75)
        self._mirror: Cluster | None = None

    @property
    def findings(self) -> list[str]:
        return self._writers.chains.findings + self._jobs.findings + self._stubs.findings

    async def create(self, client: Client, leader: str) -> None:
        async def has_moved() -> bool:
            partition = await client.partition(stream)
            return set(partition.replicas) == set(partition.isr) == set(replicas)

        settings = random_settings(world.choices, (1, 2000, 1 << 28))
        world.log(f"{KEYED} has the settings {settings}")
        await client.create_stream(KEYED, **settings)
        replicas = (await client.partition(STREAM)).replicas
        await self._values.create(client)
        await self._jobs.create()
        await self._stubs.create()
        for stream in KEYED, VALUES, JOBS:
            if not await has_moved():
                await client.cluster.reassign([Move(stream, 0, replicas)])
                with within(20, f"{stream} has moved"):
                    await until(has_moved)
            await elect(client, leader, stream)

    async def start(self, mirror: Cluster | None) -> None:
        self._cluster.tasks.start_soon(self._writers.run)
        self._cluster.tasks.start_soon(self._jobs.run)
        self._cluster.tasks.start_soon(self._stubs.run)
        self._cluster.tasks.start_soon(self._values.run, self._cluster.client, PAUSE / 2)
        if mirror is not None:
            self._mirror = mirror
            async with mirror.client() as client:
                for stream in KEYED, VALUES:
                    await client.cluster.create_mirror(stream, source="source", replication_factor=1)
            self._cluster.tasks.start_soon(self._writers.watch_mirror, mirror.client)

    async def finish(self) -> list[str]:
        of_stubs = await self._stubs.finish()
        world.log(f"{BATCHES}: {dict(self._stubs.counts)}")
        of_jobs = await self._jobs.finish()
        world.log(f"{JOBS}: {dict(self._jobs.counts)}")
        findings = await self._writers.finish(self._mirror and self._mirror.client)
        world.log(f"{KEYED}: {dict(self._writers.chains.counts)}")
        async with self._cluster.client() as client:
            await self._values.finish(client, self._cluster.directories.values(), "own")
        if self._mirror is not None:
            async with self._mirror.client() as client:
                await self._values.check_mirror(client, VALUES)
        world.log(f"{VALUES}: {dict(self._values.counts)}")
        return of_stubs + findings + of_jobs + self._values.findings
