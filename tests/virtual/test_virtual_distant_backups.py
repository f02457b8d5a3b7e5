"""Backups, restores and copies wait no round trip for each partition or block, and keep the order."""

import random
from collections import Counter
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import trio
from virtual_cluster.calls import all_values, refused, rpc
from virtual_cluster.round_trips import ROUND_TRIP, compare
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM, leader_of, until, within
from virtual_cluster.world import world

from liftbridge.backup.copy import copy_stream
from liftbridge.backup.export import StreamExporter
from liftbridge.backup.plan import RestoreOptions
from liftbridge.backup.restore import StreamRestorer
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.restoring.handler import TURN_TIMEOUT, RestoreHandler
from liftbridge.client import AckPolicy, StatusCode, UnsupportedError
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.util.concurrency import visit_all

REPORTER = SimpleNamespace(note=world.log, progress=lambda *_: nullcontext(lambda _: None))
MESSAGE_BYTES = 16_000


async def back_up(client, names=(STREAM,)):
    blocks = []

    async def write(block):
        blocks.append(block)

    export = StreamExporter(client, names, write, REPORTER)
    await export.run()
    assert export.fault(deletions=True) is None
    return blocks


async def restore(client, blocks, name=None):
    remaining = iter(blocks)

    async def next_block():
        await trio.lowlevel.checkpoint()
        return next(remaining)

    restorer = StreamRestorer(RestoreOptions(name=name), REPORTER, client, None)
    await restorer.run(next_block)


def messages_in(blocks):
    return [(each.messages.partition, message) for each in blocks for message in each.messages.messages]


def backup_of(megabytes, replicas=1, partitions=1):
    """Return the blocks of a stream with messages in its first partition, without publishing them."""
    definition = api_pb2.CreateStreamRequest(
        name=STREAM, subject=STREAM, partitions=partitions, replicationFactor=replicas
    )
    count = int(megabytes * 1e6) // MESSAGE_BYTES
    value = random.Random(0).randbytes(MESSAGE_BYTES)
    messages = [
        api_pb2.Message(offset=offset, value=value, subject=STREAM, timestamp=4 * 10**18).SerializeToString()
        for offset in range(count)
    ]
    return [
        backup_pb2.Block(stream={"name": STREAM, "definition": definition.SerializeToString()}),
        *(
            backup_pb2.Block(messages={"stream": STREAM, "messages": messages[first : first + 64]})
            for first in range(0, count, 64)
        ),
        backup_pb2.Block(partition_end={"stream": STREAM, "next_offset": count}),
        *(backup_pb2.Block(partition_end={"stream": STREAM, "partition": n}) for n in range(1, partitions)),
        backup_pb2.Block(end={}),
    ]


async def check_restored(cluster, blocks, *names):
    cluster.network.link("client", list(cluster.names), 0)
    async with cluster.client(*names) as client:
        assert messages_in(await back_up(client)) == messages_in(blocks)


# -- round trips -----------------------------------------------------------------------------------------


async def add_state(script, client):
    """Give each partition a later start, an erased message and key, cursors and the state of a queue."""
    numbers = range(script.partitions)
    async with client.publisher(STREAM, ack_policy=AckPolicy.ALL) as publisher:
        for number in numbers:
            for key in (b"purged", b"erased", b"forgotten", b"kept"):
                await publisher.send(b"x", key=key, partition=number)
    async with client.queue(STREAM, group="q", reserve=400) as jobs, trio.open_nursery() as tasks:
        for _ in range(4 * script.partitions):
            tasks.start_soon((await anext(jobs)).done)

    async def change(number):
        await client.cluster.delete_message(STREAM, 1, partition=number)
        for cursor in ("mine", "__group:g"):
            await client.set_cursor(cursor, STREAM, number, 2)

    await client.cluster.purge_stream(STREAM, before_offset=dict.fromkeys(numbers, 1))
    await visit_all(change, numbers)
    await client.cluster.erase_key(STREAM, b"forgotten")


@pytest.mark.sample("far-servers")
@pytest.mark.parametrize("layout", ["far-client", "far-servers"])
@scenario
async def test_a_hundred_partitions_with_state_take_few_more_round_trips_than_one(cluster, layout):
    async def run(script):
        async with script.client() as client:
            await script.create(client)
            await add_state(script, client)
            with script.step("backup"):
                blocks = await back_up(client)
            assert [number for number, _ in messages_in(blocks)] == list(range(script.partitions))
            with script.step("restore"):
                await restore(client, blocks, "restored")
            with script.step("repartition"):
                choices = RestoreOptions(name="copy", what="copy")
                await copy_stream(client, STREAM, client, choices, REPORTER, None, script.partitions)
            await client.pause_stream(STREAM)
            with script.step("backup of a paused stream"):
                assert messages_in(await back_up(client)) == messages_in(blocks)

    await compare(cluster, layout, run)


@scenario
async def test_streams_share_their_round_trips_and_get_different_leaders(cluster):
    await form_quiet(cluster)
    names = [f"t{number}" for number in range(30)]
    async with cluster.client("s3") as client:
        for name in names:
            await client.create_stream(name, replication_factor=1)
            await client.publish(name, b"x")
        cluster.network.link("client", list(cluster.names), ROUND_TRIP)
        with within(len(names) * ROUND_TRIP, "the backup"):
            blocks = await back_up(client, names)
        await visit_all(client.delete_stream, names)
        with within(len(names) * ROUND_TRIP, "the restore"):
            await restore(client, blocks)
        streams = (await client.metadata(names)).streams
    assert Counter(streams[name].partitions[0].leader for name in names) == dict.fromkeys(cluster.names, 10)


# -- rates -----------------------------------------------------------------------------------------------


@scenario
async def test_one_large_partition_fills_the_link(cluster):
    await form_quiet(cluster, size=1)
    await form_quiet(other := cluster.another(), size=1)
    megabytes, rate = 80, 10e6
    seconds = megabytes * 1e6 / rate / 0.8
    blocks = backup_of(megabytes)
    cluster.network.link("client", ["s1"], ROUND_TRIP, rate)
    async with cluster.client() as far, other.client() as near:
        with within(2 * seconds, "the restore and its verification"):
            await restore(far, blocks)
        with within(seconds, "the backup"):
            assert messages_in(await back_up(far)) == messages_in(blocks)
        await restore(near, blocks)
        with within(2 * seconds, "the copy and its verification"):
            await copy_stream(near, STREAM, far, RestoreOptions(name="copy", what="copy"), REPORTER, None)


@pytest.mark.sample("20")
@pytest.mark.parametrize("megabits", ["1", "20"])
@scenario
async def test_a_restore_yields_to_live_messages_on_a_narrow_link(cluster, megabits):
    await form_quiet(cluster, size=1)
    rate = float(megabits) * 1e6 / 8
    cluster.network.link("client", ["s1"], ROUND_TRIP, rate)
    blocks = backup_of(megabytes=rate * 10 / 1e6)
    delays = []
    async with cluster.client() as client, cluster.client() as live, trio.open_nursery() as tasks:
        await live.create_stream("live")

        async def publish():
            while True:
                began = world.now()
                await live.publish("live", b"x", timeout=30)
                if cluster.network.carried["client", "s1"] < rate * 10:  # the verification is a reader
                    delays.append(world.now() - began)
                await trio.sleep(0.1)

        tasks.start_soon(publish)
        await restore(client, blocks)
        tasks.cancel_scope.cancel()
    assert max(delays) < 4 * ROUND_TRIP


# -- order -----------------------------------------------------------------------------------------------


@scenario
async def test_a_request_waits_for_the_one_that_it_has_overtaken(cluster):
    await form_quiet(cluster)
    await rpc("s1", "BeginRestore", definition=backup_of(0, replicas=3)[0].stream.definition)

    async def store(server, offset, after):
        message = api_pb2.Message(offset=offset, value=b"%d" % offset).SerializeToString()
        await rpc(server, "RestoreMessages", stream=STREAM, messages=[message], after=after)

    async with trio.open_nursery() as tasks:
        for server, offset, after in (("s1", 9, 8), ("s2", 7, 6), ("s3", 5, 0)):
            tasks.start_soon(store, server, offset, after)
            await trio.sleep(1)
    with refused(StatusCode.ABORTED, "before offset 11"):
        await store("s1", 11, 11)
    assert await all_values("s1") == [b"5", b"7", b"9"]


@pytest.mark.sample
@pytest.mark.parametrize("fault", ["kill", "cut_off"])
@pytest.mark.parametrize("route", ["direct", "relayed"])
@scenario
async def test_a_restore_keeps_its_order_when_the_leader_changes(cluster, route, fault):
    await form_quiet(cluster)
    blocks = backup_of(megabytes=6, replicas=3)
    cluster.network.link("client", list(cluster.names), ROUND_TRIP, 4e6)
    if route == "relayed":
        for name in cluster.others("s3"):
            cluster.network.refuse("client", name)
    async with cluster.client("s3") as client, trio.open_nursery() as tasks:
        tasks.start_soon(restore, client, blocks)
        await until(lambda: sum(cluster.network.carried["client", name] for name in cluster.names) > 2e6)
        victim = await leader_of(client)
        assert victim != "s3"
        getattr(cluster, fault)(victim)
    await check_restored(cluster, blocks, "s3")


@pytest.mark.sample
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("victim", ["s1", "s2", "s3"])
@scenario
async def test_a_restore_waits_for_the_successor_of_a_leader_that_fails_at_once(cluster, victim, fault):
    await form_quiet(cluster)
    cluster.network.delay("s1", ["s2", "s3"], 0.005)
    cluster.network.delay("s2", ["s3"], 0.005)
    blocks = backup_of(0.1, replicas=3, partitions=3)
    async with cluster.client() as client, trio.open_nursery() as tasks:
        tasks.start_soon(restore, client, blocks)
        with cluster.inside(victim) as services:
            controller = services[ClusterService].controller
        while STREAM not in controller.state.streams:
            await trio.sleep(0.001)
        getattr(cluster, fault)(victim)
    await check_restored(cluster, blocks, *(name for name in cluster.names if name != victim))


@scenario
async def test_requests_that_a_late_one_has_held_up_are_repeated(cluster):
    await form_quiet(cluster, size=1)
    blocks = backup_of(megabytes=3)
    store, delays = RestoreHandler.store, iter([0, 0, 2 * TURN_TIMEOUT])

    async def late_store(self, request, context):
        await trio.sleep(next(delays, 0))
        return await store(self, request, context)

    RestoreHandler.store = late_store
    async with cluster.client() as client:
        await restore(client, blocks)
    await check_restored(cluster, blocks)


@scenario
async def test_a_restore_goes_on_when_too_many_requests_wait_for_a_quota(cluster):
    limits = {"quotas.client.publish.bytes": 8_000_000, "limits.inflight.connection.max.bytes": "1MiB"}
    await form_quiet(cluster, limits, size=1)
    blocks = backup_of(megabytes=40)
    cluster.network.link("client", ["s1"], ROUND_TRIP)
    async with cluster.client() as client:
        await restore(client, blocks)
    await check_restored(cluster, blocks)


@scenario
async def test_servers_that_would_not_keep_the_order_of_requests_are_refused(cluster):
    plan = RestoreHandler.plan

    async def plan_before_release_0_9(self, request):
        response = await plan(self, request)
        response.orders_requests = False
        return response

    RestoreHandler.plan = plan_before_release_0_9
    await form_quiet(cluster, size=1)
    async with cluster.client() as client:
        with pytest.raises(UnsupportedError, match=r"upgrade to 0\.9\.0"):
            await restore(client, backup_of(megabytes=1))
        assert STREAM not in (await client.metadata()).streams
