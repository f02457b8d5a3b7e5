"""Where a consumer group begins, and what a member needs to begin in many partitions."""

from __future__ import annotations

import anyio
import pytest
from calls import fresh
from client_support import on_asyncio, on_trio, run, take

import liftbridge.client as lc
from liftbridge.client._connections.routing import RpcRouter


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("starts"), {"cursors.stream.partitions": 2}) as server:
        yield server
        assert "Traceback" not in server.log


async def reading(messages, partitions):
    """Wait until a member reads so many partitions, and has stored where the group begins there."""
    while sum(map(len, messages.assignments.values())) < partitions:
        await anyio.sleep(0.01)
    while sum(place.position.stored != -1 for place in messages._session.owned.values()) < partitions:
        await anyio.sleep(0.01)


@on_asyncio
def test_group_of_an_empty_stream_gets_what_nobody_has_handled(shared, backend):
    """Its first member stops while it handles the first message, and the others come while it is away."""
    stream, group = fresh("jobs"), fresh("group")

    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(stream, partitions=2)
            async with client.consumer(group, streams=[stream], start="new", handover=0.01) as messages:
                await reading(messages, 2)
                await client.publish(stream, b"one", partition=0)
                assert [message.value for message in await take(messages, 1)] == [b"one"]
            await client.publish(stream, b"two", partition=1)
            async with client.consumer(group, streams=[stream], start="new", handover=0.01) as messages:
                assert {message.value for message in await take(messages, 2)} == {b"one", b"two"}

    run(backend, scenario)


@on_trio
def test_requests_for_metadata_do_not_grow_with_the_partitions(shared, backend, monkeypatch):
    """Each answer describes all partitions, so one request for each would take minutes."""
    stream, requests = fresh("wide"), []
    ask = RpcRouter.metadata

    async def counted(router, *args, **options):
        requests.append(args)
        return await ask(router, *args, **options)

    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(stream, partitions=100)
            async with client.publisher(stream, partitioner=lc.RoundRobin()) as publisher:
                await publisher.send_batch([b"x"] * 100)
            monkeypatch.setattr(RpcRouter, "metadata", counted)
            async with client.consumer(fresh("group"), streams=[stream], start="earliest") as messages:
                assert {message.partition for message in await take(messages, 100)} == set(range(100))
            assert len(requests) < 50

    run(backend, scenario)


@on_asyncio
def test_member_that_comes_back_replaces_its_earlier_run(shared, backend):
    stream, group = fresh("jobs"), fresh("group")
    options = {"streams": [stream], "start": "earliest", "handover": 0.01, "checkpoint_interval": 0}

    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(stream)
            for _ in range(3):
                await client.publish(stream, b"x", at_least_once=True)
            async with client.consumer(group, "pod-0", **options) as old:
                assert len(await take(old, 2)) == 2
                async with client.consumer(group, "pod-0", **options) as new:
                    assert [message.offset for message in await take(new, 3)] == [0, 1, 2]
                    with pytest.raises(lc.ConsumerFencedError, match="pod-0"):
                        await take(old, 10)

    run(backend, scenario)
