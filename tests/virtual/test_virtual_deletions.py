"""What is deleted, erased or expired stays gone: on replicas, for readers, and in mirrors and copies."""

import random
import shutil
from datetime import timedelta

import pytest
import trio
from chaos.changing_values import SHORT_RETENTION, STALL_SECONDS, ChangingValues, current_values
from chaos.copies import copy_stream
from virtual_cluster.calls import all_messages, poll, poll_for, reassign, rpc
from virtual_cluster.compacted_stream import (
    FILLED,
    KEY,
    OLD,
    REMOVAL_SECONDS,
    compacted_stream,
    expiry_tombstones,
    fill_and_wait,
    put,
    status_text,
    wait_off_disks,
)
from virtual_cluster.offline_commands import recover
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    choose_leader,
    files_with,
    form_quiet,
    log_of,
    segments,
    start,
    stop,
    wait_isr,
    wait_log,
)
from virtual_cluster.side_streams import start_mirror
from virtual_cluster.steps import STREAM, wait_healthy

import liftbridge.client as lc
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.log import DiskBandwidthThrottle
from liftbridge.log.compaction import DeletionRemoval

# Replicas.


@pytest.mark.parametrize("deletion", ["tombstone", "expiry"])
@scenario
async def test_replica_that_is_away_holds_back_the_removal(cluster, deletion):
    is_tombstone = deletion == "tombstone"
    async with compacted_stream(cluster, keyed=is_tombstone, compact_tombstones=is_tombstone) as client:
        await stop(cluster, "s3")
        await (put(client, b"") if is_tombstone else put(client, b"guest", ttl=b"1ms"))
        await fill_and_wait(client)
        assert files_with(cluster, "s1", KEY)
        assert not files_with(cluster, "s1", OLD)
        assert "until the replicas on s3 are in sync" in await status_text(client)
        await start(cluster, "s3")
        await wait_isr(cluster)
        await choose_leader(cluster, "s3")
        assert await client.latest(STREAM, key=KEY) is None
        await wait_off_disks(cluster)
        assert await status_text(client) == "[]"


@scenario
async def test_old_copy_from_before_a_removed_deletion_is_replaced(cluster):
    async with compacted_stream(cluster) as client:
        await stop(cluster, "s3")
        shutil.copytree(cluster.directories["s3"], "copy")
        await start(cluster, "s3")
        await put(client, b"")
        await fill_and_wait(client, 0)
        await wait_off_disks(cluster)
        await stop(cluster, "s3")
        shutil.rmtree(cluster.directories["s3"])
        shutil.copytree("copy", cluster.directories["s3"])
        await start(cluster, "s3")
        await wait_healthy(cluster)
        await choose_leader(cluster, "s3")
        assert await current_values(client, STREAM) == FILLED
        (kept,) = files_with(cluster, "s3", OLD)
        (done,) = await client.cluster.erase_key(STREAM, KEY)
        assert (done.complete, kept.parent.exists()) == (True, False)


@scenario
async def test_replica_that_is_moved_away_and_back_brings_no_deleted_value(cluster):
    async with compacted_stream(cluster) as client:
        await stop(cluster, "s3")
        await reassign("s1", ["s1", "s2"])
        await put(client, b"")
        await fill_and_wait(client)
        assert not files_with(cluster, "s1", KEY)
        cluster.start("s3")
        await poll(lambda: reassign("s1", cluster.names), lambda _: True)
        await wait_isr(cluster)
        await choose_leader(cluster, "s3")
        assert await current_values(client, STREAM) == FILLED


@scenario
async def test_expired_tombstone_still_hides_the_value_after_a_kill(cluster):
    async with compacted_stream(cluster, 1) as client:
        await put(client, b"", ttl=b"1")
        await trio.sleep(2)
        cluster.kill("s1")
        await start(cluster, "s1")
        assert await current_values(client, STREAM) == {}


@pytest.mark.sample("stopped")
@pytest.mark.parametrize("others", ["running", "stopped"])
@scenario
async def test_old_files_beside_a_current_manifest_bring_no_deleted_value_back(cluster, others):
    async with compacted_stream(cluster) as client:
        await fill_and_wait(client, 0)
        await stop(cluster, "s3")
        log = segments(cluster, "s3")[0].parent
        shutil.copytree(log, "copy")
        await start(cluster, "s3")
        await put(client, b"")
        await fill_and_wait(client, 0)
        await wait_off_disks(cluster)
        down = cluster.names if others == "stopped" else ["s3"]
        await stop(cluster, *down)
        shutil.rmtree(log)
        shutil.copytree("copy", log)
        await start(cluster, *down)
        await trio.sleep(3)
        await choose_leader(cluster, "s3")
        assert await current_values(client, STREAM) == FILLED


@pytest.mark.parametrize("server", ["s1", "s3"])
@scenario
async def test_one_fast_clock_removes_no_live_value(cluster, server):
    cluster.machine(server).set_clock(86400)
    async with compacted_stream(cluster) as client:
        await choose_leader(cluster, "s2")
        await put(client, b"live", ttl=b"1h")
        await put(client, b"", b"deleted")
        await choose_leader(cluster, "s1")
        await fill_and_wait(client)
        with pytest.raises(lc.ConflictError):
            await client.append(STREAM, KEY, [b"taken"], after=None)
        assert all(files_with(cluster, name, b"live") for name in cluster.names)
        await choose_leader(cluster, "s2")
        assert await current_values(client, STREAM) == FILLED | {KEY: b"live"}


@scenario
async def test_expired_message_stays_until_its_tombstone_is_stored(cluster):
    """The slow clock of a server without a replica delays the tombstone, but not the agreement."""
    cluster.machine("s3").set_clock(-1800)
    async with compacted_stream(cluster) as client:
        await reassign("s1", ["s1", "s2"])
        await put(client, b"guest", ttl=b"1s")
        await fill_and_wait(client, 2 * REMOVAL_SECONDS)
        assert files_with(cluster, "s1", b"guest")
        cluster.machine("s3").set_clock(0)
        await poll(lambda: expiry_tombstones("s1"), bool)


@pytest.mark.parametrize("remedy", ["tombstone", "erasure"])
@scenario
async def test_scrub_reports_a_value_that_only_one_replica_has(cluster, remedy):
    async with compacted_stream(cluster, servers={"streams.scrub.interval": "2s"}) as client:
        await stop(cluster, "s3")
        await put(client, b"")
        await fill_and_wait(client, 2.5)
        for name in "s1", "s2":  # as earlier releases did
            with cluster.inside(name) as services:
                log = services[PartitionService].replicas.partition(STREAM, 0).log
                log.compaction.compact(1, 4, DiskBandwidthThrottle(), removal=DeletionRemoval(2))
        await start(cluster, "s3")
        await poll(lambda: status_text(client), lambda text: "offset 0 is current only on s3" in text)
        await (put(client, b"") if remedy == "tombstone" else client.cluster.erase_key(STREAM, KEY))
        await poll_for("[]", lambda: status_text(client))
        await choose_leader(cluster, "s3")
        assert await current_values(client, STREAM) == FILLED


# Erasure.


@pytest.mark.parametrize("how", ["key", "offset", "unkeyed-offset"])
@scenario
async def test_erasure_reaches_a_superseded_message_on_a_replica_that_is_away(cluster, how):
    async with compacted_stream(cluster, keyed=how != "unkeyed-offset") as client:
        await stop(cluster, "s3")
        newest = await put(client, b"2 New Street")
        await fill_and_wait(client, 3)
        assert not files_with(cluster, "s1", OLD)
        if how == "key":
            (done,) = await client.cluster.erase_key(STREAM, KEY)
        else:
            done = await client.cluster.delete_message(STREAM, newest.offset)
        assert [each.broker for each in done.pending] == ["s3"]
        assert not (await client.cluster.erase_key(STREAM, KEY))[0].complete
        await start(cluster, "s3")
        await wait_isr(cluster)
        await choose_leader(cluster, "s3")
        assert await client.latest(STREAM, key=KEY) is None
        assert (await client.cluster.delete_message(STREAM, newest.offset)).complete
        assert not any(files_with(cluster, name, KEY) for name in cluster.names)


@scenario
async def test_erased_key_with_a_long_history_leaves_the_mirror_and_can_begin_again(cluster):
    async with compacted_stream(cluster, 1, compact_enabled=False, segment_max_bytes=1 << 20) as client:
        for _ in range(3):
            await client.append(STREAM, KEY, [OLD] * 900)
        mirror = await start_mirror(cluster)
        await poll(lambda: all_messages("m1"), lambda found: len(found) == 2701)
        await client.cluster.purge_stream(STREAM, before_offset=1)
        await client.pause_stream(STREAM)
        assert (await client.cluster.erase_key(STREAM, KEY))[0].complete
        assert not files_with(cluster, "s1", KEY)
        await wait_off_disks(mirror)
        await client.append(STREAM, KEY, [b"new"], after=None)
        await stop(cluster, "s1")
        await start(cluster, "s1")
        assert [each.value for each in await client.history(STREAM, KEY)] == [b"new"]
        assert KEY.decode() not in log_of("s1")


# Expiry.


@pytest.mark.sample("failover", "edit", "truncation")
@pytest.mark.parametrize("fault", ["none", "failover", "restart", "edit", "truncation"])
@scenario
async def test_expiry_appends_one_tombstone(cluster, fault):
    retention = {"streams.compact.tombstone.retention": "1h"}
    async with compacted_stream(cluster, servers=retention, compact_tombstones=fault != "edit") as client:
        await put(client, b"renewed", b"other", ttl=b"1")
        lock = await put(client, b"held", ttl=b"15")
        await fill_and_wait(client, 1.5)
        if fault == "failover":
            cluster.kill("s1")
        elif fault == "restart":
            await stop(cluster, *cluster.names)
            await start(cluster, *cluster.names)
        elif fault == "edit":
            await client.cluster.edit_stream(STREAM, compact_tombstones=True)
        elif fault == "truncation":
            cluster.network.cut("s1", "s2", "s3")
            await rpc("s1", "Publish", stream=STREAM, key=KEY, value=b"never committed", ackPolicy="NONE")
            await trio.sleep(6)
            cluster.network.heal("s1", "s2", "s3")
            await wait_log("s1", "truncated")
            await wait_healthy(cluster)
            await choose_leader(cluster, "s1")
        (tombstone,) = await poll(lambda: expiry_tombstones("s2"), seconds=30)
        assert (tombstone.key, tombstone.value) == (KEY, b"")
        assert tombstone.headers["Liftbridge-Expired"] == b"%d" % lock.offset
        assert 15e9 <= tombstone.timestamp - lock.reception_timestamp < 16e9
        await choose_leader(cluster, "s3")
        await trio.sleep(2)
        assert await expiry_tombstones("s3") == [tombstone]


@scenario
async def test_expired_lock_is_taken_before_its_tombstone(cluster):
    async with compacted_stream(cluster) as client:
        for _ in range(5):
            await client.append(STREAM, b"lock", [b"held"], after=None, headers={"Nats-TTL": b"700ms"})
            await trio.sleep(0.6)
            with pytest.raises(lc.ConflictError):
                await client.append(STREAM, b"lock", [b"too early"], after=None)
            await trio.sleep(0.1)


# Copies.


@scenario
async def test_expired_value_hides_the_older_one_in_copies(cluster):
    async with compacted_stream(cluster, 1, compact_tombstones=False, segment_max_bytes=1 << 20) as client:
        await put(client, b"guest", ttl=b"1ms")
        mirror = await start_mirror(cluster)
        await copy_stream(client, STREAM, "copy")
        await copy_stream(client, "copy", "second")
        for name in STREAM, "copy", "second":
            assert not (found := await current_values(client, name)), (name, found)
    async with mirror.client() as client:
        await client.cluster.promote_mirror(STREAM, catch_up=timedelta(seconds=10))
        assert await current_values(client, STREAM) == {}
    assert not files_with(mirror, "m1", b"guest")


@scenario
async def test_later_messages_from_a_slow_clock_expire_no_value_in_a_mirror(cluster):
    async with compacted_stream(cluster, 1) as client:
        mirror = await start_mirror(cluster)
        await put(client, b"live", ttl=b"25m")
        await trio.sleep(1)
        cluster.machines["s1"].set_clock(-1800)
        await fill_and_wait(client, 1)
    async with mirror.client() as client:
        assert await current_values(client, STREAM) == FILLED | {KEY: b"live"}


@scenario
async def test_copy_gets_the_message_that_has_replaced_one_within_its_range(cluster):
    async with compacted_stream(cluster, 1) as client:
        await put(client, b"new")
        await fill_and_wait(client, 3)
        async with client.subscribe(STREAM, start=0, stop=0, for_copy=True) as messages:
            assert [each.value async for each in messages if each.key == KEY] == [b"new"]


@pytest.mark.parametrize("missed", ["a-deletion", "nothing"])
@scenario
async def test_mirror_stops_only_if_it_has_missed_a_deletion(cluster, missed):
    async with compacted_stream(cluster, 1) as client:
        await put(client, b"", b"before the mirror")
        await fill_and_wait(client)
        mirror = await start_mirror(cluster)
        await poll(lambda: all_messages("m1"))
        await stop(mirror, "m1")
        await put(client, b"" if missed == "a-deletion" else b"new")
        await fill_and_wait(client)
    await start(mirror, "m1")
    async with mirror.client() as client:
        if missed == "a-deletion":
            await poll(lambda: status_text(client), lambda text: "has removed deletions" in text)
        else:
            await poll_for(FILLED | {KEY: b"new"}, lambda: current_values(client, STREAM))


# Readers.


@pytest.mark.parametrize("missed", ["a-deletion", "nothing"])
@scenario
async def test_reader_that_reconnects_late_fails_only_if_it_has_missed_a_deletion(cluster, missed):
    async with compacted_stream(cluster, 1) as client:
        await put(client, b"", b"before the reader")
        async with client.subscribe(STREAM, start="latest_per_key") as changes:
            assert (await anext(changes)).value == OLD
            await stop(cluster, "s1")
            await start(cluster, "s1")
            await put(client, b"" if missed == "a-deletion" else b"new")
            await fill_and_wait(client)
            if missed == "nothing":
                assert (await anext(changes)).value == b"new"
                return
            with pytest.raises(lc.DeletionsMissedError, match="read the stream again"):
                await anext(changes)
        for position, is_told in ("earliest", False), (1, True), (3, False):
            async with client.subscribe(STREAM, start=position) as messages:
                assert (await anext(messages)).key == b"other"
                assert messages.deletions_removed == is_told


@scenario
async def test_stalled_reader_is_told_of_a_missed_deletion(cluster):
    async with compacted_stream(cluster, 1) as client, client.subscribe(STREAM, start=0) as messages:
        for number in range(30):  # more than flow control lets through
            await put(client, bytes(900_000), b"%d" % number)
        await put(client, b"")
        await fill_and_wait(client, 2 * REMOVAL_SECONDS)
        with pytest.raises(lc.DeletionsMissedError):
            _ = [each.offset async for each in messages]


@scenario
async def test_stalling_watcher_of_the_search_misses_a_deletion_and_reloads(cluster):
    await form_quiet(cluster, SHORT_RETENTION, size=3)
    values = ChangingValues("values", random.Random(1))
    async with cluster.client() as client:
        await values.create(client)
    cluster.tasks.start_soon(values.run, cluster.client, 1)
    await trio.sleep(STALL_SECONDS + 2)
    await values.check_watchers()
    assert not values.findings, values.findings
    assert values.counts["values: reloads after DeletionsMissedError"] == 1


@pytest.mark.parametrize("loss", ["recovery", "election"])
@scenario
async def test_only_the_reader_whose_offsets_were_reused_is_told(cluster, loss):
    async with compacted_stream(cluster, compact_enabled=False, min_isr=1) as client:
        await reassign("s1", ["s1", "s3"])
        async with client.subscribe(STREAM, start=0) as behind:
            assert (await anext(behind)).value == OLD
            await choose_leader(cluster, "s3")  # ends the call, which continues only at the next read
            await wait_healthy(cluster)
            await stop(cluster, "s3")
            await put(client, b"lost")
            async with client.subscribe(STREAM, start=1) as ahead:
                assert (await anext(ahead)).value == b"lost"
                cluster.kill("s1")
                if loss == "recovery":
                    cluster.kill("s2")
                    recover(cluster)
                await start(cluster, "s3")
                await trio.sleep(6)
                await client.cluster.elect(STREAM, unclean=True)
                for value in b"first", b"second":
                    await put(client, value)
                with pytest.raises(lc.LogTruncatedError) as raised:
                    await anext(ahead)
            assert (raised.value.expected, raised.value.found) == (2, 1)
            assert (await anext(behind)).value == b"first"
