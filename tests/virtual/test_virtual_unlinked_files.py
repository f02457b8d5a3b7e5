"""A running server restores the segments that another program removes."""

import shutil

import pytest
import trio
from virtual_cluster.calls import create, send, send_all, status, values
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, leader, segments, start, wait_log


@pytest.mark.sample("3")
@pytest.mark.parametrize("size", [1, 3])
@scenario
async def test_messages_survive_the_removal_of_every_copy_and_a_kill(cluster, size):
    await form_quiet(cluster, size=size)
    await create("s1", replicationFactor=size)
    await send_all("s1", [b"before"])
    for name in cluster.names:
        shutil.rmtree(segments(cluster, name)[0].parent)
    await send_all("s1", [b"between"])
    with trio.fail_after(3):
        for name in cluster.names:
            await wait_log(name, "has been restored")
    await send_all("s1", [b"after"])
    for name in cluster.names:
        cluster.kill(name)
    await start(cluster, *cluster.names)
    assert await values(await leader(cluster), 3) == [b"before", b"between", b"after"]


@scenario
async def test_messages_are_refused_while_the_segment_cannot_be_restored(cluster):
    await form_quiet(cluster, size=1)
    await create("s1", replicationFactor=1)
    await send_all("s1", [b"before"])
    directory = segments(cluster, "s1")[0].parent
    shutil.rmtree(directory)
    directory.touch()
    await wait_log("s1", "cannot be restored")
    for _ in range(2):
        with pytest.raises(CallEndedError, match="cannot be restored"):
            await send("s1", b"refused")
        await trio.sleep(20)
        assert "cannot be restored" in str(await status("s1"))
    directory.unlink()
    await trio.sleep(60)
    await send_all("s1", [b"after"])
    cluster.kill("s1")
    await start(cluster, "s1")
    assert await values(await leader(cluster), 2) == [b"before", b"after"]
