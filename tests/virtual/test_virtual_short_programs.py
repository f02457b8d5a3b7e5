"""Programs that end finish their work or fail, and many short ones behave like a long one."""

import sys
from collections import Counter
from contextlib import AsyncExitStack, suppress

import pytest
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM, leader_of, within

import liftbridge.client as lc

CURSORS = {"cursors.stream.partitions": 1}
DEFAULTS = lc.Options()
PARTITIONS = 3


async def fill(cluster, count, *, partitions=1, **settings):
    async with cluster.client() as client:
        await client.create_stream(STREAM, partitions=partitions, **settings)
        async with client.publisher(STREAM, ack_policy=lc.AckPolicy.ALL) as publisher:
            for number in range(count * partitions):
                await publisher.send(b"row", partition=number % partitions)


def member_of(client, **arguments):
    return client.consumer("g", streams=[STREAM], start="earliest", **arguments)


async def take_message(client):
    async with member_of(client) as member:
        (message,) = await member.batch(1)
        await member.checkpoint()
        return message.partition


async def take_job(client):
    async with client.queue(STREAM, group="g") as jobs:
        job = await anext(jobs)
        await job.done()
        return job.partition


@pytest.mark.parametrize("kind", ["member", "worker"])
@scenario
async def test_programs_that_take_one_message_serve_all_partitions(cluster, kind):
    await form_quiet(cluster, CURSORS, size=1)
    await fill(cluster, 50, partitions=PARTITIONS)
    served = Counter()
    for _ in range(45):
        async with cluster.client() as client:
            served[await (take_message if kind == "member" else take_job)(client)] += 1
    assert len(served) == PARTITIONS, served


@scenario
async def test_member_with_a_stop_outlasts_an_outage_as_the_command_always_has(cluster):
    await form_quiet(cluster, CURSORS)
    await fill(cluster, 5, replication_factor=1)
    async with cluster.client() as client:
        leader = await leader_of(client)
        kills = [leader]

        def on_assign(*_):
            if kills:
                cluster.kill(kills.pop())

        async with member_of(client, stop="latest", on_assign=on_assign) as member:
            assert await member.batch(timeout=3 * DEFAULTS.retry_timeout) == []
            assert not member.at_stop
            cluster.start(leader)
            with within(DEFAULTS.retry_timeout, "the member ends"):
                assert len([message async for message in member]) == 5
            assert member.at_stop


@pytest.mark.parametrize("output", ["returns", "stays away"])
@scenario
async def test_closing_client_stores_positions_only_after_its_publishers(cluster, output):
    await form_quiet(cluster, CURSORS)
    await fill(cluster, 5, replication_factor=3)
    async with AsyncExitStack() as blocks:
        async with cluster.client() as admin:
            await admin.create_stream("output", replication_factor=1)
            leader = await leader_of(admin, "output")
            cluster.stop(leader)
            await cluster.wait_exit(leader)

        async def close_with_open_blocks():
            async with cluster.client() as client:
                member = await blocks.enter_async_context(member_of(client, checkpoint_interval=1))
                publisher = await blocks.enter_async_context(client.publisher("output"))
                await publisher.send((await anext(member)).value)
                await anext(member)
                if output == "returns":
                    cluster.start(leader)

        if output == "returns":
            await close_with_open_blocks()
        else:
            with pytest.raises(lc.RpcError):
                await close_with_open_blocks()
    async with cluster.client() as client, member_of(client) as member:
        with within(1, "the next member does not wait for the previous one to expire"):
            assert (await anext(member)).offset == (1 if output == "returns" else 0)


@pytest.mark.parametrize("kind", ["member", "worker"])
@scenario
async def test_closing_client_and_its_open_block_share_one_timeout(cluster, kind):
    await form_quiet(cluster, CURSORS, size=1)
    await fill(cluster, 5)
    client_block = cluster.client()
    client = await client_block.__aenter__()
    block = member_of(client) if kind == "member" else client.queue(STREAM, group="g")
    reader = await block.__aenter__()
    await anext(reader), await anext(reader)
    cluster.pause("s1")
    with within(DEFAULTS.timeout + 1, "both have ended"):
        # As at the exit of the interpreter, the block ends while the client's connections are still open.
        with suppress(lc.UnavailableError):
            await client._open_blocks.finish_all()
        with suppress(lc.UnavailableError):
            await block.__aexit__(None, None, None)
    await client_block.__aexit__(None, None, None)


@scenario
async def test_distant_program_with_a_quota_stores_all_its_work_at_its_exit(cluster):
    await form_quiet(cluster, CURSORS | {"quotas.client.publish.messages": 20})
    await fill(cluster, 5, partitions=PARTITIONS, replication_factor=3)
    cluster.network.link("client", cluster.names, 0.1)
    async with cluster.client() as client:
        await client.create_stream("output", replication_factor=3)
        with pytest.raises(SystemExit):
            async with member_of(client, stop="latest") as member, client.publisher("output") as publisher:
                while not member.at_stop:
                    for message in await member.batch(timeout=0.05):
                        await publisher.send_batch([message.value] * 40)
                sys.exit(0)
        assert (await client.partition("output")).newest_offset + 1 == 5 * PARTITIONS * 40
        async with member_of(client, stop="latest") as member:
            assert await member.batch() == []
