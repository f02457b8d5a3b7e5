"""Groups, mirrors and copies of a stream whose log is repaired, or whose lost offsets are given up."""

import os

import pytest
import trio
from chaos.copies import copy_stream
from virtual_cluster.calls import all_values, create, poll_for, send, send_all
from virtual_cluster.offline_commands import accept_loss
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, files_with, form_quiet, start, stop, wait_isr, wait_log
from virtual_cluster.side_streams import start_mirror
from virtual_cluster.steps import STREAM, wait_healthy

from liftbridge.backup.reporting import BackupError

VALUES = [b"message %02d" % number for number in range(20)]


async def form_with_small_segments(cluster, size):
    await form_quiet(cluster, {"cursors.stream.partitions": 1}, size=size)
    await create("s1", replicationFactor=size, segmentMaxBytes={"value": 1})
    await choose_leader(cluster, "s1")
    for value in VALUES:
        await send("s1", value)


async def read_in_group(client, count):
    async with client.consumer("readers", streams=[STREAM], start="earliest") as messages:
        return [(await anext(messages)).value for _ in range(count)]


@pytest.mark.sample("group", "mirror")
@pytest.mark.slow
@pytest.mark.parametrize("reader", ["group", "mirror", "copy"])
@scenario
async def test_reader_waits_for_a_repair_while_one_source_is_silent(cluster, reader):
    await form_with_small_segments(cluster, 3)
    await stop(cluster, "s1")
    await start(cluster, "s1")
    await wait_isr(cluster)
    await choose_leader(cluster, "s1")
    os.unlink(*files_with(cluster, "s1", VALUES[5]))
    cluster.pause("s2")
    async with cluster.client("s1") as client:
        if reader == "group":
            assert await read_in_group(client, len(VALUES)) == VALUES
        elif reader == "mirror":
            await start_mirror(cluster)
            await poll_for(VALUES, lambda: all_values("m1"), 40)
        else:
            await trio.sleep(5)
            await copy_stream(client, STREAM, "copy")
            assert await all_values("s1", "copy") == VALUES
    await wait_log("s1", "are repaired from s3")


@scenario
async def test_readers_pass_lost_offsets_only_once_they_are_given_up(cluster):
    await form_with_small_segments(cluster, 1)
    await stop(cluster, "s1")
    os.unlink(*files_with(cluster, "s1", VALUES[5]))
    await start(cluster, "s1")
    await start_mirror(cluster)
    async with cluster.client() as client:
        with pytest.RaisesGroup(pytest.RaisesExc(BackupError, match="damaged"), allow_unwrapped=True):
            await copy_stream(client, STREAM, "copy")
    await trio.sleep(5)
    assert await all_values("m1") == VALUES[:5]
    await stop(cluster, "s1")
    accept_loss(cluster, "s1")
    await start(cluster, "s1")
    await wait_healthy(cluster)
    await send_all("s1", [b"new"])
    rest = [*VALUES[:5], *VALUES[6:], b"new"]
    await poll_for(rest, lambda: all_values("m1"))
    async with cluster.client() as client:
        await copy_stream(client, STREAM, "copy")
        assert await all_values("s1", "copy") == await read_in_group(client, len(rest)) == rest
