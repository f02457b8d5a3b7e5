"""A server that is cut off from the cluster, but not from its clients, ends their calls."""

import pytest
import trio
from virtual_cluster import raw_rpc
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import (
    KEY,
    STREAM,
    controller_of,
    elect,
    follow,
    numbers,
    prepare,
    publish,
    publish_until_acked,
    read_replica,
    until,
    wait_healthy,
    within,
)
from virtual_cluster.world import world

from liftbridge.client import NotFoundError, StatusCode
from liftbridge.proto import api_pb2

CURSORS = "__cursors"


async def assert_unavailable(response):
    with pytest.raises(CallEndedError) as ended:
        await response
    assert ended.value.code == StatusCode.UNAVAILABLE, ended.value


@pytest.mark.parametrize(
    ("reader", "leader", "nats"),
    [
        ("of-leader", "controller", "kept"),
        ("of-leader", "other", "lost"),
        ("of-follower", "other", "kept"),
        ("forwarded", "controller", "lost"),
    ],
)
@scenario
async def test_subscription_ends_with_unavailable(cluster, reader, leader, nats):
    await cluster.form()
    leader = await prepare(cluster, leader)
    server = leader if reader == "of-leader" else cluster.others(leader)[-1]
    request = {"stream": STREAM, "startPosition": api_pb2.LATEST, "readISRReplica": reader == "of-follower"}
    await trio.sleep(0.1)  # followers learn of the last commit
    async with raw_rpc.open_call(server, "Subscribe", **request) as call:
        await call.receive()
        assert (await call.receive()).value == b"10"
        cluster.cut_off(server, keep_nats=nats == "kept")
        with within(10, "the subscription ends"):
            await assert_unavailable(call.receive())
    with within(10, "a new subscription is refused"):
        await assert_unavailable(raw_rpc.call(server, "Subscribe", **request))


@scenario
async def test_follower_that_reaches_only_the_controller_ends_its_subscriptions(cluster):
    await cluster.form()
    leader = await prepare(cluster, "other")
    async with cluster.client() as client:
        (follower,) = cluster.others(leader, await controller_of(client))
    request = {"stream": STREAM, "startPosition": api_pb2.NEW_ONLY, "readISRReplica": True}
    async with raw_rpc.open_call(follower, "Subscribe", **request) as call:
        await call.receive()
        cluster.network.cut(leader, follower)
        with within(10, "the subscription ends"):
            await assert_unavailable(call.receive())
    cluster.network.heal()
    await trio.sleep(3)
    assert await read_replica(follower) == numbers(1, 10)


@scenario
async def test_calls_of_group_member_end_with_unavailable(cluster):
    await cluster.form()
    await prepare(cluster)
    member = {"groupId": "g", "consumerId": "c"}
    joined = await raw_rpc.call("s1", "JoinConsumerGroup", streams=[STREAM], **member)
    server = joined.coordinator
    async with cluster.client() as client:
        await elect(client, server)

    def fetch_assignments():
        return raw_rpc.call(server, "FetchConsumerGroupAssignments", epoch=joined.epoch, **member)

    consumer = api_pb2.Consumer(groupEpoch=(await fetch_assignments()).epoch, **member)
    async with raw_rpc.open_call(server, "Subscribe", stream=STREAM, consumer=consumer) as call:
        await call.receive()
        cluster.cut_off(server)
        with within(10, "the calls of the member end"):
            await assert_unavailable(call.receive())
            await trio.sleep(1)
            await assert_unavailable(fetch_assignments())


@pytest.mark.parametrize("reader", ["subscriber", "group"])
@scenario
async def test_client_continues_at_another_server(cluster, reader):
    await cluster.form()
    leader = await prepare(cluster, "controller")
    found = []

    async def consume():
        async with cluster.client() as client:
            if reader == "subscriber":
                await follow(client, found)
            async with client.consumer("g", streams=[STREAM], start="earliest") as messages:
                async for message in messages:
                    found.append(int(message.value))  # noqa: PERF401

    cluster.tasks.start_soon(consume)
    await until(lambda: found == numbers(1, 10))
    cluster.cut_off(leader, keep_nats=True)
    cut = world.now()
    await trio.sleep(5)
    async with cluster.client(*cluster.others(leader)) as client:
        await publish(client, numbers(11, 30))
    with within(15 if reader == "subscriber" else 30, "the reader has all messages", since=cut):
        await until(lambda: 30 in found)
    # A group repeats the messages after its last stored position.
    assert (found if reader == "subscriber" else sorted(set(found))) == numbers(1, 30)


async def newest_message(server, **fields):
    """Return the value of the first message after the confirmation, or of the last one if the call stops."""
    async with raw_rpc.open_call(server, "Subscribe", stream=STREAM, **fields) as call:
        await call.receive()
        value = (await call.receive()).value
        try:
            while "stopPosition" in fields:
                value = (await call.receive()).value
        except CallEndedError as ended:
            if ended.code != StatusCode.RESOURCE_EXHAUSTED:  # the status of a regular end
                raise
    return int(value)


async def cursor(server):
    return (await raw_rpc.call(server, "FetchCursor", stream=STREAM, cursorId="c")).offset


QUESTIONS = {
    "latest": lambda server: newest_message(
        server, startPosition=api_pb2.LATEST, reverse=True, newestOnly=True, keys=[KEY]
    ),
    "until the end": lambda server: newest_message(
        server, startPosition=api_pb2.EARLIEST, stopPosition=api_pb2.STOP_LATEST
    ),
    "cursor": cursor,
}


@pytest.mark.parametrize(("leader", "fault"), [("controller", "cut"), ("other", "cut"), ("other", "pause")])
@scenario
async def test_deposed_leader_gives_no_old_answer(cluster, leader, fault):
    await cluster.form()
    leader = await prepare(cluster, leader)
    async with cluster.client() as client:
        await elect(client, leader, CURSORS)
        await client.set_cursor("c", STREAM, 0, 10)
    assert [await ask(leader) for ask in QUESTIONS.values()] == [10] * len(QUESTIONS)

    wrong = []

    async def expect_no_old_answer(question):
        with within(10, f"a response to {question}"):
            try:
                if (answer := await QUESTIONS[question](leader)) != 11:
                    wrong.append(f"{question}: {answer}")
            except CallEndedError as ended:
                if ended.code not in (StatusCode.UNAVAILABLE, StatusCode.FAILED_PRECONDITION):
                    wrong.append(f"{question}: {ended}")  # clients would not ask another server

    cluster.cut_off(leader)
    if fault == "pause":
        cluster.pause(leader)
    await trio.sleep(3)
    async with cluster.client(*cluster.others(leader)) as client:
        await publish_until_acked(client, 11)
        await client.set_cursor("c", STREAM, 0, 11)
    async with trio.open_nursery() as questions:
        for question in QUESTIONS:
            questions.start_soon(expect_no_old_answer, question)
        if fault == "pause":
            await trio.sleep(0.1)  # the requests are the first thing that the server sees
            cluster.resume(leader)
    assert not wrong, f"11 is stored, but {leader} answers {wrong}"


@scenario
async def test_client_creates_a_stream_although_its_server_is_cut_off(cluster):
    await cluster.form()
    await wait_healthy(cluster)
    async with cluster.client("s1") as client:
        cluster.cut_off("s1")
        await trio.sleep(2)
        await client.create_stream("new", timeout=20)


@scenario
async def test_second_server_reports_a_misspelled_stream(cluster):
    await cluster.form()
    await wait_healthy(cluster)
    async with cluster.client("s1") as client:
        cluster.cut_off("s1")
        await trio.sleep(2)
        with pytest.raises(NotFoundError):
            await client.delete_stream("misspelled", timeout=20)
