"""The status names work that nobody does, without calling the cluster unhealthy."""

import json

import pytest
import trio
from virtual_cluster.calls import rpc
from virtual_cluster.commands import run_command
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.peer_requests import count_requests
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, restart
from virtual_cluster.steps import STREAM, wait_healthy, within

from liftbridge.broker.cluster.live_servers import RESPONSE_TIMEOUT
from liftbridge.broker.status.unattended import MAX_ENTRIES_PER_CAUSE, UNATTENDED
from liftbridge.protocol.conditions import Scope, conditions_of

CURSORS = {"cursors.stream.partitions": 1}
# Enough for two observations of queues and groups.
OBSERVED = 25


async def unattended(client):
    risks = (await client.cluster.status()).risks
    return [(each.cause, len(each.partitions)) for each in risks if each.cause in conditions_of(Scope.WORK)]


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
        document = json.loads(await run_command("cluster status --json", *cluster.addresses()))
        assert document["well"] and document["undone_work"]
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


@pytest.mark.parametrize(("results", "is_named"), [("+---", True), ("---+--", False), ("+------+---", True)])
@scenario
async def test_deaths_count_from_the_last_done_job_however_soon_they_follow(cluster, results, is_named):
    await form_quiet(cluster, CURSORS, size=1)
    async with cluster.client() as client:
        await client.create_stream(STREAM)
        for _ in results:
            await client.publish(STREAM, b"job")
        async with client.queue(STREAM, group="g", max_deliver=1) as jobs:
            for result in results:
                job = await anext(jobs)
                await (job.done() if result == "+" else job.reject("it fails"))
        await trio.sleep(OBSERVED)
        assert await unattended(client) == [("jobs_dying", 1)] * is_named


async def read_one(client):
    await client.create_stream(STREAM)
    await client.publish(STREAM, b"read")
    async with client.consumer("g", "one", streams=[STREAM], start="earliest") as consumer:
        await consumer.batch(1)
        await consumer.checkpoint()


@scenario
async def test_group_with_lag_and_no_member_is_named(cluster):
    await form_quiet(cluster, CURSORS, size=1)
    async with cluster.client() as client:
        await read_one(client)
        await trio.sleep(OBSERVED)
        assert "All is well" in await status_text(cluster)
        await client.publish(STREAM, b"unread")
        await trio.sleep(OBSERVED)
        text = await status_text(cluster)
        assert "All is well" not in text
        assert f"Not done: group 'g' has unread messages and no member ({STREAM}/0)" in text
        async with client.consumer("g", "one", streams=[STREAM]):
            assert await unattended(client) == []


@scenario
async def test_group_that_has_just_caught_up_is_not_named(cluster):
    await form_quiet(cluster, CURSORS, size=1)
    async with cluster.client() as client:
        await read_one(client)
        await client.publish(STREAM, b"unread")
        await trio.sleep(OBSERVED)
        assert await unattended(client) == [("no_member", 1)]
        async with client.consumer("g", "one", streams=[STREAM]) as consumer:
            await consumer.batch(1)
            await consumer.checkpoint()
        assert await unattended(client) == []


@scenario
async def test_deleted_group_is_no_longer_named_by_any_server(cluster):
    await form_quiet(cluster, CURSORS)
    async with cluster.client() as client:
        await read_one(client)
        await client.publish(STREAM, b"unread")
    for name in cluster.names:
        async with cluster.client(name) as client:
            await client.set_cursor("__group:g", STREAM, 0, 0)
            await trio.sleep(OBSERVED)
            assert await unattended(client) == [("no_member", 1)]
            await client.cluster.delete_group("g")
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
        await rpc("m1", "CreateMirror", stream=STREAM, source="eu", source_stream=STREAM)
        await trio.sleep(4 * OBSERVED)
        assert f'group_lag{{group="g",stream="{STREAM}",partition="0"}} 1' in target.metrics("m1")
        assert (await unattended(client), await unattended(mirrored)) == ([("no_member", 1)], [])


async def is_paused(client, stream):
    return (await client.stream(stream)).partitions[0].paused


@pytest.mark.sample("open-1", "paused-3")
@pytest.mark.parametrize(("partition", "size"), [("open", "1"), ("paused", "1"), ("paused", "3")])
@scenario
async def test_work_is_named_after_an_idle_time_and_a_restart(cluster, partition, size):
    idle = {"cursors.stream.auto.pause.time": "3s", "streams.cleaner.interval": "5s"}
    pauses = {"streams.auto.pause.time": "3s"} if partition == "paused" else {}
    await form_quiet(cluster, CURSORS | idle | pauses, size=int(size))
    async with cluster.client() as client:
        await read_one(client)
        async with client.queue(STREAM, group="q") as jobs:
            await (await anext(jobs)).done()
        await client.publish(STREAM, b"unread")
    for restarted in ((), cluster.names):
        for name in restarted:
            await restart(cluster, name)
            await wait_healthy(cluster)
        await trio.sleep(OBSERVED + 10)
        async with cluster.client() as client:
            assert (found := await unattended(client)) == [("no_member", 1), ("no_worker", 1)], found
            assert await is_paused(client, "__cursors")
            assert await is_paused(client, STREAM) == bool(pauses)
    async with cluster.client() as client:
        await client.cluster.purge_queue(STREAM, "q", "open")
        await client.cluster.delete_group("g")
        await trio.sleep(OBSERVED + 10)
        assert await unattended(client) == []


@scenario
async def test_report_follows_the_log_of_a_paused_partition(cluster):
    await form_quiet(cluster, CURSORS | {"streams.auto.pause.time": "1s"}, size=1)
    async with cluster.client() as client:
        await client.create_stream(STREAM)
        await run_jobs(client, 1, succeed=True)
        await client.publish(STREAM, b"job")  # the partition is paused again before the next observation
        await trio.sleep(OBSERVED)
        assert await unattended(client) == [("no_worker", 1)]
        await run_command(f"stream purge {STREAM} --all --yes", *cluster.addresses())
        await trio.sleep(OBSERVED)
        assert await is_paused(client, STREAM)
        assert await unattended(client) == []


@scenario
async def test_many_groups_and_a_stalled_server_make_the_status_neither_long_nor_slow(cluster):
    await form_quiet(cluster, {"cursors.stream.partitions": 3})
    async with cluster.client("s1") as client:
        await client.create_stream(STREAM, replication_factor=3)
        await client.cluster.elect(STREAM, leader="s1")
        for value in (b"read", b"unread"):
            await client.publish(STREAM, value)
        for number in range(5 * MAX_ENTRIES_PER_CAUSE):
            await client.set_cursor(f"__group:g{number}", STREAM, 0, 0)
        await trio.sleep(OBSERVED)
        listed = [("no_member", 1)] * MAX_ENTRIES_PER_CAUSE
        assert await unattended(client) == listed
        cluster.pause("s3")
        with within(RESPONSE_TIMEOUT + 0.1, "the status waits for the server once"):
            assert await unattended(client) == listed
