"""Programs repeat their setup at every start, and get the same answers while one of three servers is down."""

from datetime import timedelta
from pathlib import Path

import pytest
from virtual_cluster.calls import create, refused, rpc, wait_moved
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import controller, form_quiet, wait_state
from virtual_cluster.steps import STREAM, prepare

from liftbridge.client import Client, Move, StatusCode, StreamExistsError


async def set_up(client: Client, leader: str, down: str) -> None:
    admin = client.cluster
    await client.create_stream(STREAM, exist_ok=True)
    await client.create_stream("keyed", replication_factor=3, keyed=True, exist_ok=True)
    await client.create_stream("idle", replication_factor=3, partitions=3, exist_ok=True)
    await admin.edit_stream(STREAM, retention_max_age=timedelta(days=1), add_subjects=["more"])
    await admin.edit_stream("keyed", keyed=True)
    await admin.add_partitions("idle", 3)
    await client.set_readonly("idle")
    await client.pause_stream("idle")
    await admin.set_replication_factor(STREAM, 3)
    await admin.reassign([Move(STREAM, 0, (leader, *sorted({"s1", "s2", "s3"} - {leader})))])
    await admin.elect(STREAM, leader=leader)
    await admin.purge_stream(STREAM, before_offset=1)
    await client.set_cursor("reader", STREAM, 0, 3)
    async with client.queue(STREAM, group="workers"):
        await admin.resume_queue(STREAM, "workers")
    async with client.consumer("readers", streams=[STREAM], start="earliest") as messages:
        await anext(aiter(messages))
    await admin.drain(down)
    await client.create_stream(STREAM, replication_factor=3, exist_ok=True)
    await admin.drain(down, end=True)
    await admin.finish_upgrade()


@pytest.mark.sample("controller")
@pytest.mark.parametrize("role", ["controller", "other"])
@scenario
async def test_setup_is_repeated_while_a_server_is_down(cluster, role):
    await cluster.form()
    await prepare(cluster)
    down = await controller(cluster)
    if role == "other":
        down = cluster.others(down)[0]
    leader = cluster.others(down)[0]
    async with cluster.client() as client:
        await set_up(client, leader, down)
    await wait_moved(leader)

    cluster.kill(down)
    await wait_state(leader, down, "FENCED")
    async with cluster.client() as client:
        await set_up(client, leader, down)
        with pytest.raises(StreamExistsError):
            await client.create_stream(STREAM, replication_factor=3)


@scenario
async def test_existing_stream_is_reported_before_a_lack_of_servers_or_room(cluster):
    """Clients of the original API create a stream and ignore ALREADY_EXISTS."""
    Path("sources.yaml").write_text(f"eu:\n  servers: {cluster.addresses('s1')}\n")  # it is its own source
    await form_quiet(cluster, {"mirrors.sources.file": "sources.yaml", "streams.max.partitions": 5})
    stream = {"replicationFactor": 3, "partitions": 2}
    mirror = {"stream": "copy", "source": "eu", "source_stream": STREAM}
    await create("s1", **stream)
    await rpc("s1", "CreateMirror", **mirror)
    await create("s1", "small", replicationFactor=3)  # takes the last room
    cluster.kill("s3")
    await wait_state("s1", "s3", "FENCED")

    for name in cluster.others("s3"):
        with refused(StatusCode.ALREADY_EXISTS):
            await create(name, **stream)
        with refused(StatusCode.ALREADY_EXISTS):
            await rpc(name, "CreateMirror", **mirror)
        with refused(StatusCode.RESOURCE_EXHAUSTED, "streams.max.partitions"):
            await create(name, "new", partitions=1)

    await rpc("s1", "DeleteStream", name="small")
    with refused(StatusCode.INVALID_ARGUMENT, "not counting 1 that is down"):
        await create("s1", "new", replicationFactor=3)
