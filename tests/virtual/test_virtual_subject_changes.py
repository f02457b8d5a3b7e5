"""A subscription is replaced while NATS is slow to deliver the messages that it has already matched to it."""

from contextlib import asynccontextmanager

import pytest
import trio
from virtual_cluster.disk import LOGS
from virtual_cluster.nats import Nats, subject_matches
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, elect, leader_of, numbers, prepare, read_all, until, wait_healthy
from virtual_cluster.world import world

from liftbridge.client import AckPolicy


@asynccontextmanager
async def stalled(subject, seconds):
    """Make NATS match the messages on a subject at once, but deliver them later.

    Like nats-server, it then drops a message unless one of the matched members of the queue group remains.
    """
    publish = Nats._publish

    async def deliver_later(members, message):
        await trio.sleep(seconds)
        if members := [(client, sid) for client, sid in members if sid in client.subscriptions]:
            client, sid = world.delays.choice(members)
            client.deliver(subject.encode(), sid, *message)

    def stall(nats, sender, its_subject, *message):
        if its_subject != subject.encode():
            publish(nats, sender, its_subject, *message)
            return
        groups = {}
        for client in nats._clients:
            for sid, (pattern, queue) in client.subscriptions.items():
                if subject_matches(pattern, its_subject.split(b".")):
                    groups.setdefault(queue or (client, sid), []).append((client, sid))
        for members in groups.values():
            nursery.start_soon(deliver_later, members, message)

    async with trio.open_nursery() as nursery:
        Nats._publish = stall
        yield
        Nats._publish = publish


async def send(client, subject, values):
    for value in values:
        await client.publish_to_subject(subject, b"%d" % value, ack_policy=AckPolicy.NONE)
    await trio.sleep(0.1)


async def replace(client, old, new):
    await client.cluster.edit_stream(STREAM, add_subjects=new, remove_subjects=old)


@pytest.mark.parametrize("seconds", ["1", pytest.param("20", marks=pytest.mark.exhaustive)])
@scenario
async def test_stalled_message_survives_the_replacement_of_its_subject(cluster, seconds):
    await cluster.form()
    await prepare(cluster)
    async with cluster.client() as client:
        await client.cluster.edit_stream(STREAM, add_subjects="shop.>")
        async with stalled("shop.a", int(seconds)):
            await send(client, "shop.a", [11])
            await replace(client, "shop.>", "shop.*")
        for first in 12, 22:  # with the old subscription, and after its end
            await send(client, "shop.a.b", [0] * 10)
            await send(client, "shop.a", numbers(first, first + 9))
            await trio.sleep(60)
    assert await read_all(cluster) == numbers(1, 31)


@scenario
async def test_stalled_messages_survive_a_transfer(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    async with cluster.client() as client:
        await client.cluster.edit_stream(STREAM, add_subjects="shop.>")
        async with stalled("shop.a", 0.01), trio.open_nursery() as nursery:  # the limit of nats-server
            nursery.start_soon(elect, client, cluster.others(leader)[0])
            for value in numbers(11, 100):
                await client.publish_to_subject("shop.a", b"%d" % value, ack_policy=AckPolicy.NONE)
                await trio.sleep(0.001)
        await trio.sleep(1)
    assert sorted(await read_all(cluster)) == numbers(1, 100)


@pytest.mark.sample("transfer", "reconnect", "disk")
@pytest.mark.parametrize("event", ["transfer", "failover", "reconnect", "pause", "disk"])
@scenario
async def test_old_subscription_neither_takes_nor_repeats_messages(cluster, event):
    await cluster.form(size=1 if event == "disk" else 3)
    leader = await prepare(cluster, "controller")
    async with cluster.client() as client:
        await client.cluster.edit_stream(STREAM, add_subjects="shop.>")
        await replace(client, "shop.>", "shop.*")
        if event == "transfer":
            await elect(client, cluster.others(leader)[0])
        elif event == "failover":
            cluster.kill(leader)
            await trio.sleep(10)
            assert await leader_of(client) != leader
        elif event == "reconnect":
            cluster.network.forget(leader, cluster.nats)
            await trio.sleep(10)
        elif event == "pause":
            await client.pause_stream(STREAM)
        else:
            cluster.disks[leader].fail(only=LOGS)
            await send(client, "shop.a", [11])
            await until(lambda: not_working(client))
            cluster.disks[leader].repair()
            await wait_healthy(cluster)
        await client.publish(STREAM, b"12")
        await send(client, "shop.a.b", [0] * 10)
        await send(client, "shop.a", numbers(13, 40))
    assert [each for each in await read_all(cluster) if each != 11] == numbers(1, 10) + numbers(12, 40)


async def not_working(client):
    return (await client.cluster.status()).failing
