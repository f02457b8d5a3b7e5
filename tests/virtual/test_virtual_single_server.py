"""What a single server does for NATS subscribers and the activity stream when it loses NATS or stops."""

import itertools

import pytest
from virtual_cluster.calls import create, poll, rpc, send, send_all, subscription
from virtual_cluster.disk import LOGS
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, log_of, start, stop, wait_log
from virtual_cluster.steps import STREAM

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.internal_streams.activity import MAX_WAITING
from liftbridge.core.metadata.operations import ChangeMembersOperation, JoinGroupOperation
from liftbridge.proto import api_pb2

ACTIVITY = "__activity"


@scenario
async def test_stopping_server_sends_all_copies_of_directly_stored_messages(cluster):
    async def next_message():
        return api_pb2.Message.FromString(await nats.receive())

    async def is_copied():
        await send("s1")
        return (await next_message()).copyOf

    await form_quiet(cluster, size=1)
    await create("s1")
    values = [b"%d" % number for number in range(500)]
    async with nats_subscriber(cluster, STREAM) as nats:
        await poll(is_copied)
        await send_all("s1", values)
        await stop(cluster, "s1")
        assert [(await next_message()).value for _ in values] == values
    assert "may miss" not in log_of("s1")


def created(index, stream):
    detail = {"stream": stream, "partitions": [0]}
    return api_pb2.ActivityStreamEvent(id=index, op=api_pb2.CREATE_STREAM, createStreamOp=detail)


def deleted(index, stream):
    return api_pb2.ActivityStreamEvent(id=index, op=api_pb2.DELETE_STREAM, deleteStreamOp={"stream": stream})


async def events(count):
    """Return the first events. One whose ack was lost with the connection to NATS is stored twice."""
    found = []
    async with subscription("s1", ACTIVITY, startPosition=api_pb2.EARLIEST) as call:
        while len(found) < count:
            if (event := api_pb2.ActivityStreamEvent.FromString((await call.receive()).value)) not in found[
                -1:
            ]:
                found.append(event)
    return found


async def form_with_failing_logs(cluster):
    """Return the only event, which is the creation of the activity stream."""
    await form_quiet(cluster, {"activity.stream.enabled": True}, size=1)
    (first,) = await events(1)
    assert first == created(first.id, ACTIVITY)
    await poll((cluster.directories["s1"] / "metadata" / "activity").exists)
    cluster.disks["s1"].fail(only=LOGS)
    return first


@pytest.mark.parametrize("server", ["runs", "stops", "is killed"])
@scenario
async def test_events_that_cannot_be_stored_are_published_later(cluster, server):
    expected = [first := await form_with_failing_logs(cluster)]
    for index, stream in enumerate("abc", first.id + 1):
        await create("s1", stream)
        expected.append(created(index, stream))
    await wait_log("s1", f"the event of operation {first.id + 1} is not in the activity stream yet")
    if server == "stops":
        await stop(cluster, "s1")
    elif server == "is killed":
        cluster.kill("s1")
    cluster.disks["s1"].repair()
    if server == "runs":
        await wait_log("s1", f"{ACTIVITY}/0 works again")
    else:
        await start(cluster, "s1")
    assert await events(len(expected)) == expected


@pytest.mark.sample("51")
@pytest.mark.parametrize("seen", [3, 51])
@scenario
async def test_each_join_of_a_batch_has_one_event_across_a_crash(cluster, seen):
    await form_quiet(cluster, {"activity.stream.enabled": True}, size=1)
    names = [f"c{number}" for number in range(50)]
    joins = tuple(JoinGroupOperation("g", name, (ACTIVITY,), "s1") for name in names)
    with cluster.inside("s1") as services:
        await services[ClusterService].controller.propose(ChangeMembersOperation("g", joins))
    await events(seen)
    cluster.kill("s1")
    await start(cluster, "s1")
    await create("s1")
    _, *published = await events(52)
    assert [event.joinConsumerGroupOp.consumerId for event in published[:-1]] == names
    assert published[-1].createStreamOp.stream == STREAM
    assert all(first.id < second.id for first, second in itertools.pairwise(published))


@scenario
async def test_old_unpublished_events_are_read_from_the_journal(cluster):
    expected = [first := await form_with_failing_logs(cluster)]
    indexes = itertools.count(first.id + 1)
    while len(expected) < MAX_WAITING + 10:
        await create("s1")
        await rpc("s1", "DeleteStream", name=STREAM)
        expected += [created(next(indexes), STREAM), deleted(next(indexes), STREAM)]
    cluster.disks["s1"].repair()
    await wait_log("s1", f"{ACTIVITY}/0 works again")
    assert await events(len(expected)) == expected
    assert "lacks the operations" not in log_of("s1")
