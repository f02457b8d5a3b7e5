"""A leader that no other server can replace goes on without a controller."""

import pytest
import trio
from virtual_cluster import raw_rpc, servers
from virtual_cluster.commands import run_command
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import KEY, STREAM, move, numbers, prepare, publish, read_all, within

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.client import AckPolicy
from liftbridge.core.metadata.brokers import BrokerState


async def assert_serves(cluster, leader, subscriptions):
    """Check both kinds of acks, the subscriptions that were open before the fault, and new reads."""
    async with cluster.client(leader) as client:
        with within(2, "the leader acks, delivers and answers"):
            await client.publish(STREAM, b"11", ack_policy=AckPolicy.LEADER)
            await publish(client, [12])
            for call in subscriptions:
                assert [(await call.receive()).value for _ in range(2)] == [b"11", b"12"]
            assert (await client.latest(STREAM, key=KEY)).value == b"12"
            assert await read_all(cluster, leader) == numbers(1, 12)


@scenario
async def test_leader_that_all_replicas_follow_goes_on(cluster):
    await cluster.form(size=5)
    await prepare(cluster, "s4")
    async with cluster.client() as client:
        await move(client, "s4", "s5")
    async with (
        raw_rpc.open_call("s4", "Subscribe", stream=STREAM) as at_leader,
        raw_rpc.open_call("s5", "Subscribe", stream=STREAM, readISRReplica=True) as at_follower,
    ):
        await at_leader.receive()
        await at_follower.receive()
        cluster.kill("s1", "s2", "s3")
        await trio.sleep(20)
        await assert_serves(cluster, "s4", [at_leader, at_follower])


@pytest.mark.parametrize("leader", ["controller", "other"])
@scenario
async def test_only_replica_goes_on(cluster, leader):
    await cluster.form()
    leader = await prepare(cluster, leader, min_isr=1)
    async with cluster.client() as client:
        await move(client, leader)
    async with raw_rpc.open_call(leader, "Subscribe", stream=STREAM) as call:
        await call.receive()
        cluster.kill(*cluster.others(leader))
        await trio.sleep(20)
        await assert_serves(cluster, leader, [call])


@pytest.mark.parametrize("fault", ["pause", "hanging-syncs", "loss-of-nats"])
@scenario
async def test_single_server_keeps_its_subscribers_and_goes_on(cluster, fault):
    await cluster.form(size=1)
    await prepare(cluster, "s1")
    begin, end = {
        "pause": (lambda: cluster.pause("s1"), lambda: cluster.resume("s1")),
        "hanging-syncs": (cluster.disks["s1"].hang, cluster.disks["s1"].repair),
        "loss-of-nats": (lambda: cluster.lose_nats("s1"), cluster.network.heal),
    }[fault]
    async with cluster.client() as client, raw_rpc.open_call("s1", "Subscribe", stream=STREAM) as call:
        await call.receive()
        begin()
        with trio.move_on_after(30):  # gives the disk something to hang on
            await client.create_stream("other", timeout=60)
            await trio.sleep_forever()
        if fault != "pause":
            assert await read_all(cluster) == numbers(1, 10)
        end()
        await trio.sleep(5)
        await assert_serves(cluster, "s1", [call])


@scenario
async def test_status_without_controller_calls_no_restarted_server_drained(cluster):
    await servers.form_quiet(cluster)
    await prepare(cluster, "s3")
    cluster.stop("s3")
    with cluster.inside("s1") as services:
        state = services[ClusterService].controller.state
    while state.brokers["s3"].state is not BrokerState.DRAINING:
        await trio.sleep(0.0005)
    cluster.kill("s2", "s3")
    await trio.sleep(5)
    cluster.network.cut("s1", "s3")
    cluster.start("s3")
    await trio.sleep(5)
    said = await run_command("cluster status", *cluster.addresses("s1"), expect=10)
    assert "there is no controller" in said and "drained" not in said, said
