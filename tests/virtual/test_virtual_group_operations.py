"""What operators see of a group that lags, is stuck or loses messages, and how they help it while it runs."""

from datetime import timedelta

import pytest
import trio
from virtual_cluster.calls import create, rpc, send_all
from virtual_cluster.raw_rpc import open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, wait_isr
from virtual_cluster.steps import STREAM

from liftbridge.admin.health import findings_of, problems_of
from liftbridge.client import RpcError


async def form(cluster, size=1):
    """Form a cluster with ten messages. With three servers, s1 leads them and s2 the cursors."""
    await form_quiet(cluster, {"cursors.stream.partitions": 1}, size=size)
    await wait_isr(cluster, stream="__cursors")
    await create("s1", replicationFactor=size)
    if size > 1:
        await choose_leader(cluster, "s1")
        await choose_leader(cluster, "s2", "__cursors")
    await send_all("s1", [b"event"] * 10)


def member(client, group="g", streams=(STREAM,), start="earliest", **arguments):
    return client.consumer(group, "one", streams=streams, start=start, **arguments)


async def commit(client, offset, group="g", stream=STREAM):
    await client.set_cursor(f"__group:{group}", stream, 0, offset)


async def progress(client, group="g"):
    (position,) = (await client.cluster.groups([group])).groups[group].positions
    return position


async def read(client, count):
    async with member(client) as consumer:
        offsets = [message.offset for message in await consumer.batch(count, 5)]
        await consumer.checkpoint()
    return offsets


@scenario
async def test_lag_has_an_age_and_the_time_of_a_commit_survives_a_new_leader(cluster):
    await form(cluster, 3)
    async with cluster.client("s3") as client:
        await commit(client, 3)
        first = await progress(client)
        await trio.sleep(20)
        await send_all("s1", [b"late"])
        await choose_leader(cluster, "s3", "__cursors")
        second = await progress(client)
        assert second.lag_seconds >= first.lag_seconds + 20
        assert second.commit_time == first.commit_time
        await commit(client, 9)
        third = await progress(client)
        assert third.lag_seconds < 20
        assert third.commit_time >= first.commit_time + 20e9
        await commit(client, 10)
        assert (await progress(client)).lag_seconds == 0


@scenario
async def test_loss_counts_once_and_stays_visible_after_the_group_has_passed_it(cluster):
    await form(cluster, 3)
    async with cluster.client("s3") as client:
        await commit(client, 1)
        await client.cluster.purge_stream(STREAM, before_offset=7)
        assert (await progress(client)).lost == 5
        async with member(client), member(client, "later"):
            await trio.sleep(1)
        assert await read(client, 3) == [7, 8, 9]
        position = await progress(client)
        assert (position.position, position.lost) == (9, 5)
        assert (await progress(client, "later")).lost == 0
        await client.cluster.reset_group("g", "earliest", partitions=[0])
        assert (await progress(client)).lost == 0


@scenario
async def test_loss_before_the_first_commit_stays_visible(cluster):
    await form(cluster)
    async with cluster.client() as client:
        await client.cluster.reset_group("g", "earliest", stream=STREAM)
        await client.cluster.purge_stream(STREAM, before_offset=7)
        assert await read(client, 3) == [7, 8, 9]
        assert (await progress(client)).lost == 7


@scenario
async def test_loss_of_a_running_member_is_what_it_never_received(cluster):
    await form(cluster)
    async with cluster.client() as client, member(client) as consumer:
        received = await consumer.batch(1)
        for _ in range(150):  # more than the member buffers
            await client.publish(STREAM, bytes(200_000))
        await client.cluster.purge_stream(STREAM, before_offset=159)
        while received[-1].offset < 159:
            received = [*received, *await consumer.batch(100)]
        await consumer.checkpoint()
        assert (await progress(client)).lost == 160 - len(received) > 0


@scenario
async def test_compaction_is_no_loss(cluster):
    await form(cluster)
    async with cluster.client() as client:
        await client.create_stream(
            "keyed", compact_enabled=True, segment_max_bytes=1024, cleaner_interval=timedelta(seconds=1)
        )
        await commit(client, 0, stream="keyed")
        for _ in range(20):
            await client.publish("keyed", bytes(600), key=b"k")
        await trio.sleep(30)
        position = await progress(client)
        assert (position.lag < 19, position.lost) == (True, 0)


@scenario
async def test_description_has_the_batch_that_a_python_member_holds(cluster):
    await form(cluster, 3)
    async with cluster.client("s3") as client, cluster.client("s2") as operator, member(client) as consumer:
        await consumer.batch(3, 5)
        batch = await consumer.batch(4, 5)
        assert [message.offset for message in batch] == [3, 4, 5, 6]
        await trio.sleep(30)
        position = await progress(operator)
        assert (position.position, position.held) == (2, (3, 6))
        assert 20 < position.held_seconds <= 31
        await consumer.checkpoint()
        await trio.sleep(10)
        position = await progress(operator)
        assert (position.position, position.held, position.held_seconds) == (6, None, None)


@scenario
async def test_operators_see_how_far_a_plain_member_has_come_within_one_read(cluster):
    await form(cluster, 3)
    async with cluster.client("s2") as operator:
        for server in ("s1", "s3"):  # the leader, and another server
            settings = {"groupId": server, "consumerId": "one", "streams": [STREAM], "maxUncommitted": 3}
            async with open_call(server, "Consume", open=settings) as call:
                while not (response := await call.receive()).records or response.records[0].offset < 3:
                    await call.send(commit=response.id)
                await trio.sleep(20)
                position = await progress(operator, server)
                last = response.records[-1].offset
                assert (position.position, position.held) == (2, (3, last))
                assert 20 <= position.held_seconds < 21
                subscriptions = (await operator.cluster.readers(STREAM)).subscriptions
                assert [(each.next, each.lag) for each in subscriptions if each.group == server] == [(6, 4)]


@scenario
async def test_status_names_only_the_stuck_group_and_stays_healthy(cluster):
    await form(cluster)

    async def work(group, seconds, keys=None):
        async with member(client, group, keys=keys) as consumer:
            async for _ in consumer:
                await trio.sleep(seconds)

    async with cluster.client() as client, trio.open_nursery() as members:
        for group, offset in {"hung": 2, "stopped": 2, "erased": 8, "skipped": 7}.items():
            await commit(client, offset, group)
        await rpc("s1", "DeleteMessages", stream=STREAM, offsets=[9])
        await client.cluster.skip_message("skipped", partition=0, offset=8)
        await trio.sleep(150)
        for group, seconds in {"hung": 999, "erased": 999, "skipped": 999, "slow": 45, "idle": 0}.items():
            members.start_soon(work, group, seconds)
        members.start_soon(work, "filtered", 0, [b"rare"])
        await trio.sleep(60)
        assert not (await client.cluster.status()).stuck_groups
        await trio.sleep(90)
        status = await client.cluster.status()
        assert [(each.group, each.consumer, each.offset) for each in status.stuck_groups] == [
            ("hung", "one", 3)
        ]
        (finding,) = (each for each in findings_of(status) if each.level != "note")
        assert finding.command.line() == "liftbridge group describe hung"
        assert (problems_of(status), finding.pending, await cluster.health("s1")) == ([], 0, "SERVING")
        assert f'group_stuck{{group="hung",stream="{STREAM}",partition="0"}} 1' in cluster.metrics("s1")
        await commit(client, 3, "hung")
        await trio.sleep(15)
        assert not (await client.cluster.status()).stuck_groups
        members.cancel_scope.cancel()


@scenario
async def test_expired_messages_neither_make_a_group_stuck_nor_hide_that_it_is(cluster):
    await form(cluster)
    async with cluster.client() as client:
        await commit(client, 9)
        for _ in range(100):
            await client.publish(STREAM, bytes(50_000), headers={"Nats-TTL": b"1s"})
        await trio.sleep(5)
        async with member(client):
            await trio.sleep(150)
            position = await progress(client)
            assert (position.lag, position.lag_seconds, position.lost) == (0, 0, 0)
            assert not (await client.cluster.status()).stuck_groups
            await client.publish(STREAM, b"waits")
            await trio.sleep(150)
            assert [each.offset for each in (await client.cluster.status()).stuck_groups] == [110]
        await trio.sleep(50)
        status = await client.cluster.status()
        assert (status.stuck_groups, [each.cause for each in status.risks]) == ((), ["no_member"])


@scenario
async def test_new_group_has_not_lost_what_was_removed_before_its_start(cluster):
    await form(cluster)
    async with cluster.client() as client:
        await client.cluster.purge_stream(STREAM, before_offset=7)
        for group, start in {"oldest": "earliest", "zero": 0, "two": 2}.items():
            async with member(client, group, start=start) as consumer:
                await consumer.batch(1)
                assert (group, (await progress(client, group)).lost) == (group, 0)


@scenario
async def test_idle_group_loses_nothing_in_a_later_stream_of_the_same_name(cluster):
    await form(cluster)
    async with cluster.client() as client:
        await read(client, 2)
        async with member(client):
            await trio.sleep(15)
        await trio.sleep(150)
        assert (await client.stream("__cursors")).partitions[0].paused
        assert 'group="g"' in cluster.metrics("s1")
        await client.delete_stream(STREAM)
        await create("s1", replicationFactor=1)
        await send_all("s1", [b"event"] * 10)
        await client.cluster.purge_stream(STREAM, before_offset=7)
        await trio.sleep(15)
        assert 'group="g"' not in cluster.metrics("s1")


@scenario
async def test_skipped_message_is_neither_delivered_nor_counted_until_a_reset(cluster):
    await form(cluster, 3)
    async with cluster.client("s3") as client:
        await commit(client, 4)
        async with member(client):
            assert (await client.cluster.skip_message("g", partition=0, offset=6)).consumer == "one"
        position = await progress(client)
        assert (position.lag, position.skipped) == (4, (6,))
        assert await read(client, 2) == [5, 7]
        await client.cluster.skip_message("g", partition=0, offset=9)
        await commit(client, 4)
        assert (await progress(client)).skipped == (9,)  # the passed one was removed
        await client.cluster.reset_group("g", 8)
        assert await read(client, 2) == [8, 9]
        for stream in (None, STREAM):
            await commit(client, 8)
            await client.cluster.skip_message("g", partition=0, offset=9)
            await client.cluster.delete_group("g", stream=stream)
            assert await read(client, 10) == list(range(10))
        await commit(client, 8)
        await client.cluster.skip_message("g", partition=0, offset=9)
        await client.cluster.purge_stream(STREAM, everything=True)
        assert (await progress(client)).lost == 0


@scenario
async def test_positions_in_one_stream_are_deleted_while_the_group_reads_another(cluster):
    await form(cluster)
    await create("s1", "clicks")
    async with cluster.client() as client, member(client):
        async with client.consumer("g", "two", streams=["clicks"], start="earliest"):
            with pytest.raises(RpcError, match="member 'two' of group 'g' subscribes"):
                await client.cluster.delete_group("g", stream="clicks")
        with pytest.raises(RpcError, match="name the stream"):
            await client.cluster.delete_group("g", stream="")
        assert await client.cluster.delete_group("g", stream="clicks") == 1
        assert (await progress(client)).stream == STREAM
        # The group starts afresh if it returns to that stream.
        await send_all("s1", [b"old"], "clicks")
        async with client.consumer("g", "two", streams=["clicks"], start="new") as consumer:
            await trio.sleep(1)
            await send_all("s1", [b"new"], "clicks")
            assert [message.value for message in await consumer.batch()] == [b"new"]
