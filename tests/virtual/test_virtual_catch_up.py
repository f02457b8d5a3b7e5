"""A new replica catches up as fast as the rate limit and its own disk allow, while messages are published."""

import pytest
import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet
from virtual_cluster.steps import STREAM, until
from virtual_cluster.world import world

from liftbridge.client import AckPolicy, Move

RATE, BACKLOG_SECONDS, MESSAGE_BYTES = 16 << 20, 1, 1 << 17


async def move(client, partitions, *replicas):
    async def has_moved():
        found = (await client.metadata([STREAM])).streams[STREAM].partitions.values()
        return all(set(each.isr) == set(replicas) for each in found)

    await client.cluster.reassign([Move(STREAM, each, replicas) for each in range(partitions)])
    await until(has_moved)


@pytest.mark.sample("fast-8", "slow-1")
@pytest.mark.parametrize(("disk", "partitions"), [("fast", 1), ("fast", 8), ("slow", 1)])
@scenario
async def test_catch_up_uses_the_capacity_that_is_left(cluster, disk, partitions):
    async def publish_steadily():
        while True:
            await client.publish("live", b"new", ack_policy=AckPolicy.ALL)
            await trio.sleep(0.05)

    await form_quiet(cluster, {"clustering.replica.fill.max.rate": RATE}, size=3)
    async with cluster.client() as client, trio.open_nursery() as tasks:
        await client.create_stream("live", replication_factor=3)
        await choose_leader(cluster, "s1", "live")
        await client.cluster.reassign([Move("live", 0, ["s1", "s2"])])
        await client.create_stream(STREAM, partitions=partitions, replication_factor=1, compression="none")
        await move(client, partitions, "s1")
        for number in range(BACKLOG_SECONDS * RATE // MESSAGE_BYTES):
            await client.publish(STREAM, bytes(MESSAGE_BYTES), partition=number % partitions)
        if disk == "slow":
            cluster.disks["s3"].slow_down(0.25)
        tasks.start_soon(publish_steadily)
        began = world.now()
        await move(client, partitions, "s1", "s3")
        slowdown = (world.now() - began) / BACKLOG_SECONDS
        least, most = (0.95, 1.5) if disk == "fast" else (4, 8)
        assert least < slowdown < most, slowdown
        tasks.cancel_scope.cancel()
