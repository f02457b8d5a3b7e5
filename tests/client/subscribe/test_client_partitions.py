"""Subscriptions to streams with several partitions, which read all of them unless they name one."""

import anyio
import pytest
from calls import fresh
from client_support import both_backends, on_asyncio, on_trio, run, take
from harness import Server

import liftbridge.client as lc
from liftbridge.client import sync

SOON = lc.Options(metadata_interval=0.05)


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("server") / "server") as running:
        yield running


async def filled(client, partitions, each=2):
    """A stream with messages in all partitions."""
    name = fresh()
    await client.create_stream(name, partitions=partitions)
    for number in range(partitions):
        for index in range(each):
            await client.publish(name, b"%d.%d" % (number, index), partition=number)
    return name


def values(messages):
    return sorted(message.value for message in messages)


@both_backends
def test_all_partitions_are_read_in_their_order(shared, backend, caplog):
    async def scenario():
        async with lc.connect(shared.address) as client:
            name = await filled(client, 5, each=3)
            async with client.subscribe(
                name, all_partitions=True, start="earliest", stop="latest"
            ) as messages:
                found = [message async for message in messages]
            for number in range(5):
                ours = [message.value for message in found if message.partition == number]
                assert ours == [b"%d.%d" % (number, index) for index in range(3)]

    run(backend, scenario)
    assert not caplog.messages


@on_asyncio
def test_new_messages_of_all_partitions_arrive_while_others_are_empty(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            name = await filled(client, 3)
            async with client.subscribe(name, all_partitions=True) as messages:
                assert messages.live
                await client.publish(name, b"a", partition=2)
                await client.publish(name, b"b", partition=0)
                assert values(await take(messages, 2)) == [b"a", b"b"]
                with anyio.move_on_after(0.01):  # a cancelled read loses nothing
                    await take(messages, 1)
                await client.publish(name, b"c", partition=1)
                assert values(await take(messages, 1)) == [b"c"]

    run(backend, scenario)


@on_trio
def test_partitions_that_are_added_are_read_from_their_first_message(shared, backend):
    async def scenario():
        async with lc.connect(shared.address, options=SOON) as client:
            name = await filled(client, 1)
            async with client.subscribe(name, all_partitions=True) as messages:
                await client.cluster.add_partitions(name, 3)
                await client.publish(name, b"early", partition=2)
                assert values(await take(messages, 1)) == [b"early"]

    run(backend, scenario)


@on_asyncio
def test_subscription_without_a_partition_reads_all_and_refuses_an_offset(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            name = await filled(client, 2)

            async def read(**arguments):
                async with client.subscribe(name, **{"stop": "latest"} | arguments) as messages:
                    return values([message async for message in messages])

            assert await read(start="earliest") == await read(start=0) == [b"0.0", b"0.1", b"1.0", b"1.1"]
            for positions in ({"start": 1}, {"start": "earliest", "stop": 0}):
                with pytest.raises(lc.InvalidArgumentError, match="name the partition"):
                    await read(**positions)
            assert await read(start=1, partition=1) == [b"1.1"]
            assert await read(start=1, all_partitions=True) == [b"0.1", b"1.1"]

    run(backend, scenario)


@both_backends
@pytest.mark.parametrize("start", ["new", 1])
def test_subscription_to_the_only_partition_continues_in_added_ones(shared, backend, start):
    async def scenario():
        async with lc.connect(shared.address, options=SOON) as client:
            await client.create_stream(name := fresh())
            await client.publish(name, b"old")
            async with client.subscribe(name, start=start) as messages:
                await client.publish(name, b"read")
                assert values(await take(messages, 1)) == [b"read"]
                await client.publish(name, b"unread")
                await client.cluster.add_partitions(name, 3)
                for number in range(3):
                    await client.publish(name, b"%d" % number, partition=number)
                assert values(await take(messages, 4)) == [b"0", b"1", b"2", b"unread"]
                await client.publish(name, b"last")
                assert values(await take(messages, 1)) == [b"last"]
                assert messages.faults == 0

    run(backend, scenario)


@both_backends
def test_a_deleted_stream_ends_the_subscription_with_its_error(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            name = await filled(client, 3)
            with pytest.raises(lc.StreamDeletedError):
                async with client.subscribe(name, all_partitions=True) as messages:
                    await client.delete_stream(name)
                    await take(messages, 1)
            with pytest.raises(lc.NotFoundError):
                async with client.subscribe(name, all_partitions=True):
                    pass

    run(backend, scenario)


def test_read_only_partitions_end_it_when_all_are_read(shared):
    async def scenario():
        async with lc.connect(shared.address) as client:
            name = await filled(client, 2, each=1)
            await client.set_readonly(name)
            found = []
            with pytest.raises(lc.PartitionReadonlyError):
                async with client.subscribe(name, all_partitions=True, start="earliest") as messages:
                    while True:
                        found += await take(messages, 1)
            assert values(found) == [b"0.0", b"1.0"]

    run("asyncio", scenario)


@on_asyncio
def test_more_partitions_than_calls_on_a_connection(tmp_path, backend):
    async def scenario(address):
        async with lc.connect(address) as client:
            name = await filled(client, 9, each=1)
            async with client.subscribe(name, all_partitions=True, start="earliest") as messages:
                assert len(await take(messages, 9)) == 9
                async with client.publisher(name, partitioner=lc.RoundRobin()) as publisher:
                    await publisher.send_batch([b"new"] * 9)
                assert len(await take(messages, 9)) == 9
                assert messages.faults == 0

    with Server(tmp_path / "server", {"limits.streams.per.connection": 4}) as server:
        run(backend, scenario, server.address)


def test_a_partition_and_all_partitions_exclude_each_other(shared):
    async def scenario():
        async with lc.connect(shared.address) as client:
            with pytest.raises(ValueError, match="either"):
                client.subscribe("s", 1, all_partitions=True)

    run("asyncio", scenario)


def test_synchronous_client_reads_all_partitions(shared, caplog):
    with sync.connect(shared.address) as client:
        name = fresh()
        client.create_stream(name, partitions=3)
        with client.publisher(name, partitioner=lc.RoundRobin()) as publisher:
            publisher.send_batch([b"%d" % number for number in range(9)])
        with client.subscribe(name, start="earliest", stop="latest") as messages:
            assert values(messages) == [b"%d" % number for number in range(9)]
    assert not caplog.messages


@on_trio
def test_subscription_ends_if_its_stream_cannot_be_watched(shared, backend, monkeypatch):
    async def scenario():
        async with lc.connect(shared.address) as client:
            name = await filled(client, 1)

            def refuse(*_):
                raise lc.ClientClosedError("no more tasks")

            monkeypatch.setattr(client.partition_watch, "begin", refuse)
            subscription = client.subscribe(name)
            with pytest.raises(lc.ClientClosedError):
                await subscription.__aenter__()
            assert not subscription.live

    run(backend, scenario)
