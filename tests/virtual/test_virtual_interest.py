"""Copies are dropped while nobody listens on NATS, and whoever subscribes gets all later ones.

`search.py interest` runs `test_subscribers_come_and_go` with many seeds.
"""

import re
from contextlib import asynccontextmanager, suppress

import trio
from batch_calls import results
from virtual_cluster import servers
from virtual_cluster.calls import all_values, create, described, reassign, rpc, wait_moved
from virtual_cluster.faults import FAULTS, let_time_pass
from virtual_cluster.nats import ROUTE_LATENCIES
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.raw_rpc import CallEndedError, open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, elect, until, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.proto import api_pb2

SIZE = 150  # of a batch; one in a second makes the subject busy
ORDERLY = ("none", "none", "transfer", "stop", "slow-subscriber", "kill", "power-loss")
# A leader that is cut off sends its unconfirmed copies later, after those of its successor.
DISORDERLY = ("pause", "cut-from-servers", "full-disk", "nats-refused", "nats-silent", "nats-forgotten")
NATS_FAULTS = ("nats-server-frozen", "nats-server-killed", "nats-machine-dies")


class Producer:
    """Sends numbered batches through any server, each until it is acked."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.sent_at = []
        self.acked = 0
        self.is_stopping = False
        self.stopped = trio.Event()

    async def run(self):
        while not self.is_stopping:
            self.sent_at.append(world.now())
            while not await self._attempt():
                await trio.sleep(0.2)
            self.acked += 1
            await trio.sleep(world.choices.uniform(0.01, 0.4))
        self.stopped.set()

    async def _attempt(self):
        messages = [{"value": b"%d" % number} for number in range(SIZE * self.acked, SIZE * (self.acked + 1))]
        request = {"stream": STREAM, "ackPolicy": "ALL", "producer": 7, "number": SIZE * self.acked}
        server = world.choices.choice(self._cluster.names)
        with trio.move_on_after(3), suppress(CallEndedError, ConnectionError, trio.BrokenResourceError):
            async with open_call(server, "PublishBatches", messages=messages, **request) as call:
                response = await call.receive()
                return not response.HasField("error") and all(type(each) is int for each in results(response))
        return False

    async def wait_acked(self, count):
        with within(60, f"{count} batches are acked"):
            await until(lambda: self.acked >= count)


def saved(cluster):
    pages = "".join(map(cluster.metrics, filter(cluster.is_serving, cluster.names)))
    return sum(map(float, re.findall(r"^liftbridge_copies_saved_total (\S+)$", pages, re.MULTILINE)))


async def wait_saving(cluster):
    before = saved(cluster)
    with within(30, "copies are dropped"):
        while saved(cluster) == before:
            await trio.sleep(0.5)


@asynccontextmanager
async def listening(cluster):
    """Yield the numbers that a subscriber gets, as soon as all NATS servers know of it."""
    received = []

    async def receive():
        while True:
            received.append(int(api_pb2.Message.FromString(await connection.receive()).value))

    nats = world.choices.choice(cluster.nats_cluster.names)
    async with nats_subscriber(cluster, STREAM, nats) as connection, trio.open_nursery() as tasks:
        tasks.start_soon(receive)
        await trio.sleep(2 * max(ROUTE_LATENCIES))
        yield received
        tasks.cancel_scope.cancel()


async def stall(cluster, server):
    """Let a slow subscriber of all streams stall the connection of a server."""
    await create("s1", "flood")
    await reassign("s1", [server], "flood")
    await wait_moved("s1")
    cluster.nats_cluster.add_slow_subscriber("*")
    async with cluster.client() as client, client.publisher("flood") as publisher:
        for _ in range(500):
            await publisher.send(bytes(10_000))
    await let_time_pass()
    cluster.nats_cluster.remove_slow_subscribers()
    await rpc("s1", "DeleteStream", name="flood")


async def cause(cluster, fault):
    """Cause a fault, mostly of the leader, and end it."""
    victim = (await described("s1")).leader
    victim = world.choices.choice((victim, victim, *cluster.names))
    await trio.sleep(world.choices.choice((0, 0.05, 0.3, 2)))
    world.log(f"fault {fault} of {victim}")
    if fault == "transfer":
        async with cluster.client() as client:
            await elect(client, victim)
    elif fault == "slow-subscriber":
        await stall(cluster, victim)
    elif fault != "none":
        FAULTS[fault].begin(cluster, victim)
        await let_time_pass()
        FAULTS[fault].end(cluster, victim)
        await wait_healthy(cluster)


async def visit(cluster, producer, fault):
    await trio.sleep(world.choices.uniform(0, 0.4))
    async with listening(cluster) as received:
        first = len(producer.sent_at)
        await cause(cluster, fault)
        end = len(producer.sent_at) + 2
        await producer.wait_acked(end)
        expected = list(range(SIZE * first, SIZE * end))
        with within(30, f"the subscriber gets the messages {expected[0]} to {expected[-1]}"):
            await until(lambda: set(expected) <= set(received))
    if fault in ORDERLY:
        assert [
            number for number in dict.fromkeys(received) if expected[0] <= number <= expected[-1]
        ] == expected


@scenario
async def test_subscribers_come_and_go(cluster):
    if has_routes := world.choices.random() < 0.6:
        cluster.nats_cluster.grow()
    await servers.form_quiet(cluster)
    await create("s1")
    producer = Producer(cluster)
    cluster.tasks.start_soon(producer.run)
    for _ in range(3):
        await wait_saving(cluster)
        fault = world.choices.choice(ORDERLY + DISORDERLY + NATS_FAULTS * has_routes)
        if fault in NATS_FAULTS:  # NATS itself loses messages meanwhile
            await cause(cluster, fault)
            await wait_saving(cluster)
            fault = "none"
        await visit(cluster, producer, fault)
    producer.is_stopping = True
    await producer.stopped.wait()
    assert await all_values("s1") == [b"%d" % number for number in range(SIZE * producer.acked)]


@scenario
async def test_new_stream_on_a_subject_without_receivers_gets_all_later_messages(cluster):
    await servers.form_quiet(cluster)
    await create("s1", replicationFactor=3)
    producer = Producer(cluster)
    cluster.tasks.start_soon(producer.run)
    await wait_saving(cluster)
    await create("s1", "second", subject="*")
    first = len(producer.sent_at)
    await producer.wait_acked(first + 5)
    producer.is_stopping = True
    await producer.stopped.wait()
    await trio.sleep(0.1)
    stored = list(map(int, await all_values("s1", "second")))
    assert stored[0] <= SIZE * first and stored == list(range(stored[0], SIZE * producer.acked))
