"""`streams.durability: replicated`, with each way to create a stream and to get an ack, and dead letters."""

from pathlib import Path

import pytest
import trio
from virtual_cluster.calls import (
    all_values,
    create,
    described,
    poll_for,
    refused,
    rpc,
    send,
    send_all,
    status,
    wait_moved,
)
from virtual_cluster.moments import create_unfinished_upgrade
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, start, stop, wait_isr, wait_state
from virtual_cluster.steps import STREAM, within

from liftbridge.broker.stream_info.metadata_responses import WATERMARK_TIMEOUT
from liftbridge.client import AckPolicy, StatusCode
from liftbridge.proto import api_pb2

REQUIRED = {"streams.durability": "replicated"}
DEAD = f"{STREAM}.dead"
REPLICATED = 3, 2, "replicated"
SINGLE = 1, 1, "standard"


async def copies(server, stream=STREAM):
    """Return the replicas, the minimum ISR and the durability of a stream."""
    (found,) = (await rpc(server, "DescribeStreams", streams=[stream])).streams
    return len((await described(server, stream)).replicas), found.settings.min_isr, found.settings.durability


async def risks(server):
    found = (await status(server)).risks
    return {risk.cause: {each.stream for each in risk.partitions} for risk in found}


async def edit(server, stream=STREAM, **settings):
    return await rpc(server, "EditStream", stream=stream, settings=settings)


async def reject_a_job(cluster, *servers):
    async with cluster.client(*servers) as client:
        await client.publish(STREAM, b"bad")
        async with client.queue(STREAM, group="g") as jobs:
            await (await anext(jobs)).reject("bad")
    await poll_for([b"bad"], lambda: all_values("s1", DEAD))


@scenario
async def test_new_streams_are_replicated_whatever_the_client_asks_for(cluster):
    await form_quiet(cluster, REQUIRED | {"cursors.stream.partitions": 1, "activity.stream.enabled": True})
    assert not (await create("s2", replicationFactor=1, minIsr={"value": 1})).warnings
    await create("s3", "scratch", durability="standard")
    await reject_a_job(cluster)
    for stream in STREAM, DEAD, "__cursors", "__activity":
        await poll_for(REPLICATED, lambda stream=stream: copies("s1", stream))
    assert await copies("s1", "scratch") == SINGLE
    assert await risks("s1") == {"one_replica_chosen": {"scratch"}}


@pytest.mark.parametrize("how", ["publish", "forwarded", "batch", "append", "subject", "envelope"])
@scenario
async def test_leader_ack_waits_for_the_commit(cluster, how):
    """The followers are silent for less than a session, so only the ack policy can delay the ack."""
    await form_quiet(cluster, REQUIRED)
    await create("s1", keyed={"value": how == "append"})
    await choose_leader(cluster, "s1")
    await wait_isr(cluster)
    async with cluster.client("s1") as client, nats_subscriber(cluster, "acks") as nats:

        async def publish(acked):
            if how in ("publish", "forwarded"):
                ack = await send("s1" if how == "publish" else "s2", b"x", ackPolicy=api_pb2.LEADER)
                assert ack.ackPolicy == api_pb2.LEADER
            elif how == "batch":
                async with client.publisher(STREAM) as publisher:
                    await (await publisher.send(b"x"))
            elif how == "append":
                await client.append(STREAM, b"key", [b"x"], ack_policy=AckPolicy.LEADER)
            elif how == "subject":
                await client.publish_to_subject(STREAM, b"x")
            else:
                await nats.publish(STREAM, api_pb2.Message(value=b"x", ackInbox="acks"))
                assert not api_pb2.Ack.FromString(await nats.receive()).ackError
            acked.set()

        async def is_acked_without_a_follower():
            await publish(trio.Event())
            cluster.pause("s3")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(publish, acked := trio.Event())
                await trio.sleep(0.5)
                is_early = acked.is_set()
                cluster.resume("s3")
            return is_early

        assert not await is_acked_without_a_follower()
        await edit("s1", durability="standard")
        assert await is_acked_without_a_follower()
        await edit("s2", durability="replicated")
        assert not await is_acked_without_a_follower()


@scenario
async def test_metadata_of_a_follower_counts_an_acked_message_as_committed(cluster):
    await form_quiet(cluster, REQUIRED)
    await create("s1")
    await choose_leader(cluster, "s1")
    cluster.network.delay("s1", ["s2"], 0.02)
    for _ in range(3):
        ack = await send("s1", b"x", ackPolicy=api_pb2.LEADER)
        assert (await described("s2")).highWatermark == ack.offset


@scenario
async def test_partition_that_cannot_commit_delays_only_one_request_for_metadata(cluster):
    await form_quiet(cluster, REQUIRED)
    await create("s1")
    await choose_leader(cluster, "s1")
    cluster.pause("s3")
    with refused(StatusCode.DEADLINE_EXCEEDED):
        await send("s1", b"x", ackPolicy=api_pb2.LEADER, timeout=0.2)
    with within(2 * WATERMARK_TIMEOUT, "the follower has answered five times"):
        for _ in range(5):
            assert (await described("s2")).highWatermark == -1
    cluster.resume("s3")


@scenario
async def test_internal_streams_follow_a_setting_that_is_turned_on_later(cluster):
    await form_quiet(cluster, {"cursors.stream.partitions": 1})
    await poll_for((3, 1, "standard"), lambda: copies("s1", "__cursors"))
    for name in cluster.names:
        await stop(cluster, name)
        await start(cluster, name, settings=REQUIRED)
        await wait_isr(cluster, stream="__cursors")
    await poll_for(REPLICATED, lambda: copies("s1", "__cursors"))


@scenario
async def test_cursors_with_two_replicas_do_not_need_both(cluster):
    await form_quiet(
        cluster, REQUIRED | {"cursors.stream.partitions": 1, "cursors.stream.replication.factor": 2}
    )
    await poll_for((2, 1, "standard"), lambda: copies("s1", "__cursors"))


@scenario
async def test_single_copy_is_not_acked(cluster):
    await form_quiet(cluster, REQUIRED, size=5)
    await create("s1")
    alone, *others = (await described("s1")).replicas
    await choose_leader(cluster, alone)
    cluster.kill(*others)
    await wait_isr(cluster, alone)
    with refused(StatusCode.DEADLINE_EXCEEDED):
        await send(alone, b"x", ackPolicy=api_pb2.LEADER, timeout=3)
    await start(cluster, others[0])
    await send(alone, b"y", ackPolicy=api_pb2.LEADER)


@scenario
async def test_stream_that_is_created_during_a_restart_gets_its_third_replica_later(cluster):
    await form_quiet(cluster, REQUIRED)
    await stop(cluster, "s3")
    await wait_state("s1", "s3", "FENCED")
    (warning,) = (await create("s1")).warnings
    assert "has 2 replicas" in warning and "grows to 3" in warning
    await send_all("s1", [b"a", b"b"])
    await start(cluster, "s3")
    await wait_isr(cluster)
    assert await copies("s1") == REPLICATED


@scenario
async def test_too_few_servers_refuse_a_stream_but_not_a_restore(cluster):
    await form_quiet(cluster, REQUIRED, size=2)
    with refused(StatusCode.FAILED_PRECONDITION, "needs 3 servers, and the cluster has 2"):
        await create("s1")
    await create("s1", durability="standard")
    with refused(StatusCode.ALREADY_EXISTS):
        await create("s1")
    definition = api_pb2.CreateStreamRequest(name="restored", subject="restored", replicationFactor=1)
    begun = await rpc("s1", "BeginRestore", definition=definition.SerializeToString(), restore_id=bytes(16))
    assert begun.replication_factor == 2 and "grows to 3" in begun.warnings[0]


@scenario
async def test_edits_do_not_weaken_a_stream_in_passing(cluster):
    await form_quiet(cluster)
    await create("s1")
    with refused(StatusCode.INVALID_ARGUMENT, f"cluster replicas {STREAM} 3"):
        await edit("s1", durability="replicated")
    await rpc("s1", "ReassignPartitions", stream=STREAM, replication_factor=3)
    await edit("s1", durability="replicated")
    with refused(StatusCode.INVALID_ARGUMENT, "--durability standard"):
        await edit("s1", min_isr=1)
    with refused(StatusCode.FAILED_PRECONDITION, "--durability standard"):
        await rpc("s1", "ReassignPartitions", stream=STREAM, replication_factor=2)
    await rpc("s1", "EditStream", stream=STREAM, reset=["min_isr"])
    await wait_moved("s1")
    assert await copies("s1") == REPLICATED


@scenario
async def test_dead_letters_follow_their_stream(cluster):
    await form_quiet(cluster, {"cursors.stream.partitions": 1})
    await create("s1")
    await reject_a_job(cluster)
    assert await risks("s1") == {"one_replica": {STREAM, DEAD}}
    await rpc("s1", "ReassignPartitions", moves=[{"stream": STREAM, "replicas": cluster.names}])
    await edit("s1", durability="replicated")
    await wait_isr(cluster, stream=DEAD)
    assert await copies("s1", DEAD) == REPLICATED
    await edit("s1", durability="standard")
    await rpc("s1", "ReassignPartitions", stream=STREAM, replication_factor=1)
    await poll_for(SINGLE, lambda: copies("s1", DEAD))
    assert await all_values("s1", DEAD) == [b"bad"]


@scenario
async def test_status_names_servers_and_streams_that_escape_the_setting(cluster):
    await form_quiet(cluster, REQUIRED)
    await stop(cluster, "s3")
    await start(cluster, "s3", settings={"streams.durability": "standard"})
    await wait_state("s1", "s3", "ACTIVE")
    await create("s3", replicationFactor=3)
    assert await risks("s1") == {"durability_differs": set(), "not_replicated": {STREAM}}
    await edit("s3", durability="replicated")
    assert await copies("s3") == REPLICATED
    assert await risks("s1") == {"durability_differs": set()}


@scenario
async def test_unfinished_upgrade_gives_the_copies_and_says_what_is_missing(cluster):
    create_unfinished_upgrade(cluster.machine("s1").disk.directory, "s1")
    await form_quiet(cluster, REQUIRED | {"cursors.stream.partitions": 1})
    (warning,) = (await create("s1")).warnings
    assert "LEADER acks do not wait" in warning
    assert await copies("s1") == (3, 2, "standard")
    await create("s1", "scratch", durability="standard")
    assert await copies("s1", "scratch") == SINGLE
    with refused(StatusCode.FAILED_PRECONDITION, "upgrade finish"):
        await create("s1", "explicit", durability="replicated")
    assert not (await status("s1")).upgrade.finished
    await rpc("s1", "FinishUpgrade")
    await poll_for(REPLICATED, lambda: copies("s1", "__cursors"))
    await edit("s1", durability="replicated")
    assert await copies("s1") == REPLICATED


@scenario
async def test_copies_of_a_single_stream_are_replicated_where_that_is_required(cluster):
    await form_quiet(cluster, size=1)
    await create("s1")
    await create("s1", "scratch", durability="standard")
    Path("sources.yaml").write_text(f"eu:\n  servers: ['{HOST}:{PORTS['s1']}']\n")
    await form_quiet(cluster.another(), REQUIRED | {"mirrors.sources.file": "sources.yaml"})
    for stream in STREAM, "scratch":
        await rpc("m1", "CreateMirror", stream=stream, source="eu")
    await edit("s1", min_isr=1, retention_max_bytes=1 << 30)

    async def size_limit():
        return (await rpc("m1", "DescribeStreams", streams=[STREAM])).streams[0].settings.retention_max_bytes

    await poll_for(1 << 30, size_limit)
    assert (await copies("m1"), await copies("m1", "scratch")) == (REPLICATED, SINGLE)
    await rpc("m1", "DeleteStream", name=STREAM)
    description = (await rpc("s1", "ExportStream", stream=STREAM, all_state=True)).description
    plan = await rpc("m1", "PlanRestore", stream=STREAM, description=description)
    await rpc("m1", "BeginRestore", definition=plan.definition, restore_id=bytes(16))
    assert await copies("m1") == REPLICATED
