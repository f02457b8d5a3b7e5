"""A replica that truncates messages keeps them, and says so in its log, its metrics and the status."""

import math
import re
from functools import partial
from pathlib import Path

import pytest
import trio
from virtual_cluster.calls import create, poll, reassign, rpc, send, send_all
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, log_of, restart, start, stop, wait_isr
from virtual_cluster.steps import STREAM, wait_healthy

from liftbridge.admin.health import findings_of, problems_of
from liftbridge.broker.replication.truncations import MAX_LISTED
from liftbridge.proto import api_pb2


async def reported(cluster, name):
    """Return the truncations that a server reports. They must not hold up a rolling restart."""
    await wait_healthy(cluster)
    async with cluster.client() as client:
        status = await poll(client.cluster.status, lambda found: not problems_of(found, past=False))
    (broker,) = (each for each in status.brokers if each.id == name)
    problems = [each for each in broker.problems if each.cause == "messages_truncated"]
    shown = [each for each in findings_of(status) if each.key.startswith("server:messages_truncated:")]
    assert all(each.summary and each.lines for each in shown) and len(shown) == len(problems)
    return problems


def truncated(cluster, name):
    """Return the counter and the gauge, each for committed messages and for tails."""
    return [int(each) for each in re.findall(r"truncated_messages\w*{.*} (\d+)", cluster.metrics(name))]


def kept_by(problem):
    directory = Path(re.search(r"log restore (\S+)", problem.advice)[1])
    return b"".join(path.read_bytes() for path in directory.iterdir())


async def lose_tails(cluster, streams, fault):
    """Let s1 ack three messages of each stream alone, and bring it back after it has been replaced."""
    await form_quiet(cluster)
    for stream in streams:
        await create("s1", stream, durability="standard")
        await choose_leader(cluster, "s1", stream)
        await send_all("s1", [b"committed"] * 2, stream)
    await trio.sleep(0.1)
    cluster.network.cut("s1", "s2", "s3")
    for stream in streams:
        await send_all("s1", [b"acked by the leader"] * 3, stream, ackPolicy=api_pb2.LEADER)
    if fault == "killed":
        cluster.kill("s1")
    await trio.sleep(10)
    cluster.network.heal()
    if fault == "killed":
        await start(cluster, "s1")
    await wait_isr(cluster)


@scenario
async def test_unacked_tail_after_a_transfer_is_not_reported_as_lost(cluster):
    async def keep_sending():
        while True:
            cluster.tasks.start_soon(partial(send, "s1", bytes(10_000), timeout=60, ackPolicy=api_pb2.LEADER))
            await trio.sleep(0.05)

    await form_quiet(cluster)
    await create("s1", STREAM, replicationFactor=3)
    await choose_leader(cluster, "s1", STREAM)
    cluster.network.delay("s1", ["s2", "s3"], 0.2)
    cluster.network.limit("s1", ["s2", "s3"], 100_000)
    async with trio.open_nursery() as tasks:
        tasks.start_soon(keep_sending)
        await poll(lambda: "stopped leading" in log_of("s1"))
        tasks.cancel_scope.cancel()
    cluster.network.limit("s1", ["s2", "s3"], math.inf)
    cluster.network.delay("s1", ["s2", "s3"], 0)
    await wait_isr(cluster)
    assert f"{STREAM}/0: truncating the log" in log_of("s1")
    assert [truncated(cluster, name) for name in cluster.names] == [[0, 0, 0, 0]] * 3


@pytest.mark.parametrize("fault", ["killed", "cut-off"])
@scenario
async def test_fenced_leader_reports_its_tail(cluster, fault):
    await lose_tails(cluster, [STREAM], fault)
    (problem,) = await reported(cluster, "s1")
    assert problem.reason.startswith(f"{STREAM}/0 has lost 3 messages from offset 2 on")
    assert kept_by(problem).count(b"acked by the leader") == 3
    assert re.search(f"WARNING .*{re.escape(str(problem))}", log_of("s1"))
    assert truncated(cluster, "s1") == [0, 3, 0, 3]
    assert truncated(cluster, "s2") == truncated(cluster, "s3") == [0, 0, 0, 0]


@scenario
async def test_tail_of_a_replicated_stream_is_not_called_acked(cluster):
    await form_quiet(cluster)
    async with cluster.client() as client:
        await client.create_stream(STREAM, durability="replicated")
    await choose_leader(cluster, "s1", STREAM)
    await send_all("s1", [b"committed"] * 2, STREAM)
    cluster.network.cut("s1", "s2", "s3")
    with trio.move_on_after(1) as waited:
        await send("s1", b"never acked", timeout=60, ackPolicy=api_pb2.LEADER)
    assert waited.cancelled_caught
    cluster.kill("s1")
    await trio.sleep(10)
    cluster.network.heal()
    await start(cluster, "s1")
    await wait_isr(cluster)
    (problem,) = await reported(cluster, "s1")
    assert "none was acked" in problem.reason


@scenario
async def test_tail_of_a_replicated_stream_may_have_been_acked_before_an_unclean_election(cluster):
    await form_quiet(cluster, size=5)
    async with cluster.client() as client:
        await client.create_stream(STREAM, durability="replicated")
    await reassign("s1", ["s1", "s2", "s3"])
    await choose_leader(cluster, "s1", STREAM)
    await send_all("s1", [b"on all servers"], STREAM)
    await stop(cluster, "s3")
    await wait_isr(cluster, "s1", "s2")
    await send("s1", b"was acked", ackPolicy=api_pb2.ALL)
    cluster.kill("s1")
    cluster.kill("s2")  # before it has recorded the commit
    await start(cluster, "s3")
    await trio.sleep(30)
    await rpc("s3", "ElectLeaders", stream=STREAM, unclean=True)
    await start(cluster, "s1", "s2")
    await wait_isr(cluster, "s1", "s2", "s3")
    assert re.search("has lost 1 message from offset 1 on.*may have acked them", log_of("s2"))


@scenario
async def test_status_lists_few_of_many_truncations(cluster):
    await lose_tails(cluster, [STREAM, *(f"more-{number}" for number in range(MAX_LISTED + 1))], "killed")
    *listed, rest = await reported(cluster, "s1")
    assert len(listed) == MAX_LISTED
    assert rest.reason.startswith("2 further truncations removed 6 messages")


@scenario
async def test_committed_messages_that_an_unclean_election_gave_up_are_reported(cluster):
    await form_quiet(cluster)
    await create("s1", replicationFactor=2, minIsr={"value": 1})
    await reassign("s1", ["s1", "s2"])
    await choose_leader(cluster, "s1")
    await send_all("s1", [b"on both servers"])
    await stop(cluster, "s2")
    await send_all("s1", [b"only on s1"] * 4)
    await stop(cluster, "s1")
    await start(cluster, "s2")
    await trio.sleep(10)
    await rpc("s2", "ElectLeaders", stream=STREAM, unclean=True)
    await start(cluster, "s1")
    await wait_isr(cluster, "s1", "s2")
    (problem,) = await reported(cluster, "s1")
    assert "has given up 4 of them that were committed" in problem.reason
    assert kept_by(problem).count(b"only on s1") == 4
    assert re.search(f"ERROR .*{re.escape(str(problem))}", log_of("s1"))
    assert truncated(cluster, "s1") == [4, 0, 4, 0]


@scenario
async def test_rolling_restart_reports_nothing(cluster):
    await form_quiet(cluster)
    await create("s1", replicationFactor=3)
    for name in cluster.names:
        await choose_leader(cluster, name)
        await send_all(name, [b"x"] * 20, ackPolicy=api_pb2.LEADER)
        await restart(cluster, name)
        await wait_isr(cluster)
        assert not await reported(cluster, name)
