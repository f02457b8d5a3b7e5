"""Replicas that may have lost messages wait for the others, and the status and the operator can tell why."""

import shutil

import pytest
import trio
from virtual_cluster.calls import all_values, create, described, poll, rpc, send, send_all, status
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, leader, segments, start, stop, wait_isr
from virtual_cluster.steps import (
    STREAM,
    leaderships,
    numbers,
    prepare,
    publish,
    read_all,
    wait_healthy,
    wait_line,
)
from virtual_cluster.world import world

from liftbridge.log.manifest import MANIFEST_FILE

OLD, NEW = [b"old"] * 5, [b"new"] * 5


async def lose_newest_messages(cluster, names, **settings):
    """Kill all servers, and start those of `names` without their manifests and the last messages."""
    await create("s1", replicationFactor=len(cluster.names), **settings)
    await choose_leader(cluster, "s1")
    await send_all("s1", OLD)
    older = {path: path.read_bytes() for name in names for path in segments(cluster, name)}
    await send_all("s1", NEW)
    cluster.kill(*cluster.names)
    for path, content in older.items():
        path.write_bytes(content)
    for name in names:
        (cluster.directories[name] / MANIFEST_FILE).unlink()
    await start(cluster, *names)
    await trio.sleep(15)


@pytest.mark.sample("3-s3-2", "3-s1-1")
@pytest.mark.parametrize(
    ("size", "intact", "min_isr"), [("3", "s3", "2"), ("3", "s1", "1"), ("5", "s5", "3")]
)
@scenario
async def test_doubtful_majority_waits_for_the_intact_replica(cluster, size, intact, min_isr):
    await form_quiet(cluster, size=int(size))
    doubtful = cluster.others(intact)
    await lose_newest_messages(cluster, doubtful, minIsr={"value": int(min_isr)})
    for name in doubtful:
        (partition,) = (await status(name)).troubled
        (described_problem,) = (await rpc(name, "DescribeStreams", streams=[STREAM])).problems
        assert not partition.leader
        assert list(partition.problems) == [described_problem.problem]
        assert described_problem.problem.cause == "election_waits"
        assert described_problem.problem.reason.endswith(f"so the election waits for {intact}")
        assert f"`liftbridge cluster elect {STREAM} --unclean`" in described_problem.problem.advice
    await start(cluster, intact)
    await wait_isr(cluster)
    assert await all_values(await leader(cluster)) == OLD + NEW


@scenario
async def test_operator_ends_the_wait_and_removes_a_server_that_is_gone(cluster):
    await form_quiet(cluster)
    await lose_newest_messages(cluster, ["s1", "s2"], minIsr={"value": 2})
    assert not (await described("s1")).leader
    (elected,) = (await rpc("s2", "ElectLeaders", stream=STREAM, unclean=True)).partitions
    assert not elected.refusal
    await wait_isr(cluster, "s1", "s2")
    await send(elected.leader, b"later")
    assert await all_values(elected.leader) == [*OLD, b"later"]
    async with cluster.client("s1") as client:
        await client.cluster.set_replication_factor(STREAM, 2)
        await client.cluster.remove("s3")
    await poll(lambda: status("s1"), lambda found: len(found.brokers) == 2 and not found.troubled)


@scenario
async def test_eligible_replica_that_replaces_its_log_lets_no_stale_replica_lead(cluster):
    await cluster.form()
    await prepare(cluster, "s2")
    await stop(cluster, "s1")
    async with cluster.client("s2") as client:
        await publish(client, numbers(11, 20))
    await stop(cluster, "s3")  # it stays eligible, because s2 cannot commit alone
    for segment in cluster.directories["s3"].glob(f"streams/*/0/{0:020}.log"):
        shutil.copy(segment, segment.with_name(f"{10**9:020}.log"))
    cluster.start("s3")
    await wait_line(f"{STREAM}/0: its log is deleted")
    cluster.kill("s2")
    await start(cluster, "s1")
    await trio.sleep(12)
    assert leaderships(since=world.now() - 12) == []
    await start(cluster, "s2")
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 20)
