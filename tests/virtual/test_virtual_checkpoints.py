"""How the server stores and fetches the positions of a `Consume` member: together, and fenced."""

from contextlib import asynccontextmanager

import pytest
import trio
from virtual_cluster.calls import create, poll, poll_for, rpc, send_all
from virtual_cluster.peer_requests import count_requests
from virtual_cluster.raw_rpc import CallEndedError, open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, leader, log_of, wait_isr
from virtual_cluster.steps import STREAM

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.cursors.batches import FETCH, SET
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.client import StatusCode
from liftbridge.proto.api_pb2 import ConsumeResponse
from liftbridge.proto.positions_pb2 import CursorBatch
from liftbridge.protocol.reasons import Reason

CURSORS = "__cursors"
PARTITIONS = 12


async def form(cluster, cursor_partitions=1):
    """Each partition has one message. s1 coordinates the group, and s3 leads the first cursors."""
    await form_quiet(cluster, {"cursors.stream.partitions": cursor_partitions})
    for number in range(cursor_partitions):
        await wait_isr(cluster, stream=CURSORS, partition=number)
    await choose_leader(cluster, "s3", CURSORS)
    await create("s1", partitions=PARTITIONS, replicationFactor=3)
    await publish()


async def publish():
    for partition in range(PARTITIONS):
        await send_all("s1", [b"event"], partition=partition)


@asynccontextmanager
async def consume(server):
    settings = {"groupId": "g", "consumerId": "m", "streams": [STREAM], "maxUncommitted": 100}
    async with open_call(server, "Consume", open=settings) as call:
        yield call


async def receive_round(call):
    """Receive one record of each partition. Return their offsets and the id that commits them."""
    offsets = []
    while len(offsets) < PARTITIONS:
        response = await call.receive()
        offsets += [record.offset for record in response.records]
        if not offsets:
            await call.send(commit=response.id)
    return set(offsets), response.id


async def start(call):
    """Commit all assignments together, and receive the first round."""
    assigned = 0
    while assigned < PARTITIONS:
        response = await call.receive()
        assigned += response.kind == ConsumeResponse.ASSIGNED
    await call.send(commit=response.id)
    return await receive_round(call)


async def status_of(call):
    with pytest.raises(CallEndedError) as ended:
        while True:
            await call.receive()
    return ended.value.code


async def positions():
    cursor = {"stream": STREAM, "cursorId": "__group:g"}
    return {(await rpc("s1", "FetchCursor", partition=each, **cursor)).offset for each in range(PARTITIONS)}


@pytest.mark.sample("4")
@pytest.mark.parametrize("cursor_partitions", ["1", "4"])
@scenario
async def test_member_needs_one_request_per_leader_and_one_append_per_partition(cluster, cursor_partitions):
    def counted_append(role, builder):
        counts["appends"] += 1
        return append_own(role, builder)

    count = int(cursor_partitions)
    await form(cluster, count)
    other_leaders = {await leader(cluster, CURSORS, number) for number in range(count)} - {"s2"}
    counts = count_requests()
    append_own, LeaderRole.append_own = LeaderRole.append_own, counted_append
    async with consume("s2") as call:
        _, last = await start(call)
        assert 0 < counts[FETCH.name] <= 2 * len(other_leaders)  # one partition may be ahead of the others
        assert counts["appends"] == count, "the start of the group"
        counts.clear()
        await call.send(commit=last)
        await poll_for({0}, positions)
        assert (counts[SET.name], counts["appends"]) == (len(other_leaders), count)


@scenario
async def test_leader_of_the_cursors_that_declines_while_it_starts_is_asked_again(cluster):
    async def decline_for_a_second(kind):
        declined.append(kind.name)
        await trio.sleep(1)
        declined.clear()

    await form(cluster)
    counts = count_requests(declined := [])
    async with trio.open_nursery() as nursery, consume("s2") as call:
        nursery.start_soon(decline_for_a_second, FETCH)
        offsets, last = await start(call)
        assert offsets == {0}
        nursery.start_soon(decline_for_a_second, SET)
        await call.send(commit=last)
        await call.half_close()
        assert await status_of(call) is StatusCode.OK
    assert await positions() == {0}
    assert counts[SET.name] and counts[FETCH.name]


@pytest.mark.sample("kill", "cut_off")
@pytest.mark.parametrize("fault", ["kill", "pause", "cut_off", "stop"])
@scenario
async def test_last_commit_is_stored_through_a_failover_of_the_cursors(cluster, fault):
    await form(cluster)
    async with consume("s2") as call:
        _, last = await start(call)
        getattr(cluster, fault)("s3")
        await call.send(commit=last)
        await call.half_close()
        assert await status_of(call) is StatusCode.OK
    assert await poll(positions) == {0}
    assert "are not stored yet" not in log_of("s2")


@scenario
async def test_positions_are_stored_after_the_cursors_were_paused(cluster):
    await form(cluster)
    async with consume("s2") as call:
        _, last = await start(call)
        await rpc("s1", "PauseStream", name=CURSORS)
        await call.send(commit=last)
        await call.half_close()
        assert await status_of(call) is StatusCode.OK
    assert await positions() == {0}


@scenario
async def test_replaced_member_stores_nothing(cluster):
    await form(cluster)
    async with consume("s2") as old:
        _, stale = await start(old)
        cluster.pause("s2")  # so that it learns of its replacement only after the commit
        await old.send(commit=stale)
        async with consume("s1") as new:
            await start(new)
            cluster.resume("s2")
            assert await status_of(old) in (StatusCode.ABORTED, StatusCode.UNAVAILABLE)
            await trio.sleep(3)
            assert await poll(positions) == {-2}


@scenario
async def test_earlier_call_of_a_session_cannot_undo_the_positions_of_a_later_one(cluster):
    """A server that thaws finds requests of a call that the client has given up meanwhile."""

    def session_call(server, clock, **session):
        settings = {"groupId": "g", "consumerId": "m", "streams": ["single"]}
        return open_call(server, "Consume", open=settings | {"session": session}, clock=clock)

    async def next_of(call, *kinds):
        while (response := await call.receive()).kind not in kinds:
            pass
        return response

    async def store(call, offset):
        await call.send(positions=[{"stream": "single", "offset": offset}], confirm=True)
        return (await next_of(call, ConsumeResponse.STORED, ConsumeResponse.RETRYING)).kind

    await form(cluster)
    await create("s1", "single")
    async with session_call("s2", 1.0, instance="i") as old:
        assigned = await next_of(old, ConsumeResponse.ASSIGNED)
        read = {"stream": "single", "id": assigned.id, "created": assigned.created, "after": -1}
        await old.send(reads=[read])
        async with session_call("s1", 2.0, instance="i", resume=True, held=[read]) as new:
            assert await store(new, 8) == ConsumeResponse.STORED
            assert await store(old, 3) == ConsumeResponse.RETRYING
            assert (await rpc("s1", "FetchCursor", stream="single", cursorId="__group:g")).offset == 7


@scenario
async def test_each_position_of_a_batch_has_its_own_result(cluster):
    async def ask(instance, *cursors):
        batch = CursorBatch(cursor_id="__group:g", instance=instance, as_owner=True)
        for partition, stream_created in cursors:
            batch.cursors.add(
                stream=STREAM, partition=partition, offset=7, stream_created=str(stream_created)
            )
        answer = await requests.ask(await leader(cluster, CURSORS), SET, batch)
        return {result.partition: result.reason for result in answer.results}

    await form(cluster)
    with cluster.inside("s2") as services:
        requests = services[ClusterService].cluster.requests
        state = services[ClusterService].controller.state
    for name in "a", "b":
        await rpc("s2", "JoinConsumerGroup", groupId="g", consumerId=name, instance=name, streams=[STREAM])
    created = state.streams[STREAM].creation_ns
    own, recreated, *_ = state.groups["g"].members["a"].share[STREAM]
    foreign = state.groups["g"].members["b"].share[STREAM][0]
    reasons = await ask("a", (own, created), (recreated, created - 1), (foreign, created))
    assert reasons == {own: "", recreated: Reason.STREAM_DELETED, foreign: Reason.ABORTED}
    assert await ask("replaced", (recreated, created)) == {recreated: Reason.ABORTED}
    for partition, offset in (own, 7), (recreated, -1), (foreign, -1):
        cursor = await rpc("s1", "FetchCursor", stream=STREAM, partition=partition, cursorId="__group:g")
        assert cursor.offset == offset
