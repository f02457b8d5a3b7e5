"""A server stores the format version of its data directory before it uses the level that needs it."""

import pytest
import trio
from virtual_cluster import calls
from virtual_cluster.moments import create_unfinished_upgrade
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, wait_state
from virtual_cluster.steps import FREQUENT_SNAPSHOTS, prepare, take_snapshot

from liftbridge.broker.datadir.format_version import FORMAT_FILE, read_format_version
from liftbridge.client import StatusCode
from liftbridge.protocol.feature_levels import FeatureLevel


@pytest.mark.parametrize("learns_from", ["request", "journal", "snapshot"])
@scenario
async def test_format_version_is_stored_beside_the_event_loop_and_before_its_level(cluster, learns_from):
    async def is_finished():
        return (await calls.status("s3")).upgrade.finished

    create_unfinished_upgrade(cluster.machine("s1").disk.directory, "s1")
    await form_quiet(
        cluster, FREQUENT_SNAPSHOTS | {"clustering.raft.cache.size": 1 if learns_from == "snapshot" else 512}
    )
    await prepare(cluster, "s1")
    if learns_from != "request":
        cluster.cut_off("s3")
        await wait_state("s1", "s3", "FENCED")
        await calls.rpc("s1", "FinishUpgrade")
    if learns_from == "snapshot":
        async with cluster.client("s1") as client:
            await take_snapshot(cluster, client, "s1")
    cluster.disks["s3"].hang(only=f"{FORMAT_FILE}.tmp")
    cluster.network.heal()
    if learns_from == "request":
        with calls.refused(StatusCode.FAILED_PRECONDITION, "s3 does not answer"):
            await calls.rpc("s1", "FinishUpgrade")
    await trio.sleep(4)
    assert read_format_version(cluster.directories["s3"]) < FeatureLevel.CURRENT
    assert learns_from == "request" or not await is_finished()
    cluster.disks["s3"].repair()
    await calls.poll(is_finished)
    await calls.poll_for(FeatureLevel.CURRENT, lambda: read_format_version(cluster.directories["s3"]))
