"""Settings, contents and purges of streams through `client.cluster`, on both backends."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone

import pytest
from calls import fresh
from client_support import both_backends, run, take

import liftbridge.client as lc


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("streams")) as running:
        yield running


@both_backends
def test_edited_settings_can_be_copied_to_a_new_stream(server, backend):
    async def scenario():
        async with lc.connect(server.address) as client:
            name, copy = fresh(), fresh()
            await client.create_stream(name, retention_max_age=timedelta(hours=2))
            found = await client.cluster.edit_stream(name, min_isr=1, segment_max_age=timedelta(minutes=5))
            assert found.overrides() == {
                "retention_max_age": timedelta(hours=2),
                "segment_max_age": timedelta(minutes=5),
                "min_isr": 1,
            }
            await client.create_stream(copy, **found.overrides())
            described = await client.cluster.streams([name, copy, "nothing"])
            assert set(described) == {name, copy}
            assert described[name].settings == described[copy].settings == found
            found = await client.cluster.edit_stream(name, reset=["min_isr", "segment_max_age"])
            assert found.own == {"retention_max_age"}
            with pytest.raises(lc.InvalidArgumentError):
                await client.cluster.edit_stream(name, min_isr=2)
            with pytest.raises(lc.NotFoundError):
                await client.cluster.edit_stream("nothing", min_isr=1)

    run(backend, scenario)


@both_backends
def test_purge_removes_messages_of_the_given_partitions(server, backend):
    async def scenario():
        async with lc.connect(server.address) as client:
            name, cluster = fresh(), client.cluster
            await client.create_stream(name, partitions=2)
            for partition in (0, 0, 0, 1, 1):
                await client.publish(name, b"x", partition=partition)
            planned = await cluster.purge_stream(name, everything=True, dry_run=True)
            assert planned == (lc.PurgedPartition(0, 3, 3), lc.PurgedPartition(1, 2, 2))
            assert await cluster.purge_stream(name, before_offset={1: 1}) == (lc.PurgedPartition(1, 1, 1),)
            assert await cluster.purge_stream(name, before_offset=1, partitions=[0]) == (
                lc.PurgedPartition(0, 1, 1),
            )
            long_ago = datetime(2020, 1, 1, tzinfo=timezone.utc)
            assert [each.removed for each in await cluster.purge_stream(name, before_time=long_ago)] == [0, 0]
            async with client.subscribe(name, 0, start="earliest") as messages:
                assert [message.offset for message in await take(messages, 2)] == [1, 2]
            await cluster.purge_stream(name, everything=True)
            described = (await cluster.streams([name]))[name]
            assert [each.stored for each in described.partitions.values()] == [0, 0]
            assert described.partitions[0].next_offset == 3
            assert await cluster.purge_stream(name, before_offset={}) == ()
            for wrong in ({}, {"everything": True, "before_offset": 1}):
                with pytest.raises(ValueError, match="one of"):
                    await cluster.purge_stream(name, **wrong)

    run(backend, scenario)
