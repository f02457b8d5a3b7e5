"""The handover of partitions in a consumer group, for Python members and through the `Consume` call."""

import pytest
import trio
from virtual_cluster.calls import send_all
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import log_of
from virtual_cluster.small_group import COUNT, consume, end_of, form, member, next_of, positions
from virtual_cluster.steps import STREAM, until

from liftbridge.client import RpcError, StatusCode
from liftbridge.proto.api_pb2 import ConsumeResponse


@scenario
async def test_partition_moves_when_its_batch_is_committed(cluster):
    await form(cluster)
    async with cluster.client() as client, member(client) as first:
        assert len(await first.batch(2 * COUNT, 5)) == 2 * COUNT
        async with member(client) as second:
            await trio.sleep(20)
            assert not second.assignments
            assert await positions(client) == [-2, -2]
            await first.checkpoint()
            await trio.sleep(1)
            (moved,) = second.assignments[STREAM]
            await send_all("s1", [b"new"], partition=moved)
            assert [each.offset for each in await second.batch()] == [COUNT]


@scenario
async def test_overdue_member_loses_the_partition_and_its_commit_is_refused(cluster):
    await form(cluster)
    async with cluster.client() as client, member(client, handover_timeout=3) as first:
        await first.batch(2 * COUNT, 5)
        async with member(client) as second:
            (message,) = await second.batch(1)
            assert message.offset == 0
            with pytest.raises(RpcError, match="no longer owns") as refused:
                await first.checkpoint()
            assert refused.value.code is StatusCode.ABORTED
            assert "raise handover_timeout" in log_of("client")
            stored = await positions(client)
            assert (stored[message.partition], stored[1 - message.partition]) == (-2, COUNT - 1)


@scenario
async def test_member_keeps_its_batch_and_a_pending_handover_when_its_server_dies(cluster):
    await form(cluster)
    events = []
    callbacks = {name: lambda *_, name=name: events.append(name) for name in ("on_revoke", "on_lost")}
    async with cluster.client("s2") as client, member(client, **callbacks) as first:
        assert len(await first.batch(2 * COUNT, 5)) == 2 * COUNT
        async with cluster.client("s1") as other, member(other) as second:
            await trio.sleep(1)
            cluster.kill("s2")
            await trio.sleep(30)
            assert not second.assignments
            assert await first.batch(timeout=5) == await second.batch(timeout=1) == []
            assert second.assignments and events == ["on_revoke"]


@scenario
async def test_member_reads_a_pattern_and_learns_of_a_lost_partition(cluster):
    await form(cluster)
    lost = []
    options = {"streams": [STREAM + "*"], "handover_timeout": 3, "on_lost": lambda *key: lost.append(key)}
    async with cluster.client() as client, client.consumer("g", **options) as first:
        batch = await first.batch(2 * COUNT, 5)
        async with member(client) as second:
            (message,) = await second.batch(1)
            with pytest.raises(RpcError, match="no longer owns"):
                await first.checkpoint(next(each for each in batch if each.partition == message.partition))
            await client.create_stream(STREAM + "2")
            await client.publish(STREAM + "2", b"new")
            assert [each.value for each in await first.batch()] == [b"new"]
            assert lost == [(STREAM, message.partition)]


@scenario
async def test_messages_of_a_lost_partition_that_are_given_back_are_not_skipped(cluster):
    await form(cluster)
    async with cluster.client() as client, member(client, handover_timeout=3) as first:
        batch = await first.batch(2 * COUNT, 5)
        async with member(client) as second:
            (message,) = await second.batch(1)
        first._retry_later([each for each in batch if each.partition == message.partition][5], 1)
        assert (await first.batch())[0].offset == 5


@scenario
async def test_program_supplies_starts_and_commits_when_it_loses_a_partition(cluster):
    async def on_revoke(stream, partition):
        assert await positions(client) == [14, 14]
        await first.checkpoint()

    await form(cluster)
    own = {"auto_checkpoint": False, "on_assign": lambda stream, partition: 15, "on_revoke": on_revoke}
    async with cluster.client() as client, member(client, **own) as first:
        assert {each.offset for each in await first.batch(10, 5)} == set(range(15, COUNT))
        with trio.move_on_after(7):
            await first.batch()
        async with member(client) as second:
            with trio.move_on_after(1):
                await first.batch()
            assert second.assignments
            assert sorted(await positions(client)) == [14, COUNT - 1]


@scenario
async def test_call_has_flow_control_and_hands_over_after_its_commit(cluster):
    await form(cluster)
    async with cluster.client() as client, consume("s2", maxUncommitted=5) as call:
        await next_of(call, ConsumeResponse.ASSIGNED)
        assigned = await call.receive()
        starts = [{"stream": STREAM, "partition": each, "offset": 3} for each in (0, 1)]
        await call.send(commit=assigned.id, starts=starts)
        batch = await next_of(call, ConsumeResponse.RECORDS)
        assert [each.offset for each in batch.records] == [3, 4, 5, 6, 7]
        async with member(client) as second:
            revoked = await call.receive()
            assert revoked.kind == ConsumeResponse.REVOKED
            await trio.sleep(5)
            assert not second.assignments
            await call.send(commit=revoked.id)
            (message,) = await second.batch(1)
            assert message.offset == (8 if revoked.partition == batch.partition else 3)


@scenario
async def test_client_that_hangs_loses_its_partitions(cluster):
    await form(cluster)
    async with cluster.client() as client, consume("s2", timeoutMs=2000) as call:
        await next_of(call, ConsumeResponse.RECORDS)
        assert await end_of(call) is StatusCode.DEADLINE_EXCEEDED
        async with member(client) as second:
            assert len(await second.batch(2 * COUNT, 1)) == 2 * COUNT


@scenario
async def test_call_reports_gaps_and_passes_what_its_filter_skips(cluster):
    await form(cluster)
    async with cluster.client() as client:
        await client.set_cursor("__group:g", STREAM, 0, 4)
        await client.cluster.purge_stream(STREAM, everything=True)
        for partition in (0, 1):
            for key in (b"wanted", b"other"):
                await client.publish(STREAM, b"x" * 900_000, key=key, partition=partition)
        async with consume("s3", keys=[b"wanted"]) as call:
            gaps = []
            records = []
            while await positions(client) != [COUNT + 1] * 2:
                response = await call.receive()
                records += [(each.offset, len(each.value)) for each in response.records]
                if response.kind == ConsumeResponse.GAP:
                    gaps.append((response.partition, response.gapFirst, response.gapNext))
                await call.send(commit=response.id)
    assert gaps == [(0, 5, COUNT)]
    assert records == [(COUNT, 900_000)] * 2


@scenario
async def test_broken_call_keeps_its_partitions_until_it_expires(cluster):
    await form(cluster)
    async with consume("s2") as call:
        await next_of(call, ConsumeResponse.RECORDS)
    async with cluster.client() as client, member(client) as second:
        await trio.sleep(60)
        assert not second.assignments
        await until(lambda: second.assignments == {STREAM: (0, 1)})


@scenario
async def test_call_is_slowed_by_the_read_quota(cluster):
    await form(cluster, {"quotas.client.read.bytes": 10_000})
    for _ in range(10):
        await send_all("s1", [bytes(10_000)])
    began = trio.current_time()
    async with consume("s2") as call:
        count = 0
        while count < 2 * COUNT + 10:
            response = await next_of(call, ConsumeResponse.RECORDS)
            count += len(response.records)
            await call.send(commit=response.id)
    assert trio.current_time() - began > 5  # in virtual time


@scenario
async def test_collected_messages_delay_the_handover_and_their_loss_is_reported(cluster):
    await form(cluster)
    async with cluster.client() as client, member(client, auto_checkpoint=False, handover_timeout=8) as first:
        await first.batch(2 * COUNT, 5)
        async with member(client) as second:
            for has_moved in (False, True):
                with trio.move_on_after(5):
                    await first.batch()
                assert bool(second.assignments) == has_moved
        with pytest.raises(RpcError, match="no longer owns"):
            await first.checkpoint()


@scenario
async def test_start_beyond_the_end_is_an_error(cluster):
    await form(cluster)
    async with cluster.client() as client, member(client, on_assign=lambda stream, partition: 1000) as first:
        with trio.move_on_after(1):
            await first.batch()
        await send_all("s1", [b"new"])
        with pytest.raises(RpcError, match=f"continues at offset {COUNT}") as refused:
            await first.batch()
        assert refused.value.code is StatusCode.OUT_OF_RANGE
        async with member(client) as second:  # the first stays in its block
            await until(lambda: second.assignments == {STREAM: (0, 1)})
