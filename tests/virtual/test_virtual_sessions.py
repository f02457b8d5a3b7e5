"""Sessions, leases and the majority: what goes on and what waits while servers do not answer."""

import trio
from virtual_cluster.calls import (
    create,
    described,
    poll,
    refused,
    rpc,
    send,
    send_until_acked,
    status,
    values,
)
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    create_on,
    form_quiet,
    leader,
    log_of,
    restart,
    start,
    stop,
    wait_isr,
    wait_log,
)
from virtual_cluster.steps import STREAM

from liftbridge.broker.timeouts import MIN_SESSION_SECONDS, FailureDetectionTimeouts
from liftbridge.client import StatusCode
from liftbridge.proto import api_pb2

LEASE = FailureDetectionTimeouts.lease
TIMEOUT_KEY = "clustering.session.timeout"


def test_lease_ends_before_the_shortest_session():
    assert FailureDetectionTimeouts(session=60).lease < MIN_SESSION_SECONDS


@scenario
async def test_metadata_changes_need_a_majority(cluster):
    """The status is still available without one."""
    await form_quiet(cluster)
    await create("s3", replicationFactor=3)
    cluster.kill("s1", "s2")
    found = await poll(lambda: status("s3"), lambda found: not found.controller)
    assert (sorted(broker.id for broker in found.brokers), found.streams) == (["s1", "s2", "s3"], 1)
    with refused(StatusCode.INTERNAL, "no known metadata leader"):
        await create("s3", "more")
    await start(cluster, "s2")
    await create("s3", "more")
    assert (await send_until_acked("s3", b"x")).offset >= 0


@scenario
async def test_leader_with_followers_acks_without_a_controller(cluster):
    """Its lease would expire, but its followers extend it."""

    async def publish(**fields):
        return (await send("s2", ackPolicy=api_pb2.LEADER, **fields)).offset

    await cluster.form({"clustering.raft.max.quorum.size": 1, "cursors.stream.partitions": 0})
    await create_on(cluster, "s2", "s3", durability="standard")
    assert (await send("s2")).offset == 0
    cluster.kill("s1")  # the only one that has a vote
    await trio.sleep(LEASE + 0.5)
    cluster.pause("s3")  # what it has said of itself before is enough, it need not have the message
    assert await publish() == 1
    cluster.resume("s3")
    with refused(StatusCode.INTERNAL, "no known metadata leader"):
        await create("s2", "more")
    assert [await publish() for _ in range(18)] == list(range(2, 20))
    cluster.kill("s3")  # from now on another one may lead, for all that the leader knows
    await trio.sleep(LEASE)
    with refused(StatusCode.DEADLINE_EXCEEDED):
        await publish(timeout=1)


@scenario
async def test_waiting_acks_are_sent_when_the_lease_is_renewed(cluster):
    """Of two replicas one is gone, and without a majority of servers the other one acks nothing by itself.
    Nothing more is published then, and no follower says anything."""
    acks = []

    async def publish():
        acks.append(await send("s1", ackPolicy=api_pb2.LEADER))

    await form_quiet(cluster)
    await create_on(cluster, "s1", "s2", minIsr={"value": 2}, durability="standard")
    cluster.kill("s2")
    await wait_isr(cluster, "s1")
    cluster.pause("s3")
    await trio.sleep(LEASE)
    async with trio.open_nursery() as tasks:
        tasks.start_soon(publish)
        await trio.sleep(1)
        assert not acks
        cluster.resume("s3")
    assert [ack.offset for ack in acks] == [0]


@scenario
async def test_stall_shorter_than_the_session_timeout_changes_nothing(cluster):
    await form_quiet(cluster, {TIMEOUT_KEY: "60s"})
    await create_on(cluster, "s1", "s2", "s3")
    cluster.pause("s1")
    await trio.sleep(MIN_SESSION_SECONDS + 3)  # enough for a failover by default
    cluster.resume("s1")
    assert (await send("s1")).offset == 0
    for name in cluster.names:
        partition = await described(name)
        assert (partition.leader, len(partition.isr)) == ("s1", 3)
        assert "nothing was received" not in log_of(name)


@scenario
async def test_servers_with_different_timeouts_fail_over_and_leadership_moves_back(cluster):
    await form_quiet(cluster, {"clustering.leader.rebalance.enabled": True})
    for name, timeout in ("s2", "4s"), ("s3", "60s"):
        await stop(cluster, name)
        await start(cluster, name, settings={TIMEOUT_KEY: timeout})
    await create_on(cluster, "s3", "s1", "s2")
    cluster.kill("s3")
    assert await leader(cluster) != "s3"
    await start(cluster, "s3", settings={TIMEOUT_KEY: "60s"})
    await poll(lambda: described("s1"), lambda found: found.leader == "s3")


@scenario
async def test_leadership_moves_back_on_request(cluster):
    await form_quiet(cluster, size=2)
    await create_on(cluster, "s1", "s2")
    await restart(cluster, "s1")
    await wait_isr(cluster)
    assert await leader(cluster) == "s2"
    await rpc("s1", "ElectLeaders")
    assert await leader(cluster) == "s1"


@scenario
async def test_follower_disconnected_only_from_its_leader_takes_over(cluster):
    await form_quiet(cluster, {"clustering.replica.max.leader.timeout": "2s"})
    await create_on(cluster, "s2", "s3")
    await send("s1", b"before")
    cluster.network.cut("s2", "s3")
    await poll(lambda: described("s1"), lambda found: found.leader == "s3")
    await send_until_acked("s1", b"after")
    assert await values("s3", 2) == [b"before", b"after"]
    await wait_log("s1", "s2 is alive, but its followers receive nothing from it")


@scenario
async def test_disconnected_server_returns_no_old_cursor(cluster):
    cursor = {"stream": STREAM, "cursorId": "c"}

    async def fetch(name):
        return (await rpc(name, "FetchCursor", **cursor)).offset

    await form_quiet(cluster, {"cursors.stream.partitions": 1})
    await wait_isr(cluster, stream="__cursors")
    old = await leader(cluster, "__cursors")
    await rpc(old, "SetCursor", offset=1, **cursor)
    assert await fetch(old) == 1
    cluster.cut_off(old, keep_nats=True)
    others = cluster.others(old)
    new = (await poll(lambda: described(others[0], "__cursors"), lambda found: found.leader in others)).leader
    await poll(lambda: rpc(new, "SetCursor", offset=2, timeout=1, **cursor))
    with refused(StatusCode.UNAVAILABLE):
        await fetch(old)
    cluster.network.heal()
    assert await poll(lambda: fetch(old)) == 2
