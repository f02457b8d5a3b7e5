"""Deletions together with damaged files, purges, pauses, queues, groups, quotas and forwarding."""

import pytest
import trio
from chaos.changing_values import current_values
from virtual_cluster.calls import all_messages, poll, poll_for, reassign
from virtual_cluster.compacted_stream import (
    FILLED,
    KEY,
    LONG_RETENTION,
    OLD,
    REMOVAL_SECONDS,
    compacted_stream,
    expiry_tombstones,
    fill_and_wait,
    put,
    status_text,
    wait_off_disks,
)
from virtual_cluster.raw_rpc import CallEndedError, open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, files_with, segments, start, stop
from virtual_cluster.side_streams import start_mirror
from virtual_cluster.steps import STREAM, wait_healthy
from virtual_cluster.workers import wait_figures, worker_at

import liftbridge.client as lc
from liftbridge.protocol.reader_state import ReaderState


@pytest.mark.parametrize("size", [1, 3])
@scenario
async def test_old_segment_that_is_put_back_brings_no_deleted_value(cluster, size):
    async with compacted_stream(cluster, size) as client:
        await fill_and_wait(client, 0)
        first = segments(cluster, "s1")[0]
        content = first.read_bytes()
        await put(client, b"")
        await fill_and_wait(client, 0)
        await wait_off_disks(cluster)
        await stop(cluster, "s1")
        first.write_bytes(content)
        await start(cluster, "s1")
        if size == 1:
            await poll(lambda: status_text(client), lambda text: "damaged" in text)
            with pytest.raises(lc.RpcError, match="damaged"):
                await client.latest(STREAM, key=KEY)
        else:
            await wait_healthy(cluster)
            await choose_leader(cluster, "s1")
            assert await current_values(client, STREAM) == FILLED
        assert [each.parent.suffix for each in files_with(cluster, "s1", OLD)] == [".truncated"]


@pytest.mark.parametrize("key", ["in-the-log", "only-in-the-file"])
@scenario
async def test_erasure_deletes_or_names_the_file_that_a_repair_has_kept(cluster, key):
    async with compacted_stream(cluster, 1) as client:
        kept = segments(cluster, "s1")[0].with_suffix(".log.damaged")
        kept.write_bytes(KEY + b"lost")
        (done,) = await client.cluster.erase_key(STREAM, KEY if key == "in-the-log" else b"lost")
        if key == "in-the-log":
            assert done.complete
            assert not files_with(cluster, "s1", KEY)
        else:
            assert kept.name in done.pending[0].reason


@scenario
async def test_expired_message_does_not_let_an_erasure_uncover_a_value_without_compaction(cluster):
    async with compacted_stream(cluster, 1, compact_enabled=False, compact_tombstones=False) as client:
        visible = await put(client, b"2 New Street")
        await put(client, b"guest", ttl=b"1ms")
        await trio.sleep(1)
        with pytest.raises(lc.RpcError, match="would take its place"):
            await client.cluster.delete_message(STREAM, visible.offset)


@pytest.mark.parametrize("purged", ["a-tombstone", "copied-messages"])
@scenario
async def test_mirror_stops_if_a_purge_may_have_removed_an_uncopied_deletion(cluster, purged):
    async with compacted_stream(cluster, 1, LONG_RETENTION) as client:
        mirror = await start_mirror(cluster)
        await poll(lambda: all_messages("m1"))
        await stop(mirror, "m1")
        await put(client, b"")
        await fill_and_wait(client, 0)
        await client.cluster.purge_stream(STREAM, before_offset=2 if purged == "a-tombstone" else 1)
    await start(mirror, "m1")
    async with mirror.client() as client:
        if purged == "a-tombstone":
            await poll(lambda: status_text(client), lambda text: "deleted keys may still have values" in text)
        else:
            await poll_for(FILLED, lambda: current_values(client, STREAM))


@pytest.mark.parametrize("links", ["intact", "cut"])
@scenario
async def test_fast_clock_of_the_only_replica_removes_no_live_value(cluster, links):
    cluster.machine("s3").set_clock(86400)
    async with compacted_stream(cluster) as client:
        await put(client, b"live", ttl=b"1h")
        await fill_and_wait(client, 0)
        await reassign("s1", ["s3"])
        await poll(lambda: client.partition(STREAM), lambda found: list(found.replicas) == ["s3"])
        if links == "cut":
            cluster.network.cut("s3", "s1", "s2")
        await trio.sleep(2 * REMOVAL_SECONDS)
        assert files_with(cluster, "s3", b"live")
        assert not files_with(cluster, "s3", b"Liftbridge-Expired")


@scenario
async def test_key_expires_on_time_after_the_clock_has_jumped_ahead(cluster):
    async with compacted_stream(cluster, 1, LONG_RETENTION) as client:
        await put(client, b"held", ttl=b"10")
        await trio.sleep(2)
        cluster.machines["s1"].set_clock(3600)
        await trio.sleep(7)
        assert not await expiry_tombstones("s1")
        await trio.sleep(2)
        assert len(await expiry_tombstones("s1")) == 1


@pytest.mark.sample("3")
@pytest.mark.parametrize("size", [1, 3])
@scenario
async def test_key_that_expires_during_a_pause_gets_its_tombstone_afterwards(cluster, size):
    async with compacted_stream(cluster, size, LONG_RETENTION) as client:
        await put(client, b"held", ttl=b"3")
        await put(client, b"held", b"lock", ttl=b"3")
        await client.pause_stream(STREAM)
        await trio.sleep(10)
        assert (await client.stream(STREAM)).partitions[0].paused
        await client.append(STREAM, b"lock", [b"taken"], after=None)
        await trio.sleep(1.5)
        assert [each.key for each in await expiry_tombstones("s1")].count(KEY) == 1
        assert await current_values(client, STREAM) == {b"lock": b"taken"}


@scenario
async def test_queue_delivers_an_expiry_and_no_job_of_an_erased_key(cluster):
    async with compacted_stream(cluster, 1, LONG_RETENTION | {"cursors.stream.partitions": 1}) as client:
        await put(client, b"held", b"lock", ttl=b"1")
        async with worker_at("s1", credit=1) as worker:
            assert await worker.offsets(1) == [0]
            await client.cluster.erase_key(STREAM, KEY)
        (tombstone,) = await poll(lambda: expiry_tombstones("s1"))
        async with worker_at("s1", worker="second", lease_ms=60_000) as worker:
            assert await worker.offsets(1) == [tombstone.offset]
            await worker.settle(done=[tombstone.offset])
            with trio.move_on_after(30):  # the first worker loses its job
                await worker.receive_until_end()
            assert not worker.reserve


@scenario
async def test_dead_letter_does_not_bring_back_a_superseded_job_of_an_erased_key(cluster):
    async with compacted_stream(cluster, 1, {"cursors.stream.partitions": 1}) as client:
        async with worker_at("s1", credit=1) as worker:
            assert await worker.offsets(1) == [0]
            await worker.settle(reject=[{"offset": 0}])
        await wait_figures("s1", dead=1)
        await put(client, b"2 New Street")
        await fill_and_wait(client, 3)
        (done,) = await client.cluster.erase_key(STREAM, KEY)
        assert list(done.offsets) == [1]
        await client.cluster.retry_dead_jobs(STREAM, "g")
        async with worker_at("s1", worker="second") as worker:
            with trio.move_on_after(3):
                await worker.receive_until_end()
            assert min(worker.reserve) > 1


@scenario
async def test_member_of_a_group_is_told_of_a_missed_deletion_and_so_is_its_successor(cluster):
    async def stall():
        async with client.consumer("g", streams=[STREAM], start="earliest") as messages:
            assert (await anext(messages)).value == OLD
            for number in range(30):  # more than flow control lets through
                await put(client, bytes(900_000), b"%d" % number)
            await put(client, b"")
            await fill_and_wait(client, 2 * REMOVAL_SECONDS)
            _ = [each.offset async for each in messages]

    async with compacted_stream(cluster, 1, {"cursors.stream.partitions": 1}) as client:
        with pytest.raises(lc.DeletionsMissedError):
            await stall()
        async with client.consumer("g", streams=[STREAM]) as messages:
            assert (await anext(messages)).offset > 0
            assert messages.deletions_removed


@scenario
async def test_reader_that_a_quota_slows_down_is_told_of_a_missed_deletion(cluster):
    async with (
        compacted_stream(cluster, 1, {"quotas.client.read.bytes": 10_000}) as client,
        client.subscribe(STREAM, start=0) as messages,
    ):
        for number in range(3):
            await put(client, bytes(300_000), b"%d" % number)
        await put(client, b"")
        await fill_and_wait(client, 0)
        with pytest.raises(lc.DeletionsMissedError):
            _ = [each.offset async for each in messages]


@scenario
async def test_forwarded_reader_is_told_of_a_missed_deletion(cluster):
    async with compacted_stream(cluster) as client:
        await put(client, b"")
        await fill_and_wait(client)
    position = {"startPosition": "OFFSET", "startOffset": 1, "readerState": ReaderState(0).encode()}
    async with open_call("s2", "Subscribe", stream=STREAM, **position) as call:
        with pytest.raises(CallEndedError, match="compaction has removed later deletions"):
            await call.receive()


@pytest.mark.parametrize("missed", ["a-deletion", "nothing"])
@scenario
async def test_reader_keeps_its_state_from_one_forwarding_server_to_the_next(cluster, missed):
    async with compacted_stream(cluster) as client:
        await put(client, b"", b"before the reader")
    for name in "s1", "s3":
        cluster.network.refuse("client", name)
    async with cluster.client("s2") as client, client.subscribe(STREAM, start="latest_per_key") as changes:
        assert (await anext(changes)).value == OLD
        await stop(cluster, "s2")
        await start(cluster, "s2")
        cluster.network.heal("client", "s3")
        cluster.network.refuse("client", "s2")
        await put(client, b"" if missed == "a-deletion" else b"new")
        await fill_and_wait(client)
        assert (await client.partition(STREAM)).leader == "s1"
        assert not files_with(cluster, "s1", b"before the reader")
        if missed == "nothing":
            assert (await anext(changes)).value == b"new"
        else:
            with pytest.raises(lc.DeletionsMissedError):
                await anext(changes)
