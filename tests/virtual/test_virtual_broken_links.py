"""Some links between servers fail while others work, so that nobody is cut off from a majority."""

import pytest
import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import (
    STREAM,
    controller_of,
    leaderships,
    move,
    numbers,
    prepare,
    publish_until_acked,
    read_all,
    wait_healthy,
    wait_line,
    within,
)
from virtual_cluster.world import world


async def start(cluster, leader):
    """Put the stream on three of five servers. Return the leader and its followers."""
    await cluster.form(size=5)
    await prepare(cluster)
    async with cluster.client() as client:
        controller = await controller_of(client)
        *followers, other = cluster.others(controller)[:3]
        leader = controller if leader == "controller" else other
        await move(client, leader, *followers)
    await trio.sleep(2)
    return leader, followers


async def expect_recovery(cluster, *names):
    async with cluster.client(*names) as client:
        with within(25, "a message is acked"):
            await publish_until_acked(client, 11)
    stored = await read_all(cluster, *names)
    assert (stored[:10], set(stored[10:])) == (numbers(1, 10), {11})


@pytest.mark.parametrize(
    ("leader", "interval"),
    [("controller", "0"), ("other", "0"), pytest.param("other", "20", marks=pytest.mark.long)],
)
@scenario
async def test_followers_replace_a_leader_that_reaches_neither(cluster, leader, interval):
    leader, followers = await start(cluster, leader)
    cluster.network.cut(leader, followers[0])
    await trio.sleep(int(interval))
    cluster.network.cut(leader, followers[1])
    await expect_recovery(cluster, *followers)
    cluster.network.heal()
    await wait_healthy(cluster)


@pytest.mark.long
@scenario
async def test_leadership_does_not_circle_among_replicas_that_reach_no_other(cluster):
    leader, followers = await start(cluster, "other")
    began = world.now()
    cluster.network.cut(leader, *followers)
    cluster.network.cut(*followers)
    await trio.sleep(60)
    assert len(leaderships(since=began)) <= 2


@scenario
async def test_restarted_follower_does_not_replace_a_leader_that_it_has_not_reached(cluster):
    """Only the leader could tell whether the restart has lost messages."""
    leader, followers = await start(cluster, "other")
    began = world.now()
    cluster.kill(*followers)
    cluster.network.cut(leader, *followers)
    for follower in followers:
        cluster.start(follower)
    await trio.sleep(25)
    assert leaderships(since=began) == []


@pytest.mark.long
@scenario
async def test_followers_replace_a_leader_that_they_have_never_followed(cluster):
    leader, (first, last) = await start(cluster, "other")
    cluster.cut_off(first)
    await trio.sleep(5)
    cluster.cut_off(leader)
    await wait_line(f"{STREAM}/0 leads at")
    cluster.network.heal()
    cluster.network.cut(last, leader, first)
    await expect_recovery(cluster, leader, first)
