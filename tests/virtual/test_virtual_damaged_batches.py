"""One damaged batch loses neither the messages that another replica has, nor the ids of its neighbours."""

import re

import pytest
import trio
from virtual_cluster import calls
from virtual_cluster.offline_commands import accept_loss
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    choose_leader,
    files_with,
    flip_bit,
    form_quiet,
    leader,
    segments,
    start,
    stop,
    wait_log,
)
from virtual_cluster.steps import STREAM, numbers, prepare, publish, read_all, read_replica, wait_healthy

from liftbridge.log.layout import BATCH_HEADER, BATCH_MAGIC


@pytest.mark.sample
@pytest.mark.parametrize("segment_bytes", ["1", "1000000"])
@pytest.mark.parametrize("replicas", ["1", "3"])
@scenario
async def test_message_ids_in_and_after_damage_are_known_after_a_restart(cluster, replicas, segment_bytes):
    await form_quiet(cluster)
    values = [b"<before>", b"<damaged>", b"<after>"]
    async with cluster.client() as client:
        await client.create_stream(
            STREAM, replication_factor=int(replicas), segment_max_bytes=int(segment_bytes)
        )
        await wait_healthy(cluster)
        for value in values:
            await client.publish(STREAM, value, headers={"Nats-Msg-Id": value})
    name = await leader(cluster)
    await stop(cluster, name)
    (path,) = files_with(cluster, name, b"<damaged>")
    flip_bit(path, path.read_bytes().index(b"<damaged>"))
    await start(cluster, name)
    if replicas == "3":
        await wait_healthy(cluster)
        await choose_leader(cluster, name)
    async with cluster.client() as client:
        acks = [await client.publish(STREAM, each, headers={"Nats-Msg-Id": each}) for each in values]
    # Without another replica the damaged message is lost, so its copy has to be stored.
    assert [ack.offset for ack in acks] == ([0, 1, 2] if replicas == "3" else [0, 3, 2])


@pytest.mark.sample
@scenario
@pytest.mark.parametrize("damaged", ["last", "earlier"])
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_damaged_batch_length_after_a_kill_loses_nothing(cluster, role, damaged):
    """The length of an encrypted batch reaches past the end of the file, and the manifest lacks the batch."""
    await form_quiet(cluster)
    await prepare(cluster, "s2", encryption=True)
    victim = "s2" if role == "leader" else "s3"
    cluster.kill(victim)
    (path,) = segments(cluster, victim)
    batches = [match.start() for match in re.finditer(re.escape(BATCH_MAGIC), path.read_bytes())]
    flip_bit(path, batches[-1 if damaged == "last" else -3] + 6)
    await start(cluster, victim)
    await wait_log(victim, "the next offset is 9" if damaged == "last" else "the offsets 7 to 7 are repaired")
    await wait_healthy(cluster)
    for name in cluster.names:
        assert await read_replica(name) == numbers(1, 10)


@pytest.mark.sample("s2")
@scenario
@pytest.mark.parametrize("victim", ["s2", "s3"])
async def test_replica_whose_end_a_repair_has_truncated_waits_for_the_others(cluster, victim):
    """The operator repairs a damaged header, and the command also removes the damaged last batch."""
    await form_quiet(cluster)
    await prepare(cluster, "s2")
    await stop(cluster, "s1")
    async with cluster.client("s2") as client:
        await publish(client, [11])
    cluster.kill("s2", "s3")
    (path,) = segments(cluster, victim)
    flip_bit(path, path.read_bytes().rindex(BATCH_MAGIC) + BATCH_HEADER)
    flip_bit(path, 20)
    accept_loss(cluster, victim)
    await start(cluster, "s1", victim)
    await trio.sleep(10)
    assert not (await calls.described("s1")).leader
    await start(cluster, "s3" if victim == "s2" else "s2")
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 11)


@pytest.mark.sample("s3")
@scenario
@pytest.mark.parametrize("victim", ["s2", "s3"])
async def test_replica_with_a_truncated_end_still_waits_after_a_second_restart(cluster, victim):
    """The first recovery removes the damaged batch, so the files no longer show that the log was longer."""
    await form_quiet(cluster)
    await prepare(cluster, "s2")
    await stop(cluster, "s1")
    async with cluster.client("s2") as client:
        await publish(client, [11])
    cluster.kill("s2", "s3")
    (path,) = segments(cluster, victim)
    flip_bit(path, path.read_bytes().rindex(BATCH_MAGIC) + BATCH_HEADER)
    await start(cluster, "s1", victim)
    await wait_log(victim, "the next offset is 10")
    await trio.sleep(10)
    cluster.kill(victim)
    await start(cluster, victim)
    await trio.sleep(10)
    await start(cluster, "s3" if victim == "s2" else "s2")
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 11)
