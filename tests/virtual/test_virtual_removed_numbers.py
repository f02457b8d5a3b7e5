"""Removed messages make no leader refuse a new message, or store an old one again."""

from datetime import timedelta

import pytest
import trio
from batch_calls import BY_KEY, results
from virtual_cluster.calls import all_values, poll, reassign, rpc, send, send_all, wait_moved
from virtual_cluster.raw_rpc import open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, files_with, form_quiet, restart, start, stop, wait_isr
from virtual_cluster.steps import STREAM

REMOVED = b"<removed>"
SETTINGS = {"compaction": {"compact_enabled": True}, "retention": {"retention_max_messages": 5}}
REMOVALS = pytest.mark.parametrize("removal", ["compaction", "retention", "purge", "erasure"])


async def publish(producer, value, age=0):
    """Send a producer's first message through s1, and return its offset or its refusal."""
    messages = [{"key": b"key", "value": value}]
    fields = {"stream": STREAM, "partition": BY_KEY, "ackPolicy": "ALL", "producer": producer, "age": age}
    async with open_call("s1", "PublishBatches", messages=messages, **fields) as call:
        return results(await call.receive())[0]


async def create(cluster, removal, *replicas):
    await form_quiet(cluster)
    async with cluster.client() as client:
        await client.create_stream(
            STREAM,
            replication_factor=len(replicas),
            segment_max_bytes=500,
            cleaner_interval=timedelta(seconds=1),
            **SETTINGS.get(removal, {}),
        )
    await reassign("s1", replicas)
    await wait_moved("s1")
    await choose_leader(cluster, "s2")


async def store_and_remove(cluster, removal):
    """Let producer 1 store a message at offset 0, and remove it from s2."""
    assert await publish(1, REMOVED) == 0
    await send_all("s1", [bytes(200)] * 10, key=b"key")
    if removal == "purge":
        await rpc("s1", "PurgeStream", stream=STREAM, everything=True)
    elif removal == "erasure":
        async with cluster.client() as client:
            await client.cluster.erase_key(STREAM, b"key", wait=0)
    await poll(lambda: not files_with(cluster, "s2", REMOVED))


@pytest.mark.sample
@REMOVALS
@pytest.mark.parametrize("restarts", [False, True])
@scenario
async def test_follower_that_has_caught_up_takes_over(cluster, removal, restarts):
    await create(cluster, removal, "s2", "s3")
    await stop(cluster, "s3")
    await store_and_remove(cluster, removal)
    await start(cluster, "s3")
    await wait_isr(cluster, "s2", "s3")
    if restarts:
        await restart(cluster, "s3")
        await wait_isr(cluster, "s2", "s3")
    cluster.pause("s2")
    offset = await publish(2, b"new")  # s1 sends it to s2, and then again to s3
    assert offset == 11
    assert await publish(1, REMOVED, age=30_000) == 0
    assert (await send("s1", b"last")).offset == offset + 1


@pytest.mark.sample
@REMOVALS
@pytest.mark.parametrize("event", ["restart", "kill", "pause"])
@scenario
async def test_only_replica_opens_its_log_again(cluster, removal, event):
    await create(cluster, removal, "s2")
    await store_and_remove(cluster, removal)
    if event == "restart":
        await restart(cluster, "s2")
    elif event == "kill":
        cluster.kill("s2")
        await start(cluster, "s2")
    else:
        await rpc("s1", "PauseStream", name=STREAM)
        await trio.sleep(1)
    assert await publish(2, b"new", age=30_000) == 11
    assert await publish(1, REMOVED, age=30_000) == 0
    assert REMOVED not in await all_values("s1")
