"""The default durability, with each way to create a stream and to get an ack, and dead letters."""

from pathlib import Path

import pytest
import trio
from virtual_cluster.calls import (
    all_values,
    create,
    described,
    poll,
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
from virtual_cluster.servers import add, choose_leader, form_quiet, start, stop, wait_isr, wait_state
from virtual_cluster.steps import STREAM, wait_healthy, within

from liftbridge.broker.stream_info.metadata_responses import WATERMARK_TIMEOUT
from liftbridge.client import AckPolicy, StatusCode, UnavailableError
from liftbridge.proto import api_pb2

DEAD = f"{STREAM}.dead"
REPLICATED = 3, 2, "replicated"
STANDARD = 3, 1, "standard"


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
async def test_new_streams_are_replicated_unless_they_ask_for_less(cluster):
    await form_quiet(cluster, {"cursors.stream.partitions": 1, "activity.stream.enabled": True})
    assert not (await create("s2", minIsr={"value": 1})).warnings
    await create("s3", "scratch", durability="standard")
    await create("s3", "pair", replicationFactor=2)
    await create("s3", "single", replicationFactor=1)
    await create("s3", "chosen", replicationFactor=1, durability="standard")
    await reject_a_job(cluster)
    for stream in STREAM, DEAD, "__cursors", "__activity":
        await poll_for(REPLICATED, lambda stream=stream: copies("s1", stream))
    assert await copies("s1", "scratch") == STANDARD
    assert await copies("s1", "pair") == (2, 1, "replicated")
    assert await risks("s1") == {"one_replica": {"single"}}
    await edit("s1", "single", durability="replicated")
    await poll_for(REPLICATED, lambda: copies("s1", "single"))


@scenario
async def test_configured_durability_applies_to_new_streams(cluster):
    await form_quiet(cluster, {"streams.durability": "replicated"})
    await stop(cluster, "s3")
    await start(cluster, "s3", settings={"streams.durability": "standard"})
    await wait_state("s1", "s3", "ACTIVE")
    await create("s1", replicationFactor=1)  # which some clients send by default
    await create("s3", "scratch")
    assert (await copies("s1"), await copies("s1", "scratch")) == (REPLICATED, STANDARD)


@pytest.mark.sample("publish", "forwarded", "append", "envelope")
@pytest.mark.parametrize("how", ["publish", "forwarded", "batch", "append", "subject", "envelope"])
@scenario
async def test_leader_ack_waits_for_the_commit(cluster, how):
    """The followers are silent for less than a session, so only the ack policy can delay the ack."""
    await form_quiet(cluster)
    await create("s1", keyed={"value": how == "append"})
    await choose_leader(cluster, "s1")
    await wait_isr(cluster)
    async with cluster.client("s1") as client, nats_subscriber(cluster, "acks") as nats:

        async def publish(acked):
            if how in ("publish", "forwarded"):
                ack = await send("s1" if how == "publish" else "s2", b"x", ackPolicy=api_pb2.LEADER)
                assert ack.ackPolicy == api_pb2.LEADER
            elif how == "batch":
                async with client.publisher(STREAM, ack_policy=AckPolicy.LEADER) as publisher:
                    await (await publisher.send(b"x"))
            elif how == "append":
                await client.append(STREAM, b"key", [b"x"], ack_policy=AckPolicy.LEADER)
            elif how == "subject":
                await client.publish_to_subject(STREAM, b"x", ack_policy=AckPolicy.LEADER)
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
    await form_quiet(cluster)
    await create("s1")
    await choose_leader(cluster, "s1")
    cluster.network.delay("s1", ["s2"], 0.02)
    for _ in range(3):
        ack = await send("s1", b"x", ackPolicy=api_pb2.LEADER)
        assert (await described("s2")).highWatermark == ack.offset


@scenario
async def test_partition_that_cannot_commit_delays_only_one_request_for_metadata(cluster):
    await form_quiet(cluster)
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
async def test_cursors_with_two_replicas_do_not_need_both(cluster):
    await form_quiet(cluster, {"cursors.stream.partitions": 1, "cursors.stream.replication.factor": 2})
    await poll_for((2, 1, "replicated"), lambda: copies("s1", "__cursors"))


@scenario
async def test_single_copy_is_not_acked(cluster):
    await form_quiet(cluster, size=5)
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
    await form_quiet(cluster)
    await create("s1", "before")
    await stop(cluster, "s3")
    await wait_state("s1", "s3", "FENCED")
    await create("s1")
    assert await copies("s1") == (2, 2, "replicated")
    with refused(StatusCode.FAILED_PRECONDITION, "need 3 servers"):
        await rpc("s1", "AddPartitions", stream="before", partitions=2)
    await send_all("s1", [b"a", b"b"])
    await start(cluster, "s3")
    await wait_isr(cluster)
    assert await copies("s1") == REPLICATED


@scenario
async def test_no_stream_begins_with_one_replica_while_two_of_three_servers_are_away(cluster):
    await form_quiet(cluster, {"cursors.stream.partitions": 1})
    await create("s1")
    await rpc("s1", "DrainBroker", broker="s2")
    await stop(cluster, "s3")
    await wait_state("s1", "s3", "FENCED")
    async with cluster.client("s1") as client:
        with pytest.raises(UnavailableError, match="neither down nor drained"):
            await client.create_stream("new")
        description = (await rpc("s1", "ExportStream", stream=STREAM, all_state=True)).description
        with refused(StatusCode.UNAVAILABLE, "neither down nor drained"):
            await rpc("s1", "PlanRestore", stream="restored", description=description)
        await client.create_stream(STREAM, exist_ok=True)
        await client.create_stream("scratch", durability="standard")
        await client.publish(STREAM, b"bad")
        async with client.queue(STREAM, group="g") as jobs:
            await (await anext(jobs)).reject("bad")
    await trio.sleep(5)
    assert {each.name for each in (await rpc("s1", "FetchMetadata")).streamMetadata}.isdisjoint(["new", DEAD])
    await start(cluster, "s3")
    await poll_for([b"bad"], lambda: all_values("s1", DEAD))
    assert await copies("s1", DEAD) == (2, 2, "replicated")


@scenario
async def test_streams_and_restores_gain_replicas_as_servers_join(cluster):
    await form_quiet(cluster, size=1)
    await create("s1", partitions=20)
    await create("s1", "single", replicationFactor=1)
    definition = api_pb2.CreateStreamRequest(name="restored", subject="restored", replicationFactor=3)
    await rpc("s1", "BeginRestore", definition=definition.SerializeToString(), restore_id=bytes(16))
    await send_all("s1", [b"a", b"b"])
    for name, expected in ("s2", (2, 1, "replicated")), ("s3", REPLICATED), ("s4", REPLICATED):
        add(cluster, name)
        await start(cluster, name, settings={"clustering.raft.bootstrap.peers": ()})
        for stream in STREAM, "restored":
            await poll_for(expected, lambda stream=stream: copies("s1", stream))
        await wait_moved("s1")
    assert await risks("s1") == {"one_replica": {"single"}}
    cluster.kill("s1")
    await poll(lambda: described("s2"), lambda partition: partition.leader not in ("", "s1"))
    assert await all_values("s2") == [b"a", b"b"]


@scenario
async def test_majority_follows_the_number_of_replicas(cluster):
    await form_quiet(cluster, size=5)
    await create("s1")
    for replicas, min_isr in (5, 3), (2, 1), (4, 3), (3, 2):
        await rpc("s1", "ReassignPartitions", stream=STREAM, replication_factor=replicas)
        await wait_moved("s1")
        assert await copies("s1") == (replicas, min_isr, "replicated")
    with refused(StatusCode.INVALID_ARGUMENT, "--durability standard"):
        await edit("s1", min_isr=1)
    await edit("s1", min_isr=1, durability="standard")
    assert await copies("s1") == STANDARD
    await rpc("s1", "EditStream", stream=STREAM, reset=["durability"])
    assert await copies("s1") == REPLICATED


@scenario
async def test_dead_letters_follow_their_stream(cluster):
    await form_quiet(cluster, {"cursors.stream.partitions": 1})
    await create("s1", replicationFactor=1)
    await reject_a_job(cluster)
    assert await risks("s1") == {"one_replica": {STREAM, DEAD}}
    await rpc("s1", "ReassignPartitions", moves=[{"stream": STREAM, "replicas": cluster.names}])
    await wait_isr(cluster, stream=DEAD)
    assert await copies("s1", DEAD) == REPLICATED
    await edit("s1", durability="standard")
    await rpc("s1", "ReassignPartitions", stream=STREAM, replication_factor=1)
    await poll_for((1, 1, "standard"), lambda: copies("s1", DEAD))
    assert await all_values("s1", DEAD) == [b"bad"]


@scenario
async def test_finished_upgrade_stops_the_lone_replica_of_an_existing_stream(cluster):
    create_unfinished_upgrade(cluster.machine("s1").disk.directory, "s1")
    await form_quiet(cluster, size=5)
    await create("s1", replicationFactor=3)
    await create("s1", "new")
    await create("s1", "scratch", durability="standard")
    assert (await copies("s1"), await copies("s1", "new")) == ((3, 1, "replicated"), REPLICATED)
    alone, *others = (await described("s1")).replicas
    await choose_leader(cluster, alone)
    cluster.kill(*others)
    await wait_isr(cluster, alone)
    await send(alone, b"x", ackPolicy=api_pb2.LEADER)
    await rpc(alone, "FinishUpgrade")
    with refused(StatusCode.DEADLINE_EXCEEDED):
        await send(alone, b"y", ackPolicy=api_pb2.LEADER, timeout=3)
    await start(cluster, *others)
    await wait_healthy(cluster)
    assert (await copies("s1"), await copies("s1", "scratch")) == (REPLICATED, STANDARD)


@scenario
async def test_stream_that_is_created_during_an_upgrade_gains_its_replicas(cluster):
    create_unfinished_upgrade(cluster.machine("s1").disk.directory, "s1")
    await form_quiet(cluster, size=2)
    await create("s1")
    await rpc("s1", "FinishUpgrade")
    add(cluster, "s3")
    await start(cluster, "s3", settings={"clustering.raft.bootstrap.peers": ()})
    await poll_for(REPLICATED, lambda: copies("s1"))


@scenario
async def test_copies_of_a_stream_of_one_server_are_replicated(cluster):
    await form_quiet(cluster, size=1)
    await create("s1")
    await create("s1", "scratch", durability="standard")
    Path("sources.yaml").write_text(f"eu:\n  servers: ['{HOST}:{PORTS['s1']}']\n")
    await form_quiet(cluster.another(), {"mirrors.sources.file": "sources.yaml"})
    for stream in STREAM, "scratch":
        await rpc("m1", "CreateMirror", stream=stream, source="eu")
    await edit("s1", min_isr=1, retention_max_bytes=1 << 30)

    async def size_limit():
        return (await rpc("m1", "DescribeStreams", streams=[STREAM])).streams[0].settings.retention_max_bytes

    await poll_for(1 << 30, size_limit)
    assert (await copies("m1"), await copies("m1", "scratch")) == (REPLICATED, STANDARD)
    await rpc("m1", "DeleteStream", name=STREAM)
    description = (await rpc("s1", "ExportStream", stream=STREAM, all_state=True)).description
    plan = await rpc("m1", "PlanRestore", stream=STREAM, description=description)
    await rpc("m1", "BeginRestore", definition=plan.definition, restore_id=bytes(16))
    assert await copies("m1") == REPLICATED
