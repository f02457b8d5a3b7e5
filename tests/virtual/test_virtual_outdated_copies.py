"""A data directory that is an outdated copy is recognized by its revision, and does not lead."""

import shutil

import pytest
import trio
from virtual_cluster import calls
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, restart, wait_log
from virtual_cluster.steps import (
    STREAM,
    move,
    numbers,
    prepare,
    publish,
    read_all,
    read_replica,
    wait_healthy,
)

from liftbridge.broker.datadir.revision import REVISION_FILE


@scenario
async def test_empty_disk_is_not_mistaken_for_an_outdated_copy(cluster):
    """The only server that knows the revision of the lost directory appears after the new one has joined."""
    await cluster.form()
    await prepare(cluster)
    await restart(cluster, "s3")
    await wait_healthy(cluster)
    cluster.pause("s2")
    cluster.kill("s1", "s3")  # s1 has not stored the revisions of the others yet
    shutil.rmtree(cluster.directories["s3"])
    cluster.start("s1")
    cluster.start("s3")
    await trio.sleep(5)
    cluster.resume("s2")
    await wait_healthy(cluster)
    assert await read_replica("s3") == numbers(1, 10)


@scenario
async def test_copy_that_lacks_recent_metadata_is_recognized(cluster):
    """Otherwise it and a server that has missed the operation could elect a controller without it."""
    await cluster.form()
    await prepare(cluster)
    await trio.sleep(2)
    shutil.copytree(cluster.directories["s3"], "copy")
    await calls.create("s3", "recent")
    await trio.sleep(2)
    cluster.kill("s3")
    shutil.rmtree(cluster.directories["s3"])
    shutil.copytree("copy", cluster.directories["s3"])
    cluster.start("s3")
    await wait_log("s3", "restored from an outdated copy")
    await wait_healthy(cluster)


@pytest.mark.sample
@pytest.mark.parametrize("policy", ["always", "never"])
@pytest.mark.parametrize("copied", ["leader", "follower"])
@scenario
async def test_copy_that_lacks_only_recent_messages_does_not_lead(cluster, copied, policy):
    """The other replica is down for longer than an election waits, and would truncate its log afterwards."""
    await form_quiet(cluster, {"streams.sync.policy": policy})
    async with cluster.client() as client:
        await client.create_stream(STREAM, replication_factor=2, min_isr=1)
        await move(client, *(("s3", "s2") if copied == "leader" else ("s2", "s3")))
        await publish(client, numbers(1, 10))
        await trio.sleep(2)
        shutil.copytree(cluster.directories["s3"], "copy")
        await publish(client, numbers(11, 20))
    await trio.sleep(2)
    cluster.kill("s2", "s3")
    shutil.rmtree(cluster.directories["s3"])
    shutil.copytree("copy", cluster.directories["s3"])
    cluster.start("s3")
    await trio.sleep(15)
    cluster.start("s2")
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 20)


@scenario
async def test_silent_server_does_not_delay_revisions(cluster):
    await form_quiet(cluster, {"clustering.session.timeout": "30s"})  # so its link stays open
    await calls.create("s1")
    await calls.reassign("s1", ["s2"])
    cluster.pause("s3")
    revisions = set()
    for _ in range(4):
        await calls.send("s2")
        await trio.sleep(2.5)
        lines = (cluster.directories["s1"] / REVISION_FILE).read_text().splitlines()
        revisions |= {line for line in lines if line.startswith("s2 ")}
    assert len(revisions) == 4


@scenario
async def test_copy_does_not_catch_up_with_its_revision_by_starting_repeatedly(cluster):
    await form_quiet(cluster)
    await prepare(cluster, "s1")
    await trio.sleep(2)
    shutil.copytree(cluster.directories["s3"], "copy")
    await calls.send("s1", b"11")
    await trio.sleep(2)
    cluster.kill("s3")
    shutil.rmtree(cluster.directories["s3"])
    shutil.copytree("copy", cluster.directories["s3"])
    cluster.cut_off("s3", keep_nats=True)
    for _ in range(3):
        cluster.start("s3")
        await trio.sleep(2)
        cluster.kill("s3")
    cluster.network.heal()
    cluster.start("s3")
    await wait_log("s3", "restored from an outdated copy")
