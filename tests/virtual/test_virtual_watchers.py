"""Subscriptions that wait for a key or subject: they miss nothing, and cost nothing while they sleep."""

import random
from contextlib import AsyncExitStack

import pytest
import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet
from virtual_cluster.steps import STREAM, until, within

import liftbridge.client as lc
from liftbridge.broker.partitions.reading.live import MAX_REPORTS


async def publish(client, keys, size=1):
    async with client.publisher(STREAM, ack_policy=lc.AckPolicy.ALL) as publisher:
        await publisher.send_batch([lc.Outgoing(bytes(size), key) for key in keys])


class Reader:
    """Records what a subscription delivers, and checks that no report passes an undelivered message."""

    def __init__(self, **arguments):
        self.arguments, self.offsets, self.position = arguments, [], -1

    async def run(self, client, task_status):
        async with client.subscribe(STREAM, 0, start=0, **self.arguments) as messages:
            task_status.started()
            while progress := await messages.progress():
                assert all(each.offset > self.position for each in progress.messages)
                self.offsets += [each.offset for each in progress.messages]
                self.position = progress.offset


@scenario
async def test_watchers_get_their_messages_through_bursts_and_new_leaders(cluster):
    await form_quiet(cluster)
    choices, keys = random.Random(1), [b"%d" % number for number in range(30)]
    slow = [STREAM, *(f"other.{number}.*" for number in range(20))]
    readers = [Reader(keys=[key], read_replica=key < b"2") for key in keys]
    readers += [Reader(keys=keys[:2]) for _ in range(20)]
    readers += [Reader(subjects=[">"]), Reader(subjects=slow), Reader(keys=[b"none"])]
    async with cluster.client() as client, trio.open_nursery() as nursery:
        await client.create_stream(STREAM, replication_factor=3)
        await choose_leader(cluster, "s1")
        for step, reader in enumerate(readers):
            await nursery.start(reader.run, client)
            count, size = (60, 20_000) if step % 16 == 0 else (choices.randint(1, 3), 1)
            await publish(client, choices.choices(keys, k=count), size)
            if step == 35:
                await choose_leader(cluster, "s2")
            elif step == 45:
                cluster.kill("s2")
        async with client.subscribe(STREAM, start=0, stop="latest") as messages:
            stored = [each async for each in messages]
        with within(15, "all readers reach the end"):
            await until(lambda: all(each.position == stored[-1].offset for each in readers))
        nursery.cancel_scope.cancel()
    for reader in readers:
        assert reader.offsets == [
            each.offset for each in stored if each.key in reader.arguments.get("keys", keys)
        ]


class StepCounter(trio.abc.Instrument):
    steps = 0

    def before_task_step(self, task):
        self.steps += 1


@scenario
async def test_idle_watchers_are_not_woken_and_get_their_reports_in_turn(cluster):
    await form_quiet(cluster, size=1)
    count = 2 * MAX_REPORTS + 10

    async def steps_of_appends():
        trio.lowlevel.add_instrument(counter := StepCounter())
        for _ in range(20):
            await client.publish(STREAM, b"v", key=b"busy", ack_policy=lc.AckPolicy.ALL)
        trio.lowlevel.remove_instrument(counter)
        return counter.steps

    async with cluster.client() as client, AsyncExitStack() as stack:
        await client.create_stream(STREAM)
        alone = await steps_of_appends()
        filters = [{"keys": [b"%d" % n]} if n % 2 else {"subjects": [f"*.{n}"]} for n in range(count)]
        watchers = [await stack.enter_async_context(client.subscribe(STREAM, 0, **each)) for each in filters]
        assert await steps_of_appends() < 2 * alone
        assert {each.lag for each in (await client.cluster.readers(STREAM)).subscriptions} == {0}
        with within(5, "all watchers learn their position"):
            for watcher in watchers:
                skipped = 0
                while skipped < 20:
                    skipped += (progress := await watcher.progress()).skipped
                assert (progress.messages, progress.offset, skipped) == ([], 39, 20)


@scenario
async def test_sleeping_watcher_sees_no_gap_in_what_it_has_skipped_and_ends_with_its_stream(cluster):
    await form_quiet(cluster, size=1)
    async with cluster.client() as client:
        for end, error in (
            (client.set_readonly, lc.PartitionReadonlyError),
            (client.pause_stream, lc.PartitionPausedError),
        ):
            await client.create_stream(STREAM)
            async with client.subscribe(STREAM, keys=[b"mine"]) as messages:
                await publish(client, [b"other"] * 5)
                await client.cluster.purge_stream(STREAM, everything=True)
                await publish(client, [b"mine", b"other"])
                assert ((await anext(messages)).offset, messages.missing) == (5, 0)
                await end(STREAM)
                with within(1, "the subscription ends"), pytest.raises(error):
                    await anext(messages)
            await client.delete_stream(STREAM)
