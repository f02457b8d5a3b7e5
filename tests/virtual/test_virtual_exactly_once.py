"""The Python client stores each message once and in order, whatever happens to the servers."""

from contextlib import asynccontextmanager

import pytest
import trio
from virtual_cluster.calls import all_values, create, poll
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, leader, restart, start, wait_isr
from virtual_cluster.steps import STREAM

from liftbridge.client import AckPolicy

BATCH = 5
PAUSE = 0.1
BURST = 0.02  # how long messages are sent without a pause before a fault


class Publisher:
    """Publishes numbered values: one at a time if its name is "single", and otherwise through a pipeline."""

    def __init__(self, name):
        self.name = name.encode()
        self.sent = []
        self.acked = 0
        self.pause = PAUSE
        self.over = False

    async def run(self, cluster, *servers):
        async with cluster.client(*servers, ack_timeout=1, timeout=30) as client:
            if self.name == b"single":
                while not self.over:
                    await client.publish(STREAM, *self._next(1), ack_policy=AckPolicy.ALL)
                    await self._rest()
                return
            async with client.publisher(STREAM, ack_policy=AckPolicy.ALL) as publisher:
                futures = []
                while not self.over:
                    futures += await publisher.send_batch(self._next(BATCH))
                    await futures[-BATCH]
                    await self._rest()
                for future in futures:
                    await future

    def _next(self, count):
        self.sent += [b"%s %d" % (self.name, len(self.sent) + each) for each in range(count)]
        return self.sent[-count:]

    async def _rest(self):
        self.acked += 1
        await trio.sleep(self.pause)


async def wait_acks(publishers):
    """Wait until each publisher has an ack for a message that it sends from now on."""
    for each, before in [(each, each.acked) for each in publishers]:
        await poll(lambda each=each: each.acked, lambda count, before=before: count > before + 1)


@asynccontextmanager
async def publishing(cluster, **first_servers):
    """Run publishers, by name and first server. The block gets a function that begins a burst of messages."""
    publishers = [Publisher(name) for name in first_servers]

    async def burst():
        await wait_acks(publishers)
        for each in publishers:
            each.pause = 0
        await trio.sleep(PAUSE + BURST)
        for each in publishers:
            each.pause = PAUSE

    async with trio.open_nursery() as tasks:
        for each, name in zip(publishers, first_servers.values(), strict=True):
            tasks.start_soon(each.run, cluster, name, *cluster.others(name))
        yield burst
        await wait_acks(publishers)
        for each in publishers:
            each.over = True
    stored = await all_values(await leader(cluster))
    for each in publishers:
        assert [value for value in stored if value.startswith(each.name)] == each.sent


@pytest.mark.sample("paused", "stopped")
@pytest.mark.parametrize("fault", ["paused", "killed", "stopped"])
@scenario
async def test_messages_are_stored_once_and_in_order_while_the_leader_is(cluster, fault):
    await form_quiet(cluster)
    await create("s1", replicationFactor=3)
    await choose_leader(cluster, "s1")
    async with publishing(cluster, single="s1", many="s1") as burst:
        await burst()
        if fault == "paused":
            cluster.pause("s1")
            await leader(cluster)
            cluster.resume("s1")
        elif fault == "killed":
            cluster.kill("s1")
            await start(cluster, "s1")
        else:
            await restart(cluster, "s1")
        await wait_isr(cluster)


@scenario
async def test_messages_to_restarted_servers_are_stored_once_without_other_replicas(cluster):
    """Publishers wait while nobody leads the partition."""
    await form_quiet(cluster)
    await create("s1")
    name = await leader(cluster)
    async with publishing(cluster, many=cluster.others(name)[0]) as burst:
        for _ in range(2):
            await burst()
            await restart(cluster, name)


@scenario
async def test_messages_through_a_stopping_server_are_stored_once_and_acked(cluster):
    await form_quiet(cluster)
    await create("s1", replicationFactor=3)
    async with publishing(cluster, first="s1", second="s2") as burst:
        for name in "s1", "s2":
            await burst()
            await restart(cluster, name)
            await wait_isr(cluster)
