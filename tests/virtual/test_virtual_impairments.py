"""A slow or full server leaves its partitions to the others, unless they are no better, and returns."""

import itertools
from argparse import Namespace
from unittest.mock import Mock, patch

import pytest
import trio
from virtual_cluster.calls import refused, send
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, log_of, stop
from virtual_cluster.steps import (
    STREAM,
    controller_of,
    leaderships,
    numbers,
    prepare,
    publish,
    read_all,
    read_replica,
    until,
    wait_healthy,
    within,
)
from virtual_cluster.world import world

from liftbridge.cli.clusters import status
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.messages import subscribe
from liftbridge.client import AckPolicy, Move, PublishError, StatusCode


async def keep_publishing(client, acked, policy=AckPolicy.ALL):
    for value in itertools.count(11):
        await client.publish(STREAM, b"%d" % value, ack_policy=policy, timeout=20)
        acked.append(value)
        await trio.sleep(0.05)


async def wait_in_sync(client, *names):
    async def is_reached():
        return {*(await client.partition(STREAM)).isr} == {*names}

    await until(is_reached)


async def causes_of(client, name):
    (broker,) = (each for each in (await client.cluster.status()).brokers if each.id == name)
    return [problem.cause for problem in broker.problems]


async def listed(client, name, *, terminal):
    """Return the state that `cluster brokers` prints for a server."""
    output = Mock(terminal=terminal)
    await status.brokers(Namespace(), client, output)
    (row,) = (each for each in output.table.call_args.args[1] if each[0] == name)
    return row[3]


@pytest.mark.parametrize(
    ("fault", "role"),
    [("disk_slow", "controller"), ("disk_full", "other"), ("network_slow", "other")],
)
@scenario
async def test_impaired_leader_leaves_says_why_and_returns(cluster, fault, role):
    await cluster.form()
    victim = await prepare(cluster, role)
    others, acked = cluster.others(victim), numbers(1, 10)
    async with cluster.client(*others) as client, trio.open_nursery() as tasks:
        tasks.start_soon(keep_publishing, client, acked)  # it fails the scenario if a message is refused
        {
            "disk_slow": lambda: cluster.disks[victim].slow_down(0.4),
            "disk_full": cluster.disks[victim].fill,
            "network_slow": lambda: cluster.network.delay(victim, others, 0.2),
        }[fault]()
        with within(8, f"{victim} is out"):
            await wait_in_sync(client, *others)
        await trio.sleep(30)
        assert {*(await client.partition(STREAM)).isr} == {*others}
        assert await controller_of(client) != victim
        assert (causes := await causes_of(client, victim)) == [fault], causes
        label = {"disk_slow": "slow_disk", "disk_full": "cannot_store", "network_slow": "slow_network"}[fault]
        assert await listed(client, victim, terminal=True) == f"impaired ({label})"
        assert await listed(client, victim, terminal=False) == "active"
        assert f'liftbridge_impaired{{cause="{label}"}} 1' in cluster.metrics(victim)
        assert cluster.readiness(victim).ready == (fault != "disk_full")
        cluster.disks[victim].repair()
        cluster.network.delay(victim, others, 0)
        with within(15, f"{victim} is back"):
            await wait_in_sync(client, *cluster.names)
        assert await causes_of(client, victim) == []
        assert await listed(client, victim, terminal=True) == "active"
        tasks.cancel_scope.cancel()
    assert (await read_all(cluster))[: len(acked)] == acked


@pytest.mark.quick
@scenario
async def test_slow_leader_loses_no_message_that_it_has_acked_alone(cluster):
    """It learns late that it was replaced, while its own clients keep it busy."""
    await cluster.form()
    victim = await prepare(cluster)
    acked = []

    async def publish_one(client, value):
        await client.publish(STREAM, b"%d" % value, ack_policy=AckPolicy.LEADER, timeout=30)
        acked.append(value)

    async with cluster.client(victim) as client, trio.open_nursery() as tasks:
        cluster.disks[victim].slow_down(0.15)
        cluster.disks[victim].delay_journal(1)
        for value in numbers(11, 210):
            tasks.start_soon(publish_one, client, value)
            await trio.sleep(0.05)
    assert leaderships(since=world.now() - 12)
    assert sorted(await read_all(cluster)) == numbers(1, 210)


@scenario
async def test_slow_server_returns_while_another_one_is_down(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    slow, other = cluster.others(leader)
    acked = []
    async with cluster.client(leader) as client, trio.open_nursery() as tasks:
        tasks.start_soon(keep_publishing, client, acked)
        cluster.disks[slow].slow_down(0.3)
        await wait_in_sync(client, leader, other)
        cluster.kill(other)
        with within(12, "acks resume"):
            await wait_in_sync(client, leader, slow)
            await publish(client, [0])
        cluster.start(other)
        with within(30, f"{slow} is out again"):
            await wait_in_sync(client, leader, other)
        tasks.cancel_scope.cancel()


@scenario
async def test_network_that_becomes_even_slower_is_no_recovery(cluster):
    await form_quiet(cluster)
    await prepare(cluster, "s1")
    async with cluster.client("s1") as client:
        cluster.network.delay("s3", ["s1", "s2"], 0.2)
        await wait_in_sync(client, "s1", "s2")
    cluster.network.delay("s3", ["s1", "s2"], 1.05)  # no comparison is answered in time
    await trio.sleep(60)
    assert "takes its share of the work again" not in log_of("s3")


@pytest.mark.sample("0.4")
@pytest.mark.parametrize("delay", ["0.4", "0.55"])
@scenario
async def test_controller_with_slow_links_steps_aside(cluster, delay):
    """It delays the leases of the others and their proofs of fitness, so it cannot wait for those."""
    await cluster.form()
    victim = await prepare(cluster, "controller")
    others = cluster.others(victim)
    async with cluster.client(*others) as client:

        async def is_replaced():
            return await controller_of(client) in others

        cluster.network.delay(victim, others, float(delay))
        with within(15, f"{victim} is out"):
            await wait_in_sync(client, *others)
            await until(is_replaced)
        with within(0.2, "an ack does not wait for it"):
            await publish(client, [11])


@pytest.mark.parametrize("role", [pytest.param("controller", marks=pytest.mark.exhaustive), "other"])
@scenario
async def test_one_slow_disk_during_snapshots_and_new_segments(cluster, role):
    """These steps need several syncs in a row."""
    await cluster.form({"clustering.raft.snapshot.threshold": 2})
    victim = await prepare(cluster, role, segment_max_bytes=256)
    others = cluster.others(victim)
    async with cluster.client(*others, timeout=60) as client:
        cluster.disks[victim].slow_down(3)
        await publish(client, [11], timeout=60)
        await wait_in_sync(client, *others)
        await trio.sleep(15)
        began = world.now()
        for value in numbers(12, 19):
            with within(0.2, "an ack does not wait for the slow disk"):
                await publish(client, [value])
            await client.cluster.edit_stream(STREAM, retention_max_messages=10**6 + value)
        assert not leaderships(since=began), leaderships(since=began)
        assert "disk_slow" in await causes_of(client, victim)
    cluster.disks[victim].repair()
    await wait_healthy(cluster)
    assert await read_replica(victim) == await read_all(cluster) == numbers(1, 19)


@scenario
async def test_slow_disk_recovers_without_traffic(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    slow, other = cluster.others(leader)
    async with cluster.client(leader) as client:
        cluster.disks[slow].slow_down(0.4)
        await publish(client, [11])
        await wait_in_sync(client, leader, other)
        await trio.sleep(40)
        assert await causes_of(client, slow) == ["disk_slow"]
        cluster.disks[slow].repair()
        with within(20, f"{slow} is back"):
            await wait_in_sync(client, *cluster.names)


@pytest.mark.parametrize("fault", ["disk_full", "nats_down"])
@scenario
async def test_all_servers_stay_ready_if_they_share_a_failure(cluster, fault):
    await cluster.form()
    await prepare(cluster)
    for name in cluster.names:  # the first ones are impaired until the last one fails too
        cluster.disks[name].fill() if fault == "disk_full" else cluster.lose_nats(name)
        await trio.sleep(4)
        assert any(cluster.readiness(each).ready for each in cluster.names)
    await trio.sleep(4)
    async with cluster.client() as client:
        for name in cluster.names:
            assert cluster.readiness(name).ready and await cluster.health(name) == "SERVING"
            assert fault in await causes_of(client, name)
        assert await read_all(cluster) == numbers(1, 10)
        await client.cluster.edit_stream(STREAM, retention_max_bytes=10**6)
        if fault == "disk_full":
            with within(1, "a publisher learns the cause"), pytest.raises(PublishError, match="disk"):
                await publish(client, [11])
    for name in cluster.names:
        cluster.disks[name].repair()
    cluster.network.heal()
    await wait_healthy(cluster)


@scenario
async def test_busy_publisher_learns_of_a_full_disk_at_once(cluster):
    await cluster.form(size=1)
    await prepare(cluster, "s1")
    cluster.disks["s1"].fill()
    await trio.sleep(1.5)
    async with cluster.client() as client, client.publisher(STREAM) as publisher:
        futures = await publisher.send_batch([bytes(1000)] * 3000)
        with within(2, "all messages have failed"):
            for future in futures:
                with pytest.raises(PublishError, match="disk"):
                    await future


@scenario
async def test_late_publish_blames_its_own_partition(cluster):
    await form_quiet(cluster)
    async with cluster.client("s1") as client:
        await client.create_stream(STREAM, partitions=2, replication_factor=2, min_isr=2)
        await client.cluster.reassign([Move(STREAM, 0, ("s1", "s3")), Move(STREAM, 1, ("s1", "s2"))])
        await wait_healthy(cluster)
        await client.cluster.elect(STREAM, leader="s1")
        await stop(cluster, "s3")
        await wait_in_sync(client, "s1")
    with refused(StatusCode.DEADLINE_EXCEEDED, "partition 0 has too few in-sync replicas"):
        await send("s1", timeout=0.5)
    cluster.disks["s2"].hang()
    with refused(StatusCode.DEADLINE_EXCEEDED, "partition 1 is led by s1, which has sent no ack"):
        await send("s1", partition=1, timeout=0.5)


@scenario
async def test_reader_until_the_end_is_told_of_uncommitted_messages(cluster):
    await form_quiet(cluster)
    await prepare(cluster, "s1", min_isr=3, durability="standard")
    options = subscribe.parser().parse_args([STREAM, "--from", "earliest", "--until-end"])
    async with cluster.client("s1") as client:
        with patch.object(CommandOutput, "note") as note, patch.object(CommandOutput, "write"):
            await subscribe._subscribe(options, client, CommandOutput(as_json=False))
            note.assert_not_called()
            await stop(cluster, "s3")
            await client.publish(STREAM, b"11", ack_policy=AckPolicy.LEADER)
            with trio.move_on_after(5):
                await subscribe._subscribe(options, client, CommandOutput(as_json=False))
    assert "`--partition 0 --to 9` stops before them" in note.call_args.args[0]
