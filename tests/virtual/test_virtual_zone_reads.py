"""A server without a replica relays its readers from a follower in its zone, while that one is fit."""

import pytest
import trio
from virtual_cluster import raw_rpc, servers
from virtual_cluster.calls import create, poll, reassign, rpc, send, send_until_acked
from virtual_cluster.consume_member import Member, wait_source
from virtual_cluster.disk import JOURNAL, LOGS
from virtual_cluster.group_log import is_read_as_follower
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, wait_healthy, within

from liftbridge.client import AckPolicy
from liftbridge.proto import api_pb2

CONTROLLER, LEADER, NEAR, ENTRY = "s1", "s2", "s3", "s4"
ZONES = {CONTROLLER: "a", LEADER: "b", NEAR: "c", ENTRY: "c"}
REPLICAS = [LEADER, CONTROLLER, NEAR]


async def form(cluster, replicas=REPLICAS):
    """Create a stream with five messages."""
    cluster.configure({"busy.polling": False, "clustering.leader.rebalance.enabled": False} | servers.SEED)
    for name in ZONES:
        servers.add(cluster, name)
        await start(cluster, name)
    await wait_healthy(cluster)
    await create(CONTROLLER, replicationFactor=len(replicas), minIsr={"value": 2})
    await reassign(CONTROLLER, replicas)
    await servers.wait_isr(cluster, *replicas)
    await servers.choose_leader(cluster, LEADER)
    await publish(5)


async def start(cluster, name):
    await servers.start(cluster, name, settings={"clustering.zone": ZONES[name]})


async def publish(count, size=100):
    for _ in range(count):
        await send(LEADER, b"x" * size)


async def member_at_near(cluster):
    member = Member(cluster, ENTRY)
    await member.expect(range(5))
    await wait_source(cluster, NEAR)
    return member


@scenario
async def test_backlog_and_new_messages_do_not_cross_zones(cluster):
    await form(cluster)
    await publish(50, size=10_000)
    cluster.network.link(ENTRY, [CONTROLLER, LEADER], 0.002)
    member = Member(cluster, ENTRY)
    await member.expect(range(55))
    await publish(50, size=10_000)
    await member.expect(range(105))
    assert cluster.network.carried[LEADER, ENTRY] + cluster.network.carried[CONTROLLER, ENTRY] < 50_000


@scenario
async def test_member_follows_replicas_and_leaders_that_come_nearer(cluster):
    await form(cluster, [LEADER, CONTROLLER])
    member = Member(cluster, ENTRY)
    await wait_source(cluster, LEADER)
    for added, source in ([NEAR], NEAR), ([NEAR, ENTRY], ENTRY), ([NEAR], NEAR):
        await reassign(CONTROLLER, [LEADER, CONTROLLER, *added])
        await wait_source(cluster, source)
        await publish(1)
    for leader in NEAR, CONTROLLER:
        await servers.choose_leader(cluster, leader)
        await publish(1)
        await wait_source(cluster, NEAR)
    await member.expect(range(10))


FAULTS = {
    "stopped": lambda cluster: cluster.stop(NEAR),
    "killed": lambda cluster: cluster.kill(NEAR),
    "paused": lambda cluster: cluster.pause(NEAR),
    "full-disk": lambda cluster: cluster.disks[NEAR].fill(),
    "hung-logs": lambda cluster: cluster.disks[NEAR].hang(only=LOGS),
    "no-leader": lambda cluster: cluster.network.cut(NEAR, LEADER),
    "unreachable": lambda cluster: cluster.network.cut(NEAR, ENTRY),
    "refusing": lambda cluster: cluster.network.refuse(ENTRY, NEAR),
}


@pytest.mark.sample("killed", "hung-logs", "no-leader", "refusing")
@pytest.mark.parametrize("fault", FAULTS)
@scenario
async def test_member_turns_to_the_leader_and_returns(cluster, fault):
    await form(cluster)
    member = await member_at_near(cluster)
    FAULTS[fault](cluster)
    ack = await send_until_acked(LEADER, b"during")
    with within(6, "the member gets a committed message"):
        await member.expect(range(ack.offset + 1))
    cluster.disks[NEAR].repair()
    cluster.network.heal()
    if fault == "paused":
        cluster.resume(NEAR)
    elif fault in ("stopped", "killed"):
        await servers.wait_exit(cluster, NEAR)
        await start(cluster, NEAR)
    await wait_source(cluster, NEAR)
    await member.expect(range((await send_until_acked(LEADER, b"last")).offset + 1))


@scenario
async def test_member_gets_no_uncommitted_message(cluster):
    await form(cluster)
    member = await member_at_near(cluster)
    cluster.network.cut(LEADER, CONTROLLER)
    await send(LEADER, b"uncommitted", ackPolicy=api_pb2.NONE)
    await poll(lambda: servers.files_with(cluster, NEAR, b"uncommitted"))
    await trio.sleep(1)
    assert member.offsets == [*range(5)]
    await member.expect(range(6))


REMOVALS = {
    "erasure": lambda client, offset: client.cluster.delete_message(STREAM, offset, wait=0),
    "purge": lambda client, offset: client.cluster.purge_stream(STREAM, before_offset=offset + 1),
    "skip": lambda client, offset: client.cluster.skip_message("g", partition=0, offset=offset),
}


@pytest.mark.sample
@pytest.mark.parametrize("follower", ["current", "late"])
@pytest.mark.parametrize("removal", REMOVALS)
@scenario
async def test_removed_message_is_not_delivered(cluster, removal, follower):
    """A late follower has yet to hear of the removal when the member begins to read."""
    await form(cluster)
    member = Member(cluster, ENTRY, waits=True)
    await poll(lambda: member.partitions)
    if follower == "late":
        cluster.network.cut(NEAR, CONTROLLER)
    async with cluster.client(CONTROLLER) as client:
        await REMOVALS[removal](client, 0)
    member.may_start.set()
    await member.expect(range(1, 5))
    cluster.network.heal()
    await wait_source(cluster, NEAR)


@pytest.mark.sample("erasure")
@pytest.mark.parametrize("removal", ["erasure", "purge"])  # a skip returns before other servers know of it
@scenario
async def test_message_that_is_removed_on_its_way_from_the_follower_is_not_delivered(cluster, removal):
    await form(cluster)
    member = await member_at_near(cluster)
    async with cluster.client(CONTROLLER) as client:
        await publish(1)
        await member.expect(range(6))
        cluster.network.cut(NEAR, ENTRY)
        await publish(1)
        await REMOVALS[removal](client, 6)
    delivered = member.offsets
    cluster.network.heal()
    await publish(1)
    await member.expect([*delivered, 7])


@pytest.mark.sample
@pytest.mark.parametrize("controller", ["reachable", "unreachable"])
@pytest.mark.parametrize("removal", ["erasure", "purge"])
@scenario
async def test_zone_that_stalls_during_a_removal_does_not_deliver_the_message(cluster, removal, controller):
    """The follower gets the message and its commit before either server of the zone hears of the removal."""
    await form(cluster)
    member = await member_at_near(cluster)
    async with cluster.client(CONTROLLER) as client:
        for name in NEAR, ENTRY:
            cluster.pause(name)
        ack = await client.publish(STREAM, b"secret", ack_policy=AckPolicy.ALL, timeout=30)
        await REMOVALS[removal](client, ack.offset)
    if controller == "unreachable":
        cluster.network.cut(CONTROLLER, NEAR, ENTRY)
    for name in NEAR, ENTRY:
        cluster.resume(name)
    await trio.sleep(2)
    cluster.network.heal()
    await wait_healthy(cluster)
    assert member.offsets == [*range(5)]


@scenario
async def test_backlog_ends_at_a_follower_whose_metadata_is_old(cluster):
    """The follower keeps its links, but cannot apply the purge."""
    await form(cluster)
    await publish(300, size=15_000)
    cluster.network.link(ENTRY, [NEAR], 0.002, 500_000)
    member = Member(cluster, ENTRY)
    await poll(lambda: member.records)
    assert is_read_as_follower(cluster, NEAR)
    cluster.disks[NEAR].hang(only=JOURNAL)
    await rpc(CONTROLLER, "PurgeStream", stream=STREAM, before_offset=304)
    await poll(lambda: 304 in member.offsets)
    assert len(member.records) < 120, "the link carries 33 messages a second"
    cluster.disks[NEAR].repair()


@pytest.mark.parametrize("state", ["fit", "unreachable", "out-of-sync"])
@scenario
async def test_subscription_is_relayed_from_the_zone_only_if_it_allows_followers(cluster, state):
    await form(cluster)
    if state != "fit":
        cluster.network.cut(NEAR, ENTRY if state == "unreachable" else LEADER)
        await trio.sleep(0 if state == "unreachable" else 7)
    for allows, source in (True, NEAR if state == "fit" else LEADER), (False, LEADER):
        request = {"stream": STREAM, "readISRReplica": allows, "startPosition": api_pb2.EARLIEST}
        async with raw_rpc.open_call(ENTRY, "Subscribe", **request) as call:
            await call.receive()  # the empty message that confirms the subscription
            assert [(await call.receive()).offset for _ in range(5)] == [*range(5)]
            await wait_source(cluster, source)
