"""Ordered queues on three servers, with the real client."""

from functools import partial

import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, prepare, until
from virtual_cluster.workers import worker_at
from virtual_cluster.world import world

from liftbridge.client import AckPolicy, Outgoing


async def publish_keys(client, keys):
    async with client.publisher(STREAM, ack_policy=AckPolicy.ALL) as publisher:
        await publisher.send_batch(Outgoing(b"job", key=key) for key in keys)


@scenario
async def test_fifty_handlers_stay_busy_with_a_hundred_keys(cluster):
    await cluster.form()
    await prepare(cluster)
    starts = []

    async def handle(job):
        starts.append(world.now())
        await trio.sleep(0.01)

    async with cluster.client() as client, trio.open_nursery() as workers:
        await publish_keys(client, (b"%d" % world.choices.randrange(100) for _ in range(2000)))
        for _ in range(5):
            workers.start_soon(partial(client.work, STREAM, handle, group="g", concurrency=10, ordered=True))
        await until(lambda: len(starts) > 1200)
        workers.cancel_scope.cancel()
    assert 1000 * 0.01 / 50 / (starts[1200] - starts[200]) > 0.8


@scenario
async def test_job_is_repeated_before_its_successor_if_its_worker_dies_with_the_leader(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    async with cluster.client() as client:
        async with worker_at(leader, credit=20, ordered=True, new_only=True) as worker:
            await worker.receive()
            await publish_keys(client, [b"a"] * 3)
            await worker.send(done=await worker.offsets(1), unhurried=True)
            assert await worker.offsets(1) == [11]
            cluster.kill(leader)
        async with client.queue(STREAM, group="g") as jobs:
            for offset in (11, 12):
                job = await anext(jobs)
                assert job.offset == offset
                await job.done()
