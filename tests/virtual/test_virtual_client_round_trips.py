"""No call of the Python client, and no `Consume` call, takes a round trip for each partition."""

import time

import pytest
from virtual_cluster.raw_rpc import open_call
from virtual_cluster.round_trips import LAYOUTS, compare
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM

from liftbridge.client import Timestamp
from liftbridge.client.arrow.table import MessageChunk


async def receive(messages, count):
    for _ in range(count):
        await anext(messages)


async def scanned_partitions(table, enough):
    """Scan a table in this event loop. A query would do that in a real thread, outside of virtual time."""
    async with table._source._reading(enough) as items:
        chunks = [item async for item in items]
    assert all(isinstance(each, MessageChunk) for each in chunks), chunks
    return [each.partition for each in chunks]


async def read(script, client):
    count, long_ago = script.partitions, Timestamp(time.time_ns() - 3600 * 10**9)
    with script.step("subscribe to all partitions"):
        async with client.subscribe(STREAM, all_partitions=True, start=long_ago, stop="latest") as messages:
            assert len([each async for each in messages]) == count
    with script.step("latest"):
        assert await client.latest(STREAM, key=b"k")
    with script.step("table"):
        table = await client.table(STREAM, start=long_ago)
    with script.step("scan of a table"):
        assert sorted(await scanned_partitions(table, None)) == list(range(count))
    with script.step("sample of a table"):
        assert await scanned_partitions(table, set()) == list(range(count))


async def read_keys(script, client):
    await client.create_stream("keyed", partitions=script.partitions, keyed=True)
    keys = [b"%d" % number for number in range(script.partitions)]
    async with client.publisher("keyed") as publisher:
        for key in keys:
            await publisher.send(b"value", key=key)
    with script.step("current values"):
        async with client.subscribe("keyed", all_partitions=True, start="latest_per_key") as values:
            await receive(values, len(keys))
    with script.step("table of current values"):
        await client.table("keyed", start="latest_per_key")


async def consume(script, client):
    member = client.consumer("g", streams=[STREAM], start="earliest")
    with script.step("join a group"):
        messages = await member.__aenter__()
        await receive(messages, script.partitions)
    with script.step("commit"):
        await messages.checkpoint()
    with script.step("publish to a group"):
        await script.fill(client)
        await receive(messages, script.partitions)
    with script.step("leave a group"):
        await member.__aexit__(None, None, None)


async def consume_with_stubs(script, _):
    settings = {"groupId": "stubs", "streams": [STREAM], "start": {"position": "EARLIEST"}}
    async with open_call(script.entries[0], "Consume", open=settings) as call:
        with script.step("Consume"):
            unread = set(range(script.partitions))
            while unread:
                response = await call.receive()
                if response.records:
                    unread.discard(response.partition)
                await call.send(commit=response.id)


async def work(script, client):
    worker = client.queue(STREAM, group="q")
    with script.step("start a worker"):
        jobs = await worker.__aenter__()
        job = await anext(jobs)
    await job.done()
    with script.step("end a worker"):
        jobs.stop()
        await worker.__aexit__(None, None, None)


@pytest.mark.sample("one-address", "far-servers")
@pytest.mark.parametrize("layout", LAYOUTS)
@scenario
async def test_a_hundred_partitions_take_few_more_round_trips_than_one(cluster, layout):
    async def run(script):
        async with script.client() as client:
            await script.create(client)
            with script.step("publish to all partitions"):
                await script.fill(client)
            for steps in (read, read_keys, consume, consume_with_stubs, work):
                await steps(script, client)
            await client.pause_stream(STREAM)
            with script.step("publish to paused partitions"):
                await script.fill(client)

    await compare(cluster, layout, run)
