"""A partition that is one of many on its server has one batch in flight (`native/wire/gathering.pxi`)."""

import itertools
from collections import defaultdict

import pytest
import trio
from virtual_cluster import servers
from virtual_cluster.faults import FAULTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import until, wait_healthy, within

from liftbridge.broker.partitions.service import PartitionService
from liftbridge.client import AckPolicy, by_key

STREAM = "events"
LEADER, FOLLOWER = "s2", "s3"
PARTITIONS = 6


async def create(cluster, client):
    """Create a stream whose partitions have one leader, and let each get its share of the batches."""
    await client.create_stream(STREAM, partitions=PARTITIONS)
    await client.cluster.elect(STREAM, leader=LEADER)
    await wait_healthy(cluster)
    for _, partition in itertools.product(range(4), range(PARTITIONS)):
        await client.publish(STREAM, b"first", partition=partition, ack_policy=AckPolicy.ALL)


def log_end(cluster):
    with cluster.inside(LEADER) as services:
        partitions = services[PartitionService].replicas.of_stream(STREAM)
        return next(each for each in partitions if each.metadata.id == 0).log.next_offset


@pytest.mark.parametrize("then", ["commit", "leader-ack"])
@scenario
async def test_next_batch_waits_for_the_commit_unless_an_ack_could_be_sent_earlier(cluster, then):
    await servers.form_quiet(cluster)
    offsets = []

    async def publish(client, policy):
        offsets.append((await client.publish(STREAM, b"x", partition=0, ack_policy=policy)).offset)

    async with cluster.client("s1") as client, trio.open_nursery() as tasks:
        await create(cluster, client)
        await client.cluster.edit_stream(STREAM, durability="standard")
        FAULTS["pause"].begin(cluster, FOLLOWER)
        for _ in range(3):
            tasks.start_soon(publish, client, AckPolicy.ALL)
            await trio.sleep(0.05)
        assert (log_end(cluster), offsets) == (5, [])
        if then == "leader-ack":
            with within(0.2, "an ack that needs no follower arrives"):
                await publish(client, AckPolicy.LEADER)
            assert (log_end(cluster), offsets) == (8, [7])
        FAULTS["pause"].end(cluster, FOLLOWER)
        with within(0.5, "the waiting batch is committed"):
            await until(lambda: {4, 5, 6} <= set(offsets))


@pytest.mark.sample("power-loss-s2", "pause-s3")
@pytest.mark.parametrize(
    ("fault", "victim"), [("kill", LEADER), ("power-loss", LEADER), ("stop", LEADER), ("pause", FOLLOWER)]
)
@scenario
async def test_keys_keep_their_order_while_batches_wait(cluster, fault, victim):
    await servers.form_quiet(cluster)
    acked, done = defaultdict(list), trio.Event()

    async def publish(client, key):
        while not done.is_set():
            value = b"%d" % len(acked[key])
            await client.publish(STREAM, value, key=key, partitioner=by_key, ack_policy=AckPolicy.ALL)
            acked[key].append(value)

    async def wait_progress():
        counts = {key: len(acked[key]) for key in keys}
        with within(20, "every key gets acks"):
            while any(len(acked[key]) < count + 3 for key, count in counts.items()):
                await trio.sleep(0.005)

    keys = [b"key-%d" % number for number in range(4 * PARTITIONS)]
    async with cluster.client("s1") as client:
        await create(cluster, client)
        async with trio.open_nursery() as tasks:
            for key in keys:
                tasks.start_soon(publish, client, key)
            await wait_progress()
            FAULTS[fault].begin(cluster, victim)
            await wait_progress()
            done.set()
        FAULTS[fault].end(cluster, victim)
        await wait_healthy(cluster)
        stored = defaultdict(list)
        async with client.subscribe(STREAM, all_partitions=True, start="earliest", stop="latest") as messages:
            async for message in messages:
                if message.key:
                    stored[message.key].append(message.value)
    assert stored == acked
