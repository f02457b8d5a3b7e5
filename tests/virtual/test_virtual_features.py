"""Groups, queues, mirrors, forwarding and expiry keep their promises across a fault."""

from datetime import datetime, timedelta, timezone

import pytest
import trio
from virtual_cluster import calls
from virtual_cluster.scenarios import scenario
from virtual_cluster.side_streams import start_mirror
from virtual_cluster.steps import (
    STREAM,
    elect,
    move,
    numbers,
    prepare,
    publish,
    read_all,
    read_replica,
    until,
    within,
)
from virtual_cluster.world import world

from liftbridge.client import AckPolicy

pytestmark = pytest.mark.quick


@scenario
async def test_group_gets_a_new_coordinator_and_skips_nothing(cluster):
    await cluster.form()
    await prepare(cluster)
    found = set()

    async def consume():
        async with (
            cluster.client() as client,
            client.consumer("g", streams=[STREAM], start="earliest") as messages,
        ):
            async for message in messages:
                found.add(int(message.value))

    async def coordinator():
        return (await client.metadata(groups=["g"])).groups["g"].coordinator

    async def has_moved():
        return await coordinator() not in (lost, "")

    cluster.tasks.start_soon(consume)
    await until(lambda: 10 in found)
    async with cluster.client() as client:
        cluster.kill(lost := await coordinator(), power_lost=True)
        with within(30, "another server coordinates, and the group has all messages"):
            await until(has_moved)
            await publish(client, numbers(11, 20))
            await until(lambda: 20 in found)
    assert sorted(found) == numbers(1, 20)


@scenario
async def test_queue_keeps_done_dead_and_delayed_jobs_when_its_leader_loses_power(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    delivered = []
    async with cluster.client() as client:
        due = world.now() + 20
        await client.publish(STREAM, b"11", deliver_at=datetime.now(timezone.utc) + timedelta(seconds=20))
        async with client.queue(STREAM, group="q") as jobs:
            async for job in jobs:
                delivered.append(value := int(job.value))
                await (job.reject("bad job") if value == 3 else job.done())
                if value == 10:
                    cluster.kill(leader, power_lost=True)
                if value == 11:
                    break
        assert due - 0.01 <= world.now() < due + 1
        assert delivered == numbers(1, 11)
        assert [job.offset for job in await client.cluster.dead_jobs(STREAM, "q")] == [2]


@pytest.mark.slow
@scenario
async def test_mirror_follows_failovers_of_both_clusters(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    mirror = await start_mirror(cluster, size=3)

    async def has_copied(last):
        with within(30, f"the mirror has the messages up to {last}"):
            await until(lambda: is_complete(last))

    async def is_complete(last):
        return await read_all(mirror) == numbers(1, last)

    await has_copied(10)
    async with mirror.client() as mirror_client:
        cluster.pause(leader)
        await trio.sleep(5)
        async with cluster.client(*cluster.others(leader)) as client:
            await publish(client, numbers(11, 20))
            await has_copied(20)
            mirror.kill((await mirror_client.partition(STREAM)).leader, power_lost=True)
            await publish(client, numbers(21, 30))
        await has_copied(30)


@scenario
async def test_server_without_a_replica_forwards_to_each_new_leader(cluster):
    await cluster.form(size=4)
    await prepare(cluster, "s2")
    async with cluster.client() as client:
        await move(client, "s2", "s1", "s3")
    assert list(map(int, await calls.all_values("s4"))) == numbers(1, 10)
    cluster.kill("s2")
    with within(10, "s4 reaches the new leader"):
        await calls.send_until_acked("s4", b"11")
        values = await calls.poll(lambda: calls.all_values("s4"))
    assert sorted(set(map(int, values))) == numbers(1, 11)


@pytest.mark.slow
@scenario
async def test_message_expires_on_time_although_a_clock_jumps(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    async with cluster.client() as client:
        await client.publish(STREAM, b"11", headers={"Nats-TTL": b"20"}, ack_policy=AckPolicy.ALL)
        expiry = world.now() + 20
        await trio.sleep(2)
        cluster.machines[leader].set_clock(3600)
        await trio.sleep_until(expiry - 3)
        for name in cluster.names:
            assert await read_replica(name) == numbers(1, 11), name
        await elect(client, cluster.others(leader)[0])
        await trio.sleep_until(expiry + 1)
    for name in cluster.names:
        assert await read_replica(name) == numbers(1, 10), name
