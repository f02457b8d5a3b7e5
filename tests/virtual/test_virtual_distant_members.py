"""The window of a `Consume` call does not mistake the distance of its client for a slow handler."""

import trio
from virtual_cluster.raw_rpc import open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM, within

ROUND_TRIP = 0.15


async def consume(call, count):
    while count > 0:
        response = await call.receive()
        count -= len(response.records)
        await call.send(commit=response.id)


@scenario
async def test_distant_member_gets_a_backlog_and_a_later_burst_in_a_few_round_trips(cluster):
    await form_quiet(cluster, {"cursors.stream.partitions": 1}, size=1)
    async with cluster.client() as client:

        async def publish(count):
            async with client.publisher(STREAM) as publisher:
                await publisher.send_batch([b""] * count)

        await client.create_stream(STREAM)
        await publish(3000)
        cluster.network.link("client", ["s1"], ROUND_TRIP)
        async with open_call("s1", "Consume", open={"groupId": "g", "streams": [STREAM]}) as call:
            await consume(call, 1)
            with within(6 * ROUND_TRIP, "the backlog arrives"):
                await consume(call, 2999)
            for _ in range(3):
                await trio.sleep(1)
                await publish(1)
                await consume(call, 1)
            await trio.sleep(1)
            await publish(1000)
            with within(1.5 * ROUND_TRIP, "the burst arrives"):
                await consume(call, 1000)
