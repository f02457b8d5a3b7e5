"""An in-sync replica that has lost most of its files does not lead while a complete one can.

Its disk is slow, so that the repair of its segments outlasts each scenario. That replica is on s2, the
preferred leader, and another server leads when it returns.
"""

import pytest
import trio
from virtual_cluster.calls import all_values, poll, poll_for, reassign, rpc, send
from virtual_cluster.disk import LOGS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, leader, segments, start, stop, wait_isr
from virtual_cluster.steps import STREAM, leaderships, wait_healthy, within
from virtual_cluster.world import world

VALUES = [(b"%d" % number).ljust(300) for number in range(100)]


async def lose_files(cluster, *, replicas=("s2", "s3", "s1"), rebalance=False):
    await cluster.form({"cursors.stream.partitions": 0, "clustering.leader.rebalance.enabled": rebalance})
    await wait_healthy(cluster)
    async with cluster.client() as client:
        await client.create_stream(
            STREAM, replication_factor=3, min_isr=len(replicas) - 1, segment_max_bytes=256
        )
    await reassign("s1", replicas)
    await choose_leader(cluster, "s2")
    for value in VALUES:
        await send("s2", value)
    await stop(cluster, "s2")
    assert await leader(cluster) in replicas[1:]
    # Every other file stays, so that each hole needs a repair of its own.
    for path in segments(cluster, "s2")[:-2:2]:
        path.unlink()
    cluster.disks["s2"].slow_down(0.15, only=LOGS)
    await start(cluster, "s2")
    await wait_isr(cluster, *replicas)


def is_refilling(cluster):
    return "\nliftbridge_log_damaged_offsets 0\n" not in cluster.metrics("s2")


def has_led(since):
    return any(line.split()[1] == "s2" for line in leaderships(since))


async def finish_repair(cluster):
    assert is_refilling(cluster), "the scenario has taken too long"
    cluster.disks["s2"].repair()
    await poll(lambda: not is_refilling(cluster))


@scenario
async def test_preferred_leader_returns_only_when_it_is_complete(cluster):
    await lose_files(cluster, rebalance=True)
    began = world.now()
    await trio.sleep(20)
    assert not leaderships(began)
    await finish_repair(cluster)
    await poll_for("s2", lambda: leader(cluster))
    assert await all_values("s2") == VALUES


@scenario
async def test_election_by_an_operator_waits_for_the_repair(cluster):
    await lose_files(cluster)
    began = world.now()
    (result,) = (await rpc("s1", "ElectLeaders", stream=STREAM, leader="s2")).partitions
    assert result.refusal and not leaderships(began)
    await finish_repair(cluster)
    await choose_leader(cluster, "s2")


@pytest.mark.parametrize("how", ["stop", "drain"])
@scenario
async def test_leader_that_leaves_chooses_the_complete_replica(cluster, how):
    await lose_files(cluster)
    old, began = await leader(cluster), world.now()
    (complete,) = cluster.others("s2", old)
    await (stop(cluster, old) if how == "stop" else rpc(complete, "DrainBroker", broker=old))
    await poll_for(complete, lambda: leader(cluster))
    await trio.sleep(3)
    assert not has_led(began) and is_refilling(cluster)


@pytest.mark.parametrize("state", ["running", "paused"])
@scenario
async def test_replica_that_a_failover_elects_passes_the_leadership_on(cluster, state):
    await lose_files(cluster)
    old = await leader(cluster)
    (complete,) = cluster.others("s2", old)
    if state == "paused":
        await rpc(old, "PauseStream", name=STREAM)
        await trio.sleep(12)  # s2 opens its log again
    cluster.kill(old)
    await leader(cluster)
    with within(2, "the complete replica leads"):
        await poll_for(complete, lambda: leader(cluster))
    assert (await send(complete, b"acked by both")).offset == len(VALUES)
    await trio.sleep(3)
    assert await leader(cluster) == complete and is_refilling(cluster)


@scenario
async def test_drained_leader_stays_until_its_only_successor_is_complete(cluster):
    await lose_files(cluster, replicas=("s2", "s3"))
    await rpc("s1", "DrainBroker", broker="s3")
    await trio.sleep(5)
    assert await leader(cluster) == "s3"
    await finish_repair(cluster)
    await poll_for("s2", lambda: leader(cluster))


@pytest.mark.sample("kill", "full-disk")
@pytest.mark.parametrize("how", ["stop", "kill", "full-disk"])
@scenario
async def test_incomplete_replica_leads_if_no_other_can(cluster, how):
    await lose_files(cluster, replicas=("s2", "s3"))
    if how == "stop":
        await stop(cluster, "s3")
    elif how == "kill":
        cluster.kill("s3")
    else:
        cluster.disks["s3"].fill()
    await poll_for("s2", lambda: leader(cluster))
    assert (await send("s2", b"new")).offset == len(VALUES)
    began = world.now()
    await trio.sleep(3)
    assert not leaderships(began) and is_refilling(cluster)
