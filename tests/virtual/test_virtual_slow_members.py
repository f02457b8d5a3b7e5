"""Members with slow or hung handlers and default settings, and `Consume` while its partitions change."""

import pytest
import trio
from virtual_cluster.calls import rpc, send_all
from virtual_cluster.faults import FAULTS
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import leader, log_of, running
from virtual_cluster.small_group import COUNT, consume, end_of, form, member, next_of, positions
from virtual_cluster.steps import STREAM, move, until, within

from liftbridge.client import LiftbridgeError, StatusCode
from liftbridge.proto.api_pb2 import ConsumeResponse


def everything(count=COUNT):
    return [(partition, offset) for partition in (0, 1) for offset in range(count)]


async def handle(call, handled, total, seconds=0.0):
    """Handle and commit responses, until the list `handled` has `total` places."""
    while len(handled) < total:
        response = await next_of(call, ConsumeResponse.RECORDS)
        await trio.sleep(seconds * len(response.records))
        handled += [(response.partition, record.offset) for record in response.records]
        await call.send(commit=response.id)
    return handled


async def add_backlog(client, count, size=10):
    async with client.publisher(STREAM) as publisher:
        for partition, _ in everything(count):
            await publisher.send(bytes(size), partition=partition)


@scenario
async def test_slow_client_clears_a_backlog_in_all_partitions_at_once(cluster):
    await form(cluster)
    async with cluster.client() as client:
        await add_backlog(client, 130)
        async with consume("s2", timeoutMs=5000) as call:
            handled = await handle(call, [], 300, 0.08)
    assert sorted(handled) == everything(150)
    assert {partition for partition, _ in handled[:30]} == {0, 1}


@scenario
async def test_client_that_collects_until_a_timer_expires_gets_a_large_window(cluster):
    await form(cluster)
    async with cluster.client() as client:
        await add_backlog(client, 2000)
    async with consume("s2") as call:
        for _ in range(12):
            count = 0
            with trio.move_on_after(4.5):
                while True:
                    response = await call.receive()
                    count += len(response.records)
            await call.send(commit=response.id)
            if count > 500:
                break
    assert count > 500


@scenario
async def test_client_that_collects_a_number_of_records_advances(cluster):
    await form(cluster)
    async with consume("s2", timeoutMs=6000) as call:
        count = 0
        while count < 2 * COUNT:
            response = await call.receive()
            count += len(response.records)
            assert not (count and response.kind == ConsumeResponse.HEARTBEAT), "its commit covers records"
            if count % 10 == 0:
                await call.send(commit=response.id)


@pytest.mark.parametrize("moment", ["joining", "leaving"])
@scenario
async def test_cancelled_call_leaves_no_member_behind(cluster, moment):
    await form(cluster)
    for attempt in range(8):
        async with consume("s2") as call:
            if moment == "leaving":
                await handle(call, [], 1)
                await call.half_close()
            await trio.sleep(attempt / 1000)
        await trio.sleep(1)
        async with cluster.client() as client:
            assert not any(group.members for group in (await client.cluster.groups()).groups.values())


@scenario
async def test_stopping_server_waits_for_commits_and_the_member_resumes_at_once(cluster):
    await form(cluster)
    handled = []
    async with consume("s2", consumerId="c") as call:
        await handle(call, handled, 8, 0.5)
        cluster.stop("s2")
        with pytest.raises(CallEndedError, match="stopping"):
            await handle(call, handled, 2 * COUNT, 0.5)
    with within(3, "resuming"):
        async with consume("s3", consumerId="c") as call:
            await handle(call, handled, 2 * COUNT)
    assert sorted(handled) == everything()


@scenario
async def test_member_of_a_killed_server_keeps_its_partitions_for_its_timeout(cluster):
    await form(cluster)
    async with consume("s1", timeoutMs=30_000) as call:
        await next_of(call, ConsumeResponse.RECORDS)
        cluster.kill("s1")
    await trio.sleep(8)
    async with cluster.client("s2") as client, member(client) as second:
        await trio.sleep(24)
        assert not second.assignments
        await until(lambda: second.assignments == {STREAM: (0, 1)})


@scenario
async def test_client_and_log_get_the_cause_of_a_removal(cluster):
    await form(cluster)
    async with cluster.client() as client:
        await add_backlog(client, 10, 500_000)
    async with consume("s2", timeoutMs=2000, maxUncommitted=5000) as call:
        await next_of(call, ConsumeResponse.RECORDS)
        await trio.sleep(10)  # without reading, so that the server stalls within a response
        assert "nothing was committed for 2 s" in "".join(map(log_of, running(cluster)))
        assert await end_of(call) is StatusCode.DEADLINE_EXCEEDED


@scenario
async def test_call_continues_through_a_failover_and_a_pause_up_to_a_readonly_end(cluster):
    await form(cluster)
    failing = await leader(cluster)
    server = min(set(running(cluster)) - {failing})
    async with cluster.client(server) as client, consume(server) as call:
        handled = await handle(call, [], 10)
        cluster.kill(failing)
        await handle(call, handled, 2 * COUNT, 0.3)
        await rpc(server, "PauseStream", name=STREAM)
        await add_backlog(client, 5)
        await rpc(server, "SetStreamReadonly", name=STREAM, readonly=True)
        with pytest.raises(CallEndedError, match="read-only"):
            await handle(call, handled, 1000)
        assert sorted(handled) == everything(COUNT + 5)
        assert await positions(client) == [COUNT + 4] * 2


@scenario
async def test_relayed_records_may_exceed_the_budget(cluster):
    await form(cluster, {"limits.unsent.max.bytes": 1 << 20})
    async with cluster.client() as client:
        await add_backlog(client, 3, 900_000)
    leaders = {await leader(cluster, partition=partition) for partition in (0, 1)}
    async with consume(min(set(running(cluster)) - leaders)) as call:
        assert sorted(await handle(call, [], 2 * COUNT + 6)) == everything(COUNT + 3)


@scenario
async def test_call_shares_a_group_with_an_older_member_and_gets_added_partitions(cluster):
    await form(cluster)
    await rpc("s1", "JoinConsumerGroup", groupId="g", consumerId="old", streams=[STREAM])
    async with consume("s2", consumerId="c") as call:
        handled = await handle(call, [], COUNT)
        await call.receive()  # a heartbeat, by which the commits are stored
    await rpc("s1", "LeaveConsumerGroup", groupId="g", consumerId="old")
    async with cluster.client() as client:
        await client.cluster.add_partitions(STREAM, 3)
    await send_all("s1", [b"new"], partition=2)
    async with consume("s3", consumerId="c", start={}) as call:
        assert sorted(await handle(call, handled, 2 * COUNT + 1)) == [*everything(), (2, 0)]


@scenario
async def test_default_batches_follow_the_handler_and_the_partitions_take_turns(cluster):
    await form(cluster)
    async with cluster.client() as client:
        await add_backlog(client, 500)
        async with member(client) as consumer:
            batches = []
            for _ in range(12):
                batches.append(await consumer.batch())
                await trio.sleep(0.3 * len(batches[-1]))
    assert max(map(len, batches)) == 3
    assert {message.partition for batch in batches for message in batch} == {0, 1}


@scenario
async def test_hung_handler_loses_its_partitions_until_it_returns(cluster):
    await form(cluster)
    async with cluster.client(blocked_timeout=5) as client, member(client) as hung:
        handled = [await anext(hung) for _ in range(3)][:2]
        async with cluster.client() as other, member(other) as second:
            with within(15, "the takeover"):
                while len(handled) < 2 * COUNT:
                    handled += await second.batch()
            await second.checkpoint()
        assert sorted((message.partition, message.offset) for message in handled) == everything()
        assert "up to offset 2 of partition" in log_of("client")
        assert "blocked_timeout" in "".join(map(log_of, running(cluster)))
        await send_all("s1", [b"new"])
        assert (await anext(hung)).value == b"new"


@scenario
async def test_long_handler_is_only_reported_by_default(cluster):
    await cluster.form(size=1)
    async with cluster.client() as client:
        await client.create_stream(STREAM)
        await client.publish(STREAM, b"slow")
        async with member(client) as consumer:
            await anext(consumer)
            await trio.sleep(320)
            assert log_of("client").count("set Options.blocked_timeout") == 1
            assert consumer.assignments


@scenario
async def test_member_waits_for_an_offline_partition(cluster):
    await form(cluster)
    server = min(set(running(cluster)) - {await leader(cluster, "__cursors")})
    async with cluster.client() as client:
        await move(client, server)
        await client.cluster.reset_group("g", "earliest", stream=STREAM)
        FAULTS["log-syncs-fail"].begin(cluster, server)
        with pytest.raises(LiftbridgeError):
            await client.publish(STREAM, b"unsynced", partition=0, timeout=0.5)
        async with member(client) as consumer:
            await trio.sleep(1)
            FAULTS["log-syncs-fail"].end(cluster, server)
            while (await anext(consumer)).partition != 0:
                pass
    assert "is offline" in log_of("client")
