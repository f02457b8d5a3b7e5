"""A server whose metadata journal has failed says so, and recovers by itself when its disk works again."""

import pytest
import trio
from virtual_cluster.calls import create, poll, refused, rpc, status
from virtual_cluster.disk import JOURNAL
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import controller, log_of, start, wait_state
from virtual_cluster.steps import (
    elect,
    numbers,
    prepare,
    publish,
    publish_until_acked,
    read_all,
    until,
    wait_healthy,
    within,
)

from liftbridge.client import StatusCode


async def streams_of(name):
    return {each.name for each in (await rpc(name, "FetchMetadata")).streamMetadata}


async def causes_of(asked, name):
    (broker,) = (each for each in (await status(asked)).brokers if each.id == name)
    return [problem.cause for problem in broker.problems]


async def fail_creation(name, stream):
    with refused(StatusCode.INTERNAL, "metadata journal"):
        await create(name, stream)


@pytest.mark.parametrize(
    ("role", "only"), [("controller", None), ("controller", JOURNAL), ("other", JOURNAL)]
)
@scenario
async def test_server_gives_the_reason_and_rejoins(cluster, role, only):
    await cluster.form()
    failing = await prepare(cluster, role)
    other = cluster.others(failing)[0]
    cluster.disks[failing].fail(only=only)
    async with cluster.client(*cluster.others(failing)) as client:
        await poll(lambda: rpc(other, "EditStream", stream="t", reset=["retention_max_bytes"]))
        await wait_state(other, failing, "FENCED")
        await publish_until_acked(client, 11)
        await client.create_stream("meanwhile")
        await trio.sleep(20)
        assert "metadata_failed" in await causes_of(other, failing)
        assert not cluster.readiness(failing).ready

        cluster.disks[failing].repair()
        with within(10, f"{failing} is ready"):
            await until(lambda: cluster.readiness(failing).ready)
        await wait_healthy(cluster)
        assert await causes_of(other, failing) == []
        await elect(client, failing)

    cluster.kill(other)  # from now on, nothing is committed without the repaired journal
    await controller(cluster)
    await create(failing, "later")
    assert await streams_of(failing) >= {"meanwhile", "later"}
    assert sorted(set(await read_all(cluster, failing))) == numbers(1, 11)


@scenario
async def test_cluster_recovers_when_all_journals_have_failed(cluster):
    await cluster.form()
    await prepare(cluster)
    first = await controller(cluster)
    for disk in cluster.disks.values():
        disk.fail(only=JOURNAL)
    await fail_creation(first, "refused")
    await trio.sleep(20)
    for disk in cluster.disks.values():
        disk.repair()
    await wait_healthy(cluster)
    async with cluster.client() as client:
        await client.create_stream("later")
        await publish(client, [11])
    assert await read_all(cluster) == numbers(1, 11)


@scenario
async def test_single_server_serves_reads_and_loses_nothing_after_its_recovery(cluster):
    """No later sync makes the failed file durable, so the server must not go on writing to it."""
    await cluster.form(size=1)
    await prepare(cluster, "s1")
    cluster.disks["s1"].fail(only=JOURNAL)
    await fail_creation("s1", "refused")
    await trio.sleep(30)
    assert log_of("s1").count("has failed") == 1, "further attempts are not logged"
    await fail_creation("s1", "refused")
    assert await read_all(cluster) == numbers(1, 10)
    assert "liftbridge_metadata_failed 1" in cluster.metrics("s1")

    cluster.disks["s1"].repair()
    await wait_healthy(cluster)
    await create("s1", "later")
    cluster.kill("s1", power_lost=True)
    await start(cluster, "s1")
    assert await streams_of("s1") & {"refused", "later"} == {"later"}
    assert await read_all(cluster) == numbers(1, 10)
