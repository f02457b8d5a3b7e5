"""Edits, purges and erasures apply to absent replicas, new replicas and new leaders."""

import shutil
from datetime import timedelta

import trio
from virtual_cluster.calls import (
    all_messages,
    all_values,
    create,
    poll,
    reassign,
    rpc,
    send,
    send_all,
    wait_moved,
)
from virtual_cluster.disk import LOGS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    choose_leader,
    files_with,
    flip_bit,
    form_quiet,
    segments,
    start,
    stop,
    wait_isr,
    wait_log,
)
from virtual_cluster.steps import STREAM, numbers, prepare, read_replica, wait_healthy

from liftbridge.client import AckPolicy

VALUES = [b"%d" % number for number in range(20)]


@scenario
async def test_returning_replica_applies_purges_and_edits(cluster):
    """It becomes the leader and delivers no purged message."""
    await form_quiet(cluster, {"streams.cleaner.interval": "1s"})
    await create("s1", replicationFactor=3, segmentMaxBytes={"value": 1})
    await choose_leader(cluster, "s1")
    for value in VALUES:
        await send("s1", value)
    cluster.kill("s2")
    await wait_isr(cluster, "s1", "s3")
    (purged,) = (await rpc("s1", "PurgeStream", stream=STREAM, before_offset=15)).partitions
    assert (purged.first, purged.removed) == (15, 15)
    await rpc("s1", "EditStream", stream=STREAM, settings={"min_isr": 2})
    await start(cluster, "s2")
    await wait_isr(cluster)
    await choose_leader(cluster, "s2")
    assert await all_values("s2") == VALUES[15:]
    (found,) = (await rpc("s1", "DescribeStreams", streams=[STREAM])).streams
    assert (found.first[0], found.settings.min_isr) == (15, 2)
    await poll(lambda: all(len(segments(cluster, name)) <= 6 for name in cluster.names))


@scenario
async def test_new_replica_gets_only_messages_after_a_purge(cluster):
    await form_quiet(cluster)
    await create("s1")
    await send_all("s1", VALUES)
    await rpc("s1", "PurgeStream", stream=STREAM, everything=True)
    assert (await send("s1", b"new")).offset == len(VALUES)
    await rpc("s1", "ReassignPartitions", stream=STREAM, replication_factor=3)
    await wait_moved("s1")
    await wait_isr(cluster)
    for name in cluster.names:
        await choose_leader(cluster, name)
        assert await all_values(name) == [b"new"]


@scenario
async def test_lowered_min_isr_commits_waiting_messages(cluster):
    """The message waits for a second replica until one is enough."""
    acks = []

    async def publish():
        acks.append(await send("s1", b"waits"))

    await form_quiet(cluster)
    await create("s1", replicationFactor=2, minIsr={"value": 2})
    await reassign("s1", ["s1", "s2"])
    cluster.kill("s2")
    await wait_isr(cluster, "s1")
    async with trio.open_nursery() as tasks:
        tasks.start_soon(publish)
        await trio.sleep(1)
        assert not acks
        await rpc("s1", "EditStream", stream=STREAM, settings={"min_isr": 1})
    assert [ack.offset for ack in acks] == [0]
    assert await all_values("s1") == [b"waits"]


def secret(stream, offset):
    return b"<secret %d of %s>" % (offset, stream.encode())


async def fill(cluster, stream, count):
    """Create a stream that s1 leads. Its last message is a batch of its own."""
    await create("s1", stream, replicationFactor=3)
    await choose_leader(cluster, "s1", stream)
    async with cluster.client() as client, client.publisher(stream, ack_policy=AckPolicy.ALL) as publisher:
        await publisher.send_batch(secret(stream, offset) for offset in range(count - 1))
    await send("s1", secret(stream, count - 1), stream)


async def erase(stream, *offsets):
    """Erase, wait for the replicas that are at work, and return those that have not erased."""
    done = await poll(
        lambda: rpc("s1", "DeleteMessages", stream=stream, offsets=offsets),
        lambda done: not any(each.working for each in done.pending),
    )
    return [(each.broker, each.reason) for each in done.pending]


async def offsets_at(cluster, name, stream):
    """Return the offsets in the log of a server, when it has caught up."""
    await wait_isr(cluster, stream=stream)
    await send("s1", b"last", stream)
    *found, _ = await poll(
        lambda: all_messages(name, stream, readISRReplica=True), lambda found: found[-1].value == b"last"
    )
    return [message.offset for message in found]


@scenario
async def test_replica_that_was_down_erases_when_it_returns_and_repairs_itself(cluster):
    await form_quiet(cluster)
    streams = "intact", "damaged"
    for stream in streams:
        await fill(cluster, stream, 5)
    cluster.kill("s3")
    await wait_isr(cluster, "s1", "s2", stream="intact")
    await send("s1", late := secret("intact", 5), "intact")
    assert await erase("intact", 1, 5) == [("s3", "it does not answer")]
    await erase("damaged", 1)
    (segment,) = files_with(cluster, "s3", secret("damaged", 1))
    flip_bit(segment, segment.read_bytes().index(secret("damaged", 1)) - 3)
    assert files_with(cluster, "s3", secret("intact", 1))
    await start(cluster, "s3")
    await poll(lambda: not any(files_with(cluster, "s3", secret(stream, 1)) for stream in streams))
    for stream in streams:
        assert await offsets_at(cluster, "s3", stream) == [0, 2, 3, 4]
    assert not files_with(cluster, "s3", late) and not await erase("intact", 1, 5)


@scenario
async def test_old_copy_is_replaced_after_the_metadata_has_forgotten_its_erasures(cluster):
    await form_quiet(cluster)
    await fill(cluster, STREAM, 2150)
    shutil.copytree(segments(cluster, "s3")[0].parent, "copy")
    for first in range(0, 2100, 700):  # more than the metadata can remember
        assert not await erase(STREAM, *range(first, first + 700))
    cluster.kill("s3")
    shutil.rmtree(directory := segments(cluster, "s3")[0].parent)
    shutil.copytree("copy", directory)
    await start(cluster, "s3")
    await wait_log("s3", "its log is deleted, and copied again")
    assert await offsets_at(cluster, "s3", STREAM) == list(range(2100, 2150))
    assert not files_with(cluster, "s3", secret(STREAM, 0)) and not await erase(STREAM, 0, 2099)


@scenario
async def test_setting_that_changes_while_a_log_opens_takes_effect(cluster):
    await cluster.form()
    quick = {"segment_max_bytes": 256, "cleaner_interval": timedelta(seconds=1)}
    await prepare(cluster, "s2", retention_max_age=timedelta(seconds=5), **quick)
    await stop(cluster, "s3")
    async with cluster.client("s1") as client:
        await client.cluster.edit_stream(STREAM, retention_max_age=timedelta(days=1))
    cluster.disks["s3"].slow_down(0.5, only=LOGS)  # it catches up with the metadata before the log is open
    await start(cluster, "s3")
    cluster.disks["s3"].repair()
    await wait_healthy(cluster)
    await choose_leader(cluster, "s3")
    await trio.sleep(8)
    for name in cluster.names:
        assert await read_replica(name) == numbers(1, 10), name
