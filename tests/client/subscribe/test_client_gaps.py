"""Readers skip removed messages and are informed of the gap."""

from __future__ import annotations

from datetime import timedelta

import anyio
import pytest
from calls import PATIENCE, fresh
from client_support import on_asyncio, on_trio, run, take
from cluster import STREAM, Cluster

import liftbridge.client as lc

VALUE = bytes(1_000)


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    """One server for tests that leave it as it is; its streams have names of their own."""
    config = {"cursors.stream.partitions": 1}
    with deployment(tmp_path_factory.mktemp("server") / "server", config) as running:
        yield running


async def create(client):
    """A stream that keeps few messages."""
    await client.create_stream(
        name := fresh(),
        retention_max_messages=10,
        segment_max_bytes=10_000,
        cleaner_interval=timedelta(milliseconds=50),
    )
    return name


async def publish(client, name, count, at_once=10):
    """Publish a few messages at a time, because retention removes messages together that were stored so."""
    async with client.publisher(name) as publisher:
        for _ in range(0, count, at_once):
            await publisher.send_batch([VALUE] * at_once)
            await publisher.flush()


async def oldest(client, name, beyond):
    """Wait until retention has removed everything up to an offset; returns the oldest one.

    Of 100 messages it leaves the last ten. Before that, another gap could follow the first one.
    """
    with anyio.fail_after(PATIENCE):
        while True:
            async with client.subscribe(name, start="earliest") as messages:
                (first,) = await take(messages, 1)
            if first.offset > beyond:
                return first.offset
            await anyio.sleep(0.01)


@on_asyncio
def test_subscription_to_removed_offsets_starts_after_the_gap(shared, backend, caplog):
    async def scenario():
        async with lc.connect(shared.address) as client:
            name = await create(client)
            await publish(client, name, 100)
            begin = await oldest(client, name, 89)
            gaps = []
            async with client.subscribe(name, start=5, on_gap=gaps.append) as messages:
                (message,) = await take(messages, 1)
                assert message.offset >= begin
                assert gaps == [lc.Gap(name, 0, 5, message.offset)]
                assert messages.missing == gaps[0].count == message.offset - 5
                assert f"{message.offset - 5} messages from offset 5 on were removed" in caplog.text
            async with client.subscribe(name, start="earliest", on_gap=gaps.append) as messages:
                await take(messages, 1)
            assert len(gaps) == 1

    run(backend, scenario)


@on_trio
def test_slow_reader_is_informed_of_messages_removed_by_retention(shared, backend):
    async def scenario():
        options = lc.Options(stream_window=65_536)
        async with lc.connect(shared.address, options=options) as client:
            name = await create(client)
            gaps = []
            async with client.subscribe(name, start="earliest", on_gap=gaps.append) as messages:
                await publish(client, name, 1_000)  # more than the server sends ahead
                last = (await client.partition(name)).newest_offset
                await oldest(client, name, last - 100)
                offsets = []
                while not offsets or offsets[-1] < last:
                    offsets += [message.offset for message in await messages.batch()]
            missing = sorted(set(range(last + 1)) - set(offsets))
            assert missing
            assert missing == [offset for gap in gaps for offset in range(gap.first, gap.next)]
            assert messages.missing == len(missing)

    run(backend, scenario)


@on_asyncio
def test_gap_that_grows_while_it_is_announced_is_counted_once(backend):
    async def scenario():
        gaps = []
        async with (
            lc.connect(*cluster.addresses) as client,
            client.subscribe(STREAM, start=0, stop=9, on_gap=gaps.append) as messages,
        ):
            assert [message.offset async for message in messages] == [0, 1, 2, 8, 9]
            assert gaps == [lc.Gap(STREAM, 0, 3, 5), lc.Gap(STREAM, 0, 5, 8)]
            assert messages.missing == 5

    with Cluster() as cluster:
        cluster.gaps = {2: (5, 8)}
        run(backend, scenario)


@on_trio
def test_group_member_is_informed_of_removed_messages(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            name, group = await create(client), fresh("g")
            await client.set_cursor(f"__group:{group}", name, 0, 4)
            await publish(client, name, 100)
            await oldest(client, name, 89)
            gaps = []
            async with client.consumer(group, streams=[name], on_gap=gaps.append) as messages:
                message = await anext(messages)
                assert gaps == [lc.Gap(name, 0, 5, message.offset)]
                assert messages.missing == message.offset - 5

    run(backend, scenario)


@on_asyncio
def test_slow_reader_is_informed_of_purged_messages(shared, backend):
    async def scenario():
        options = lc.Options(stream_window=65_536)
        async with lc.connect(shared.address, options=options) as client:
            await client.create_stream(name := fresh())
            gaps = []
            async with client.subscribe(name, start="earliest", on_gap=gaps.append) as messages:
                await publish(client, name, 3_000, at_once=50)  # more than the server sends ahead
                await client.cluster.purge_stream(name, before_offset=2_990)
                offsets = [message.offset for message in await take(messages, 1)]
                while offsets[-1] < 2_999:
                    offsets += [message.offset for message in await messages.batch()]
            (gap,) = gaps
            assert offsets == [*range(gap.first), *range(2_990, 3_000)]
            assert gap == lc.Gap(name, 0, gap.first, 2_990)
            assert messages.missing == gap.count

    run(backend, scenario)


@on_trio
def test_purge_of_everything_is_reported_before_the_next_message(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name := fresh())
            await publish(client, name, 20)
            await client.cluster.purge_stream(name, everything=True)
            gaps, reported = [], anyio.Event()

            def note(gap):
                gaps.append(gap)
                reported.set()

            async with (
                client.subscribe(name, start=5, on_gap=note) as messages,
                anyio.create_task_group() as tasks,
            ):
                tasks.start_soon(take, messages, 1)
                await reported.wait()
                assert gaps == [lc.Gap(name, 0, 5, 20)]
                await client.publish(name, b"next")
            assert messages.missing == 15

    run(backend, scenario)


@on_asyncio
def test_messages_purged_after_the_stop_offset_do_not_count_as_missing(shared, backend):
    async def scenario():
        options = lc.Options(stream_window=65_536)
        async with lc.connect(shared.address, options=options) as client:
            await client.create_stream(name := fresh())
            await publish(client, name, 3_000, at_once=50)
            async with client.subscribe(name, start="earliest", stop=2_899) as messages:
                await client.cluster.purge_stream(name, everything=True)
                offsets = [message.offset async for message in messages]
            assert offsets == list(range(len(offsets)))
            assert messages.missing == 2_900 - len(offsets) > 0

    run(backend, scenario)


@on_trio
def test_group_member_is_informed_of_purges_before_and_during_reading(shared, backend):
    async def scenario():
        options = lc.Options(stream_window=65_536)
        async with lc.connect(shared.address, options=options) as client:
            await client.create_stream(name := fresh())
            group, gaps = fresh("g"), []
            await client.set_cursor(f"__group:{group}", name, 0, 4)
            await publish(client, name, 3_000, at_once=50)
            await client.cluster.purge_stream(name, before_offset=15)
            async with client.consumer(group, streams=[name], on_gap=gaps.append) as messages:
                offsets = [(await anext(messages)).offset]
                assert gaps == [lc.Gap(name, 0, 5, 15)]
                await client.cluster.purge_stream(name, before_offset=2_990)
                while offsets[-1] < 2_999:
                    offsets.append((await anext(messages)).offset)
            assert offsets == [*range(15, gaps[1].first), *range(2_990, 3_000)]
            assert gaps[1:] == [lc.Gap(name, 0, gaps[1].first, 2_990)]
            assert messages.missing == 10 + gaps[1].count

    run(backend, scenario)
