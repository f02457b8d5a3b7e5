"""A stream with two partitions, and Python and `Consume` members of one group that reads it."""

import pytest

from virtual_cluster.calls import create, send_all
from virtual_cluster.raw_rpc import CallEndedError, open_call
from virtual_cluster.servers import form_quiet, wait_isr
from virtual_cluster.steps import STREAM

COUNT = 20  # messages in each of two partitions


async def form(cluster, settings=None):
    await form_quiet(cluster, {"cursors.stream.partitions": 1} | (settings or {}))
    await wait_isr(cluster, stream="__cursors")
    await create("s1", partitions=2, replicationFactor=3)
    for partition in (0, 1):
        await send_all("s1", [b"event"] * COUNT, partition=partition)


def member(client, **arguments):
    return client.consumer("g", streams=[STREAM], start="earliest", **arguments)


def consume(server, **fields):
    return open_call(server, "Consume", open={"groupId": "g", "streams": [STREAM]} | fields)


async def positions(client):
    return [await client.fetch_cursor("__group:g", STREAM, partition) for partition in (0, 1)]


async def next_of(call, kind):
    """Commit the responses before the next one of a kind, and return that."""
    while (response := await call.receive()).kind != kind:
        await call.send(commit=response.id)
    return response


async def end_of(call):
    with pytest.raises(CallEndedError) as ended:
        while True:
            await call.receive()
    return ended.value.code
