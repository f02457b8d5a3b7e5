"""A leader that is cut off stops acking alone before another replica leads (J-03)."""

import trio
from virtual_cluster.calls import described, refused, send
from virtual_cluster.disk import JOURNAL
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import create_on, form_quiet, start, wait_isr

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.client import StatusCode
from liftbridge.proto import api_pb2


async def assert_silent_once_replaced(name):
    """Check at the moment at which the controller takes the leadership from a server."""
    with trio.fail_after(30):
        while (await described("s1")).leader == name:
            await trio.sleep(0.05)
    with refused(StatusCode.DEADLINE_EXCEEDED):
        await send(name, ackPolicy=api_pb2.LEADER, timeout=0.5)


@scenario
async def test_lease_ends_before_a_successor_leads(cluster):
    await form_quiet(cluster)
    await create_on(cluster, "s2", "s1", "s3", durability="standard")
    await send("s2")
    cluster.cut_off("s2", keep_nats=True)
    await send("s2", ackPolicy=api_pb2.LEADER)
    await assert_silent_once_replaced("s2")


@scenario
async def test_heartbeat_during_a_fence_does_not_renew_the_lease(cluster):
    """The leader wakes up after the controller has proposed to fence it, and before that is committed."""
    await form_quiet(cluster)
    await create_on(cluster, "s2", "s3", durability="standard")
    await send("s2")
    with cluster.inside("s1") as services:
        log = services[ClusterService].controller.consensus.core.log
    cluster.pause("s2")
    cluster.network.cut("s2", "s3")  # so that only the controller could renew the lease
    await trio.sleep(2)
    for name in "s1", "s3":
        cluster.disks[name].hang(only=JOURNAL)
    while log.last_index == log.commit:
        await trio.sleep(0.05)
    cluster.resume("s2")
    await trio.sleep(1)
    assert (await described("s1")).leader == "s2"
    cluster.cut_off("s2", keep_nats=True)
    for name in "s1", "s3":
        cluster.disks[name].repair()
    await assert_silent_once_replaced("s2")


@scenario
async def test_followers_do_not_extend_the_lease_beside_an_eligible_replica(cluster):
    """The ISR is too small to commit, so the replica that has left it may be elected."""
    await form_quiet(cluster, size=5)
    await create_on(cluster, "s4", "s5", "s3", durability="standard", minIsr={"value": 3})
    await send("s4")
    cluster.kill("s3")
    await wait_isr(cluster, "s4", "s5")
    await send("s4", ackPolicy=api_pb2.LEADER)
    for name in "s4", "s5":
        cluster.network.cut(name, "s1", "s2", "s3")
    await start(cluster, "s3")
    with trio.fail_after(30):
        while (await described("s1")).leader != "s3":
            await trio.sleep(0.25)
    with refused(StatusCode.DEADLINE_EXCEEDED):
        await send("s4", ackPolicy=api_pb2.LEADER, timeout=0.5)
