"""Some links between servers fail while others work, so that nobody is cut off from a majority."""

import itertools
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from virtual_cluster import servers
from virtual_cluster.calls import all_values, create, isr, poll_for, reassign, send, status
from virtual_cluster.group_log import replica_of
from virtual_cluster.link_faults import LINK_FAULTS, break_link
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import (
    STREAM,
    controller_of,
    leaderships,
    move,
    numbers,
    prepare,
    publish_until_acked,
    read_all,
    wait_healthy,
    wait_line,
    within,
)
from virtual_cluster.world import world

from liftbridge.broker.peers.link_limits import REACHABILITY_INTERVAL
from liftbridge.proto import api_pb2

# One broken link.

MAX_PAUSE = 10
# The leader, the other end of its broken link, and the replicas. The first controller is s1.
ROLES = {
    "leader-follower": ("s2", "s3", ["s1", "s2", "s3"]),
    "controlling-leader": ("s1", "s2", ["s1", "s2", "s3"]),
    "controlling-follower": ("s2", "s1", ["s1", "s2", "s3"]),
    "only-follower": ("s2", "s3", ["s2", "s3"]),
    "only-follower-controls": ("s2", "s1", ["s1", "s2"]),
    "controller-without-replica": ("s2", "s1", ["s2", "s3"]),
}


async def form(cluster, leader, replicas, size=3):
    """Form a cluster with the default of returning leaderships, and a stream that can lose one replica."""
    await servers.form_quiet(cluster, {"clustering.leader.rebalance.enabled": True}, size=size)
    await create("s1", replicationFactor=len(replicas), minIsr={"value": len(replicas) - 1})
    await reassign("s1", replicas)
    await servers.wait_isr(cluster, *replicas)
    await servers.choose_leader(cluster, leader)


@asynccontextmanager
async def publishing_through(*names):
    """Publish through each server with both ack policies, and check the pauses and the acked messages."""
    acked = []

    async def publish(name, policy):
        for number in itertools.count():
            value = f"{name} {policy} {number}".encode()
            with within(MAX_PAUSE, f"{value.decode()} is acked"):
                while value not in acked:
                    with suppress(CallEndedError):
                        await send(name, value, ackPolicy=policy)
                        acked.append(value)
                    await trio.sleep(0 if value in acked else 0.1)
            if is_done:
                return
            await trio.sleep(0.5)

    is_done = False
    async with trio.open_nursery() as tasks:
        for name, policy in itertools.product(names, (api_pb2.ALL, api_pb2.LEADER)):
            tasks.start_soon(publish, name, policy)
        await trio.sleep(1)
        yield
        is_done = True
    await send(names[0], b"last")
    assert set(acked) <= set(await all_values(names[0]))


async def unreachable_pairs(name):
    return {
        frozenset((broker.id, problem.peer))
        for broker in (await status(name)).brokers
        for problem in broker.problems
        if problem.cause == "unreachable"
    }


def single_link_cases():
    """Return all combinations. The extended suite has one for each pair of roles and each fault."""
    quick = set(zip(ROLES, LINK_FAULTS, itertools.cycle("353"), itertools.cycle(("0.15", "0.001"))))
    cases = [(*each, "3", "0.15") for each in itertools.product(ROLES, LINK_FAULTS)]
    cases += [(roles, "silent", "5", "0.001") for roles in ROLES]
    return [
        pytest.param(*case, marks=() if case in quick else pytest.mark.exhaustive)
        for case in sorted({*quick, *cases})
    ]


@pytest.mark.parametrize(("roles", "fault", "size", "round_trip"), single_link_cases())
@scenario
async def test_broken_link_pauses_acks_briefly_and_moves_no_leader(cluster, roles, fault, size, round_trip):
    leader, other, replicas = ROLES[roles]
    await form(cluster, leader, replicas, int(size))
    for name in cluster.names:
        cluster.network.link(name, cluster.others(name), float(round_trip))
    began = world.now()
    async with publishing_through(leader, other):
        break_link(cluster, fault, leader, other)
        # If the leader had opened none of the links, none is lost, and only its periodic check notices.
        await trio.sleep(MAX_PAUSE + (REACHABILITY_INTERVAL if fault == "reset-from-first" else 0))
        assert await unreachable_pairs(other) == {frozenset((leader, other))}
        await trio.sleep(10)  # followers report their leader after 15 s
        # A follower opens its link itself, so it does not matter whether it accepts connections.
        lost = set() if fault == "reset-from-first" else {other}
        assert await isr(leader) == set(replicas) - lost
        cluster.network.heal()
        await servers.wait_isr(cluster, *replicas)
    await poll_for(set(), lambda: unreachable_pairs(other))
    assert leaderships(since=began) == []
    assert sum("passing on the role of the controller" in line for line in world.lines) <= 1


@scenario
async def test_link_that_is_already_broken_delays_a_new_leader_briefly(cluster):
    await form(cluster, "s1", ["s1", "s2", "s3"])
    cluster.network.cut("s2", "s3")
    async with publishing_through("s1", "s3"):
        await servers.choose_leader(cluster, "s2")
        await poll_for({"s1", "s2"}, lambda: isr("s1"))


@scenario
async def test_controller_keeps_its_role_if_the_server_with_more_links_is_impaired(cluster):
    await form(cluster, "s2", ["s1", "s2", "s3"])
    cluster.disks["s3"].fill()
    await send("s2", b"finds the disk full")
    await servers.wait_isr(cluster, "s1", "s2")
    cluster.network.cut("s1", "s2")
    await servers.wait_state("s1", "s2", "FENCED")
    assert (await status("s1")).controller == "s1"


@scenario
async def test_saturated_link_does_not_count_as_broken(cluster):
    """The backlog takes twice as long as a leader waits for a follower without a link."""
    await form(cluster, "s2", ["s1", "s2", "s3"])
    for name in "s1", "s3":
        cluster.network.link("s2", [name], 0.15, 250_000)
    began = len(world.lines)
    epoch = replica_of(cluster, "s2").metadata.epoch
    async with trio.open_nursery() as tasks:
        for _ in range(125):
            tasks.start_soon(send, "s2", bytes(16_000))
    assert replica_of(cluster, "s2").metadata.epoch == epoch
    assert not [line for line in world.lines[began:] if "passing on the role" in line]


# Several broken links.


async def start(cluster, leader):
    """Put the stream on three of five servers. Return the leader and its followers."""
    await cluster.form(size=5)
    await prepare(cluster)
    async with cluster.client() as client:
        controller = await controller_of(client)
        *followers, other = cluster.others(controller)[:3]
        leader = controller if leader == "controller" else other
        await move(client, leader, *followers)
    await trio.sleep(2)
    return leader, followers


async def expect_recovery(cluster, *names):
    async with cluster.client(*names) as client:
        with within(25, "a message is acked"):
            await publish_until_acked(client, 11)
    stored = await read_all(cluster, *names)
    assert (stored[:10], set(stored[10:])) == (numbers(1, 10), {11})


@pytest.mark.parametrize(
    ("leader", "interval"),
    [("controller", "0"), ("other", "0"), pytest.param("other", "20", marks=pytest.mark.exhaustive)],
)
@scenario
async def test_followers_replace_a_leader_that_reaches_neither(cluster, leader, interval):
    leader, followers = await start(cluster, leader)
    cluster.network.cut(leader, followers[0])
    await trio.sleep(int(interval))
    cluster.network.cut(leader, followers[1])
    await expect_recovery(cluster, *followers)
    cluster.network.heal()
    await wait_healthy(cluster)


@pytest.mark.long
@scenario
async def test_leadership_does_not_circle_among_replicas_that_reach_no_other(cluster):
    leader, followers = await start(cluster, "other")
    began = world.now()
    cluster.network.cut(leader, *followers)
    cluster.network.cut(*followers)
    await trio.sleep(60)
    assert len(leaderships(since=began)) <= 2


@scenario
async def test_restarted_follower_does_not_replace_a_leader_that_it_has_not_reached(cluster):
    """Only the leader could tell whether the restart has lost messages."""
    leader, followers = await start(cluster, "other")
    began = world.now()
    cluster.kill(*followers)
    cluster.network.cut(leader, *followers)
    for follower in followers:
        cluster.start(follower)
    await trio.sleep(25)
    assert leaderships(since=began) == []


@pytest.mark.long
@scenario
async def test_followers_replace_a_leader_that_they_have_never_followed(cluster):
    leader, (first, last) = await start(cluster, "other")
    cluster.cut_off(first)
    await trio.sleep(5)
    cluster.cut_off(leader)
    await wait_line(f"{STREAM}/0 leads at")
    cluster.network.heal()
    cluster.network.cut(last, leader, first)
    await expect_recovery(cluster, leader, first)
