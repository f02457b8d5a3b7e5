"""A clock that differs from those of the other servers does not make young messages look old."""

from datetime import timedelta

import pytest
import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import elect, numbers, prepare, publish, read_replica
from virtual_cluster.world import world

AGE_LIMIT = 10
REMOVING = {
    "retention": {"retention_max_age": timedelta(seconds=AGE_LIMIT)},
    "compaction": {"compact_enabled": True},
}


@pytest.mark.sample("compaction-s1--4", "retention-s2-1800")
@pytest.mark.parametrize(
    ("setting", "server", "seconds"),
    [("compaction", "s1", -4), ("retention", "s1", -4), ("retention", "s2", 1800)],
)
@scenario
async def test_messages_stay_for_their_time_although_a_clock_is_wrong(cluster, setting, server, seconds):
    await cluster.form({"streams.compact.min.lag": f"{AGE_LIMIT}s"})
    quick = {"segment_max_bytes": 1, "cleaner_interval": timedelta(seconds=1)}
    await prepare(cluster, "s1", **quick, **REMOVING[setting])
    cluster.machines[server].set_clock(int(seconds))
    await trio.sleep(5)
    async with cluster.client() as client:
        published = world.now()
        await publish(client, numbers(11, 20))
        await elect(client, "s2")
        await trio.sleep_until(published + AGE_LIMIT - 2)
        for name in cluster.names:
            assert (await read_replica(name))[-10:] == numbers(11, 20), name
    await trio.sleep(8)
    for name in cluster.names:
        assert 11 not in await read_replica(name), name


@pytest.mark.parametrize(("server", "seconds"), [("s1", "-1800"), ("s2", "1800")])
@scenario
async def test_young_messages_in_an_old_segment_stay_although_a_clock_is_wrong(cluster, server, seconds):
    cluster.machine(server).set_clock(int(seconds))
    await cluster.form()
    await prepare(cluster, "s1", cleaner_interval=timedelta(seconds=1), **REMOVING["retention"])
    await trio.sleep(AGE_LIMIT - 3)
    async with cluster.client() as client:
        await publish(client, numbers(11, 20))
        await elect(client, "s2")
    await trio.sleep(AGE_LIMIT - 2)
    assert (await read_replica("s2"))[-10:] == numbers(11, 20)
    await trio.sleep(8)
    assert await read_replica("s2") == []


@pytest.mark.sample("compaction")
@pytest.mark.parametrize("setting", REMOVING)
@scenario
async def test_messages_stay_although_clocks_are_set_back_for_a_moment(cluster, setting):
    await cluster.form({"streams.compact.min.lag": f"{AGE_LIMIT}s"})
    quick = {"segment_max_bytes": 1, "cleaner_interval": timedelta(seconds=1)}
    await prepare(cluster, "s1", **quick, **REMOVING[setting])
    async with cluster.client() as client:
        for seconds, number in ((-60, 11), (0, 12)):
            for machine in cluster.machines.values():
                machine.set_clock(seconds)
            await publish(client, [number])
    await trio.sleep(3)
    for name in cluster.names:
        assert await read_replica(name) == numbers(1, 12), name
