"""A replica's files go only after the remaining replicas have read the same messages. s1 always remains."""

import shutil

import pytest
import trio
from virtual_cluster.calls import all_values, described, poll, reassign, rpc, status
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    choose_leader,
    files_with,
    flip_bit,
    form_quiet,
    restart,
    segments,
    start,
    stop,
    wait_exit,
)
from virtual_cluster.steps import STREAM, wait_healthy

from liftbridge.broker.datadir.manifest import load_manifest
from liftbridge.log.files import log_key

VALUES = [(b"order-%02d" % number).ljust(200) for number in range(20)]


async def fill(cluster, replicas=("s1", "s2"), **settings):
    await form_quiet(cluster, {"streams.cleaner.interval": "1s", "streams.compact.min.dirty.percent": 1})
    await wait_healthy(cluster)
    async with cluster.client("s1") as client:
        await client.create_stream(
            STREAM, replication_factor=3, min_isr=1, segment_max_bytes=2800, **settings
        )
    await reassign("s1", replicas)
    await choose_leader(cluster, "s1")
    await publish()
    await trio.sleep(2)  # the manifests are written, and the scrubber is idle


async def publish():
    """Publish without producer numbers, for which a log would read its batches and notice damage as it
    opens."""
    for value in VALUES:
        await rpc("s1", "PublishToSubject", subject=STREAM, value=value, key=value[6:8], ackPolicy="ALL")


def spoil(cluster, name, offset):
    (path,) = files_with(cluster, name, VALUES[offset])
    flip_bit(path, path.read_bytes().index(VALUES[offset]))


async def wait_deleted(cluster, *names):
    await poll(lambda: not any(segments(cluster, name) for name in names), seconds=60)


async def wait_kept(name, text):
    def is_reported(found):
        problems = [problem for each in found.brokers if each.id == name for problem in each.problems]
        return any(each.cause == "copy_kept" and text in each.reason for each in problems)

    await poll(lambda: status(name), is_reported)


async def leave_stuck_copy(cluster):
    """s2 keeps its copy, because both replicas have lost offset 3."""
    await fill(cluster)
    for name in "s1", "s2":
        spoil(cluster, name, 3)
    await reassign("s1", ["s1"])
    await wait_kept("s2", "s1 lacks the offsets 3 to 3")


@pytest.mark.quick
@pytest.mark.parametrize("replicas", ["s1,s2", "s1,s2,s3"])
@scenario
async def test_unnoticed_bad_byte_is_repaired_before_the_other_replicas_go(cluster, replicas):
    await fill(cluster, replicas.split(","))
    spoil(cluster, "s1", 3)
    spoil(cluster, "s1", 19)
    async with cluster.client("s1") as client:
        await client.cluster.set_replication_factor(STREAM, 1)
    await wait_deleted(cluster, "s2", "s3")
    await restart(cluster, "s1")
    assert await all_values("s1") == VALUES
    await wait_healthy(cluster)


@scenario
async def test_returning_server_repairs_a_paused_partition_without_what_was_erased(cluster):
    await fill(cluster)
    await stop(cluster, "s2")
    await reassign("s1", ["s1"])
    await rpc("s1", "DeleteMessages", stream=STREAM, offsets=[2])
    await rpc("s1", "PauseStream", name=STREAM)
    await stop(cluster, "s1")
    files_with(cluster, "s1", VALUES[3])[0].unlink()
    await start(cluster, "s1", "s2")
    await wait_deleted(cluster, "s2")
    assert (await described("s1")).paused
    assert not files_with(cluster, "s1", VALUES[2])
    assert await all_values("s1", resume=True) == VALUES[:2] + VALUES[3:]


@scenario
async def test_copy_waits_for_a_replica_that_is_down(cluster):
    await fill(cluster)
    await stop(cluster, "s2")
    await reassign("s1", ["s1"])
    await stop(cluster, "s1")
    await start(cluster, "s2")
    await wait_kept("s2", "no running replica is in sync")
    await restart(cluster, "s2")
    assert files_with(cluster, "s2", VALUES[3])
    await start(cluster, "s1")
    await wait_deleted(cluster, "s2")


@pytest.mark.parametrize("removal", ["retention", "compaction"])
@scenario
async def test_messages_that_were_removed_meanwhile_are_not_awaited(cluster, removal):
    await fill(
        cluster, **{"retention_max_messages": 20} if removal == "retention" else {"compact_enabled": True}
    )
    await stop(cluster, "s2")
    await reassign("s1", ["s1"])
    await restart(cluster, "s1")
    await publish()
    await publish()
    await poll(lambda: all_values("s1"), lambda found: len(found) <= 40)
    await start(cluster, "s2")
    await wait_deleted(cluster, "s2")


@scenario
async def test_waiting_copy_is_erased_and_holds_back_the_removal_of_its_server(cluster):
    await leave_stuck_copy(cluster)
    async with cluster.client("s1") as client:
        assert (await client.cluster.delete_message(STREAM, 15)).complete
    assert not files_with(cluster, "s2", VALUES[15])
    await rpc("s1", "RemoveBroker", broker="s2")
    await trio.sleep(10)
    (leaving,) = (each for each in (await status("s1")).brokers if each.id == "s2")
    assert "s1 lacks the offsets" in leaving.hindrance
    assert files_with(cluster, "s2", VALUES[16])
    async with cluster.client("s1") as client:
        await client.cluster.purge_stream(STREAM, before_offset=4)
    await wait_exit(cluster, "s2")
    assert not segments(cluster, "s2")


@pytest.mark.parametrize("end", ["stream-deleted", "directory-deleted", "replica-returns"])
@scenario
async def test_operator_can_end_the_wait(cluster, end):
    await leave_stuck_copy(cluster)
    if end == "stream-deleted":
        await rpc("s1", "DeleteStream", name=STREAM)
    elif end == "directory-deleted":
        shutil.rmtree(segments(cluster, "s2")[0].parent)
    else:
        await reassign("s1", ["s1", "s2"])
    await poll(lambda: status("s1"), lambda found: not any(each.problems for each in found.brokers))
    await poll(lambda: bool(segments(cluster, "s2")) == (end == "replica-returns"))


@scenario
async def test_copy_outlasts_the_disk_of_the_remaining_replica_until_retention_has_passed_it(cluster):
    await fill(cluster, retention_max_messages=25)
    await stop(cluster, "s2")
    await reassign("s1", ["s1"])
    await stop(cluster, "s1")
    shutil.rmtree(cluster.directories["s1"] / "streams")
    for path in cluster.directories["s1"].glob("manifest*"):
        path.unlink()
    await start(cluster, "s1")
    await publish()  # other messages, at the same offsets
    await start(cluster, "s2")
    await wait_kept("s2", "s1 lacks the offsets 0 to 19")
    assert files_with(cluster, "s2", VALUES[0])
    await publish()
    await publish()
    await wait_deleted(cluster, "s2")


@scenario
async def test_copy_is_not_trusted_after_it_has_lost_its_last_batch(cluster):
    await leave_stuck_copy(cluster)
    cluster.configure({"clustering.raft.snapshot.threshold": 1})  # the last start then knows of the move
    await restart(cluster, "s2")
    await stop(cluster, "s1", "s2")
    last = segments(cluster, "s2")[-1]
    last.write_bytes(last.read_bytes() + b"a damaged batch")
    await start(cluster, "s2")
    await wait_kept("s2", "no running replica is in sync")
    assert not files_with(cluster, "s2", b"a damaged batch")
    assert not load_manifest(cluster.directories["s2"]).get(log_key(last.parent)).trusted
