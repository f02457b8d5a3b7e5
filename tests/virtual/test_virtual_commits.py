"""A message is committed only when every replica that could lead next has it (J-01, J-11, J-12)."""

import pytest
import trio
from virtual_cluster.calls import described, isr, poll_for, refused, send, subscription, values
from virtual_cluster.disk import LOGS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import create_on, files_with, form_quiet, leader, start, wait_isr

from liftbridge.client import StatusCode


@pytest.mark.parametrize("role", ["leader", "follower"])
@scenario
async def test_ack_waits_for_the_sync_of_each_replica(cluster, role):
    """A message arrives during a sync, so the replica has written more than it has synced when that ends."""

    async def send_and_hang():
        await send("s1")
        disk.hang(only=LOGS)

    await form_quiet(cluster)
    await create_on(cluster, "s1", "s2", "s3")
    await send("s1")
    disk = cluster.disks["s1" if role == "leader" else "s2"]
    disk.slow_down(0.3, only=LOGS)
    async with trio.open_nursery() as tasks:
        tasks.start_soon(send_and_hang)
        await trio.sleep(0.1)
        with refused(StatusCode.DEADLINE_EXCEEDED):
            await send("s1", timeout=2)
    disk.repair()
    assert (await send("s1")).offset == 3


@scenario
async def test_follower_delivers_a_message_only_when_it_is_committed(cluster):
    """It already has the next message when it learns of a commit, and when another subscriber comes."""
    position = {"readISRReplica": True, "startPosition": "EARLIEST"}

    async def assert_gets_only(call, *expected):
        assert tuple([(await call.receive()).value for _ in expected]) == expected
        with trio.move_on_after(0.1):
            pytest.fail(f"s2 delivers {(await call.receive()).value} before its commit")

    await form_quiet(cluster)
    await create_on(cluster, "s1", "s2", "s3")
    await send("s1", b"old")
    async with subscription("s2", **position) as early:
        await assert_gets_only(early, b"old")
        cluster.disks["s3"].slow_down(0.3, only=LOGS)
        await send("s1", b"committed", ackPolicy="NONE")
        await trio.sleep(0.1)
        await send("s1", b"not yet", ackPolicy="NONE")
        await assert_gets_only(early, b"committed")
        assert files_with(cluster, "s2", b"not yet")
        cluster.disks["s3"].hang(only=LOGS)
        async with subscription("s2", **position) as late:
            await assert_gets_only(late, b"old", b"committed")
            cluster.disks["s3"].repair()
            assert [(await call.receive()).value for call in (early, late)] == [b"not yet"] * 2


@scenario
async def test_new_leader_does_not_take_its_whole_log_for_committed(cluster):
    await form_quiet(cluster)
    await create_on(cluster, "s2", "s3", minIsr={"value": 2})
    await send("s2", b"on both")
    cluster.kill("s3")
    with refused(StatusCode.DEADLINE_EXCEEDED):
        await send("s2", b"only on s2", timeout=1)
    await wait_isr(cluster, "s2")
    cluster.kill("s2")
    await start(cluster, "s2")
    await trio.sleep(5)  # the election waits for s3 at first
    partition = await described("s2")
    assert (partition.leader, partition.newestOffset) == ("s2", 1)
    assert partition.highWatermark < 1
    await start(cluster, "s3")
    await wait_isr(cluster, "s2", "s3")
    assert await values(await leader(cluster), 2) == [b"on both", b"only on s2"]


@scenario
async def test_replica_joins_the_isr_only_with_all_acked_messages(cluster):
    """A distant replica keeps up with a busy leader, but always lacks its newest messages."""
    await form_quiet(cluster)
    await create_on(cluster, "s2", "s1", "s3")
    cluster.network.cut("s2", "s3")
    await wait_isr(cluster, "s1", "s2")
    cluster.network.delay("s2", ["s3"], 0.05)
    cluster.network.heal()
    for number in range(60):
        await send("s2", value := b"message %04d" % number)
        await trio.sleep(0.04)
        if "s3" in await isr("s1"):
            assert files_with(cluster, "s3", value), f"s3 is in sync without {value}"
    await wait_isr(cluster)


@scenario
async def test_acks_wait_for_a_replica_that_may_have_joined_the_isr(cluster):
    """The controller adds a replica, but the leader that has proposed it gets no more metadata."""
    await form_quiet(cluster, size=5)
    await create_on(cluster, "s3", "s4", "s5")
    await send("s3")
    cluster.network.cut("s3", "s5")
    await wait_isr(cluster, "s3", "s4")
    cluster.disks["s3"].delay_journal(30)
    cluster.network.heal()
    await poll_for({"s3", "s4", "s5"}, lambda: isr("s1"))
    cluster.disks["s5"].hang(only=LOGS)
    assert await isr("s3") == {"s3", "s4"}
    for seconds in 1, 10:  # while the leader waits for the outcome, and after it has given up
        with refused(StatusCode.DEADLINE_EXCEEDED):
            await send("s3", timeout=seconds)
