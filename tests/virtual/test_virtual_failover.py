"""The cluster replaces a leader that dies, and loses nothing."""

from pathlib import Path

import pytest
import trio
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import (
    STREAM,
    follow,
    numbers,
    prepare,
    publish,
    read_all,
    until,
    wait_healthy,
    within,
)


@pytest.mark.quick
@pytest.mark.parametrize("leader", ["controller", "other"])
@scenario
async def test_leader_is_killed(cluster, leader):
    await cluster.form()
    leader = await prepare(cluster, leader)
    async with cluster.client() as client:
        cluster.kill(leader)
        with within(10, "acks resume"):
            await publish(client, numbers(11, 20))
        cluster.start(leader)
        await wait_healthy(cluster)
        await publish(client, numbers(21, 30))
    assert await read_all(cluster) == numbers(1, 30)


@scenario
async def test_all_servers_lose_power(cluster):
    await cluster.form()
    await prepare(cluster)
    cluster.kill(*cluster.names, power_lost=True)
    for name in cluster.names:
        cluster.start(name)
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 10)


@scenario
async def test_mirror_follows_failover_of_its_source(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    Path("sources.yaml").write_text(f"source:\n  servers: ['{HOST}:{PORTS['s1']}']\n")
    other = cluster.another()
    await other.form({"mirrors.sources.file": "sources.yaml"}, size=1)
    found = []
    async with cluster.client() as source, other.client() as mirror, trio.open_nursery() as tasks:
        await mirror.cluster.create_mirror(STREAM, "source")
        tasks.start_soon(follow, mirror, found)
        await until(lambda: found == numbers(1, 10))
        cluster.kill(leader)
        with within(15, "the mirror has the new messages"):
            await publish(source, numbers(11, 20))
            await until(lambda: found == numbers(1, 20))
        tasks.cancel_scope.cancel()
