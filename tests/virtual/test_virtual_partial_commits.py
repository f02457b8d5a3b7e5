"""A `Consume` client commits parts of responses, has them confirmed, pauses, and uses several handlers."""

import random

import pytest
import trio
from virtual_cluster.calls import poll_for, rpc, send_all
from virtual_cluster.raw_rpc import CallEndedError, open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader
from virtual_cluster.small_group import COUNT, consume, end_of, form, next_of
from virtual_cluster.steps import STREAM

from liftbridge.client import StatusCode
from liftbridge.proto.api_pb2 import ConsumeResponse
from liftbridge.protocol.names import FROM_OLDEST

RECORDS, PAUSED, STORED = ConsumeResponse.RECORDS, ConsumeResponse.PAUSED, ConsumeResponse.STORED


def named(*partitions):
    return [{"stream": STREAM, "partition": each} for each in partitions]


def before(partition, offset):
    return [{"stream": STREAM, "partition": partition, "offset": offset}]


def offsets_of(response):
    return [record.offset for record in response.records]


async def positions(server="s1"):
    cursor = {"stream": STREAM, "cursorId": "__group:g"}
    return [(await rpc(server, "FetchCursor", partition=each, **cursor)).offset for each in (0, 1)]


async def receive_all(call):
    """Commit both assignments, and return the responses with all records, which stay uncommitted."""
    await next_of(call, ConsumeResponse.ASSIGNED)
    await call.send(commit=(await next_of(call, ConsumeResponse.ASSIGNED)).id)
    responses = []
    while sum(len(each.records) for each in responses) < 2 * COUNT:
        responses.append(await call.receive())
    return responses


async def answer(call, kind):
    """Return the next response of a kind, and commit nothing."""
    while (response := await call.receive()).kind != kind:
        pass
    return response


@scenario
async def test_confirmed_part_of_a_response_survives_the_death_of_its_server(cluster):
    await form(cluster)
    await choose_leader(cluster, "s3", "__cursors")
    async with consume("s2", maxUncommitted=100) as call:
        await receive_all(call)
        await call.send(positions=before(1, 7), confirm=True)
        stored = await call.receive()
        cluster.kill("s2")
    assert (stored.kind, stored.id, stored.version, list(stored.lost)) == (STORED, 0, 1, [])
    assert await positions() == [FROM_OLDEST, 6]


@scenario
async def test_positions_neither_move_back_nor_pass_the_records_that_were_sent(cluster):
    await form(cluster)
    async with consume("s2", maxUncommitted=100) as call:
        await receive_all(call)
        for offset in (9, 3, 0, -5):
            await call.send(positions=before(0, offset))
        await call.send(positions=before(1, 1000) + before(7, 1), confirm=True)
        await answer(call, STORED)
        assert await positions() == [8, COUNT - 1]


@scenario
async def test_repeated_position_does_not_hide_a_hung_handler(cluster):
    await form(cluster)
    async with consume("s2", maxUncommitted=100, timeoutMs=10_000) as call:
        oldest, *_ = await receive_all(call)
        with pytest.raises(CallEndedError) as ended:
            for _ in range(15):
                await call.send(positions=before(oldest.partition, 1), confirm=True)
                await answer(call, STORED)
                await trio.sleep(3)
        assert ended.value.code is StatusCode.DEADLINE_EXCEEDED


@scenario
async def test_confirmation_names_a_partition_that_was_lost(cluster):
    await form(cluster)
    async with consume("s2", maxUncommitted=100) as call:
        await receive_all(call)
        await rpc("s1", "DeleteStream", name=STREAM)
        await call.send(positions=before(1, 7), confirm=True)
        assert [each.partition for each in (await answer(call, STORED)).lost] == [1]


@scenario
async def test_commit_that_cannot_be_stored_is_not_confirmed(cluster):
    await form(cluster)
    async with consume("s2", maxUncommitted=100) as call:
        await receive_all(call)
        for server in ("s1", "s3"):
            cluster.kill(server)
        await call.send(positions=before(1, 7), confirm=True)
        with pytest.raises(CallEndedError) as ended:
            await answer(call, STORED)
        assert ended.value.code is StatusCode.UNAVAILABLE


@scenario
async def test_paused_records_are_not_committed_and_do_not_count_against_the_timeout(cluster):
    await form(cluster)
    async with consume("s2", maxUncommitted=100, timeoutMs=10_000) as call:
        responses = await receive_all(call)
        await call.send(positions=before(0, 5), pause=named(0))
        assert (await answer(call, PAUSED)).partition == 0
        await call.send(commit=responses[-1].id)
        await poll_for([4, COUNT - 1], positions)
        for _ in range(6):
            heartbeat = await call.receive()
            assert heartbeat.kind == ConsumeResponse.HEARTBEAT
            await call.send(commit=heartbeat.id)
        await call.send(resume=named(0))
        assert offsets_of(await next_of(call, RECORDS))[0] == 5


@scenario
async def test_pause_in_the_first_request_applies_to_a_later_assignment(cluster):
    await form(cluster)
    settings = {"groupId": "g", "streams": [STREAM]}
    async with open_call("s2", "Consume", open=settings, pause=named(1)) as call:
        partitions = []
        with trio.move_on_after(20):
            while True:
                response = await call.receive()
                partitions += [response.partition] * len(response.records)
                await call.send(commit=response.id)
        assert partitions == [0] * COUNT


@pytest.mark.parametrize("stream", ["other", f"{STREAM}*"])
@scenario
async def test_pause_that_could_have_no_effect_is_refused(cluster, stream):
    await form(cluster)
    async with consume("s2", streams=[f"{STREAM}*"]) as call:
        await call.send(pause=named(0))
        await answer(call, PAUSED)
        await call.send(pause=[{"stream": stream}])
        assert await end_of(call) is StatusCode.INVALID_ARGUMENT


@scenario
async def test_read_only_stream_does_not_end_before_the_records_that_were_given_back(cluster):
    await form(cluster)
    await rpc("s1", "SetStreamReadonly", name=STREAM, readonly=True)
    async with consume("s2", maxUncommitted=100) as call:
        responses = await receive_all(call)
        await trio.sleep(10)
        await call.send(pause=named(0))
        await call.send(commit=responses[-1].id)
        assert await end_of(call) is StatusCode.UNAVAILABLE
    assert await positions() == [FROM_OLDEST, COUNT - 1]


@scenario
async def test_blocked_handler_delays_only_its_partition_until_the_member_times_out(cluster):
    await form(cluster)
    async with consume("s2", concurrency=2, timeoutMs=20_000) as call:
        await next_of(call, ConsumeResponse.ASSIGNED)
        await call.send(commit=(await next_of(call, ConsumeResponse.ASSIGNED)).id)
        blocked, last = 0, -1
        while last < COUNT - 1 or blocked < 2:
            response = await call.receive()
            if response.partition == 0:
                blocked += 1
            else:
                last = offsets_of(response)[-1]
                await call.send(positions=before(1, last + 1))
        await poll_for([FROM_OLDEST, COUNT - 1], positions)
        with pytest.raises(CallEndedError) as ended:
            while True:
                blocked += (await call.receive()).kind == RECORDS
        assert (blocked, ended.value.code) == (2, StatusCode.DEADLINE_EXCEEDED)


@scenario
async def test_partition_is_handed_over_while_the_handler_of_another_is_blocked(cluster):
    await form(cluster)
    async with consume("s2", concurrency=2, maxUncommitted=100) as first:
        assigned = [await next_of(first, ConsumeResponse.ASSIGNED) for _ in range(2)]
        await first.send(notices=[assigned[1].id], starts=before(assigned[1].partition, 3))
        assert offsets_of(await answer(first, RECORDS))[0] == 3
        await first.send(notices=[assigned[0].id])
        async with consume("s3") as second:
            revoked = await answer(first, ConsumeResponse.REVOKED)
            await first.send(positions=before(revoked.partition, 9), notices=[revoked.id])
            assert offsets_of(await next_of(second, RECORDS))[0] == 9


@pytest.mark.sample("1")
@pytest.mark.parametrize("concurrency", ["1", "2"])
@scenario
async def test_random_pauses_and_partial_commits_handle_each_filtered_record_once(cluster, concurrency):
    async def publish():
        for _ in range(rounds):
            for partition in (0, 1):
                for key in (b"wanted", b"other"):
                    await send_all("s1", [b"event"] * 5, partition=partition, key=key)

    rounds, choices = 15, random.Random(1)
    wanted = [COUNT + 10 * each + place for each in range(rounds) for place in range(5)]
    handled, unanswered_pauses = ([], []), [0, 0]
    await form(cluster)
    await choose_leader(cluster, "s2")  # so that one partition is local, and one is probably relayed
    cluster.tasks.start_soon(publish)
    async with consume("s2", keys=[b"wanted"], concurrency=int(concurrency)) as call:
        while handled != (wanted, wanted):
            response = await call.receive()
            partition, offsets = response.partition, offsets_of(response)
            if response.kind == PAUSED:
                unanswered_pauses[partition] -= 1
            elif offsets and not unanswered_pauses[partition] and choices.random() < 0.5:
                done = offsets[: choices.randrange(len(offsets))]
                handled[partition].extend(done)
                unanswered_pauses[partition] += 1
                progress = before(partition, done[-1] + 1) if done else []
                await call.send(positions=progress, pause=named(partition), confirm=True)
                await trio.sleep(choices.choice([0, 0.05]))
                await call.send(resume=named(partition))
            elif response.id:
                if not unanswered_pauses[partition]:
                    handled[partition].extend(offsets)
                await call.send(commit=response.id)
            elif response.kind == STORED:
                for stored, done in zip(await positions(), handled, strict=True):
                    assert {each for each in wanted if each <= stored} <= set(done)
            assert handled[partition] == wanted[: len(handled[partition])]
