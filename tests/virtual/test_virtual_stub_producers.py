"""The producers of `chaos/stub_producers.py` alone, which is much cheaper than a run of the search."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from chaos.stub_producers import RESPONSE_SECONDS, StubProducers
from virtual_cluster.balancer import open_balanced_call
from virtual_cluster.faults import (
    DISK_FAULTS,
    FAULTS,
    NETWORK_FAULTS,
    OTHER_FAULTS,
    PROCESS_FAULTS,
    let_time_pass,
)
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, until, wait_healthy
from virtual_cluster.world import world


@asynccontextmanager
async def checked_producers(cluster):
    open_call = partial(open_balanced_call, cluster)
    producers = StubProducers(STREAM, cluster.client, open_call, world.choices, pause=0.7)
    await producers.create()
    cluster.tasks.start_soon(producers.run)
    await trio.sleep(1)
    yield producers
    await wait_healthy(cluster)
    findings = await producers.finish()
    world.log(str(dict(producers.counts)))
    assert not findings, "\n".join(findings[:20])
    assert producers.counts["stubs: acked with numbers"] and producers.counts["stubs: acked without numbers"]


@pytest.mark.quick
@pytest.mark.parametrize("fault", ["kill", "cut-outgoing"])
@scenario
async def test_leader_fails(cluster, fault):
    await cluster.form()
    async with checked_producers(cluster):
        async with cluster.client() as client:
            leader = (await client.partition(STREAM)).leader
        FAULTS[fault].begin(cluster, leader)
        await trio.sleep(8)
        FAULTS[fault].end(cluster, leader)


@scenario
async def test_partitions_are_added(cluster):
    await cluster.form()
    async with checked_producers(cluster) as producers:
        await until(lambda: producers.counts["stubs: additions of partitions"] == 2)
        await trio.sleep(2)


@scenario
async def test_majority_stays_away(cluster):
    await cluster.form()
    async with checked_producers(cluster):
        cluster.kill("s1", "s2")
        await trio.sleep(RESPONSE_SECONDS + 5)
        cluster.start("s1")
        cluster.start("s2")


@scenario
async def test_series_of_faults(cluster):
    await cluster.form(size=world.choices.choice((3, 3, 4)))
    names = [*PROCESS_FAULTS, *PROCESS_FAULTS, *NETWORK_FAULTS, *DISK_FAULTS, *OTHER_FAULTS]
    async with checked_producers(cluster):
        for _ in range(4):
            servers = world.choices.sample(cluster.names, world.choices.randint(1, 2))
            faults = {server: world.choices.choice(names) for server in servers}
            for server, name in faults.items():
                world.log(f"fault {name} of {server}")
                FAULTS[name].begin(cluster, server)
                await let_time_pass()
            await trio.sleep(world.choices.choices((0, 35), (12, 1))[0])  # until the servers give up
            for server, name in faults.items():
                FAULTS[name].end(cluster, server)
            await wait_healthy(cluster)
