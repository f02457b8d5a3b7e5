"""Mirrors whose source is far away, or behind a narrow link."""

import json
import math
import time
from pathlib import Path

import pytest
import trio
from virtual_cluster.calls import all_values, create, poll, poll_for, rpc, send_all
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM
from virtual_cluster.world import world

from liftbridge.admin.health import problems_of
from liftbridge.broker.mirrors.target import MAX_UNCOMMITTED_BYTES, OWN_UNCOMMITTED_BYTES
from liftbridge.client import AckPolicy, RoundRobin

MB = 10**6


async def form_pair(cluster, settings=None, *, size=1, target_size=1):
    """Form the source, and return the cluster of the mirrors."""
    await form_quiet(cluster, settings, size=size)
    Path("sources.yaml").write_text(f"eu:\n  servers: ['{HOST}:{PORTS['s1']}']\n")
    target = cluster.another()
    await form_quiet(target, {"mirrors.sources.file": "sources.yaml"} | (settings or {}), size=target_size)
    return target


def separate(cluster, target, round_trip, rate=math.inf):
    for name in target.names:
        cluster.network.link(name, list(cluster.names), round_trip, rate)


async def fill(client, total, value_bytes=50_000, stream=STREAM):
    """Publish values that cannot be compressed to all partitions."""
    async with client.publisher(stream, ack_policy=AckPolicy.ALL, partitioner=RoundRobin()) as publisher:
        for _ in range(int(total / value_bytes)):
            await publisher.send(world.choices.randbytes(value_bytes))


async def mirror(stream=STREAM, **fields):
    await rpc("m1", "CreateMirror", stream=stream, source="eu", source_stream=stream, **fields)


async def describe(stream=STREAM):
    return await rpc("m1", "DescribeStreams", streams=[stream])


async def copied(stream=STREAM):
    (found,) = (await describe(stream)).streams
    return sum(offset + 1 for offset in found.high_watermark)


async def state_time(stream=STREAM):
    (found,) = (await describe(stream)).streams
    return max(found.mirror_state_time, default=0)


@scenario
async def test_compressed_stream_takes_about_its_stored_size_on_the_link(cluster):
    target = await form_pair(cluster)
    async with cluster.client() as client:
        await client.create_stream(STREAM, compression="zstd")
        async with client.publisher(STREAM, ack_policy=AckPolicy.ALL) as publisher:
            for _ in range(5000):
                event = {
                    "user": world.choices.randrange(10**5),
                    "agent": "Mozilla/5.0 (X11; Linux x86_64) " * 4,
                }
                await publisher.send(json.dumps(event).encode())
    separate(cluster, target, 0.08)
    await mirror()
    await poll_for(5000, copied)
    (source,) = (await rpc("s1", "DescribeStreams", streams=[STREAM])).streams
    assert cluster.network.carried["s1", "m1"] < 2 * source.bytes[0]


@scenario
async def test_source_that_is_too_old_is_reported_and_copied_after_its_upgrade(cluster):
    async def advice():
        async with target.client() as client:
            (contents,) = (await client.cluster.contents([STREAM])).values()
        return contents.problem.advice if contents.problem else ""

    target = await form_pair(cluster)
    await create("s1")
    await send_all("s1", values := [b"%d" % number * 1000 for number in range(5)])
    cluster.network.rewrite = lambda _, data: data.replace(b"/SubscribeBatches", b"/SubscribeUnknown")
    await mirror()
    await poll(advice, lambda text: "runs release 0.9.0 or later" in text)
    cluster.network.rewrite = lambda _, data: data
    await poll_for(5, copied)
    assert await all_values("m1") == values


@scenario
async def test_append_that_spans_several_batches_is_stored_whole(cluster):
    target = await form_pair(cluster)
    async with cluster.client() as there, target.client() as here:
        await there.create_stream(STREAM, partitions=64, keyed=True)  # so many that their batches are small
        await there.append(STREAM, b"key", values := [world.choices.randbytes(50_000) for _ in range(10)])
        separate(cluster, target, 0.08, MB / 2)
        await mirror()
        assert await poll(copied) == len(values)
        assert [each.value for each in await here.history(STREAM, b"key")] == values


@pytest.mark.sample("3")
@pytest.mark.parametrize("replicas", ["1", "3"])
@scenario
async def test_one_partition_fills_a_distant_link_although_syncs_take_time(cluster, replicas):
    rate, value_bytes = 25 * MB, 50_000
    target = await form_pair(cluster, target_size=int(replicas))
    await create("s1")
    async with cluster.client() as client:
        await fill(client, 4.5 * rate, value_bytes)
    separate(cluster, target, 0.15, rate)
    await mirror(replication_factor=int(replicas))
    for name in target.names:
        target.disks[name].slow_down(0.04)
    await poll(copied, lambda count: count * value_bytes > rate)
    began, before = world.now(), await copied()
    await trio.sleep(2.5)
    used = (await copied() - before) * value_bytes / (world.now() - began) / rate
    world.log(f"the mirror uses {used:.0%} of the link")
    assert used > 0.9


@scenario
async def test_partitions_that_cannot_commit_stop_reading(cluster):
    target = await form_pair(cluster)
    await create("s1", partitions=12)
    await mirror()
    await poll(state_time)
    target.disks["m1"].slow_down(4)
    async with cluster.client() as client:
        await fill(client, 80 * MB)
    await trio.sleep(2)
    (found,) = (await describe()).streams
    world.log(f"the mirror uses {sum(found.bytes)} bytes")
    assert await copied() == 0
    assert MAX_UNCOMMITTED_BYTES <= sum(found.bytes) < MAX_UNCOMMITTED_BYTES + 12 * 2 * OWN_UNCOMMITTED_BYTES
    target.disks["m1"].repair()
    await poll_for(80 * MB // 50_000, copied)


@scenario
async def test_large_state_is_copied_beside_a_backlog(cluster):
    target = await form_pair(cluster, {"cursors.stream.partitions": 1})
    await create("s1")
    await send_all("s1", [b"read"])
    await create("s1", "archive", partitions=40)
    async with cluster.client() as client:
        await fill(client, 12 * MB, stream="archive")
        for number in range(500):
            await client.set_cursor(f"{number:0200}", STREAM, 0, 0)
    separate(cluster, target, 0.08, MB / 2)
    await mirror("archive")
    await trio.sleep(5)
    await mirror()
    await poll(state_time, seconds=8)


@scenario
async def test_status_names_a_mirror_that_stays_behind_but_not_one_that_catches_up(cluster):
    async def publish_too_much():
        while True:
            await fill(there, 1.5 * rate, 5000)
            await trio.sleep(1)

    async def problems(*, past=True):
        return problems_of(await here.cluster.status(), past=past)

    rate = 100_000
    target = await form_pair(cluster)
    await create("s1", partitions=2)
    async with cluster.client() as there, target.client() as here:
        await fill(there, 45 * rate, 5000)
        separate(cluster, target, 0.08, rate)
        await mirror()
        for _ in range(16):
            await trio.sleep(2)
            assert not await problems()
        async with trio.open_nursery() as tasks:
            tasks.start_soon(publish_too_much)
            await poll_for([f"mirror {STREAM} stays behind its source"], problems)
            tasks.cancel_scope.cancel()
        problem = (await describe()).problems[0].problem
        assert problem.cause == "mirror_behind"
        assert "arrive too slowly" in problem.reason and "bandwidth" in problem.advice
        assert not await problems(past=False)  # a rolling restart does not wait for it
        await poll_for([], problems)


@pytest.mark.sample("one")
@pytest.mark.parametrize("reachable", ["all", "one"])
@scenario
async def test_hundred_partitions_take_few_more_round_trips_than_one(cluster, reachable):
    async def timed(step, partitions, work):
        began = world.now()
        await work
        round_trips.setdefault(step, []).append((world.now() - began) / 0.1)
        world.log(f"{step} takes {round_trips[step][-1]:.0f} round trips for {partitions} partitions")

    async def wait_for_everything(name, partitions):
        while await copied(name) < 3 * partitions or await state_time(name) < now:
            await trio.sleep(0.1)

    round_trips = {}
    target = await form_pair(cluster, {"cursors.stream.partitions": 1}, size=3)
    if reachable == "one":
        for name in "s2", "s3":
            cluster.network.refuse("m1", name)
    separate(cluster, target, 0.1)
    async with cluster.client() as there, target.client() as here:
        for partitions in 1, 100:
            await there.create_stream(name := f"of-{partitions}", partitions=partitions, replication_factor=1)
            async with there.publisher(name, ack_policy=AckPolicy.ALL) as publisher:
                for number in range(3 * partitions):
                    await publisher.send(b"job", partition=number % partitions)
            async with there.queue(name, group="workers") as jobs:
                for _ in range(partitions):
                    await (await anext(jobs)).done()
            for number in range(partitions):
                await there.set_cursor("reader", name, number, 0)
                await rpc("s1", "DeleteMessages", stream=name, partition=number, offsets=[1])
            now = time.time_ns()
            await timed("create", partitions, here.cluster.create_mirror(name, "eu"))
            await timed("copy", partitions, wait_for_everything(name, partitions))
            await timed("list", partitions, here.cluster.contents([name]))
            await timed("promote", partitions, rpc("m1", "PromoteMirror", stream=name, catch_up_ms=60_000))
            assert await here.fetch_cursor("reader", name, partitions - 1) == 0
            await here.cluster.create_mirror("other", "eu", source_stream=name)
            await timed("delete", partitions, here.delete_stream("other"))
    assert not {step: both for step, both in round_trips.items() if both[1] > both[0] + 10}
