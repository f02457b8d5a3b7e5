"""No stream has an age limit unless somebody asked for one, or it had the default of the previous release."""

from datetime import timedelta

import trio
from virtual_cluster.calls import all_values, create, poll_for, refused, rpc, send
from virtual_cluster.moments import create_unfinished_upgrade
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, start, stop
from virtual_cluster.steps import wait_healthy

from liftbridge.client import StatusCode

DAY = 24 * 3600
WEEK_MS = 7 * DAY * 1000


async def limits():
    """Return the age limit of each stream in ms, and whether that is a setting of the stream."""
    found = (await rpc("s1", "DescribeStreams")).streams
    return {
        each.stream: (each.settings.retention_max_age, "retention_max_age" in each.settings.own)
        for each in found
    }


async def form_as_previous_release(cluster):
    """Streams store no limit while the configuration has one, and those of 0.9.0 stored none either."""
    create_unfinished_upgrade(cluster.machine("s1").disk.directory, "s1")
    await form_quiet(cluster, {"cursors.stream.partitions": 1}, size=1)
    await restart(cluster, {"streams.retention.max.age": "1000d"})


async def restart(cluster, settings=None):
    await stop(cluster, "s1")
    await start(cluster, "s1", settings=settings)
    await wait_healthy(cluster)


@scenario
async def test_only_the_activity_stream_has_a_limit_by_default(cluster):
    await form_quiet(cluster, {"activity.stream.enabled": True, "cursors.stream.partitions": 1}, size=1)
    await create("s1", "orders")
    assert await limits() == {"orders": (0, False), "__activity": (WEEK_MS, False), "__cursors": (0, True)}


@scenario
async def test_upgrade_keeps_the_former_default_except_for_jobs_and_dead_letters(cluster):
    await form_as_previous_release(cluster)
    async with cluster.client() as client:
        for name in "events", "jobs", "paused":
            await client.create_stream(name, partitions=2)
            await client.publish(name, b"x", partition=0)
        await client.create_stream("own", retention_max_age=timedelta(days=30))
        await client.create_stream("keyed", keyed=True)
        await client.pause_stream("paused")
        async with client.queue("jobs", group="g") as jobs:
            await (await anext(jobs)).reject("bad")
    await poll_for([b"x"], lambda: all_values("s1", "jobs.dead"))
    await restart(cluster)
    await create("s1", "new")
    expected = {
        "events": (WEEK_MS, True),
        "paused": (WEEK_MS, True),
        "jobs": (0, True),
        "jobs.dead": (0, True),
        "own": (30 * DAY * 1000, True),
        "keyed": (0, False),
        "new": (0, True),
        "__cursors": (0, True),
    }
    await poll_for(expected, limits)
    with refused(StatusCode.INVALID_ARGUMENT, "--retention-max-age 0s"):
        await rpc("s1", "EditStream", stream="events", settings={"keyed": True})
    await rpc("s1", "EditStream", stream="events", reset=["retention_max_age"])
    await trio.sleep(10)
    await rpc("s1", "FinishUpgrade")
    assert await limits() == expected | {"events": (0, True)}


@scenario
async def test_stream_with_older_messages_has_not_had_the_default(cluster):
    """An operator has removed a longer limit from the configuration, together with the upgrade."""
    cluster.machine("s1").set_clock(-20 * DAY)
    await form_as_previous_release(cluster)
    await create("s1", "archive")
    await send("s1", b"old", stream="archive")
    cluster.machine("s1").set_clock(0)
    await restart(cluster)
    await rpc("s1", "FinishUpgrade")
    assert (await limits())["archive"] == (0, True)


@scenario
async def test_configured_limit_stays_a_matter_of_the_configuration(cluster):
    await form_as_previous_release(cluster)
    await create("s1", "orders")
    await rpc("s1", "FinishUpgrade")
    assert (await limits())["orders"] == (1000 * DAY * 1000, False)
