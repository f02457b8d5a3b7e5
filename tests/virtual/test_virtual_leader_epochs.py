"""Leader epochs keep apart what different leaders have written and proposed (J-06, J-13)."""

from virtual_cluster.calls import described, isr, own_values, poll, send, send_until_acked
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import create_on, form_quiet, start, wait_isr, wait_state
from virtual_cluster.steps import STREAM

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.core.metadata.replica_operations import AlterIsrOperation, IsrChange
from liftbridge.proto import api_pb2


@scenario
async def test_returning_leader_replaces_a_tail_that_is_shorter_than_that_of_its_successor(cluster):
    await form_quiet(cluster)
    await create_on(cluster, "s2", "s1", "s3", durability="standard")
    await send("s2", b"first")
    cluster.cut_off("s2")
    await send("s2", b"lost", ackPolicy=api_pb2.LEADER)
    await poll(lambda: described("s1"), lambda found: found.leader != "s2")
    for value in b"second", b"third":
        await send("s1", value)
    cluster.network.heal()
    await poll(lambda: isr("s1"), lambda found: "s2" in found, 10)
    assert await own_values("s2", 3) == [b"first", b"second", b"third"]


@scenario
async def test_replicas_agree_after_a_leader_has_returned_without_its_tail(cluster):
    """The only in-sync replica loses power, leads again, and stores other messages at the same offsets."""
    await form_quiet(cluster)
    await create_on(cluster, "s2", "s3", syncPolicy="never")
    await send("s2", b"lost")
    cluster.kill("s3")
    await wait_isr(cluster, "s2")
    cluster.kill("s2", power_lost=True)
    await start(cluster, "s2")
    assert (await send_until_acked("s2", b"first")).offset == 0
    await send("s2", b"second")
    await start(cluster, "s3")
    await wait_isr(cluster, "s2", "s3")
    assert await own_values("s3", 2) == [b"first", b"second"]


@scenario
async def test_deposed_leader_cannot_change_the_isr(cluster):
    """Its proposal to remove the other replicas reaches the controller after one of them was elected."""
    await form_quiet(cluster)
    await create_on(cluster, "s2", "s1", "s3")
    with cluster.inside("s2") as services:
        controller = services[ClusterService].controller
    stream_id, before = controller.state.streams[STREAM].stream_id, controller.state.partition(STREAM, 0)
    alone = (("s2", controller.state.brokers["s2"].epoch),)
    change = IsrChange(stream_id, 0, before.epoch, "s2", before.leader_epoch, alone, ())
    cluster.pause("s2")
    await wait_isr(cluster, "s1", "s3")
    cluster.resume("s2")
    await wait_state("s1", "s2", "ACTIVE")
    with cluster.inside("s2"):
        (result,) = (await controller.propose(AlterIsrOperation((change,)))).results
    assert {"s1", "s3"} <= set(result.partition.isr), f"the ISR is {result.partition.isr}"
    await send("s1")
