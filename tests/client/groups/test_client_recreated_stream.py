"""Consumer groups read a recreated stream from its start."""

from __future__ import annotations

import pytest
from client_support import on_asyncio, on_trio, run, take
from harness import Server

import liftbridge.client as lc

OPTIONS = {"streams": ["orders"], "start": "earliest", "handover": 0.05}


async def begin(client, word, count):
    await client.create_stream("orders", "orders")
    for number in range(count):
        await client.publish("orders", f"{word} {number}".encode(), at_least_once=True)


def values(messages):
    return [message.value.decode() for message in messages]


@on_asyncio
def test_running_member_reads_a_recreated_stream_from_its_start(tmp_path, backend):
    async def scenario():
        async with lc.connect(server.address) as client:
            await begin(client, "old", 5)
            async with client.consumer("billing", checkpoint_interval=0.02, **OPTIONS) as messages:
                assert values(await take(messages, 5)) == [f"old {number}" for number in range(5)]
                await client.delete_stream("orders")
                await begin(client, "new", 8)
                assert values(await take(messages, 8)) == [f"new {number}" for number in range(8)]
            # The last message was not handled: the next one was never asked for.
            async with client.consumer("billing", **OPTIONS) as messages:
                assert values(await take(messages, 1)) == ["new 7"]

    with Server(tmp_path / "server", {"cursors.stream.partitions": 1}) as server:
        run(backend, scenario)


@on_trio
def test_cursor_of_a_deleted_stream_is_refused(tmp_path, backend):
    async def scenario():
        async with lc.connect(server.address) as client:
            await begin(client, "old", 1)
            created = (await client.metadata()).streams["orders"].creation_timestamp
            await client.set_cursor("c", "orders", 0, 4, created=created)
            assert await client.fetch_cursor("c", "orders") == 4
            await client.delete_stream("orders")
            await begin(client, "new", 1)
            with pytest.raises(lc.StreamDeletedError):
                await client.set_cursor("c", "orders", 0, 5, created=created)
            assert await client.fetch_cursor("c", "orders") == -1

    with Server(tmp_path / "server", {"cursors.stream.partitions": 1}) as server:
        run(backend, scenario)
