"""Replicas keep what was acked while servers die, stop and return."""

import shutil

from virtual_cluster.calls import (
    all_values,
    create,
    described,
    messages,
    own_values,
    poll,
    reassign,
    rpc,
    send,
    send_all,
    status,
    values,
)
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    choose_leader,
    form_quiet,
    leader,
    segments,
    start,
    stop,
    wait_isr,
    wait_log,
)
from virtual_cluster.steps import STREAM

from liftbridge.proto import api_pb2

VALUES = [b"%d" % number for number in range(100)]


@scenario
async def test_replicas_receive_all_messages(cluster):
    """A message acked with ALL is on every in-sync replica, in the same order."""
    await form_quiet(cluster)
    policies = "always", "never"
    for policy in policies:
        await create("s1", policy, replicationFactor=3, syncPolicy=policy)
        await choose_leader(cluster, "s1", policy)
        await send_all("s2", VALUES, policy)
        assert await all_values("s1", policy) == VALUES
    cluster.kill("s1")
    for policy in policies:
        assert await values(await leader(cluster, policy), len(VALUES), policy) == VALUES
        for name in "s2", "s3":
            assert await own_values(name, len(VALUES), policy) == VALUES


@scenario
async def test_returning_server_catches_up(cluster):
    await form_quiet(cluster)
    await create("s1", replicationFactor=3)
    await choose_leader(cluster, "s1")
    cluster.kill("s2")
    await wait_isr(cluster, "s1", "s3")
    wanted = [b"%03d" % number * 3000 for number in range(200)]
    async with cluster.client("s1") as client, client.publisher(STREAM) as publisher:
        await publisher.send_batch(wanted)
    await start(cluster, "s2")
    await wait_isr(cluster)
    assert await own_values("s2", len(wanted)) == wanted
    assert sum(path.stat().st_size for path in segments(cluster, "s2")) >= sum(map(len, wanted))


@scenario
async def test_acked_messages_survive_a_restart_of_all_servers(cluster):
    await form_quiet(cluster)
    await create("s1", replicationFactor=3)
    await send_all("s1", VALUES)
    cluster.kill(*cluster.names)
    await start(cluster, *cluster.names)
    name = await leader(cluster)
    assert await values(name, len(VALUES)) == VALUES
    assert (await send(name, b"more")).offset == len(VALUES)
    await wait_isr(cluster)


@scenario
async def test_absent_server_does_not_delay_the_others(cluster):
    """All servers die at once, and two return with all messages."""
    await form_quiet(cluster)
    await create("s1", replicationFactor=3, partitions=3)
    for number in range(3):
        await send_all("s1", VALUES[number::3], partition=number)
    cluster.kill(*cluster.names)
    await start(cluster, "s1", "s2")
    for number in range(3):
        wanted = VALUES[number::3]
        assert await values(await leader(cluster, partition=number), len(wanted), partition=number) == wanted
        await wait_isr(cluster, "s1", "s2", partition=number)


@scenario
async def test_new_leader_knows_the_ids_of_messages(cluster):
    async def publish(name, value):
        ack = await send(name, value, headers={"Nats-Msg-Id": value})
        return ack.offset, ack.duplicate

    await form_quiet(cluster)
    await create("s1", replicationFactor=3)
    await choose_leader(cluster, "s2")
    for number in range(10):
        assert await publish("s2", VALUES[number]) == (number, False)
    cluster.kill("s2")
    name = await leader(cluster)
    assert [await publish(name, value) for value in (b"0", b"9", b"10")] == [
        (0, True),
        (9, True),
        (10, False),
    ]
    assert await all_values(name) == VALUES[:11]


@scenario
async def test_restored_messages_are_replicated_at_their_offsets(cluster):
    first = 5_000_000_000

    async def restore(*entries, **fields):
        encoded = [
            api_pb2.Message(
                offset=first + at, timestamp=first + at, value=value, subject="s"
            ).SerializeToString()
            for at, value in entries
        ]
        return (
            await rpc("s2", "RestoreMessages", stream=STREAM, messages=encoded, **fields)
        ).next_offset - first

    await form_quiet(cluster)
    definition = api_pb2.CreateStreamRequest(name=STREAM, subject=STREAM, partitions=1, replicationFactor=5)
    await rpc("s1", "BeginRestore", definition=definition.SerializeToString())
    assert len((await described("s1")).replicas) == 3
    await choose_leader(cluster, "s2")
    # Twice, as if the first answer was lost, and with offsets that nobody has.
    for _ in range(2):
        assert await restore((0, b"a"), (1, b"b")) == 2
    assert await restore((1, b"-"), (10, b"c")) == 11
    assert await restore(next_offset=first + 20) == 20
    await rpc("s1", "SetStreamReadonly", name=STREAM, readonly=False)
    await wait_isr(cluster)
    cluster.kill("s2")
    name = await leader(cluster)
    assert (await send(name, b"new")).offset == first + 20
    found = [(each.offset - first, each.value) for each in await messages(name, 4)]
    assert found == [(0, b"a"), (1, b"b"), (10, b"c"), (20, b"new")]
    (contents,) = (await rpc(name, "DescribeStreams", streams=[STREAM])).streams
    assert list(contents.first) == [first]


@scenario
async def test_incomplete_replica_leads_after_unclean_election(cluster):
    """Messages that only the dead server has are lost. It truncates them when it returns."""
    await form_quiet(cluster)
    await create("s1", replicationFactor=2)
    await reassign("s1", ["s2", "s3"])
    await send_all("s1", VALUES[:10])
    cluster.kill("s2")
    await wait_isr(cluster, "s3")
    await send_all("s3", [b"lost"] * 10)
    cluster.kill("s3")
    await start(cluster, "s2")
    await poll(lambda: status("s1"), lambda found: found.offline)
    (refusal,) = (await rpc("s1", "ElectLeaders", stream=STREAM, leader="s2")).partitions
    assert (refusal.leader, refusal.refusal) == ("", "s2 is not in sync")
    (elected,) = (await rpc("s1", "ElectLeaders", stream=STREAM, unclean=True)).partitions
    assert (elected.leader, elected.refusal) == ("s2", "")
    for name in "s1", "s2":
        await wait_log(name, f"partition 0 of stream {STREAM} is led by s2, which may lack messages")
    assert (await send("s1", b"after")).offset == 10
    await start(cluster, "s3")
    await wait_isr(cluster, "s2", "s3")
    for name in "s2", "s3":
        assert await own_values(name, 11) == [*VALUES[:10], b"after"]


# Paused partitions.


async def form_with_paused_stream(cluster):
    await form_quiet(cluster)
    await create("s1", replicationFactor=3)
    await send_all("s1", VALUES)
    await rpc("s1", "PauseStream", name=STREAM)


async def read_by_resuming(name):
    """Read all messages. The resume may elect another leader, so ask again after a refusal."""
    assert (await described(name)).paused
    return await poll(lambda: values(name, len(VALUES), resume=True))


@scenario
async def test_empty_disk_is_filled_during_the_pause(cluster):
    await form_with_paused_stream(cluster)
    await stop(cluster, "s3")
    shutil.rmtree(cluster.directories["s3"])
    await wait_isr(cluster, "s1", "s2")
    await start(cluster, "s3")
    await wait_isr(cluster)
    assert await read_by_resuming("s1") == VALUES
    assert await own_values("s3", len(VALUES)) == VALUES


@scenario
async def test_status_reports_missing_replicas_of_paused_partitions(cluster):
    await form_with_paused_stream(cluster)
    cluster.kill("s3")
    found = await poll(lambda: status("s1"), lambda found: found.under_replicated)
    assert [(each.stream, len(each.isr)) for each in found.troubled] == [(STREAM, 2)]
    assert 'liftbridge_cluster_partitions{trouble="under_replicated"} 1\n' in cluster.metrics("s1")
    await start(cluster, "s3")
    await poll(lambda: status("s1"), lambda found: not found.under_replicated)
    partition = await described("s1")
    assert (partition.paused, len(partition.isr)) == (True, 3)


@scenario
async def test_any_replica_of_a_paused_partition_may_die_after_a_rolling_restart(cluster):
    async def return_when_missed(name):
        await wait_isr(cluster, *cluster.others(name))
        await start(cluster, name)
        await wait_isr(cluster)

    await form_with_paused_stream(cluster)
    for name in cluster.names:
        await stop(cluster, name)
        await return_when_missed(name)
    last = await leader(cluster)
    for name in cluster.others(last):
        cluster.kill(name)
        await return_when_missed(name)
    cluster.kill(last)
    assert await read_by_resuming(await leader(cluster)) == VALUES
