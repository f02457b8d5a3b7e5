"""A bulk publisher fills a narrow link, and delays the live messages on it by only a few round trips."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import within

import liftbridge.client as lc

RATE = 2_500_000
VALUE = bytes(10_000)


@asynccontextmanager
async def bulk(client, calls=0):
    """Publish to the stream "bulk" as fast as possible, with a publisher or with concurrent unary calls."""
    progress = SimpleNamespace(bytes=0)

    async def count(futures):
        async for future in futures:
            await future
            progress.bytes += len(VALUE)

    async def pipeline():
        sent, futures = trio.open_memory_channel(10_000)
        tasks.start_soon(count, futures)
        async with client.publisher("bulk", partitioner=lc.RoundRobin()) as publisher:
            while True:
                sent.send_nowait(await publisher.send(VALUE))

    async def repeat_call():
        while True:
            await client.publish("bulk", VALUE, timeout=30)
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


@pytest.mark.parametrize(("round_trip", "calls"), [("0.03", "0"), ("0.15", "0"), ("0.03", "200")])
@scenario
async def test_live_messages_pass_the_upload_of_their_client(cluster, round_trip, calls):
    await cluster.form(size=1)
    cluster.network.link("client", ["s1"], float(round_trip), RATE)
    async with cluster.client() as client:
        await client.create_stream("bulk")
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
        await client.create_stream("bulk")
        async with bulk(client):
            await trio.sleep(1)
            cluster.pause("s1")
            await trio.sleep(0.1)
            with within(0.6, "the call ends"), pytest.raises(lc.AckTimeoutError):
                await client.publish("bulk", b"", timeout=0.5)
            cluster.resume("s1")
            await client.publish("bulk", b"", timeout=1)
