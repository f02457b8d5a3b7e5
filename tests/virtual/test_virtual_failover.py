"""The cluster replaces a leader that dies, and loses nothing."""

import pytest
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import numbers, prepare, publish, read_all, wait_healthy, within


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
