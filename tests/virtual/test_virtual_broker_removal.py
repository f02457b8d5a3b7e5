"""Live and dead servers are removed and come back, and replicas move to others, while clients publish."""

import shutil

import pytest
import trio
from virtual_cluster.calls import (
    create,
    described,
    isr,
    poll,
    poll_for,
    reassign,
    refused,
    rpc,
    send_all,
    status,
    values,
    voters,
    wait_moved,
)
from virtual_cluster.publishers import undisturbed_publishers
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    add,
    choose_leader,
    failure_of,
    form_quiet,
    segments,
    start,
    stop,
    wait_exit,
    wait_isr,
    wait_log,
    wait_state,
)
from virtual_cluster.steps import STREAM, numbers, prepare, read_all

from liftbridge.broker.cluster.bootstrap import MembershipRefusedError
from liftbridge.client import StatusCode


async def refusal_of_start(cluster, name):
    cluster.start(name)
    error = await failure_of(cluster, name)
    assert isinstance(error, MembershipRefusedError), error
    return str(error)


@pytest.mark.sample("controller")
@pytest.mark.parametrize("gone", ["s1", "s2"], ids=["controller", "other"])
@scenario
async def test_server_is_removed_without_client_errors(cluster, gone):
    """It exits when the others no longer need its vote."""
    await form_quiet(cluster, size=4)
    left = cluster.others(gone)
    await create("s4", replicationFactor=3)
    await create("s4", "single", partitions=4)
    await send_all("s4", [b"x"] * 10, "single")
    await reassign("s4", [gone, *left[:2]])
    await choose_leader(cluster, gone)
    async with undisturbed_publishers(cluster, "s4"):
        await rpc("s4", "RemoveBroker", broker=gone)
        await wait_exit(cluster, gone)
        await wait_state("s4", gone, None)
    await wait_log(gone, "was removed from its cluster")
    await poll_for(set(left), lambda: voters("s4"))
    assert set((await described("s4")).replicas) == set(left)
    for number in range(4):
        assert gone not in (await described("s4", "single", number)).replicas
    assert await values("s4", 10, "single") == [b"x"] * 10
    with refused(StatusCode.NOT_FOUND, "was removed"):
        await rpc("s4", "RemoveBroker", broker=gone)
    assert "removed from" in await refusal_of_start(cluster, gone)
    # With an empty data directory it takes part again, under its old id.
    shutil.rmtree(cluster.directories[gone])
    await start(cluster, gone)
    await wait_state("s4", gone, "ACTIVE")


@scenario
async def test_server_needed_for_replicas_cannot_be_removed(cluster):
    await form_quiet(cluster, size=4)
    await create("s1", replicationFactor=4)
    with refused(StatusCode.FAILED_PRECONDITION, "too few brokers"):
        await rpc("s1", "RemoveBroker", broker="s2")
    await rpc("s1", "ReassignPartitions", stream=STREAM, replication_factor=3)
    await wait_moved("s1")
    await rpc("s1", "RemoveBroker", broker="s2")
    await wait_exit(cluster, "s2")


@scenario
async def test_removal_of_a_dead_server_removes_its_vote(cluster):
    """With four votes, only one may be missing. After the removal there are three votes."""
    await form_quiet(cluster, size=4)
    await create("s1", replicationFactor=3)
    dead = max(await isr("s1") & await voters("s1"))
    left = cluster.others(dead)
    async with undisturbed_publishers(cluster, "s1"):
        await rpc("s1", "DrainBroker", broker=dead)
        cluster.kill(dead)
        await wait_state("s1", dead, "FENCED")
        await rpc("s1", "RemoveBroker", broker=dead)
        await wait_state("s1", dead, None)
        await poll_for(set(left), lambda: voters("s1"))
        await wait_isr(cluster, *left)
    cluster.kill(left[-1])
    await create("s1", "later")
    assert "removed from" in await refusal_of_start(cluster, dead)


@pytest.mark.parametrize("restarted", ["before the setting changes", "afterwards"])
@scenario
async def test_removed_server_rejoins_with_old_data(cluster, restarted):
    """Its old replica does not replace newer messages. A restart alone does not undo the removal."""
    await form_quiet(cluster, {"clustering.rejoin": "first"})
    await create("s1", replicationFactor=2)
    await send_all("s1", [b"old"] * 5)
    gone = max(await isr("s1"))
    cluster.kill(gone)
    await wait_state("s1", gone, "FENCED")
    await rpc("s1", "RemoveBroker", broker=gone)
    await wait_state("s1", gone, None)
    await wait_isr(cluster, *cluster.others(gone))
    await send_all("s1", [b"new"] * 5)

    again = {"clustering.rejoin": "second"}
    if restarted == "before the setting changes":
        assert "clustering.rejoin" in await refusal_of_start(cluster, gone)
    else:  # it was away, and has to hear of its removal first
        cluster.start(gone, again)
        error = await failure_of(cluster, gone)
        assert "start it again" in str(error) and not isinstance(error, MembershipRefusedError)
    await start(cluster, gone, settings=again)
    await wait_state("s1", gone, "ACTIVE")

    await rpc("s1", "ReassignPartitions", stream=STREAM, replication_factor=3)
    await wait_isr(cluster)
    await choose_leader(cluster, gone)
    assert await values(gone, 10) == [b"old"] * 5 + [b"new"] * 5
    await stop(cluster, gone)
    await start(cluster, gone, settings=again)  # it is an ordinary member again
    await wait_state("s1", gone, "ACTIVE")


@pytest.mark.quick
@scenario
async def test_rebalance_to_new_servers_causes_no_client_errors(cluster):
    async def replica_counts():
        return {broker.id: broker.replicas for broker in (await status("s1")).brokers}

    async def is_balanced():
        return not (await rpc("s1", "Rebalance", dry_run=True)).moves and not (await status("s1")).moving

    await form_quiet(cluster, size=2)
    await create("s1", replicationFactor=2)
    await create("s1", "others", partitions=7, replicationFactor=2)
    for name in "s3", "s4":
        add(cluster, name)
        await start(cluster, name)
    planned = (await rpc("s1", "Rebalance", dry_run=True)).moves
    assert await replica_counts() == {"s1": 8, "s2": 8, "s3": 0, "s4": 0}
    assert sum(len(set(move.replicas) - set(move.before)) for move in planned) == 8
    async with undisturbed_publishers(cluster, "s1"):
        assert (await rpc("s1", "Rebalance")).moves == planned
        await poll(is_balanced)
    assert await replica_counts() == dict.fromkeys(cluster.names, 4)


@scenario
async def test_replica_moved_during_an_outage_is_deleted_at_return(cluster):
    await form_quiet(cluster, {"clustering.raft.snapshot.threshold": 1})
    await create("s1", replicationFactor=2)
    await reassign("s1", ["s1", "s2"])
    await send_all("s1", [b"x"] * 10)
    cluster.kill("s2")
    await wait_isr(cluster, "s1")
    await reassign("s1", ["s1", "s3"])
    directory = segments(cluster, "s2")[0].parent
    shutil.copytree(directory, "kept")
    await start(cluster, "s2")
    await poll_for([], lambda: segments(cluster, "s2"))
    # As if it had been stopped before it got so far.
    await stop(cluster, "s2")
    shutil.copytree("kept", directory, dirs_exist_ok=True)
    await start(cluster, "s2")
    await poll_for([], lambda: segments(cluster, "s2"))
    assert await values("s1", 10) == [b"x"] * 10


@scenario
async def test_internal_streams_get_replicas_as_the_cluster_grows_and_shrinks(cluster):
    async def wait_replicas(*names):
        for stream, partition in ("__activity", 0), ("__cursors", 0), ("__cursors", 1):
            await wait_isr(cluster, *names, stream=stream, partition=partition)
            await poll(
                lambda stream=stream, partition=partition: described(names[-1], stream, partition),
                lambda found: set(found.replicas) == set(names),
            )

    async def cursor(name):
        return (await poll(lambda: rpc("s2", "FetchCursor", stream=STREAM, cursorId=name))).offset

    internal = {"cursors.stream.partitions": 2, "cursors.stream.replication.factor": 3}
    await form_quiet(cluster, internal | {"activity.stream.enabled": True}, size=1)
    await create("s1")
    cursors = [f"c{number}" for number in range(8)]  # in both partitions
    for offset, name in enumerate(cursors):
        await rpc("s1", "SetCursor", stream=STREAM, cursorId=name, offset=offset)
    await wait_replicas("s1")
    for name in "s2", "s3":
        add(cluster, name)
        await start(cluster, name)
        await wait_replicas(*cluster.names)
    await rpc("s1", "SetCursor", stream=STREAM, cursorId=cursors[0], offset=100)

    cluster.kill("s1")
    assert [await cursor(name) for name in cursors] == [100, *range(1, 8)]
    await start(cluster, "s1")
    await wait_replicas(*cluster.names)

    await rpc("s2", "ReassignPartitions", stream=STREAM, replication_factor=2)
    await wait_moved("s2")
    await rpc("s2", "RemoveBroker", broker="s1")
    await wait_exit(cluster, "s1")
    await wait_replicas("s2", "s3")
    await wait_state("s2", "s1", None)
    assert await cursor(cursors[0]) == 100


@pytest.mark.sample("lost-disk")
@pytest.mark.parametrize("fault", ["kill", "lost-disk"])
@scenario
async def test_drained_server_keeps_the_majority_while_the_others_fail_in_turn(cluster, fault):
    await cluster.form()
    await prepare(cluster)
    async with cluster.client() as client:
        await client.cluster.drain("s2")
    await stop(cluster, "s1")
    await trio.sleep(5)
    cluster.kill("s3")
    if fault == "lost-disk":
        shutil.rmtree(cluster.directories["s3"])
        cluster.start("s3")
    cluster.start("s1")
    async with cluster.client("s2") as client:
        await trio.sleep(10)
        await client.create_stream("new", durability="standard")  # only s1 may get its replicas
    assert await read_all(cluster) == numbers(1, 10)
