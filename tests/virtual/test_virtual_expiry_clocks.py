"""Whether a key has expired does not depend on the server that is asked, or on how, when a clock jumps."""

import pytest
import trio
from chaos.changing_values import current_values
from chaos.copies import back_up_and_restore
from virtual_cluster.calls import all_values, poll
from virtual_cluster.compacted_stream import (
    FILLED,
    KEY,
    LONG_RETENTION,
    compacted_stream,
    expiry_tombstones,
    fill_and_wait,
    put,
    status_text,
)
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, files_with, start, stop
from virtual_cluster.side_streams import start_mirror
from virtual_cluster.steps import STREAM

import liftbridge.client as lc


async def check_held(client):
    with pytest.raises(lc.ConflictError):
        await client.append(STREAM, KEY, [b"taken"], after=None)
    assert (await current_values(client, STREAM)).get(KEY) == b"held"
    assert (await client.latest(STREAM, key=KEY)).value == b"held"
    assert b"held" in await all_values("s1")


async def remove_other_deletions(client):
    await put(client, b"", b"deleted")
    await fill_and_wait(client)


@scenario
async def test_value_from_a_fast_clock_is_live_everywhere_until_its_tombstone(cluster):
    async with compacted_stream(cluster, servers={"streams.scrub.interval": "2s"}) as client:
        cluster.machines["s1"].set_clock(25)
        await put(client, b"held", ttl=b"200ms")
        await trio.sleep(1.5)
        cluster.machines["s1"].set_clock(0)
        await remove_other_deletions(client)
        for name in cluster.names:
            await choose_leader(cluster, name)
            await check_held(client)
        assert await status_text(client) == "[]"
        await poll(lambda: expiry_tombstones("s1"), seconds=30)
        assert await current_values(client, STREAM) == FILLED


@scenario
async def test_value_from_a_slow_clock_leaves_no_replica_without_a_tombstone(cluster):
    async with compacted_stream(cluster) as client:
        await remove_other_deletions(client)
        cluster.machines["s1"].set_clock(-1800)
        await put(client, b"held", ttl=b"25m")
        await trio.sleep(1.5)
        cluster.machines["s1"].set_clock(0)
        await remove_other_deletions(client)
        await check_held(client)
        assert all(files_with(cluster, name, b"held") for name in cluster.names)
        await choose_leader(cluster, "s2")  # which knows only the stored time
        await poll(lambda: expiry_tombstones("s2"))


@pytest.mark.sample
@pytest.mark.parametrize("seconds", [-1800, 1800])
@pytest.mark.parametrize("server", ["s1", "s2"])
@scenario
async def test_lock_outlasts_a_jump_and_a_failover(cluster, server, seconds):
    async with compacted_stream(cluster, servers=LONG_RETENTION) as client:
        await put(client, b"held", ttl=b"15")
        await trio.sleep(1)
        cluster.machines[server].set_clock(seconds)
        await check_held(client)
        await fill_and_wait(client, 1)
        cluster.kill("s1")
        await start(cluster, "s1")
        await choose_leader(cluster, "s2")
        await check_held(client)
        cluster.machines[server].set_clock(0)
        await poll(lambda: expiry_tombstones("s2"), seconds=20)


@pytest.mark.parametrize("tombstones", [True, False])
@scenario
async def test_copies_from_a_fast_leader_have_the_live_value(cluster, tombstones):
    cluster.machine("s2").set_clock(1800)
    async with compacted_stream(cluster, compact_tombstones=tombstones) as client:
        await put(client, b"held", ttl=b"25m")
        await choose_leader(cluster, "s2")
        await back_up_and_restore(client, STREAM, "restored")
        await client.cluster.elect("restored", leader="s1")
        assert await current_values(client, "restored") == {KEY: b"held"}
        await start_mirror(cluster)
        await poll(lambda: all_values("m1"), lambda found: b"held" in found)


@scenario
async def test_key_of_a_single_server_expires_on_time_after_the_clock_was_set_back(cluster):
    async with compacted_stream(cluster, 1, LONG_RETENTION) as client:
        await put(client, b"held", ttl=b"10")
        await trio.sleep(2)
        cluster.machines["s1"].set_clock(-1800)
        await trio.sleep(7)
        await check_held(client)
        await trio.sleep(2)
        assert len(await expiry_tombstones("s1")) == 1


@scenario
async def test_expired_value_without_a_tombstone_stays_hidden_after_a_restart(cluster):
    async with compacted_stream(cluster) as client:
        await put(client, b"held", ttl=b"2")
        await client.set_readonly(STREAM)
        await trio.sleep(3)
        await stop(cluster, *cluster.names)
        await start(cluster, *cluster.names)
        assert await client.latest(STREAM, key=KEY) is None
        for name in cluster.names:
            assert b"held" not in await all_values(name, readISRReplica=True)
