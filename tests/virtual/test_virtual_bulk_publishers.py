"""A bulk publisher fills a narrow link, and delays the live messages on it by only a few round trips."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from virtual_cluster.calls import all_values
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM, elect, move, within

import liftbridge.client as lc

RATE = 2_500_000
VALUE = bytes(10_000)


@asynccontextmanager
async def bulk(client, calls=0):
    """Publish to `STREAM` as fast as possible, with a publisher or with concurrent unary calls."""
    progress = SimpleNamespace(bytes=0)

    async def count(futures):
        async for future in futures:
            await future
            progress.bytes += len(VALUE)

    async def pipeline():
        sent, futures = trio.open_memory_channel(10_000)
        tasks.start_soon(count, futures)
        async with client.publisher(STREAM) as publisher:
            while True:
                sent.send_nowait(await publisher.send(VALUE))

    async def repeat_call():
        while True:
            await client.publish(STREAM, VALUE, timeout=30)
            progress.bytes += len(VALUE)

    async with trio.open_nursery() as tasks:
        for work in [repeat_call] * calls or [pipeline]:
            tasks.start_soon(work)
        yield progress
        tasks.cancel_scope.cancel()


async def check_live_beside(progress, publish, max_delay):
    """Check the delay of live messages, and that the bulk work meanwhile fills the link."""
    await trio.sleep(2)
    began, before = trio.current_time(), progress.bytes
    while trio.current_time() < began + 3:
        with within(max_delay, "a live message is acked"):
            await publish()
        await trio.sleep(0.05)
    assert (progress.bytes - before) / (trio.current_time() - began) > 0.85 * RATE


@pytest.mark.sample("0.15-0", "0.03-200")
@pytest.mark.parametrize(("round_trip", "calls"), [("0.03", "0"), ("0.15", "0"), ("0.03", "200")])
@scenario
async def test_live_messages_pass_the_upload_of_their_client(cluster, round_trip, calls):
    await cluster.form(size=1)
    cluster.network.link("client", ["s1"], float(round_trip), RATE)
    async with cluster.client() as client:
        await client.create_stream(STREAM)
        await client.create_stream("live")
        async with client.publisher("live") as live, bulk(client, int(calls)) as progress:

            async def publish():
                await (await live.send(b"live"))

            await check_live_beside(progress, publish, 3 * float(round_trip) + 0.07)


@scenario
async def test_call_that_waits_for_its_turn_keeps_its_deadline(cluster):
    await cluster.form(size=1)
    cluster.network.link("client", ["s1"], 0.03, RATE)
    async with cluster.client() as client:
        await client.create_stream(STREAM)
        async with bulk(client):
            await trio.sleep(1)
            cluster.pause("s1")
            await trio.sleep(0.1)
            with within(0.6, "the call ends"), pytest.raises(lc.AckTimeoutError):
                await client.publish(STREAM, b"", timeout=0.5)
            cluster.resume("s1")
            await client.publish(STREAM, b"", timeout=1)


async def forward_through_s3(cluster, *replicas):
    """Create a stream that s1 leads, for clients that reach only s3, which is behind a narrow link."""
    await form_quiet(cluster)
    async with cluster.client() as client:
        await client.create_stream(STREAM, replication_factor=len(replicas))
        await move(client, *replicas)
        await elect(client, "s1")
    cluster.network.link("s3", ["s1", "s2"], 0.03, RATE)
    for name in "s1", "s2":
        cluster.network.refuse("client", name)


@scenario
async def test_forwarded_messages_pass_the_backlog_of_another_client_in_their_partition(cluster):
    await forward_through_s3(cluster, "s1")
    async with cluster.client("s3") as live, cluster.client("s3") as client, bulk(client) as progress:
        await check_live_beside(progress, lambda: live.publish(STREAM, b"live"), 0.35)


@pytest.mark.parametrize("fault", ["transfer", "kill", "lost link"])
@scenario
async def test_parts_that_wait_for_a_link_are_stored_once_and_in_order(cluster, fault):
    await forward_through_s3(cluster, "s1", "s2")
    values = [b"%d" % number + VALUE for number in range(500)]
    async with cluster.client("s3") as client:
        async with client.publisher(STREAM, ack_policy=lc.AckPolicy.ALL) as publisher:
            await publisher.send_batch(values)
            await trio.sleep(1)
            if fault == "transfer":
                await elect(client, "s2")
            elif fault == "kill":
                cluster.kill("s1")
                await trio.sleep(1)
                cluster.start("s1")
            else:
                cluster.network.refuse("s3", "s1")
                cluster.network.heal("s3", "s1")
        cluster.network.link("s3", ["s1", "s2"], 0)
    assert await all_values("s3") == values
