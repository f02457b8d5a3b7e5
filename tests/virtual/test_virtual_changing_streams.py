"""Clients with default options stay correct while another client changes their streams."""

import itertools
from contextlib import AsyncExitStack

import pytest
import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, within

import liftbridge.client as lc

INTERVAL = lc.Options().metadata_interval
KEY = next(key for key in (b"%d" % n for n in itertools.count()) if lc.partition_of_key(key, 5) > 1)
both_ways = pytest.mark.parametrize("way", ["publish", "publisher"])


async def keyed_sender(stack, client, way):
    """Return a function that publishes a message with `KEY` and returns its partition."""
    publisher = await stack.enter_async_context(client.publisher(STREAM, partitioner=lc.by_key))

    async def send():
        if way == "publish":
            return (await client.publish(STREAM, b"", key=KEY, partitioner=lc.by_key)).partition
        return (await (await publisher.send(b"", key=KEY))).partition

    return send


@pytest.mark.sample
@both_ways
@pytest.mark.parametrize(("size", "pause"), [(1, INTERVAL + 0.1), (1, 0.1), (3, 0.1)])
@scenario
async def test_keys_follow_added_partitions(cluster, way, size, pause):
    await cluster.form(size=size)
    async with cluster.client() as operator, cluster.client() as client, AsyncExitStack() as stack:
        await operator.create_stream(STREAM, partitions=2)
        send = await keyed_sender(stack, client, way)
        assert await send() == lc.partition_of_key(KEY, 2)
        await operator.cluster.add_partitions(STREAM, 5)
        due = trio.current_time() + INTERVAL
        while trio.current_time() < due:
            await trio.sleep(pause)
            chosen = await send()
        assert chosen == lc.partition_of_key(KEY, 5)


@pytest.mark.sample("publisher")
@both_ways
@scenario
async def test_refusal_corrects_the_count_of_a_stream_that_was_recreated_smaller(cluster, way):
    await cluster.form(size=1)
    async with cluster.client() as operator, cluster.client() as client, AsyncExitStack() as stack:
        await operator.create_stream(STREAM, partitions=5)
        send = await keyed_sender(stack, client, way)
        await send()
        await operator.delete_stream(STREAM)
        await operator.create_stream(STREAM, partitions=2)
        with pytest.raises(lc.NotFoundError) as refusal:
            await send()
        assert refusal.value.reason == lc.Reason.PARTITION_NOT_FOUND
        assert await send() == lc.partition_of_key(KEY, 2)


@scenario
async def test_added_partition_can_be_named_at_once_and_gets_its_turn_soon(cluster):
    await cluster.form(size=1)
    async with cluster.client() as operator, cluster.client() as client:
        await operator.create_stream(STREAM)
        async with client.publisher(STREAM, partitioner=lc.RoundRobin()) as publisher:
            await (await publisher.send(b""))
            await operator.cluster.add_partitions(STREAM, 3)
            assert (await client.publish(STREAM, b"", partition=2)).offset == 0
            assert (await client.partition(STREAM, 2)).newest_offset == 0
            # That lookup has refreshed the cache, which the publisher shares.
            futures = await publisher.send_batch([b""] * 3)
            assert {(await each).partition for each in futures} == {0, 1, 2}


@pytest.mark.sample("publish")
@both_ways
@scenario
async def test_expired_count_outlasts_an_outage(cluster, way):
    await cluster.form(size=1)
    (server,) = cluster.names

    async def restart():
        await trio.sleep(lc.Options().timeout + 5)
        cluster.start(server)

    async with cluster.client() as client, AsyncExitStack() as stack:
        await client.create_stream(STREAM, partitions=5)
        send = await keyed_sender(stack, client, way)
        await send()
        await trio.sleep(2 * INTERVAL)
        cluster.kill(server)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(restart)
            assert await send() == lc.partition_of_key(KEY, 5)


@pytest.mark.parametrize("reader", ["group", "all partitions"])
@scenario
async def test_readers_go_on_beside_a_readonly_partition_and_return_to_it(cluster, reader):
    await cluster.form(size=1)
    async with cluster.client() as operator, cluster.client() as client:
        await operator.create_stream(STREAM, partitions=2)

        async def passes(value, partition):
            await operator.publish(STREAM, value, partition=partition)
            with within(2 * INTERVAL + 1, f"{value} arrives"):
                assert (await anext(messages)).value == value

        if reader == "group":
            reading = client.consumer("g", streams=[STREAM], start="earliest")
        else:
            reading = client.subscribe(STREAM, all_partitions=True)
        async with reading as messages:
            await passes(b"before", 0)
            await operator.set_readonly(STREAM, [0])
            await trio.sleep(3 * INTERVAL)
            await passes(b"beside", 1)
            await operator.set_readonly(STREAM, [0], readonly=False)
            await passes(b"after", 0)
            await operator.cluster.add_partitions(STREAM, 3)
            await passes(b"added", 2)
            await operator.publish(STREAM, b"last", partition=1)
            await operator.set_readonly(STREAM)
            assert (await anext(messages)).value == b"last"
            with within(1, "the reader ends"), pytest.raises(lc.PartitionReadonlyError):
                await anext(messages)


@scenario
async def test_member_with_only_a_readonly_partition_stays_and_takes_over(cluster):
    await cluster.form(size=1)
    async with cluster.client() as client:
        await client.create_stream(STREAM, partitions=2)
        await client.set_readonly(STREAM, [0])
        async with client.consumer("g", "a", streams=[STREAM], start="earliest") as first:
            async with client.consumer("g", "b", streams=[STREAM]):
                await trio.sleep(4 * INTERVAL)
                assert first.assignments == {STREAM: (0,)}
            await client.publish(STREAM, b"x", partition=1)
            with within(15, "the other partition is taken over"):
                assert (await anext(first)).value == b"x"
