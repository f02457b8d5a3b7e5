"""A backup that begins just as a server dies waits for the failover, and is complete."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from virtual_cluster.calls import create, rpc, send_all
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, wait_isr
from virtual_cluster.steps import STREAM

from liftbridge.backup.export import StreamExporter

LEADERS = {STREAM: "s2", "__cursors": "s3"}


@pytest.mark.parametrize("victim", ["s2", "s3"], ids=["messages", "cursors"])
@scenario
async def test_backup_waits_for_the_next_leader(cluster, victim):
    await form_quiet(cluster, {"cursors.stream.partitions": 1})
    await create("s1", replicationFactor=3)
    for stream, leader in LEADERS.items():
        await wait_isr(cluster, stream=stream)
        await choose_leader(cluster, leader, stream)
    await send_all("s2", [b"x"] * 6)
    await rpc("s3", "SetCursor", stream=STREAM, cursorId="c", offset=4)
    notes = []
    reporter = SimpleNamespace(note=notes.append, progress=lambda *_: nullcontext(lambda _: None))

    async def discard(block):
        pass

    async with cluster.client("s1") as client:
        export = StreamExporter(client, [STREAM], discard, reporter)
        cluster.kill(victim)
        await export.run()
    assert (notes, export.saved, export.messages) == ([], [STREAM], 6)
