"""A backup that begins just as a server fails waits for the failover, and is complete."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from virtual_cluster.calls import create, poll, rpc, send_all, status
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import add, choose_leader, form_quiet, start, wait_isr
from virtual_cluster.steps import STREAM, wait_healthy

from liftbridge.backup.export import StreamExporter

LEADERS = {STREAM: "s2", "__cursors": "s3"}


async def prepare(cluster):
    await form_quiet(cluster, {"cursors.stream.partitions": 1})
    await create("s1", replicationFactor=3)
    for stream, leader in LEADERS.items():
        await wait_isr(cluster, stream=stream)
        await choose_leader(cluster, leader, stream)
    await send_all("s2", [b"x"] * 6)
    await rpc("s3", "SetCursor", stream=STREAM, cursorId="c", offset=4)


async def check_complete_backup(client):
    notes = []
    reporter = SimpleNamespace(note=notes.append, progress=lambda *_: nullcontext(lambda _: None))

    async def discard(block):
        pass

    export = StreamExporter(client, [STREAM], discard, reporter)
    await export.run()
    assert (notes, export.saved, export.messages) == ([], [STREAM], 6)


@pytest.mark.sample
@pytest.mark.parametrize("fault", ["kill", "pause", "cut_off"])
@pytest.mark.parametrize("victim", ["s2", "s3"], ids=["messages", "cursors"])
@scenario
async def test_backup_waits_for_the_next_leader(cluster, victim, fault):
    await prepare(cluster)
    async with cluster.client("s1") as client:
        getattr(cluster, fault)(victim)
        await check_complete_backup(client)


@scenario
async def test_backup_waits_although_another_stream_is_offline(cluster):
    await prepare(cluster)
    for name in ("s4", "s5"):
        add(cluster, name)
    await start(cluster, "s4", "s5")
    await create("s1", "other", partitions=5, replicationFactor=1)
    await wait_healthy(cluster)
    cluster.kill("s4")
    await poll(lambda: status("s1"), lambda found: found.offline)
    async with cluster.client("s1") as client:
        cluster.kill("s3")
        await check_complete_backup(client)
