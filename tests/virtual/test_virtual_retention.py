"""Retention reaches every replica, also of a paused partition."""

import errno
import os
from datetime import timedelta
from unittest.mock import patch

import pytest
import trio
from virtual_cluster.calls import all_values, described, poll, rpc, send, send_all
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import files_with, form_quiet, leader, log_of, restart, start, stop
from virtual_cluster.steps import STREAM, wait_healthy

from liftbridge.log import Log, segment_shift, shortening, size_limits

SECOND = timedelta(seconds=1)
OLD = [(b"old message %d" % number).ljust(10_000) for number in range(20)]
SHORT_AGE = {"retention_max_age": 10 * SECOND}
RARE_CHECKS = {"cleaner_interval": 10**6 * SECOND}


async def fill(cluster, size, *, headers=None, **settings):
    await form_quiet(cluster, size=size)
    async with cluster.client() as client:
        await client.create_stream(STREAM, replication_factor=size, **settings)
    for value in OLD:
        await send("s1", value, key=value[:14], headers=headers)


async def pause():
    await rpc("s1", "PauseStream", name=STREAM)


async def wait_removed(cluster):
    await poll(lambda: not any(files_with(cluster, name, OLD[0]) for name in cluster.names))


async def restart_all(cluster, seconds=0):
    await stop(cluster, *cluster.names)
    await trio.sleep(seconds)
    await start(cluster, *cluster.names)
    await wait_healthy(cluster)


@pytest.mark.sample
@pytest.mark.parametrize("size", ["1", "3"])
@pytest.mark.parametrize("kind", ["plain", "restarted", "keyed", "expiry"])
@scenario
async def test_old_messages_of_a_paused_partition_are_removed(cluster, size, kind):
    if kind == "expiry":
        settings = {"headers": {"Nats-TTL": b"15s"}, "segment_max_age": SECOND, "cleaner_interval": SECOND}
    else:
        settings = SHORT_AGE | {"keyed": kind == "keyed", "compact_enabled": kind == "keyed"}
    await fill(cluster, int(size), **settings)
    await pause()
    if kind == "restarted":
        await restart_all(cluster)
    else:
        await trio.sleep(9)
    before = await described("s1")
    assert all(files_with(cluster, name, OLD[0]) for name in cluster.names)
    await wait_removed(cluster)
    after = await described("s1")
    assert after.paused and after.pauseTimestamps == before.pauseTimestamps
    assert (await send("s1", b"new")).offset == len(OLD)
    assert await all_values(await leader(cluster)) == [b"new"]


CHANGES = {
    "age": lambda client: client.cluster.edit_stream(STREAM, retention_max_age=SECOND),
    "bytes": lambda client: client.cluster.edit_stream(STREAM, retention_max_bytes=50_000),
    "purge": lambda client: client.cluster.purge_stream(STREAM, everything=True),
}


@pytest.mark.sample
@pytest.mark.parametrize("size", ["1", "3"])
@pytest.mark.parametrize("state", ["running", "paused"])
@pytest.mark.parametrize("change", CHANGES)
@scenario
async def test_change_frees_the_space_on_all_replicas_before_the_next_check(cluster, size, state, change):
    await fill(cluster, int(size), **RARE_CHECKS)
    if state == "paused":
        await pause()
    await trio.sleep(5)
    async with cluster.client() as client:
        await CHANGES[change](client)
    await wait_removed(cluster)
    assert (await described("s1")).paused == (state == "paused" and change != "purge")  # a purge resumes it


@pytest.mark.sample
@pytest.mark.parametrize("size", ["1", "3"])
@pytest.mark.parametrize("downtime", ["0", "15"])
@scenario
async def test_resumed_partition_serves_no_old_messages_before_the_next_check(cluster, size, downtime):
    await fill(cluster, int(size), **SHORT_AGE, **RARE_CHECKS)
    await pause()
    await (restart_all(cluster, int(downtime)) if int(downtime) else trio.sleep(15))
    async with cluster.client() as client:
        async with client.subscribe(STREAM, start="earliest", resume=True) as messages:
            await send_all("s1", [b"new"])
            assert (await anext(messages)).value == b"new"
    await wait_removed(cluster)


@pytest.mark.quick
@scenario
async def test_closed_logs_are_opened_only_when_they_are_due(cluster):
    await form_quiet(cluster, size=1)
    async with cluster.client() as client:
        await client.create_stream(
            STREAM, partitions=20, retention_max_age=100 * SECOND, cleaner_interval=SECOND
        )
    await send("s1", OLD[0])
    await pause()
    with patch.object(Log, "open", wraps=Log.open) as opened:
        await trio.sleep(20)
        assert opened.call_count == 0
        await restart(cluster, "s1")
        await trio.sleep(20)
        opened.reset_mock()
        await trio.sleep(100)
        assert [each.kwargs["partition"] for each in opened.call_args_list] == [0]
    await wait_removed(cluster)
    assert "ERROR" not in log_of("s1")


def no_space(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize(
    ("size", "obstacle", "step"),
    [
        ("1", "none", "none"),
        ("1", "overwrite", "purge"),
        ("1", "overwrite", "free"),
        ("3", "overwrite", "free"),
    ],
)
@scenario
async def test_edit_warns_if_a_lower_limit_cannot_free_a_full_disk(cluster, size, obstacle, step):
    """In a cluster, the full disk is that of a follower."""
    await fill(cluster, int(size), **RARE_CHECKS)
    full = cluster.names[-1]
    cluster.disks[full].fill()
    await trio.sleep(5)
    overwrite = no_space if obstacle == "overwrite" else segment_shift.write_all

    def copy_end(log, *arguments):
        return no_space() if full in log.directory.parts else size_limits.copy_end(log, *arguments)

    async def edit():
        settings = {"retention_max_bytes": 50_000}
        return (await rpc("s1", "EditStream", stream=STREAM, settings=settings)).warnings

    with patch.object(shortening, "copy_end", copy_end), patch.object(segment_shift, "write_all", overwrite):
        warnings = await edit()
        if obstacle == "none":
            assert not warnings
        else:
            (warning,) = warnings
            assert f"exceeds its limit on {full}" in warning and "1 MiB" in warning and obstacle in warning
            assert files_with(cluster, full, OLD[0])
        if step == "purge":
            async with cluster.client() as client:
                await CHANGES["purge"](client)
            await wait_removed(cluster)
    if step == "free":
        assert not await edit()
    await wait_removed(cluster)
