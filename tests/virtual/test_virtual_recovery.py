"""A cluster is rebuilt from one data directory with `liftbridge recover`, and its former members return."""

import shutil
from pathlib import Path

import pytest
import trio
from virtual_cluster.calls import (
    all_messages,
    all_values,
    broker_states,
    create,
    described,
    own_values,
    poll,
    poll_for,
    reassign,
    rpc,
    send,
    send_all,
    voters,
    wait_moved,
)
from virtual_cluster.offline_commands import recover
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    SEED,
    add,
    choose_leader,
    failure_of,
    form_quiet,
    restart,
    running,
    segments,
    start,
    stop,
    wait_exit,
    wait_isr,
)
from virtual_cluster.steps import FREQUENT_SNAPSHOTS, STREAM, leaderships, take_snapshot, wait_healthy
from virtual_cluster.workers import wait_figures, worker_at
from virtual_cluster.world import world

from liftbridge.broker.cluster.bootstrap import MembershipRefusedError
from liftbridge.broker.metadata.initial_journal import BootstrapError
from liftbridge.client import ConflictError

CURSORS = {"cursors.stream.partitions": 1}
VALUES = [b"%d" % number for number in range(10)]
REPLACED = "belongs to a cluster that `liftbridge recover` has replaced with that of server s3"


async def form_filled(cluster, settings=None, size=3):
    """Form a cluster in which s1 leads the stream, and all servers have its messages."""
    await form_quiet(cluster, CURSORS | (settings or {}), size=size)
    await wait_isr(cluster, stream="__cursors")
    await create("s1", replicationFactor=size, minIsr={"value": 2})
    await choose_leader(cluster, "s1")
    await send_all("s1", VALUES)


async def continue_on_s3(cluster):
    cluster.kill(*cluster.names)
    assert recover(cluster) == {}
    await start(cluster, "s3")


async def replace_disks(cluster, *names):
    for name in names:
        shutil.rmtree(cluster.directories[name])
    await start(cluster, *names, settings=SEED)


async def replicas(name, stream=STREAM):
    return set((await described(name, stream)).replicas)


async def assert_dismissed(cluster, *names, kind=MembershipRefusedError):
    async def check(name):
        error = await failure_of(cluster, name)
        assert type(error) is kind
        assert REPLACED in str(error)

    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(check, name)


@scenario
async def test_status_names_the_way_back_after_two_disks_are_lost(cluster):
    async def advice():
        async with cluster.client("s3") as client:
            return " ".join(map(str, (await client.cluster.status()).broker("s3").problems))

    await form_filled(cluster)
    cluster.kill("s1", "s2")
    for name in ("s1", "s2"):
        shutil.rmtree(cluster.directories[name])
        cluster.start(name, SEED)
    assert "recover" not in await poll(advice, lambda text: "no controller" in text)
    assert "start " not in await poll(advice, lambda text: "run `liftbridge recover`" in text)
    await stop(cluster, "s3")
    assert recover(cluster) == {}
    cluster.start("s3")
    await assert_dismissed(cluster, "s1", "s2")  # they have joined the old cluster meanwhile
    await replace_disks(cluster, "s1", "s2")
    await wait_isr(cluster)
    assert await own_values("s1", len(VALUES)) == VALUES


@pytest.mark.quick
@scenario
async def test_replicas_and_min_isr_return_as_servers_join(cluster):
    await form_filled(cluster, {"activity.stream.enabled": True})
    await create("s1", "paused", replicationFactor=3)
    await create("s1", "two", replicationFactor=2)
    await reassign("s1", ["s3", "s1"], "two")
    await rpc("s1", "PauseStream", name="paused")
    await trio.sleep(1)
    await continue_on_s3(cluster)
    cluster.names = ("s3",)
    await wait_healthy(cluster)
    assert (await send("s3", b"alone")).offset == len(VALUES)
    await restart(cluster, "s3")
    for name in ("s4", "s5"):
        add(cluster, name)
        await start(cluster, name, settings=SEED)
    for stream in (STREAM, "paused", "__cursors", "__activity"):
        await wait_isr(cluster, stream=stream)
    await poll(lambda: replicas("s3", "two"), lambda found: len(found) == 2)
    await wait_moved("s3")
    assert (await described("s3", "paused")).paused
    await poll_for({"s3", "s4", "s5"}, lambda: voters("s3"))

    # A server that has never published events continues after those of the old cluster.
    await choose_leader(cluster, "s4", "__activity")
    await create("s4", "later")
    await poll(lambda: all_values("s4", "__activity"), lambda events: b"later" in events[-1])
    async with cluster.client() as client:
        await client.cluster.set_replication_factor("two", 1)
        await trio.sleep(5)
        assert len(await replicas("s3", "two")) == 1, "a stream grows back only once"
        cluster.kill("s3")
        await wait_isr(cluster, "s4", "s5")
        assert await all_values("s4") == [*VALUES, b"alone"]
        (partition,) = (each for each in (await client.cluster.status()).troubled if each.stream == STREAM)
        assert partition.min_isr == 2


@scenario
async def test_keyed_stream_keeps_its_histories_and_conditions(cluster):
    await form_filled(cluster)
    async with cluster.client() as client:
        await client.create_stream("accounts", keyed=True, replication_factor=3)
        ack = await client.append("accounts", b"alice", [b"opened", b"paid"], after=None)
    await continue_on_s3(cluster)
    await replace_disks(cluster, "s1", "s2")
    await wait_isr(cluster, stream="accounts")
    for name in ("s3", "s1"):
        await choose_leader(cluster, name, "accounts")
        async with cluster.client() as client:
            with pytest.raises(ConflictError):
                await client.append("accounts", b"alice", [b"stale"], after=ack.offset - 1)
            ack = await client.append("accounts", b"alice", [name.encode()], after=ack.offset)
            history = await client.history("accounts", b"alice")
    assert [each.value for each in history] == [b"opened", b"paid", b"s3", b"s1"]


@scenario
async def test_operator_can_end_the_growth_of_a_stream(cluster):
    await form_filled(cluster)
    await continue_on_s3(cluster)
    await replace_disks(cluster, "s1")
    await wait_isr(cluster, "s1", "s3")
    await wait_moved("s3")
    async with cluster.client("s3") as client:
        await client.cluster.edit_stream(STREAM, min_isr=1)
        await client.cluster.set_replication_factor(STREAM, 1)
    await replace_disks(cluster, "s2")
    await wait_isr(cluster, stream="__cursors")
    assert len(await replicas("s3")) == 1


@scenario
async def test_two_former_members_return_together(cluster):
    await form_filled(cluster)
    await continue_on_s3(cluster)
    since, files = world.now(), {path: path.read_bytes() for path in segments(cluster, "s1")}
    for _ in ("while the new cluster runs", "while it is down"):
        for name in ("s1", "s2"):
            cluster.start(name)
        await assert_dismissed(cluster, "s1", "s2")
        cluster.kill("s3")
    assert not leaderships(since + 1)
    assert files == {path: path.read_bytes() for path in segments(cluster, "s1")}
    await start(cluster, "s3")
    assert await all_values("s3") == VALUES


@scenario
async def test_former_members_that_reach_only_nats_do_not_start(cluster):
    await form_filled(cluster)
    await continue_on_s3(cluster)
    cluster.network.cut("s3", "s1", "s2")
    for name in ("s1", "s2"):
        cluster.start(name)
    await assert_dismissed(cluster, "s1", "s2", kind=BootstrapError)


@pytest.mark.parametrize("revival", ["while it is down", "behind a partition"])
@scenario
async def test_revived_old_cluster_gives_way(cluster, revival):
    await form_filled(cluster)
    if revival == "while it is down":
        await continue_on_s3(cluster)
        await send("s3", b"new")
        await stop(cluster, "s3")
        await start(cluster, "s1", "s2")
        await start(cluster, "s3")
    else:
        cluster.kill("s3")
        for name in ("s1", "s2"):
            cluster.network.cut(name, "s3", cluster.nats)
        recover(cluster)
        await start(cluster, "s3")
        await send("s3", b"new")
        cluster.network.heal()
    for name in ("s1", "s2"):
        await wait_exit(cluster, name)
    assert await all_values("s3") == [*VALUES, b"new"]
    cluster.kill("s3")
    cluster.start("s1")
    await assert_dismissed(cluster, "s1")
    await start(cluster, "s3")
    await replace_disks(cluster, "s1", "s2")
    await wait_isr(cluster)


@pytest.mark.parametrize(
    "secret", [pytest.param("", marks=pytest.mark.exhaustive), "a secret of this cluster, long enough"]
)
@scenario
async def test_running_former_members_yield_to_new_servers_with_their_ids(cluster, secret):
    await form_filled(cluster, {"clustering.secret": secret} if secret else {})
    cluster.kill("s3")
    for name in ("s4", "s5"):
        add(cluster, name)
    for name in ("s1", "s2"):
        cluster.network.cut(name, "s3", "s4", "s5", cluster.nats)
    recover(cluster)
    await start(cluster, "s3")
    for name, server_id in (("s4", "s1"), ("s5", "s2")):
        await start(cluster, name, settings=SEED | {"clustering.server.id": server_id})
    await trio.sleep(5)
    cluster.network.heal()
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for name in ("s1", "s2"):
                nursery.start_soon(cluster.wait_exit, name)
    await trio.sleep(15)
    assert running(cluster) == ["s3", "s4", "s5"]
    await send("s4", b"new")
    assert await all_values("s5") == [*VALUES, b"new"]


@scenario
async def test_recovery_by_mistake_leaves_the_working_cluster_alone(cluster):
    await form_filled(cluster)
    await stop(cluster, "s3")
    recover(cluster)
    cluster.start("s3")
    assert "but that cluster has a majority" in str(await failure_of(cluster, "s3"))
    await restart(cluster, "s2")
    await replace_disks(cluster, "s3")
    await wait_isr(cluster)
    assert await all_values("s1") == VALUES


@scenario
async def test_only_one_of_two_recovered_survivors_starts(cluster):
    await form_filled(cluster)
    await continue_on_s3(cluster)
    recover(cluster, "s2")
    cluster.start("s2")
    assert "server s3 at" in str(await failure_of(cluster, "s2"))
    recover(cluster, "s2")
    cluster.start("s2")
    assert "but that cluster has a majority" in str(await failure_of(cluster, "s2"))
    assert await all_values("s3") == VALUES


@pytest.mark.parametrize("role", ["learner", "drained", "removed"])
@scenario
async def test_survivor_needs_no_vote_and_no_place_in_the_cluster(cluster, role):
    await form_quiet(cluster, FREQUENT_SNAPSHOTS, size=2)
    await create("s1", replicationFactor=1)
    await reassign("s1", ["s2"])
    await send_all("s2", VALUES)
    async with cluster.client() as client:
        await take_snapshot(cluster, client, "s2")  # which then has the members too
        assert await voters("s1") == {"s1"}
        if role == "drained":
            await client.cluster.drain("s2")
        elif role == "removed":
            await client.cluster.remove("s2")
            await wait_exit(cluster, "s2")
        await trio.sleep(1)
    cluster.kill("s1", "s2")
    listed = recover(cluster, "s2")
    await start(cluster, "s2")
    assert await voters("s2") == (await broker_states("s2")).keys() == {"s2"}
    assert listed == ({STREAM: ("missing", "no files here; replicas: s1")} if role == "removed" else {})
    assert (await send("s2", b"new")).offset == (0 if listed else len(VALUES))
    await create("s2", "another")


@scenario
async def test_consumers_skip_nothing_on_a_survivor_that_was_behind(cluster):
    """The group, the queue and the producer have gone further than the survivor's log of the stream."""
    await form_filled(cluster)
    await send("s1", b"10", producer=7, number=0)
    await reassign("s1", ["s1", "s2"])
    shutil.copytree(cluster.directories["s1"] / "streams", "copy")
    await choose_leader(cluster, "s2")
    for number in range(1, 5):
        await send("s2", b"lost", producer=7, number=number)
    await rpc("s2", "SetCursor", stream=STREAM, cursorId="__group:billing", offset=14)
    await rpc("s2", "SetCursor", stream=STREAM, cursorId="time", offset=10**18)
    async with worker_at("s2", credit=15) as worker:
        await worker.settle(done=await worker.offsets(15))
    cluster.kill(*cluster.names)
    for stream in Path("copy").iterdir():
        if not (place := cluster.directories["s3"] / "streams" / stream.name / "0").exists():
            shutil.copytree(stream / "0", place)
    assert recover(cluster) == {STREAM: ("incomplete", "this server was not in sync")}
    await start(cluster, "s3")
    assert (await send("s3", b"new", producer=7, number=5)).offset == 15
    assert [each.offset for each in await all_messages("s3")] == [*range(11), 15]
    async with worker_at("s3") as worker:
        assert await worker.offsets(1) == [15]


@scenario
async def test_epochs_pass_those_that_the_survivor_never_saw(cluster):
    """Its metadata is older than its logs, and than the state of the queue in them."""
    await form_filled(cluster)
    metadata = cluster.directories["s3"] / "metadata"
    shutil.copytree(metadata, "older")
    for name in ("s2", "s1") * 5:
        await choose_leader(cluster, name)
    await send("s1", b"10")
    async with worker_at("s1", credit=4) as worker:
        await worker.settle(done=await worker.offsets(4))
    cluster.kill(*cluster.names)
    shutil.rmtree(metadata)
    shutil.copytree("older", metadata)
    recover(cluster)
    await start(cluster, "s3")
    assert (await send("s3", b"11")).offset == 11
    async with worker_at("s3", credit=20) as worker:
        await worker.settle(done=await worker.offsets(8))
    await wait_figures("s3", done=12, waiting=0)


@scenario
async def test_uncommitted_operation_takes_effect_on_all_new_servers(cluster):
    await form_filled(cluster)
    cluster.kill("s2", "s3")
    with trio.move_on_after(0.2):
        await create("s1", "uncommitted", replicationFactor=1)
    cluster.kill("s1", power_lost=True)
    assert recover(cluster, "s1")["uncommitted"][0] == "missing"
    await start(cluster, "s1")
    await replace_disks(cluster, "s2", "s3")
    await wait_isr(cluster)
    for name in cluster.names:
        await send(name, b"x", "uncommitted")
    assert await all_values("s2") == VALUES


@scenario
async def test_survivor_that_was_being_refilled_leads(cluster):
    await form_filled(cluster)
    cluster.kill(*cluster.names)
    (cluster.directories["s3"] / "refill").write_text("its metadata was damaged")
    assert recover(cluster)[STREAM] == (
        "incomplete",
        "this server was catching up, because its metadata was damaged",
    )
    await start(cluster, "s3")
    assert await all_values("s3") == VALUES
