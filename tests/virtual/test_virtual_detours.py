"""The link between s2 and s3 breaks, while both still reach the controller s1, NATS and all clients."""

import itertools
from pathlib import Path

import pytest
import trio
from virtual_cluster.calls import (
    all_messages,
    create,
    described,
    poll,
    poll_for,
    refused,
    rpc,
    send,
    send_all,
    status,
    subscription,
    values,
)
from virtual_cluster.link_faults import LINK_FAULTS, break_link
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, restart, wait_isr, wait_log
from virtual_cluster.steps import STREAM, wait_healthy, within
from virtual_cluster.workers import QUEUE, wait_figures, worker_at

from liftbridge.client import StatusCode
from liftbridge.proto import api_pb2

CURSORS = "__cursors"
SETTINGS = {"cursors.stream.partitions": 1}
DEAD_LETTERS = f"{STREAM}.dead"


async def form(cluster, settings=None, size=3):
    """Form a cluster in which s2 leads the stream, which has six messages, and s3 leads the cursors."""
    await form_quiet(cluster, SETTINGS | (settings or {}), size=size)
    await create("s1", replicationFactor=size)
    await lead(cluster, "s2", STREAM)
    await lead(cluster, "s3", CURSORS)
    await send_all("s2", [b"job"] * 6)


async def lead(cluster, name, stream):
    await wait_isr(cluster, stream=stream)
    await choose_leader(cluster, name, stream)


async def break_link_and_settle(cluster, fault="silent"):
    """Break the link, and wait until the replicas that it cuts from their leaders are out of sync."""
    break_link(cluster, fault, "s2", "s3")
    await trio.sleep(10)


@pytest.mark.sample("silent-from-first", "reset")
@pytest.mark.parametrize("fault", LINK_FAULTS)
@scenario
async def test_queues_cursors_and_commands_work_at_both_ends(cluster, fault):
    await form(cluster)
    await break_link_and_settle(cluster, fault)

    async with worker_at("s3", 3) as worker:  # the call goes to s2, which stores its state at s3
        assert await worker.offsets(3) == [0, 1, 2]
        await worker.settle(done=[0, 1, 2])
        for name in "s2", "s3":
            await wait_figures(name, done=3)

    await rpc("s2", "SetCursor", stream=STREAM, cursorId="c", offset=4)
    assert (await rpc("s2", "FetchCursor", stream=STREAM, cursorId="c")).offset == 4
    assert await values("s3", 6) == [b"job"] * 6

    (stream,) = (await rpc("s3", "DescribeStreams", streams=[STREAM])).streams
    assert list(stream.high_watermark) == [5]
    (purged,) = (await rpc("s3", "PurgeStream", stream=STREAM, before_offset=1)).partitions
    assert purged.removed == 1
    erased = await poll(
        lambda: rpc("s3", "DeleteMessages", stream=STREAM, offsets=[3]), lambda found: not found.pending
    )
    assert sorted(erased.erased_on) == ["s1", "s2", "s3"]


@scenario
async def test_running_worker_continues_and_no_job_is_repeated(cluster):
    await form(cluster)
    async with cluster.client("s2") as client, client.queue(STREAM, group="g") as jobs:
        for offset in range(6):
            if offset == 2:
                break_link(cluster, "silent", "s2", "s3")
            if offset == 4:
                cluster.network.heal()
            with within(10, f"job {offset} is done"):
                job = await anext(jobs)
                await job.done()
            assert (job.offset, job.delivery) == (offset, 1)
    await wait_figures("s3", done=6)


@pytest.mark.parametrize("stream", ["new", "led-by-s3"])
@scenario
async def test_dead_letters_are_stored_and_retried(cluster, stream):
    await form(cluster)
    if stream == "led-by-s3":
        await create("s1", DEAD_LETTERS, replicationFactor=3)
        await lead(cluster, "s3", DEAD_LETTERS)
    await break_link_and_settle(cluster)
    async with worker_at("s2") as worker:
        await worker.offsets(6)
        await worker.settle(reject=[{"offset": 0}])
        await wait_figures("s3", dead_letters=1)
        (letter,) = await all_messages("s2", DEAD_LETTERS)
        assert letter.headers["Liftbridge-Dead-Offset"] == b"0"
        assert (await rpc("s3", "RetryDeadJobs", **QUEUE)).retried == 1
        assert await worker.offsets(1) == [0]


@scenario
async def test_groups_start_at_every_coordinator_and_through_every_server(cluster):
    """A coordinator asks the stream's leader for the start of a group, and stores it with the cursors."""
    await form(cluster)
    await break_link_and_settle(cluster)
    for coordinator, entry in ("s1", "s1"), ("s2", "s3"), ("s3", "s2"):
        member = {"groupId": f"of-{coordinator}", "consumerId": "c"}
        joined = await rpc(entry, "JoinConsumerGroup", streams=[STREAM], **member)
        assert joined.coordinator == coordinator
        start = {"position": api_pb2.NEW_ONLY}
        await rpc(entry, "FetchConsumerGroupAssignments", epoch=joined.epoch, start=start, **member)
        assert (
            await rpc(entry, "FetchCursor", stream=STREAM, cursorId=f"__group:of-{coordinator}")
        ).offset == 5
    async with cluster.client("s2") as client:
        assert [each.lag for each in (await client.cluster.groups()).groups.values()] == [0, 0, 0]


@scenario
async def test_mirror_copies_the_state_of_consumers(cluster):
    """The cluster is its own source, so the state crosses the broken link when it is read and when stored."""
    Path("sources.yaml").write_text(f"eu:\n  servers: ['{HOST}:{PORTS['s2']}']\n")
    await form(cluster, {"mirrors.sources.file": "sources.yaml"})
    await rpc("s1", "CreateMirror", stream="copy", source="eu", source_stream=STREAM)
    await lead(cluster, "s2", "copy")
    await break_link_and_settle(cluster)
    await rpc("s3", "SetCursor", stream=STREAM, cursorId="c", offset=4)

    async def position():
        return (await rpc("s3", "FetchCursor", stream="copy", cursorId="c")).offset

    await poll_for(4, position)
    await rpc("s3", "SetCursor", stream=STREAM, cursorId="c", offset=5)
    await rpc("s3", "PromoteMirror", stream="copy")
    assert await position() == 5


@scenario
async def test_streams_are_created_resumed_and_used_at_both_ends(cluster):
    await form(cluster)
    await break_link_and_settle(cluster)
    await create("s1", "new", partitions=6, replicationFactor=3)
    leaders = {(await described("s1", "new", number)).leader: number for number in range(6)}
    assert leaders.keys() == {"s1", "s2", "s3"}
    for name in "s2", "s3":
        await rpc(name, "PauseStream", name="new")
        for number in leaders.values():
            await send(name, b"x", "new", partition=number)
    await trio.sleep(10)
    for name, number in itertools.product(("s2", "s3"), leaders.values()):
        await send(name, b"x", "new", partition=number)
        assert await values(name, 3, "new", partition=number) == [b"x"] * 3


@scenario
async def test_backup_has_the_state_of_consumers(cluster):
    await form(cluster)
    await rpc("s3", "SetCursor", stream=STREAM, cursorId="c", offset=4)
    async with cluster.client("s2") as client:
        before = await client.cluster.export_stream(STREAM)
        await break_link_and_settle(cluster)
        assert await client.cluster.export_stream(STREAM) == before


@scenario
async def test_detour_changes_when_the_server_in_the_middle_dies(cluster):
    await form(cluster, {"cursors.stream.replication.factor": 5}, size=5)
    await break_link_and_settle(cluster)
    await wait_log("s3", "server s2 cannot be reached; calls to it go through s5")
    async with subscription("s3") as call:
        cluster.kill("s5")
        with refused(StatusCode.UNAVAILABLE):
            await call.receive()
    assert await values("s3", 1) == [b"job"]
    async with worker_at("s3", 1) as worker:
        await worker.settle(done=await worker.offsets(1))


@scenario
async def test_server_restarts_while_the_link_is_broken(cluster):
    await form(cluster)
    await break_link_and_settle(cluster)
    await restart(cluster, "s2")
    await wait_isr(cluster, "s1", "s2", "s3")
    await choose_leader(cluster, "s2")
    await rpc("s2", "SetCursor", stream=STREAM, cursorId="c", offset=4)
    async with worker_at("s2", 1) as worker:
        await worker.settle(done=await worker.offsets(1))


@scenario
async def test_detour_is_reported_and_ends_with_the_fault(cluster):
    await form(cluster)
    await break_link_and_settle(cluster)
    problems = {each.id: list(each.problems) for each in (await status("s2")).brokers}
    assert problems["s1"] == []
    for name, other in ("s2", "s3"), ("s3", "s2"):
        (problem,) = (each for each in problems[name] if each.cause == "unreachable")
        assert problem.peer == other
        assert f"check the network between this server and {other}" in problem.advice

    cluster.network.heal()
    await wait_healthy(cluster)
    await wait_log("s3", "calls to server s2 no longer go through s1")
    assert await values("s3", 1) == [b"job"]
    assert "liftbridge_grpc_forwarded_calls_total 0" in cluster.metrics("s1")
