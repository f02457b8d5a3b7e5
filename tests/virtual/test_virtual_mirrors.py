"""Mirrors while their source or their own servers die, stay silent, or lose messages."""

import shutil
import time
from pathlib import Path

import trio
from virtual_cluster.calls import (
    all_messages,
    all_values,
    create,
    described,
    poll,
    poll_for,
    reassign,
    refused,
    rpc,
    send,
    send_all,
    status,
)
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, restart, start, stop, wait_isr
from virtual_cluster.side_streams import MIRROR_SECONDS
from virtual_cluster.steps import STREAM

from liftbridge.client import StatusCode

CURSORS = {"cursors.stream.partitions": 2}


def sources(*names):
    """Return the settings of a server for which these servers are the source `eu`."""
    Path("sources.yaml").write_text(f"eu:\n  servers: {[f'{HOST}:{PORTS[name]}' for name in names]}\n")
    return {"mirrors.sources.file": "sources.yaml"}


async def form_pair(cluster, settings=None, size=1):
    """Form the source, and return the cluster of the mirrors, which has the server m1."""
    await form_quiet(cluster, settings, size=size)
    await form_quiet(target := cluster.another(), sources(*cluster.names) | (settings or {}), size=1)
    return target


async def mirror(stream=STREAM):
    await rpc("m1", "CreateMirror", stream=stream, source="eu", source_stream=STREAM)


async def promote(stream=STREAM, **fields):
    """Promote a mirror, and return its last offset."""
    (partition,) = (await rpc("m1", "PromoteMirror", stream=stream, **fields)).partitions
    return partition.last_offset


async def column(name, stream=STREAM):
    (found,) = (await rpc("m1", "DescribeStreams", streams=[stream])).streams
    return next(iter(getattr(found, name)), None)


async def wait_copied(count, stream=STREAM):
    await poll_for(count - 1, lambda: column("high_watermark", stream))


async def problem(cause, text="", stream=STREAM):
    """Wait until the mirror has a problem with this cause and this text in its reason, and return it."""

    async def matching():
        found = [each.problem for each in (await rpc("m1", "DescribeStreams", streams=[stream])).problems]
        return [each for each in found if each.cause == cause and text in each.reason]

    return (await poll(matching))[0]


async def content(name, stream=STREAM):
    """Return what has to be the same in a mirror and in its source."""
    found = await all_messages(name, stream)
    return [(each.offset, each.timestamp, each.key, each.value, each.subject, each.headers) for each in found]


@scenario
async def test_server_that_is_down_costs_a_mirror_no_replica(cluster):
    await form_quiet(cluster, sources("s1"))  # it is its own source
    await create("s1", replicationFactor=3)
    await stop(cluster, "s3")
    request = {"stream": "copy", "source": "eu", "source_stream": STREAM}
    assert (await rpc("s1", "CreateMirror", **request)).replication_factor == 2
    await start(cluster, "s3")
    await wait_isr(cluster, stream="copy")


@scenario
async def test_unclean_election_stops_only_the_mirrors_that_have_lost_messages(cluster):
    await form_pair(cluster, size=3)
    await create("s1", replicationFactor=2)
    await reassign("s1", ["s2", "s3"])
    await send_all("s1", [b"common"] * 3)
    for stream in "ahead", "behind":
        await mirror(stream)
        await wait_copied(3, stream)
    await rpc("m1", "PauseStream", name="behind")
    cluster.kill("s2")
    await wait_isr(cluster, "s3")
    await send_all("s3", [b"lost"] * 2)
    await wait_copied(5, "ahead")
    cluster.kill("s3")
    await start(cluster, "s2")
    await poll(lambda: status("s1"), lambda found: found.offline)
    await rpc("s1", "ElectLeaders", stream=STREAM, unclean=True)
    await problem("mirror_diverged", "3 to 4 in an unclean election", "ahead")
    await send_all("s2", [b"after"] * 4)
    assert await promote("behind", catch_up_ms=20_000) == 6
    assert await content("m1", "behind") == await content("s2")
    assert await all_values("m1", "ahead") == [b"common"] * 3 + [b"lost"] * 2


@scenario
async def test_mirror_survives_kills_and_is_promoted_without_its_source(cluster):
    target = await form_pair(cluster)
    await create("s1")
    await mirror()
    for count, (side, name) in enumerate([(cluster, "s1"), (target, "m1")], 1):
        side.kill(name)
        await start(side, name)
        await send("s1", b"%d" % count)
        await wait_copied(count)
    cluster.kill("s1")
    assert "continues by itself" in (await problem("mirror_unreachable")).advice
    assert f'mirror_lag{{stream="{STREAM}"' not in target.metrics("m1")
    assert f'mirror_behind_seconds{{stream="{STREAM}"' in target.metrics("m1")
    assert await promote() == 1
    target.kill("m1")
    await start(target, "m1")
    assert (await send("m1", b"new")).offset == 2
    assert await promote() == 1


@scenario
async def test_mirror_of_a_silent_source_does_not_show_a_lag_of_zero(cluster):
    target = await form_pair(cluster)
    await create("s1")
    await mirror()
    await poll_for(0, lambda: column("mirror_lag"))
    assert "\nliftbridge_mirror_lag_max 0" in target.metrics("m1")
    cluster.pause("s1")
    await poll_for(-1, lambda: column("mirror_lag"), MIRROR_SECONDS)
    assert not (await rpc("m1", "DescribeStreams", streams=[STREAM])).problems  # the connection is still open
    assert "\nliftbridge_mirror_lag" not in target.metrics("m1")
    cluster.resume("s1")
    await poll_for(0, lambda: column("mirror_lag"))


@scenario
async def test_mirror_stops_for_good_when_its_source_is_set_back(cluster):
    target = await form_pair(cluster)
    await create("s1")
    await send("s1", b"kept")
    await stop(cluster, "s1")
    shutil.copytree(cluster.directories["s1"], "snapshot")
    await start(cluster, "s1")
    await send_all("s1", [b"lost"] * 2)
    await mirror()
    await wait_copied(3)
    await stop(cluster, "s1")
    shutil.rmtree(cluster.directories["s1"])
    shutil.copytree("snapshot", cluster.directories["s1"])
    await start(cluster, "s1")
    await problem("mirror_diverged", "continues at offset 1")
    await send_all("s1", [b"other"] * 5)
    await problem("mirror_diverged", "has stopped")
    await rpc("s1", "PurgeStream", stream=STREAM, before_offset=4)  # nothing is left to compare
    target.kill("m1")
    await start(target, "m1")
    await problem("mirror_diverged", "has stopped")
    assert await all_values("m1") == [b"kept", b"lost", b"lost"]


@scenario
async def test_mirror_never_continues_with_another_stream_of_the_same_name(cluster):
    await form_pair(cluster)
    await create("s1")
    await send("s1", b"first life")
    await mirror()
    await wait_copied(1)
    await rpc("s1", "DeleteStream", name=STREAM)
    await create("s1")
    await send_all("s1", [b"second life"] * 3)
    assert "promote" in (await problem("mirror_source_gone", "a new one has its name")).advice
    assert await column("mirror_lag") == -1
    with refused(StatusCode.FAILED_PRECONDITION, "cannot catch up"):
        await promote(catch_up_ms=500)
    assert await promote() == 0


@scenario
async def test_mirror_follows_a_source_that_pauses_or_is_readonly(cluster):
    async def wait_paused():
        return (await poll(lambda: described("s1"), lambda found: found.paused)).pauseTimestamps

    await form_pair(cluster)
    await create("s1", autoPauseTime={"value": 300})
    await send("s1", b"a")
    await wait_paused()
    await mirror()
    await wait_copied(1)
    paused = await wait_paused()
    later = time.time_ns() + 5 * 10**9
    await poll(lambda: column("mirror_time"), lambda complete: complete > later)
    assert (await described("s1")).pauseTimestamps == paused
    assert not (await described("m1")).paused
    await send("s1", b"b")
    for readonly in True, False:
        await rpc("s1", "SetStreamReadonly", name=STREAM, readonly=readonly)
        await wait_copied(2)
    await send("s1", b"c")
    await wait_copied(3)


@scenario
async def test_paused_source_stays_paused(cluster):
    await form_pair(cluster, CURSORS)
    await create("s1")
    await send_all("s1", [b"x"] * 3)
    await rpc("s1", "PauseStream", name=STREAM)
    paused = (await described("s1")).pauseTimestamps
    await restart(cluster, "s1")
    await mirror()
    await wait_copied(3)
    await restart(cluster, "s1")
    assert await promote(catch_up_ms=20_000) == 2
    assert (await described("s1")).pauseTimestamps == paused


@scenario
async def test_consumers_continue_after_the_loss_of_the_source(cluster):
    async def wait_jobs(client, **expected):
        async def counts():
            (queue,) = await client.cluster.queues(STREAM, "g")
            return {name: getattr(queue, name) for name in expected}

        await poll_for(expected, counts)

    target = await form_pair(cluster, CURSORS)
    await create("s1")
    await send_all("s1", [b"%d" % number for number in range(5)])
    async with cluster.client() as there:
        async with there.queue(STREAM, group="g") as jobs:
            await (await anext(jobs)).done()
            await (await anext(jobs)).reject("bad")
            await (await anext(jobs)).retry(after=3600)
        await wait_jobs(there, done=1, dead_letters=1, delayed=1, waiting=2)
        await there.publish(STREAM, b"5", headers={"Nats-Msg-Id": b"five"})
        await there.set_cursor("__group:readers", STREAM, 0, 3)
        await there.set_cursor("mine", STREAM, 0, 2)
    await mirror()
    confirmed = time.time_ns()
    await poll(lambda: column("mirror_state_time"), lambda copied: copied > confirmed)
    cluster.kill("s1")
    lost = time.time_ns()
    await problem("mirror_unreachable")
    await trio.sleep(15)  # a poll of the state fails, and stores the time of the last one
    target.kill("m1")
    await start(target, "m1")

    async with target.client() as here:
        promotion = await here.cluster.promote(STREAM)
        assert confirmed < promotion.consumer_state_time <= lost and not promotion.warnings
        assert (await here.cluster.promote(STREAM)).consumer_state_time == promotion.consumer_state_time
        assert (await here.stream(f"{STREAM}.dead")).mirror is None
        assert await here.fetch_cursor("mine", STREAM, 0) == 2
        assert (await here.publish(STREAM, b"5", headers={"Nats-Msg-Id": b"five"})).offset == 5
        async with here.consumer("readers", streams=[STREAM]) as messages:
            assert (await anext(messages)).value == b"4"
        await wait_jobs(here, done=1, dead=1, delayed=1, waiting=3)
        assert (await here.cluster.retry_dead_jobs(STREAM, "g")).retried == 1
        async with here.queue(STREAM, group="g") as jobs:
            assert sorted([(await anext(jobs)).value for _ in range(4)]) == [b"1", b"3", b"4", b"5"]
