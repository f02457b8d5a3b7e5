"""A slow or full server leaves its partitions to the others, unless they are no better, and returns."""

import itertools

import pytest
import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import (
    STREAM,
    controller_of,
    leaderships,
    numbers,
    prepare,
    publish,
    read_all,
    until,
    wait_healthy,
    within,
)
from virtual_cluster.world import world

from liftbridge.client import AckPolicy, PublishError


async def keep_publishing(client, acked, policy=AckPolicy.ALL):
    for value in itertools.count(11):
        await client.publish(STREAM, b"%d" % value, ack_policy=policy, timeout=20)
        acked.append(value)
        await trio.sleep(0.05)


async def wait_in_sync(client, *names):
    async def is_reached():
        return {*(await client.partition(STREAM)).isr} == {*names}

    await until(is_reached)


async def causes_of(client, name):
    (broker,) = (each for each in (await client.cluster.status()).brokers if each.id == name)
    return [problem.cause for problem in broker.problems]


@pytest.mark.parametrize(
    ("fault", "role"),
    [("disk_slow", "controller"), ("disk_full", "other"), ("network_slow", "other")],
)
@scenario
async def test_impaired_leader_leaves_says_why_and_returns(cluster, fault, role):
    await cluster.form()
    victim = await prepare(cluster, role)
    others, acked = cluster.others(victim), numbers(1, 10)
    async with cluster.client(*others) as client, trio.open_nursery() as tasks:
        tasks.start_soon(keep_publishing, client, acked)  # it fails the scenario if a message is refused
        {
            "disk_slow": lambda: cluster.disks[victim].slow_down(0.4),
            "disk_full": cluster.disks[victim].fill,
            "network_slow": lambda: cluster.network.delay(victim, others, 0.2),
        }[fault]()
        with within(8, f"{victim} is out"):
            await wait_in_sync(client, *others)
        await trio.sleep(30)
        assert {*(await client.partition(STREAM)).isr} == {*others}
        assert await controller_of(client) != victim
        assert (causes := await causes_of(client, victim)) == [fault], causes
        assert cluster.readiness(victim).ready == (fault != "disk_full")
        cluster.disks[victim].repair()
        cluster.network.delay(victim, others, 0)
        with within(15, f"{victim} is back"):
            await wait_in_sync(client, *cluster.names)
        assert await causes_of(client, victim) == []
        tasks.cancel_scope.cancel()
    assert (await read_all(cluster))[: len(acked)] == acked


@scenario
async def test_slow_leader_loses_no_message_that_it_has_acked_alone(cluster):
    """It learns late that it was replaced, while its own clients keep it busy."""
    await cluster.form()
    victim = await prepare(cluster)
    acked = []

    async def publish_one(client, value):
        await client.publish(STREAM, b"%d" % value, ack_policy=AckPolicy.LEADER, timeout=30)
        acked.append(value)

    async with cluster.client(victim) as client, trio.open_nursery() as tasks:
        cluster.disks[victim].slow_down(0.15)
        cluster.disks[victim].delay_journal(1)
        for value in numbers(11, 210):
            tasks.start_soon(publish_one, client, value)
            await trio.sleep(0.05)
    assert leaderships(since=world.now() - 12)
    assert sorted(await read_all(cluster)) == numbers(1, 210)


@scenario
async def test_slow_server_returns_while_another_one_is_down(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    slow, other = cluster.others(leader)
    acked = []
    async with cluster.client(leader) as client, trio.open_nursery() as tasks:
        tasks.start_soon(keep_publishing, client, acked)
        cluster.disks[slow].slow_down(0.3)
        await wait_in_sync(client, leader, other)
        cluster.kill(other)
        with within(12, "acks resume"):
            await wait_in_sync(client, leader, slow)
            await publish(client, [0])
        cluster.start(other)
        with within(30, f"{slow} is out again"):
            await wait_in_sync(client, leader, other)
        tasks.cancel_scope.cancel()


@scenario
async def test_slow_disk_recovers_without_traffic(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    slow, other = cluster.others(leader)
    async with cluster.client(leader) as client:
        cluster.disks[slow].slow_down(0.4)
        await publish(client, [11])
        await wait_in_sync(client, leader, other)
        await trio.sleep(40)
        assert await causes_of(client, slow) == ["disk_slow"]
        cluster.disks[slow].repair()
        with within(20, f"{slow} is back"):
            await wait_in_sync(client, *cluster.names)


@pytest.mark.parametrize("fault", ["disk_full", "nats_down"])
@scenario
async def test_all_servers_stay_ready_if_they_share_a_failure(cluster, fault):
    await cluster.form()
    await prepare(cluster)
    for name in cluster.names:  # the first ones are impaired until the last one fails too
        cluster.disks[name].fill() if fault == "disk_full" else cluster.lose_nats(name)
        await trio.sleep(4)
        assert any(cluster.readiness(each).ready for each in cluster.names)
    await trio.sleep(4)
    async with cluster.client() as client:
        for name in cluster.names:
            assert cluster.readiness(name).ready and await cluster.health(name) == "SERVING"
            assert fault in await causes_of(client, name)
        assert await read_all(cluster) == numbers(1, 10)
        await client.cluster.edit_stream(STREAM, retention_max_bytes=10**6)
        if fault == "disk_full":
            with within(1, "a publisher learns the cause"), pytest.raises(PublishError, match="disk"):
                await publish(client, [11])
    for name in cluster.names:
        cluster.disks[name].repair()
    cluster.network.heal()
    await wait_healthy(cluster)


@scenario
async def test_busy_publisher_learns_of_a_full_disk_at_once(cluster):
    await cluster.form(size=1)
    await prepare(cluster, "s1")
    cluster.disks["s1"].fill()
    await trio.sleep(1.5)
    async with cluster.client() as client, client.publisher(STREAM) as publisher:
        futures = await publisher.send_batch([bytes(1000)] * 3000)
        with within(2, "all messages have failed"):
            for future in futures:
                with pytest.raises(PublishError, match="disk"):
                    await future
