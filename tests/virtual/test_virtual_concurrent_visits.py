"""Work that visits partitions concurrently keeps the limits and errors of visiting them in turn."""

import pytest
import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM

from liftbridge.client import RpcError
from liftbridge.client._cluster.erasures import _searched_together


async def paused_partitions(client):
    return [number for number, each in (await client.stream(STREAM)).partitions.items() if each.paused]


@scenario
async def test_concurrent_callers_resume_as_many_partitions_as_there_is_room_for(cluster):
    await form_quiet(cluster, {"streams.max.partitions": 10, "activity.stream.enabled": False}, size=1)
    refused = []

    async def resume(number):
        try:
            async with client.subscribe(STREAM, number, resume=True):
                pass
        except RpcError as error:
            assert "room for 0 more partitions, not for 1;" in str(error)
            refused.append(number)

    async with cluster.client(retry_timeout=1) as client:
        await client.create_stream(STREAM, partitions=8)
        await client.pause_stream(STREAM)
        await client.create_stream("other", partitions=5)
        async with trio.open_nursery() as tasks:
            for number in range(8):
                tasks.start_soon(resume, number)
        assert len(refused) == 3
        assert sorted(refused) == await paused_partitions(client)


@scenario
async def test_a_partition_without_its_leader_fails_the_erasure_of_a_key_until_it_is_back(cluster):
    await form_quiet(cluster)
    async with cluster.client("s1") as client:
        await client.create_stream(STREAM, partitions=9, replication_factor=1)
        for number in range(9):
            await client.publish(STREAM, b"secret", key=b"k", partition=number)
        partitions = (await client.stream(STREAM)).partitions
        first = min(number for number, each in partitions.items() if each.leader == "s3")
        cluster.kill("s3")
        with pytest.raises(RpcError, match=f"nothing was erased: partition {first} of"):
            await client.cluster.erase_key(STREAM, b"k")
        cluster.start("s3")
        await cluster.wait_serving("s3")
        erasures = await client.cluster.erase_key(STREAM, b"k")
        assert [(each.partition, each.complete) for each in erasures] == [(n, True) for n in range(9)]
        assert await client.latest(STREAM, key=b"k") is None


def test_large_and_unknown_partitions_are_searched_one_at_a_time():
    sizes = {0: 1, 1: 1, 2: 1 << 30, 3: 1, 5: 1} | dict.fromkeys(range(6, 300), 0)
    ends = [_searched_together(sizes, first).stop for first in (0, 2, 3, 4, 5, 261)]
    assert ends == [2, 3, 4, 5, 133, 300]
