"""A resent message keeps its producer number, by which every later leader recognizes it."""

import pytest
import trio
from virtual_cluster import raw_rpc
from virtual_cluster.calls import all_values, create, send
from virtual_cluster.disk import LOGS
from virtual_cluster.nats import Nats
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, leader
from virtual_cluster.steps import STREAM

from liftbridge.client import AckPolicy

VALUES = [b"first", b"second", b"third"]


@pytest.mark.parametrize("change", ["failover", "transfer"])
@scenario
async def test_new_leader_knows_the_numbers_of_messages(cluster, change):
    async def publish(name, number):
        return (await send(name, VALUES[number], producer=7, number=number, unacked=number)).offset

    await form_quiet(cluster)
    await create("s1", replicationFactor=3)
    await choose_leader(cluster, "s2")
    assert [await publish("s2", number) for number in (0, 1)] == [0, 1]
    if change == "failover":
        cluster.kill("s2")
    else:
        await choose_leader(cluster, "s3")
    name = await leader(cluster)
    assert [await publish(name, number) for number in (0, 1, 2)] == [0, 1, 2]
    assert await all_values(name) == VALUES


@scenario
async def test_resend_after_a_gap_repeats_no_uncommitted_message(cluster):
    """The leader refuses the third message while the first one waits for its commit, so all are resent."""
    deliver, lost = Nats._publish, []

    def lose_second(nats, *message):
        if VALUES[1] in message[-1] and not lost:
            lost.append(message)
        else:
            deliver(nats, *message)

    await form_quiet(cluster)
    await create("s1", replicationFactor=3, group="balanced")  # makes the messages go through NATS
    await choose_leader(cluster, "s1")
    for name in cluster.others("s1"):
        cluster.disks[name].slow_down(0.5, only=LOGS)
    Nats._publish = lose_second
    async with cluster.client() as client, client.publisher(STREAM, ack_policy=AckPolicy.ALL) as publisher:
        with trio.fail_after(3):  # the refusal causes the resend, and not a timeout
            assert [(await each).offset for each in await publisher.send_batch(VALUES)] == [0, 1, 2]
    assert lost
    assert await all_values("s1") == VALUES


@pytest.mark.parametrize("route", ["lanes", "nats"])
@scenario
async def test_recording_stream_keeps_apart_the_partitions_and_streams_of_one_producer(cluster, route):
    """The numbers of a producer that names its partitions count from 0 in each of them."""
    await cluster.form(size=1)
    async with cluster.client() as client:
        group = "balanced" if route == "nats" else ""
        await client.create_stream("a", "shop.a", partitions=2, group=group)
        await client.create_stream("b", "shop.b", group=group)
        await client.create_stream("all", "shop.>")
    sent = []
    for number in range(3):
        for stream, partition in (("a", 0), ("a", 1), ("b", 0)):
            sent.append(value := f"{stream} {partition} {number}".encode())
            fields = {"partition": partition, "producer": 7, "number": number, "expectedOffset": -1}
            await raw_rpc.call("s1", "Publish", stream=stream, value=value, ackPolicy="ALL", **fields)
    await trio.sleep(1)
    assert await all_values("s1", "all") == sent
