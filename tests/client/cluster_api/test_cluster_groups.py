"""`client.cluster.groups` and `reset_group`, on both backends."""

from __future__ import annotations

import pytest
import released
from calls import create, fresh
from client_support import both_backends, run, take
from harness import Server

import liftbridge.client as lc
from liftbridge.client import sync


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("groups"), {"cursors.stream.partitions": 1}) as server:
        yield server


@both_backends
def test_group_continues_at_its_reset_position(shared, backend):
    stream, group = fresh("orders"), fresh("group")

    async def read(client, count):
        async with client.consumer(group, streams=[stream], start="new", handover=0.01) as messages:
            return [message.offset for message in await take(messages, count)]

    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(stream)
            async with client.publisher(stream) as publisher:
                await publisher.send_batch([lc.Outgoing(b"%d" % number) for number in range(10)])
            (reset,) = await client.cluster.reset_group(group, "earliest", stream=stream)
            assert reset == lc.ResetPosition(stream, 0, None, -1)
            # What a member asks for does not count, although nothing was handled.
            assert await read(client, 5) == [0, 1, 2, 3, 4]
            found = (await client.cluster.groups([group, "nobody"])).groups
            assert found == {group: lc.ConsumerGroup(group, positions=found[group].positions)}
            assert found[group].positions == (lc.ConsumerPosition(stream, 0, 3, 9, 6),)
            assert found[group].lag == 6
            await client.cluster.reset_group(group, 8, dry_run=True)
            await client.cluster.reset_group(group, 7)
            assert await read(client, 3) == [7, 8, 9]
            async with client.consumer(group, "one", streams=[stream]):
                with pytest.raises(lc.RpcError, match="'one'") as refused:
                    await client.cluster.reset_group(group, "latest")
                assert refused.value.code is lc.StatusCode.FAILED_PRECONDITION
                (member,) = (await client.cluster.groups([group])).groups[group].members
                assert member == lc.ConsumerMember("one", {stream: (0,)})
            with pytest.raises(ValueError, match="is not a valid position"):
                await client.cluster.reset_group(group, "newest")

    run(backend, scenario)


@both_backends
def test_consumer_without_cursors_raises_an_error_with_the_setting(tmp_path, backend):
    async def scenario():
        async with lc.connect(server.address) as client:
            await client.create_stream("s")
            async with client.consumer("g", streams=["s"]) as messages:
                with pytest.raises(lc.CursorsDisabledError, match=r"stream\.partitions to 1") as caught:
                    await take(messages, 1)
                assert "check the name" not in str(caught.value)

    with Server(tmp_path / "server", {"cursors.stream.partitions": 0}) as server:
        run(backend, scenario)


def test_offsets_of_several_streams_are_set_together_or_not_at_all(shared):
    one, other, group = fresh("a"), fresh("b"), fresh("group")
    with sync.connect(shared.address) as client:
        for name in (one, other):
            client.create_stream(name, partitions=2)
            for partition in (0, 0, 0, 1, 1):
                client.publish(name, b"x", partition=partition)
        client.cluster.reset_group(group, {(one, 0): 1, (one, 1): 99, (other, 1): 0})
        with pytest.raises(lc.NotFoundError):
            client.cluster.reset_group(group, {(one, 0): 3, (other, 2): 0})
        with pytest.raises(lc.InvalidArgumentError, match="internal stream"):
            client.cluster.reset_group(group, {(one, 0): 3, ("__cursors", 0): 0})
        with pytest.raises(ValueError, match="is a mapping"):
            client.cluster.reset_group(group, {(one, 0): 3}, stream=one)
        stored = client.cluster.groups([group]).groups[group].positions
        positions = {(each.stream, each.partition): each.position for each in stored}
        assert positions == {(one, 0): 0, (one, 1): 1, (other, 0): None, (other, 1): -1}


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_previous_release_refuses_offsets_by_partition(tmp_path):
    environment = released.environment(released.LATEST)
    with (
        Server(tmp_path, {"cursors.stream.partitions": 1}, environment=environment) as old,
        sync.connect(old.address) as client,
    ):
        name = create(old.api())
        with pytest.raises(lc.UnsupportedError, match="list of offsets"):
            client.cluster.reset_group("g", {(name, 0): 0})
        assert not client.cluster.groups(["g"]).groups
