"""What operators are told while servers are down or do not answer."""

import trio
from virtual_cluster import raw_rpc
from virtual_cluster.calls import (
    broker_states,
    create,
    poll,
    refused,
    rpc,
    send,
    status,
    subscription,
)
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, log_of, start, wait_exit, wait_isr, wait_log
from virtual_cluster.steps import STREAM

from liftbridge.client import StatusCode
from liftbridge.proto import api_pb2, cluster_pb2
from liftbridge.protocol.feature_levels import FeatureLevel


def warnings(name, text):
    return [line for line in log_of(name).splitlines() if " WARNING " in line and text in line]


@scenario
async def test_status_lists_servers_and_problems(cluster):
    await form_quiet(cluster)
    await wait_log("s2", "control link with server s3")  # it gives no leadership to a server out of reach
    await create("s2", "orders", partitions=3, replicationFactor=3)
    await create("s2", "single", partitions=3, replicationFactor=1)
    for name in cluster.names:
        found = await poll(lambda name=name: status(name), lambda found: found.streams == 2)
        assert sorted(broker.id for broker in found.brokers) == ["s1", "s2", "s3"]
        assert {broker.state for broker in found.brokers} == {cluster_pb2.ACTIVE}
        assert {(broker.replicas, broker.leaders) for broker in found.brokers} == {(4, 2)}
        assert [broker.id for broker in found.brokers if broker.controller] == [found.controller]
        assert all(broker.votes and broker.feature_level for broker in found.brokers)
        assert (found.partitions, found.feature_level) == (6, FeatureLevel.CURRENT)
        assert not found.troubled
    cluster.kill("s3")
    found = await poll(lambda: status("s2"), lambda found: found.offline)
    assert (found.offline, found.under_replicated, found.moving) == (1, 3, 0)
    assert (await broker_states("s2"))["s3"] == cluster_pb2.FENCED
    worst, *others = found.troubled
    assert (worst.stream, worst.leader, list(worst.eligible)) == ("single", "", ["s3"])
    assert {each.stream for each in others} == {"orders"}


@scenario
async def test_lost_server_and_lost_majority_are_reported_until_they_return(cluster):
    await form_quiet(cluster)
    cluster.kill("s3")
    await poll(lambda: warnings("s1", "server s3 is down") and warnings("s2", "server s3 is down"))
    assert cluster.readiness("s1").ready

    cluster.kill("s2")
    await poll(lambda: warnings("s1", "no connection to s2, s3; start s2, s3"))
    readiness = cluster.readiness("s1")
    assert not readiness.ready and "cannot change metadata" in readiness.reasons[0]
    (own,) = (broker for broker in (await status("s1")).brokers if broker.id == "s1")
    assert [each.cause for each in own.problems].count("no_controller") == 1

    await start(cluster, "s3")
    await poll(lambda: cluster.readiness("s1").ready)
    await wait_log("s1", "server s3 is back")
    assert len(warnings("s1", "server s3 is down")) == 1

    # A server that starts without a majority warns, too.
    cluster.kill("s1", "s3")
    cluster.start("s2")
    await poll(lambda: warnings("s2", "no controller with a majority"))


@scenario
async def test_stopping_server_is_not_ready(cluster):
    await form_quiet(cluster, size=1)
    await create("s1")
    cluster.lose_nats("s1", "silent")
    async with raw_rpc.open_call("s1", "PublishAsync", stream=STREAM):  # the stop waits for its ack
        await trio.sleep(0.1)
        cluster.stop("s1")
        await wait_log("s1", "stopping")
        readiness = cluster.readiness("s1")
        assert not readiness.ready and "the server is stopping" in readiness.reasons
        await wait_exit(cluster, "s1")


@scenario
async def test_history_of_a_message_follows_leaders_and_failures(cluster):
    async def explain(name, offset):
        found = await rpc(name, "ExplainMessage", stream=STREAM, offset=offset)
        return found, {each.broker: each for each in found.replicas}

    await form_quiet(cluster)
    await create("s1", replicationFactor=3, minIsr={"value": 3}, durability="standard")
    await choose_leader(cluster, "s3")
    await send("s3", b"x")
    with refused(StatusCode.INVALID_ARGUMENT, "-1 is not the offset of a message"):
        await explain("s2", -1)
    before, copies = await explain("s2", 0)
    assert [(each.state, each.synced, each.digest) for each in copies.values()] == [("stored", True, b"")] * 3
    assert 0 < max(each.synced_time for each in copies.values()) <= before.committed_time

    await choose_leader(cluster, "s2")
    assert (await explain("s1", 0))[0].committed_time == before.committed_time

    cluster.kill("s3")
    await wait_isr(cluster, "s1", "s2")
    after, copies = await explain("s1", 0)
    assert (after.committed, after.committed_time) == (True, 0), "only the dead leader knew the time"
    assert copies["s3"].state == "unknown" and copies["s3"].reason

    await send("s2", b"too few replicas", ackPolicy=api_pb2.LEADER)
    waiting, _ = await explain("s1", 1)
    assert (waiting.state, waiting.committed) == ("stored", False)
    assert waiting.message.leader_epoch > before.message.leader_epoch


@scenario
async def test_subscriptions_on_all_servers_are_found(cluster):
    await form_quiet(cluster, {"cursors.stream.partitions": 3})
    await create("s1", replicationFactor=3)
    await wait_isr(cluster)
    first, second, third = (subscription(name, readISRReplica=True) for name in cluster.names)
    async with first, second, third:
        for name in cluster.names:
            found = await rpc(name, "DescribeReaders", stream=STREAM)
            assert sorted(each.broker for each in found.subscriptions) == ["s1", "s2", "s3"]
            assert not found.incomplete
        cluster.pause("s3")
        found = await rpc("s1", "DescribeReaders", stream=STREAM)
    assert "s3" not in [each.broker for each in found.subscriptions]
    assert any(each.startswith("the subscriptions on s3 are not known") for each in found.incomplete)


@scenario
async def test_publishers_are_forgotten_and_the_disk_gets_a_trend(cluster):
    await form_quiet(cluster, size=1)
    await create("s1")
    await send("s1", b"x")
    assert len((await rpc("s1", "DescribeReaders", stream=STREAM)).publishers.publishers) == 1
    assert not (await status("s1")).brokers[0].disk.HasField("trend")
    await trio.sleep(11 * 60)
    report = (await rpc("s1", "DescribeReaders", stream=STREAM)).publishers
    assert (len(report.publishers), report.sources.grpc) == (0, 0)
    disk = (await status("s1")).brokers[0].disk
    assert (disk.HasField("trend"), disk.trend, disk.HasField("seconds_left")) == (True, 0, False)
    cluster.disks["s1"].fill()
    disk = (
        (await poll(lambda: status("s1"), lambda found: not found.brokers[0].disk.free_bytes)).brokers[0].disk
    )
    assert (disk.HasField("seconds_left"), disk.seconds_left) == (True, 0)


@scenario
async def test_edit_warns_about_a_leader_that_does_not_subscribe(cluster):
    await form_quiet(cluster, {"clustering.session.timeout": "60s"})
    await create("s1", replicationFactor=3)
    await choose_leader(cluster, "s3")
    cluster.kill("s3")
    edited = await rpc("s1", "EditStream", stream=STREAM, add_subjects=["refunds"])
    assert edited.subjects == [STREAM, "refunds"]
    (warning,) = edited.warnings
    assert "s3 did not confirm the new NATS subscriptions" in warning
