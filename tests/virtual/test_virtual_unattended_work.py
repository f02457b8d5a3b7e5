"""The status names work that nobody does, without calling the cluster unhealthy."""

import json

import trio
from virtual_cluster.calls import rpc
from virtual_cluster.commands import run_command
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.peer_requests import count_requests
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM

from liftbridge.broker.status.unattended import UNATTENDED
from liftbridge.protocol.names import UNATTENDED_CAUSES

CURSORS = {"cursors.stream.partitions": 1}
# Enough for two observations of queues and groups.
OBSERVED = 25


async def unattended(client):
    risks = (await client.cluster.status()).risks
    return [(each.cause, len(each.partitions)) for each in risks if each.cause in UNATTENDED_CAUSES]


async def status_text(cluster):
    """Return the output of a status that waits. The command must exit with status 0."""
    return await run_command("cluster status --wait", *cluster.addresses())


async def run_jobs(client, count, *, succeed):
    for _ in range(count):
        await client.publish(STREAM, b"job")
    async with client.queue(STREAM, group="g") as jobs:
        for _ in range(count):
            job = await anext(jobs)
            await (job.done() if succeed else job.reject("it fails"))
    await trio.sleep(OBSERVED)


async def abandon_queue(client, partitions):
    """Create a queue that has a waiting job in each partition, and no worker."""
    await client.create_stream(STREAM, partitions=partitions, replication_factor=3)
    async with client.queue(STREAM, group="g"):
        await trio.sleep(1)
    await trio.sleep(OBSERVED)
    assert await unattended(client) == []
    for partition in range(partitions):
        await client.publish(STREAM, b"job", partition=partition)
    await trio.sleep(OBSERVED)


@scenario
async def test_waiting_jobs_without_a_worker_are_named(cluster):
    await form_quiet(cluster, CURSORS)
    async with cluster.client() as client:
        await abandon_queue(client, 12)
        requests = count_requests()
        assert await unattended(client) == [("no_worker", 12)]
        assert requests[UNATTENDED.name] <= len(cluster.names) and not requests["queues.describe"]
        text = await status_text(cluster)
        assert "The servers are well, but some work is not being done: 3 servers" in text
        assert f"Not done: queue 'g' of stream '{STREAM}' has waiting jobs and no worker" in text
        assert json.loads(await run_command("cluster status --json", *cluster.addresses()))["well"]
        await client.cluster.pause_queue(STREAM, "g")
        assert await unattended(client) == []
        await client.cluster.resume_queue(STREAM, "g")
        async with client.queue(STREAM, group="g"):
            await trio.sleep(1)
            assert "All is well" in await status_text(cluster)


@scenario
async def test_servers_that_decline_the_request_are_healthy(cluster):
    await form_quiet(cluster, CURSORS)
    async with cluster.client() as client:
        await abandon_queue(client, 3)
        count_requests(declined=[UNATTENDED.name])
        assert "3 servers" in await status_text(cluster)


@scenario
async def test_jobs_that_all_die_are_named_until_one_is_done_or_they_are_purged(cluster):
    await form_quiet(cluster, CURSORS, size=1)
    async with cluster.client() as client:
        await client.create_stream(STREAM)
        await run_jobs(client, 3, succeed=False)
        assert await unattended(client) == [("jobs_dying", 1)]
        assert f"the latest jobs of queue 'g' of stream '{STREAM}' have all died" in await status_text(
            cluster
        )
        await run_jobs(client, 1, succeed=True)
        await run_jobs(client, 2, succeed=False)
        assert "All is well" in await status_text(cluster)
        await run_jobs(client, 1, succeed=False)
        assert await unattended(client) == [("jobs_dying", 1)]
        await client.cluster.purge_queue(STREAM, "g", "dead")
        assert await unattended(client) == []


async def read_one(client):
    await client.create_stream(STREAM)
    await client.publish(STREAM, b"read")
    async with client.consumer("g", "one", streams=[STREAM], start="earliest") as consumer:
        await consumer.batch(1)
        await consumer.checkpoint()
        await trio.sleep(OBSERVED)


@scenario
async def test_group_with_lag_and_no_member_is_named_long_after_it_has_left(cluster):
    await form_quiet(cluster, CURSORS, size=1)
    async with cluster.client() as client:
        await read_one(client)
        await trio.sleep(700)
        assert "All is well" in await status_text(cluster)
        await client.publish(STREAM, b"unread")
        await trio.sleep(OBSERVED)
        text = await status_text(cluster)
        assert "All is well" not in text
        assert f"Not done: group 'g' has unread messages and no member ({STREAM}/0)" in text
        async with client.consumer("g", "one", streams=[STREAM]):
            assert await unattended(client) == []


@scenario
async def test_positions_that_a_mirror_copies_need_no_member(cluster):
    await form_quiet(cluster, CURSORS, size=1)
    await trio.Path("sources.yaml").write_text(f"eu:\n  servers: ['{HOST}:{PORTS['s1']}']\n")
    target = cluster.another()
    await form_quiet(target, CURSORS | {"mirrors.sources.file": "sources.yaml"}, size=1)
    async with cluster.client() as client, target.client() as mirrored:
        await read_one(client)
        await client.publish(STREAM, b"unread")
        # Without an HTTP endpoint, a server observes only the groups that have had a member there.
        await mirrored.create_stream("other")
        async with mirrored.consumer("g", "one", streams=["other"]):
            await trio.sleep(OBSERVED)
        await rpc("m1", "CreateMirror", stream=STREAM, source="eu", source_stream=STREAM)
        await trio.sleep(4 * OBSERVED)
        assert f'group_lag{{group="g",stream="{STREAM}",partition="0"}} 1' in target.metrics("m1")
        assert (await unattended(client), await unattended(mirrored)) == ([("no_member", 1)], [])
