"""Publishing through a server that does not lead: each request is answered, and stored once and in order."""

from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio
from batch_calls import BY_KEY, SPREAD, results
from virtual_cluster.calls import all_messages, all_values, create, isr, poll_for, refused, rpc, send
from virtual_cluster.disk import LOGS
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.raw_rpc import CallEndedError, open_call
from virtual_cluster.raw_rpc import call as call_without_deadline
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, start, stop, wait_isr, wait_log
from virtual_cluster.steps import STREAM, elect, move, within
from virtual_cluster.world import world

from liftbridge.client import StatusCode
from liftbridge.proto import api_pb2

SIZE = 20  # of a batch
NUMBERS = pytest.mark.parametrize("producer", [0, 7])


def values(first, end):
    return [b"%d" % number for number in range(SIZE * first, SIZE * end)]


def batch(index, producer=0):
    return {
        "stream": STREAM,
        "partition": BY_KEY,
        "ackPolicy": "ALL",
        "correlationId": str(index),
        "messages": [{"key": value, "value": value} for value in values(index, index + 1)],
        "producer": producer,
        "number": SIZE * index,
    }


@asynccontextmanager
async def publishing(server, producer=0, first=0):
    """Open a call whose first batch is acked."""
    async with open_call(server, "PublishBatches", **batch(first, producer)) as call:
        assert not (await call.receive()).refusals
        yield call


async def prepare(cluster, *replicas, **fields):
    """Create a stream that s2 leads. The controller is s1."""
    await form_quiet(cluster)
    await create("s1", replicationFactor=len(replicas) or 3, **fields)
    if replicas:
        async with cluster.client() as client:
            await move(client, *replicas)
    await choose_leader(cluster, "s2")


FAULTS = {
    "killed": lambda cluster: cluster.kill("s2"),
    "stopped": lambda cluster: cluster.stop("s2"),
    "paused": lambda cluster: cluster.pause("s2"),
    "without-nats": lambda cluster: cluster.lose_nats("s2"),
    "failed-disk": lambda cluster: cluster.disks["s2"].fail(only=LOGS),
}


@pytest.mark.sample
@NUMBERS
@pytest.mark.parametrize("fault", FAULTS)
@scenario
async def test_client_does_not_notice_the_failure_of_a_leader(cluster, fault, producer):
    await prepare(cluster)
    async with publishing("s3", producer) as call:
        cluster.disks["s1"].slow_down(0.3, only=LOGS)  # the next leader has batches that are not acked
        for index in range(1, 9):
            await call.send(**batch(index, producer))
            await trio.sleep(0.1 if index < 4 else 1)
            if index == 2:
                FAULTS[fault](cluster)
        with within(15, "all batches are acked"):
            offsets = [offset for _ in range(8) for offset in results(await call.receive())]
    assert offsets == list(range(SIZE, 9 * SIZE))
    assert await all_values("s3") == values(0, 9)


@pytest.mark.sample
@NUMBERS
@pytest.mark.parametrize("twin_leader", ["s1", "s2"])
@scenario
async def test_killed_leader_loses_and_reorders_nothing_with_two_streams_on_a_subject(
    cluster, producer, twin_leader
):
    def request(index):
        return batch(index, producer) | {"partition": 0, "unacked": SIZE * index}

    await prepare(cluster)
    await create("s1", "twin", subject=STREAM, replicationFactor=3)
    async with cluster.client() as client:
        await elect(client, twin_leader, "twin")
    async with open_call("s3", "PublishBatches", **request(0)) as call:
        assert not (await call.receive()).refusals
        await trio.sleep(2)  # for the followers of the twin to listen
        cluster.disks["s1"].slow_down(0.3, only=LOGS)  # the next leader has batches that are not acked
        for index in range(1, 9):
            await call.send(**request(index))
            await trio.sleep(0.1 if index < 4 else 1)
            if index == 2:
                cluster.kill("s2")
        with within(15, "all batches are acked"):
            offsets = [offset for _ in range(8) for offset in results(await call.receive())]
    assert offsets == list(range(SIZE, 9 * SIZE))
    assert await all_values("s3") == values(0, 9)
    await poll_for(values(0, 9), lambda: all_values("s3", "twin"))


async def prepare_twins(cluster, nats="one"):
    """Create two streams on one subject, which s2 and s1 lead."""
    if nats == "three":
        cluster.nats_cluster.grow()
    await prepare(cluster)
    await create("s1", "twin", subject=STREAM, replicationFactor=3)
    async with cluster.client() as client:
        await elect(client, "s1", "twin")
    await trio.sleep(20 if nats == "three" else 0)  # until each server uses its own NATS server


async def pipeline(requests):
    async with open_call("s3", "PublishAsync", **requests[0]) as call:
        for request in requests[1:]:
            await call.send(**request)
            await trio.sleep(world.choices.choice((0, 0, 0.003)))
        assert not any([(await call.receive()).HasField("asyncError") for _ in requests])


def to_either_twin(chosen_values):
    return [{"stream": world.choices.choice((STREAM, "twin")), "value": each} for each in chosen_values]


@pytest.mark.sample("three")
@pytest.mark.parametrize("nats", ["one", "three"])
@scenario
async def test_twins_store_each_message_once_in_the_order_of_its_stream(cluster, nats):
    async def sorted_values(stream):
        return sorted(await all_values("s3", stream), key=int)

    await prepare_twins(cluster, nats)
    unary, *pipelined = (to_either_twin(values(index, index + 1)) for index in range(4))
    for request in unary:
        await send(world.choices.choice(cluster.names), **request)
    async with trio.open_nursery() as publishers:
        for requests in pipelined:
            publishers.start_soon(pipeline, requests)
    for stream in STREAM, "twin":
        await poll_for(values(0, 4), partial(sorted_values, stream))
    logs = [await all_values("s3", stream) for stream in (STREAM, "twin")]
    for stream in STREAM, "twin":
        sent = [[each["value"] for each in some if each["stream"] == stream] for some in (unary, *pipelined)]
        first, second = ([each for each in log if any(each in some for some in sent)] for log in logs)
        assert first == second
        for some in sent:
            assert [each for each in first if each in some] == some


@scenario
async def test_stream_without_a_leader_does_not_delay_its_twin(cluster):
    await prepare(cluster, "s2")
    await create("s1", "twin", subject=STREAM, replicationFactor=3)
    await send("s3", b"first")
    cluster.kill("s2")
    await trio.sleep(5)
    async with open_call("s3", "PublishAsync", stream=STREAM, ackPolicy="NONE") as call:
        with within(0.5, "the twin acks"):
            for value in values(0, 1):
                await call.send(stream=STREAM, ackPolicy="NONE")
                await send("s3", value, "twin")


@pytest.mark.parametrize("change", ["transfer", "cut off"])
@scenario
async def test_activity_events_ascend_across_a_change_of_their_leader(cluster, change):
    async def create_streams():
        for number in range(12):
            with trio.move_on_after(1), suppress(CallEndedError):
                await create("s1", f"new{number}")
            await trio.sleep(0.05)

    await form_quiet(cluster, {"activity.stream.enabled": True})
    await poll_for({"s1", "s2", "s3"}, lambda: isr("s1", "__activity"), 120)
    async with cluster.client("s1") as client, trio.open_nursery() as tasks:
        await elect(client, "s2", "__activity")
        tasks.start_soon(create_streams)
        await trio.sleep(0.2)
        if change == "transfer":
            await elect(client, "s3", "__activity")
        else:
            cluster.cut_off("s2", keep_nats=True)
            await trio.sleep(3.5)
            cluster.network.heal("s2")
    await trio.sleep(15)
    events = map(api_pb2.ActivityStreamEvent.FromString, await all_values("s1", "__activity"))
    ids = [event.id for event in events]
    assert len(ids) > 6 and ids == sorted(set(ids))


@pytest.mark.parametrize("has_deadline", [True, False])
@scenario
async def test_ack_reaches_the_inbox_of_the_client_after_a_failover(cluster, has_deadline):
    await prepare(cluster)
    async with nats_subscriber(cluster, "inbox") as nats:
        cluster.kill("s2")
        publish = rpc if has_deadline else call_without_deadline
        response = await publish("s3", "Publish", stream=STREAM, ackPolicy="ALL", ackInbox="inbox")
        with within(10, "the ack arrives"):
            ack = api_pb2.Ack.FromString(await nats.receive())
    assert (ack.stream, ack.offset, ack.ackInbox, ack.ackError) == (STREAM, 0, "inbox", api_pb2.Ack.OK)
    assert response.ack.ackInbox == ("inbox" if has_deadline else "")


@scenario
async def test_batches_take_a_detour_around_a_broken_link(cluster):
    await prepare(cluster, "s2", "s1")
    async with publishing("s3") as call:
        cluster.network.cut("s3", "s2")
        for index in range(1, 5):
            await call.send(**batch(index))
        with within(8, "all batches are acked"):
            assert not any([(await call.receive()).refusals for _ in range(4)])
    assert await all_values("s2") == values(0, 5)


@scenario
async def test_message_without_an_ack_survives_the_death_of_its_leader(cluster):
    await prepare(cluster)
    await send("s3", b"first")
    cluster.kill("s2")
    await call_without_deadline("s3", "Publish", stream=STREAM, value=b"second")
    await send("s3", b"third")
    assert await all_values("s3") == [b"first", b"second", b"third"]


@scenario
async def test_dropped_message_without_an_ack_is_logged(cluster):
    await prepare(cluster, "s2")
    cluster.kill("s2")
    await call_without_deadline("s3", "Publish", stream=STREAM)
    await stop(cluster, "s3")
    await wait_log("s3", "published without acks may not be stored")


@scenario
async def test_batch_that_cannot_commit_is_answered_and_not_overtaken(cluster):
    await prepare(cluster, minIsr={"value": 3})
    async with publishing("s1") as call:
        await stop(cluster, "s3")
        await wait_isr(cluster, "s1", "s2")
        await call.send(**batch(1))
        with within(31, "the batch is answered"):
            response = await call.receive()
        assert set(results(response)) == {"OUTCOME_UNKNOWN"}
        assert "too few in-sync replicas" in response.refusals[0].error.message
        await start(cluster, "s3")
        await call.send(**batch(2))
        assert set(results(await call.receive())) == {"PUBLISH_AGAIN"}
        with refused(StatusCode.UNAVAILABLE, "resend in order"):
            await call.receive()
    await poll_for(values(0, 2), lambda: all_values("s2"))


@scenario
async def test_temporary_refusal_ends_a_numbered_call_without_a_response(cluster):
    await prepare(cluster, "s2")
    async with publishing("s3", 7) as call:
        cluster.disks["s2"].fill()
        await trio.sleep(3)
        for index in 1, 2:
            await call.send(**batch(index, 7))
        with refused(StatusCode.UNAVAILABLE, "disk"):
            await call.receive()
    cluster.disks["s2"].repair()
    await trio.sleep(3)
    async with publishing("s1", 7, first=1) as call:
        await call.send(**batch(2, 7))
        assert not (await call.receive()).refusals
    assert await all_values("s2") == values(0, 3)


@pytest.mark.parametrize(("growth", "spreads"), [(0, False), (1, False), (2, False), (2, True)])
@scenario
async def test_resent_batches_keep_their_places_although_partitions_were_added(cluster, growth, spreads):
    async def publish(call, index):
        keyless = {"partition": SPREAD, "messages": [{"value": each} for each in values(index, index + 1)]}
        await call.send(**batch(index, 7) | (keyless if spreads else {}))
        response = await call.receive()
        assert not response.refusals
        return list(zip(response.partitions, response.offsets, strict=True))

    await form_quiet(cluster)
    await create("s1", replicationFactor=3, partitions=2)
    async with publishing("s3", 7) as call, cluster.client() as client:
        places = []
        for index in 1, 2:
            places.append(await publish(call, index))
            if index <= growth:
                await client.cluster.add_partitions(STREAM, 2 + index)
        cluster.kill("s3")
    async with publishing("s1", 7) as call:
        assert [await publish(call, index) for index in (1, 2)] == places
        assert {partition for partition, _ in await publish(call, 3)} == set(range(2 + growth))
    stored = [
        each.value for number in range(2 + growth) for each in await all_messages("s1", partition=number)
    ]
    assert sorted(stored, key=int) == values(0, 4)


@scenario
async def test_messages_through_nats_and_through_the_lane_keep_their_order(cluster):
    await prepare(cluster)
    cluster.network.slow_down(0.02)
    for number, value in enumerate(values(0, 1)):
        if number % 2:
            await call_without_deadline("s3", "PublishToSubject", subject=STREAM, value=value)
        else:
            await call_without_deadline("s3", "Publish", stream=STREAM, value=value)
    await send("s3", b"last")
    assert await all_values("s2") == [*values(0, 1), b"last"]


@pytest.mark.sample("7")
@NUMBERS
@scenario
async def test_second_stream_gets_each_message_once_although_the_leader_dies(cluster, producer):
    await prepare(cluster)
    await create("s1", "audit", subject="*", replicationFactor=3)
    await choose_leader(cluster, "s1", "audit")
    async with publishing("s3", producer) as call:
        cluster.disks["s3"].slow_down(0.3, only=LOGS)
        await call.send(**batch(1, producer))
        await trio.sleep(0.1)
        cluster.kill("s2")
        await call.send(**batch(2, producer))
        assert not any([(await call.receive()).refusals for _ in range(2)])
    await poll_for(values(0, 3), lambda: all_values("s1", "audit"))


@scenario
async def test_any_stream_of_a_load_balance_group_answers(cluster):
    await form_quiet(cluster)
    for name in "a", "b":
        await create("s1", name, subject="shared", group="workers")
    acks = [await rpc("s1", "Publish", stream="a", timeout=1) for _ in range(SIZE)]
    assert {each.ack.stream for each in acks} == {"a", "b"}


@scenario
async def test_producer_counts_separately_for_two_streams_on_one_subject(cluster):
    await form_quiet(cluster, size=1)
    for name in "a", "b":
        await create("s1", name, subject="shared")
    for name in "a", "b":
        await send("s1", name.encode(), name, partition=BY_KEY, producer=7)
        await trio.sleep(1)
    assert await all_values("s1", "b") == [b"a", b"b"]


@scenario
async def test_call_that_waits_for_its_producers_numbers_notices_a_deletion(cluster):
    await prepare(cluster, "s2")
    async with cluster.client() as client:
        await client.cluster.add_partitions(STREAM, 2)
    cluster.kill("s2")  # it remains the leader until its session expires
    async with open_call("s3", "PublishBatches", **batch(0, 7)) as call:
        await trio.sleep(1)
        await rpc("s1", "DeleteStream", name=STREAM)
        with within(2, "the batch is refused"):
            assert set(results(await call.receive())) == {"STREAM_NOT_FOUND"}
