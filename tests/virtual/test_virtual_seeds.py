"""New servers that are all seeds form exactly one cluster, whenever they start and whichever is restarted."""

import random

import pytest
import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import wait_healthy, within
from virtual_cluster.world import world

SEED = {"clustering.raft.bootstrap.seed": True, "busy.polling": False}


def founders():
    return [line.split()[1] for line in world.lines if "creating cluster" in line]


@pytest.mark.sample("0", "3", "6")
@pytest.mark.parametrize("order", [str(number) for number in range(8)])
@scenario
async def test_seeds_form_one_cluster_although_one_is_restarted(cluster, order):
    chance = random.Random(f"{order} {world.choices.random()}")

    def moment():
        return chance.choice((0, chance.uniform(0, 0.02), chance.uniform(0, 0.2), chance.uniform(0, 2)))

    cluster.names = ("s1", "s2", "s3")
    for name in chance.sample(cluster.names, 3):
        cluster.start(name, SEED)
        await trio.sleep(moment())
    victim = chance.choice(cluster.names)
    cluster.kill(victim)
    cluster.start(victim, SEED)
    with within(30, "all servers are in the cluster"):
        await cluster.wait_serving(*cluster.names)
        await wait_healthy(cluster)
    assert len(set(founders())) == 1


@scenario
async def test_founder_that_nobody_could_know_does_not_run_a_second_cluster(cluster):
    cluster.names = ("s2", "s3")
    cluster.start("s1", SEED)
    await cluster.wait_serving("s1")
    cluster.kill("s1")
    for name in cluster.names:
        cluster.start(name, SEED)
    await cluster.wait_serving(*cluster.names)

    cluster.start("s1", SEED)
    with within(10, "the founder exits"):
        assert "of which no other server was found" in repr(await cluster.wait_failure("s1"))
    await wait_healthy(cluster)
    assert len(founders()) == 2
