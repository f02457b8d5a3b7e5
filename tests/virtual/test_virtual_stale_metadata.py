"""A server that starts from a snapshot or wakes from a pause destroys nothing because of old metadata."""

import shutil
from datetime import timedelta
from functools import partial

import pytest
import trio
from virtual_cluster.calls import isr, poll_for, rpc
from virtual_cluster.disk import LOGS
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import (
    FREQUENT_SNAPSHOTS,
    KEY,
    STREAM,
    move,
    numbers,
    prepare,
    publish,
    read_all,
    read_replica,
    snapshots,
    take_snapshot,
    wait_healthy,
)
from virtual_cluster.world import world

# Delays the election of a controller, which would bring the current metadata.
SLOW_ELECTION = {"clustering.session.timeout": "12s"}
AGE_LIMIT = 10  # seconds after which the outdated setting removes a message
OUTDATED = {
    "retention": {"retention_max_age": timedelta(seconds=AGE_LIMIT)},
    "compaction": {"compact_enabled": True},
}
CURRENT = {"retention": {"retention_max_age": timedelta(days=1)}, "compaction": {"compact_enabled": False}}


async def assert_all_replicas_have(cluster, expected):
    await wait_healthy(cluster)
    for name in cluster.names:
        found = await read_replica(name)
        assert found == expected, f"{name} lacks {sorted(set(expected) - set(found))} and has {found}"


@scenario
async def test_restarted_server_does_not_follow_deposed_leader(cluster):
    await cluster.form(FREQUENT_SNAPSHOTS)
    await prepare(cluster, "s3")
    async with cluster.client("s1") as client:
        await take_snapshot(cluster, client, "s1")
    cluster.pause("s3")
    await trio.sleep(5)
    async with cluster.client("s1") as client:
        await publish(client, numbers(11, 30))

    cluster.kill("s1", "s2")
    cluster.resume("s3")
    cluster.start("s1")
    await cluster.wait_serving("s1")
    await trio.sleep(5)
    cluster.start("s2")

    await assert_all_replicas_have(cluster, numbers(1, 30))


async def change_setting_behind(cluster, setting, leader):
    """Pause s3 while the setting is about to remove the messages, and change it on the others in time.

    The newest snapshot of s1 has the outdated setting, too.
    """
    await cluster.form(FREQUENT_SNAPSHOTS | {"streams.compact.min.lag": f"{AGE_LIMIT}s"})
    await prepare(
        cluster, leader, segment_max_bytes=256, cleaner_interval=timedelta(seconds=1), **OUTDATED[setting]
    )
    async with cluster.client("s1") as client:
        await take_snapshot(cluster, client, "s1")
    cluster.pause("s3")
    await trio.sleep(5)
    async with cluster.client("s1") as client:
        await client.cluster.edit_stream(STREAM, **CURRENT[setting])
    cluster.kill("s1", "s2")
    await trio.sleep(AGE_LIMIT)


@pytest.mark.parametrize("setting", OUTDATED)
@scenario
async def test_current_setting_removes_messages(cluster, setting):
    """The settings of the tests below do remove the messages if nobody changes them."""
    await cluster.form({"streams.compact.min.lag": f"{AGE_LIMIT}s"}, size=1)
    await prepare(
        cluster, "s1", segment_max_bytes=256, cleaner_interval=timedelta(seconds=1), **OUTDATED[setting]
    )
    await trio.sleep(AGE_LIMIT + 3)
    assert 1 not in await read_replica("s1")


@pytest.mark.parametrize(
    ("setting", "role"), [("retention", "leader"), ("compaction", "leader"), ("compaction", "follower")]
)
@scenario
async def test_woken_server_does_not_apply_outdated_setting(cluster, setting, role):
    await change_setting_behind(cluster, setting, leader="s3" if role == "leader" else "s2")
    cluster.resume("s3")
    await trio.sleep(5)
    cluster.start("s1")
    cluster.start("s2")
    await assert_all_replicas_have(cluster, numbers(1, 10))


@pytest.mark.parametrize("setting", OUTDATED)
@scenario
async def test_restarted_server_does_not_apply_outdated_setting(cluster, setting):
    await change_setting_behind(cluster, setting, leader="s3")
    cluster.start("s1", SLOW_ELECTION)
    await trio.sleep(3)  # alone
    cluster.resume("s3")
    await trio.sleep(5)  # beside a leader that has the outdated setting, too
    cluster.start("s2")
    await assert_all_replicas_have(cluster, numbers(1, 10))


async def restart_alone_and_then_all(cluster, name):
    cluster.kill(*cluster.names)
    cluster.start(name)
    await trio.sleep(5)
    for other in cluster.others(name):
        cluster.start(other)
    await wait_healthy(cluster)


@pytest.mark.parametrize("snapshot", ["before-it-left", "while-it-was-away"])
@scenario
async def test_restarted_server_keeps_replica_that_has_returned(cluster, snapshot):
    await cluster.form(FREQUENT_SNAPSHOTS)
    await prepare(cluster, "s3", min_isr=1)
    async with cluster.client() as client:
        await move(client, "s3")
        if snapshot == "while-it-was-away":
            await move(client, "s2")
        await take_snapshot(cluster, client, "s3")
        outdated = snapshots(cluster, "s3")
        if snapshot == "before-it-left":
            await move(client, "s2")
        await move(client, "s3")
        await publish(client, numbers(11, 20))
    assert snapshots(cluster, "s3") == outdated

    await restart_alone_and_then_all(cluster, "s3")
    assert await read_all(cluster) == numbers(1, 20)


@scenario
async def test_restarted_server_keeps_stream_that_was_created_again(cluster):
    await cluster.form(FREQUENT_SNAPSHOTS)
    await prepare(cluster, "s3")
    async with cluster.client() as client:
        await take_snapshot(cluster, client, "s3")
        outdated = snapshots(cluster, "s3")
        await client.delete_stream(STREAM)
        await client.create_stream(STREAM, replication_factor=3)
        await move(client, "s3")
        await publish(client, numbers(11, 20))
    assert snapshots(cluster, "s3") == outdated

    await restart_alone_and_then_all(cluster, "s3")
    assert await read_all(cluster) == numbers(11, 20)


def first_segment(cluster, name):
    (segment,) = (
        path
        for path in cluster.directories[name].glob(f"streams/*/0/{0:020}.log")
        if KEY in path.read_bytes()
    )
    return segment


@pytest.mark.parametrize("step", ["its log is deleted", "erased messages are removed"])
@scenario
async def test_restarted_server_postpones_what_its_snapshot_asks_for(cluster, step):
    """The snapshot of s3 says that it is out of sync, and has yet to erase a message."""
    await cluster.form(FREQUENT_SNAPSHOTS)
    await prepare(cluster, "s1")
    cluster.disks["s3"].hang(only=LOGS)
    async with cluster.client("s1") as client:
        await publish(client, [11], timeout=30)
        await poll_for({"s1", "s2"}, lambda: isr("s1", STREAM, 0))
        await rpc("s1", "DeleteMessages", stream=STREAM, offsets=[0])
        await take_snapshot(cluster, client, "s3")
    cluster.kill(*cluster.names)
    cluster.disks["s3"].repair()
    if step == "its log is deleted":  # a segment under a wrong name makes the log unreadable
        segment = first_segment(cluster, "s3")
        shutil.copy(segment, segment.with_name(f"{10**9:020}.log"))

    start = len(world.lines)
    cluster.start("s3")
    await trio.sleep(10)
    assert not [line for line in world.lines[start:] if step in line]
    for name in cluster.others("s3"):
        cluster.start(name)
    await assert_all_replicas_have(cluster, numbers(2, 11))


@scenario
async def test_lagging_server_keeps_replica_that_has_returned(cluster):
    """A server learns that its replica has moved away only when the cluster has already given it back."""
    await cluster.form()
    leader = await prepare(cluster, "controller", min_isr=1)
    partner, lagging = cluster.others(leader)
    directory = first_segment(cluster, lagging).parent
    start = len(world.lines)
    cluster.disks[lagging].delay_journal(1)
    async with cluster.client(leader) as client, trio.open_nursery() as tasks:
        # Other changes keep the journal busy, so that the server stays behind the cluster.
        for step in range(12):
            if replicas := {1: [leader, partner], 4: [leader, partner, lagging]}.get(step):
                await rpc(leader, "ReassignPartitions", moves=[{"stream": STREAM, "replicas": replicas}])
            tasks.start_soon(partial(client.cluster.edit_stream, STREAM, retention_max_bytes=10**9 + step))
            await trio.sleep(0.4)
    await trio.sleep(10)
    cluster.disks[lagging].delay_journal(0)
    await assert_all_replicas_have(cluster, numbers(1, 10))
    lines = world.lines[start:]
    assert any("has moved to other servers" in line for line in lines)
    assert not [line for line in lines if "delete" in line and line.endswith(str(directory))]


@scenario
async def test_lagging_server_does_not_deny_that_a_new_stream_exists(cluster):
    await cluster.form()
    leader = await prepare(cluster, "controller")
    lagging = cluster.others(leader)[0]
    cluster.disks[lagging].delay_journal(1)
    async with cluster.client(leader) as client, trio.open_nursery() as tasks:
        tasks.start_soon(client.create_stream, "new")  # which may wait for the lagging server
        await trio.sleep(0.2)
        for name in leader, lagging:
            (found,) = (await rpc(name, "FetchMetadata", streams=["new"])).streamMetadata
            assert not found.error, f"{name} denies that the stream exists"


@scenario
async def test_new_stream_is_described_although_its_leader_has_not_learned_of_it(cluster):
    await cluster.form()
    controller = await prepare(cluster, "controller")
    lagging = cluster.others(controller)[0]
    cluster.disks[lagging].delay_journal(1)
    async with cluster.client(controller) as client, trio.open_nursery() as tasks:
        tasks.start_soon(partial(client.create_stream, "new", partitions=3))
        await trio.sleep(0.2)
        partitions = (await client.cluster.streams(["new"]))["new"].partitions
        reasons = [each.problem.reason for each in partitions.values() if each.problem]
        assert (list(partitions), reasons.count("no server leads it yet")) == ([0, 1, 2], 1)
