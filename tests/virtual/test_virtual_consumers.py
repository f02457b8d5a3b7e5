"""Forwarded subscriptions, queues and groups while their leaders are paused or die."""

import itertools

import pytest
import trio
from virtual_cluster.calls import (
    all_messages,
    create,
    poll,
    reassign,
    refused,
    rpc,
    send_all,
    subscription,
    values,
)
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    choose_leader,
    form_quiet,
    leader,
    restart,
    start,
    stop,
    wait_isr,
)
from virtual_cluster.steps import STREAM, wait_healthy
from virtual_cluster.workers import QUEUE, wait_figures, worker_at
from virtual_cluster.workload import Workload, server_settings

from liftbridge.client import StatusCode, UnavailableError
from liftbridge.proto import api_pb2

CURSORS = {"cursors.stream.partitions": 1}
DEAD_LETTERS = f"{STREAM}.dead"


async def form_with_jobs(cluster, count):
    """Form a cluster in which s1 leads the stream."""
    await form_quiet(cluster, CURSORS)
    await wait_isr(cluster, stream="__cursors")
    await create("s1", replicationFactor=3)
    await choose_leader(cluster, "s1")
    await send_all("s1", [b"job"] * count)


@scenario
async def test_forwarded_subscription_ends_when_its_leader_is_paused_or_killed(cluster):
    await form_with_jobs(cluster, 1)
    async with subscription("s2") as call:
        cluster.pause("s1")
        with refused(StatusCode.UNAVAILABLE):
            await call.receive()
    second = await leader(cluster)
    cluster.resume("s1")
    await wait_isr(cluster)
    async with subscription("s1") as call:
        cluster.kill(second)
        with refused(StatusCode.UNAVAILABLE, "forwards this call to server"):
            await call.receive()
    assert await poll(lambda: values("s1", 1)) == [b"job"]


@scenario
async def test_jobs_keep_their_state_when_leaders_are_paused_and_killed(cluster):
    await form_with_jobs(cluster, 8)
    async with worker_at("s1", 5) as old:
        await old.offsets(5)
        await old.settle(start=[2], done=[1], reject=[{"offset": 0}], credit=0)
        await wait_figures("s1", dead_letters=1)
        await wait_isr(cluster, stream=DEAD_LETTERS)
        cluster.pause("s1")
        late = await old.send(done=[4])
        second = await leader(cluster)
        working = [{"offset": offset, "delivery": 1} for offset in (2, 3)]
        async with worker_at(second, working=working) as worker:
            assert (await worker.offsets(4), worker.lost) == ([4, 5, 6, 7], [])
            cluster.resume("s1")
            with refused(StatusCode.UNAVAILABLE):
                await old.receive_until_end()
            assert old.confirmed < late
            await wait_healthy(cluster)
            await worker.settle(done=[2, 3, 4, 7], reject=[{"offset": 5}])
            cluster.kill(second)
    third = await leader(cluster)
    (asked,) = cluster.others(second, third)
    async with worker_at(third) as worker:
        assert await worker.offsets(1) == [6]
        await wait_figures(asked, done=5, dead=2, dead_letters=2, waiting=1)
        letters = await all_messages(await leader(cluster, DEAD_LETTERS), DEAD_LETTERS)
        assert [letter.headers["Liftbridge-Dead-Offset"] for letter in letters] == [b"0", b"5"]
        assert (await rpc(asked, "RetryDeadJobs", **QUEUE)).retried == 2
        assert await worker.offsets(2) == [0, 5]


@scenario
async def test_job_stays_with_its_worker_when_the_leader_is_paused(cluster):
    await form_with_jobs(cluster, 2)
    async with cluster.client("s1") as client, client.queue(STREAM, group="g") as jobs:
        job = await anext(jobs)
        cluster.pause("s1")
        await job.done()
        following = await anext(jobs)
        assert (following.offset, following.delivery) == (1, 1)


@scenario
async def test_dead_letters_do_not_wait_for_a_server_that_is_down(cluster):
    await form_with_jobs(cluster, 1)
    await stop(cluster, "s3")
    async with worker_at("s1") as worker:
        await worker.offsets(1)
        await worker.settle(reject=[{"offset": 0}])
        await wait_figures("s1", dead_letters=1)
    await wait_isr(cluster, "s1", "s2", stream=DEAD_LETTERS)
    await start(cluster, "s3")
    await wait_isr(cluster, stream=DEAD_LETTERS)


@scenario
async def test_start_of_a_group_never_replaces_a_position(cluster):
    """The coordinator learns late where the stream ends. A member has handled messages meanwhile."""
    assignments = []

    async def begin(name, **member):
        start = {"position": api_pb2.NEW_ONLY}
        assignments.append(await rpc(name, "FetchConsumerGroupAssignments", start=start, **member))

    await form_quiet(cluster, CURSORS | {"cursors.stream.replication.factor": 1})
    assert await leader(cluster, "__cursors") == "s1"
    await create("s1")
    await reassign("s1", ["s3"])
    await send_all("s1", [b"x"] * 10)
    for coordinator in "s1", "s2":
        member = {"groupId": f"of-{coordinator}", "consumerId": "c"}
        cursor = {"stream": STREAM, "cursorId": f"__group:of-{coordinator}"}
        joined = await rpc("s1", "JoinConsumerGroup", streams=[STREAM], **member)
        assert joined.coordinator == coordinator
        assignments.clear()
        cluster.pause("s3")
        async with trio.open_nursery() as tasks:
            tasks.start_soon(lambda: begin(coordinator, epoch=joined.epoch, **member))  # noqa: B023
            await trio.sleep(0.2)
            await rpc("s1", "SetCursor", offset=4, **cursor)
            assert not assignments
            cluster.resume("s3")
        assert (await rpc("s1", "FetchCursor", **cursor)).offset == 4
        begun = cursor | {"cursorId": f"__group-begun:of-{coordinator}"}
        assert (await rpc("s1", "FetchCursor", **begun)).offset == 1, "the coordinator has chosen a start"


@pytest.mark.long
@scenario
async def test_any_server_may_die_after_rolling_restarts(cluster):
    """Busy, idle and paused streams, cursors and groups go on each time."""
    await cluster.form(server_settings() | CURSORS | {"cursors.stream.auto.pause.time": "1s"})
    workload = Workload(cluster)
    await workload.prepare()
    await workload.start()
    numbers, read = itertools.count(), []

    async def consume():
        async with client.consumer("team", streams=["idle"], start="earliest") as messages:
            async for message in messages:
                read.append(message.value)  # noqa: PERF401

    async def check_everything_works():
        number = next(numbers)
        await client.set_cursor("audit", "paused", 0, number)
        assert await client.fetch_cursor("audit", "paused", 0) == number
        for stream in "idle", "paused":
            await client.publish(stream, b"%d" % number, at_least_once=True)
        await poll(lambda: b"%d" % number in read)
        await client.pause_stream("paused")

    async with cluster.client(timeout=30) as client, trio.open_nursery() as tasks:
        for stream in "idle", "paused":
            await client.create_stream(stream, replication_factor=3)
        tasks.start_soon(consume)
        await check_everything_works()
        for name in cluster.names:
            await wait_healthy(cluster)
            await restart(cluster, name)
        for name in cluster.names:
            await wait_healthy(cluster)
            cluster.kill(name)
            await check_everything_works()
            await start(cluster, name)
        tasks.cancel_scope.cancel()
    await workload.finish()


@scenario
async def test_checkpoint_reports_an_outage_while_the_positions_have_no_usable_leader(cluster):
    await form_with_jobs(cluster, 1)
    await choose_leader(cluster, "s1", "__cursors")
    await stop(cluster, "s2")  # so that no majority can replace s1
    with pytest.raises(UnavailableError, match="not partition leader"):  # leaving cannot store them either
        async with (
            cluster.client("s1") as client,
            client.consumer("g", streams=[STREAM], start="earliest", auto_checkpoint=False) as consumer,
        ):
            await consumer.batch()
            cluster.disks["s1"].fail()
            with pytest.raises(UnavailableError, match="not partition leader") as outage:
                await consumer.checkpoint()
            assert outage.value.code is StatusCode.UNAVAILABLE
