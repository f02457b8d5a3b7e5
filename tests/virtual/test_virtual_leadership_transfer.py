"""Leadership transfers and graceful stops lose no message and refuse none."""

import itertools
from functools import partial

import trio
from virtual_cluster import calls, raw_rpc
from virtual_cluster.calls import (
    all_values,
    create,
    described,
    poll,
    refused,
    rpc,
    send_all,
)
from virtual_cluster.disk import JOURNAL
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.publishers import undisturbed_publishers
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    choose_leader,
    controller,
    form_quiet,
    leader,
    restart,
    start,
    stop,
    wait_exit,
    wait_isr,
    wait_log,
)
from virtual_cluster.steps import STREAM, numbers, prepare, read_all

from liftbridge.client import StatusCode
from liftbridge.proto import api_pb2


async def form_led_by(cluster, name, size=3):
    await form_quiet(cluster, size=size)
    await create("s1", replicationFactor=size)
    await choose_leader(cluster, name)


async def ask_for_leader(asked, name):
    await rpc(asked, "ElectLeaders", stream=STREAM, leader=name)


async def ask_for_order(asked, replicas):
    await rpc(asked, "ReassignPartitions", moves=[{"stream": STREAM, "replicas": replicas}])


@scenario
async def test_new_leader_takes_over_before_it_transfers_again(cluster):
    """It first stores and commits the messages held by its predecessor, which hands them over late."""
    await form_led_by(cluster, "s2")
    async with undisturbed_publishers(cluster, "s1"), trio.open_nursery() as tasks:
        cluster.disks["s3"].slow_down(0.2, only=JOURNAL)  # it learns of its election after the controller
        tasks.start_soon(ask_for_leader, "s1", "s3")
        await poll(lambda: described("s1"), lambda found: found.leader == "s3")
        cluster.network.cut("s2", "s3")
        cluster.disks["s3"].repair()
        tasks.start_soon(ask_for_leader, "s1", "s1")
        await trio.sleep(0.5)
        cluster.network.heal()
    assert await leader(cluster) == "s1"


@scenario
async def test_rolling_restart_loses_refuses_and_repeats_no_message(cluster):
    await form_led_by(cluster, "s1", size=4)
    async with undisturbed_publishers(cluster, "s4"):
        for name in cluster.others("s4"):
            await wait_isr(cluster)
            await restart(cluster, name)


@scenario
async def test_stopping_server_waits_for_a_slow_replica(cluster):
    """Messages that wait for its acks are not refused."""
    await form_led_by(cluster, "s2")
    async with undisturbed_publishers(cluster, "s1"):
        cluster.pause("s3")
        await trio.sleep(0.1)
        cluster.stop("s2")
        await trio.sleep(1.3)  # longer than a leader waits that does not stop
        cluster.resume("s3")
        await wait_exit(cluster, "s2")


@scenario
async def test_repeated_transfer_request_refuses_no_message(cluster):
    """The transfer waits for a slow replica. Meanwhile the partition changes, so that the first request is
    refused at the end, and the second one is not."""
    await form_led_by(cluster, "s1")
    async with undisturbed_publishers(cluster, "s1"):
        for successor in "s2", "s1":
            order = reversed((await described("s1")).replicas)
            elect = partial(ask_for_leader, "s1", successor)
            cluster.pause("s3")
            async with trio.open_nursery() as tasks:
                for request in elect, partial(ask_for_order, "s1", order), elect:
                    tasks.start_soon(request)
                    await trio.sleep(0.2)
                cluster.resume("s3")
            assert await leader(cluster) == successor


@scenario
async def test_concurrent_transfer_requests_cause_one_transfer(cluster):
    """Operators want the same leader while the partition changes, so that one request is refused. Its end
    must not let the old leader go on in the middle of another."""
    await form_led_by(cluster, "s3")
    names = cluster.names
    async with undisturbed_publishers(cluster, "s3"):
        for first in (0, 1, 2, 0):
            async with trio.open_nursery() as tasks:
                for asked in names:
                    tasks.start_soon(ask_for_leader, asked, names[first])
                tasks.start_soon(ask_for_order, "s3", names[first:] + names[:first])
            await trio.sleep(0.05)


@scenario
async def test_stopping_server_acks_stored_messages(cluster):
    """A message without an ack is not stored, so clients can publish it elsewhere."""
    await form_led_by(cluster, "s1")
    request, acked = {"stream": STREAM, "ackPolicy": api_pb2.ALL}, 0

    async def keep_sending():
        for number in itertools.count(1):
            await trio.sleep(0.002)
            await call.send(value=b"%d" % number, **request)

    async with raw_rpc.open_call("s1", "PublishAsync", value=b"0", **request) as call:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(keep_sending)
            with refused(StatusCode.UNAVAILABLE):
                while True:
                    assert (await call.receive()).HasField("ack")
                    if (acked := acked + 1) == 20:
                        cluster.stop("s1")
            tasks.cancel_scope.cancel()
    await wait_exit(cluster, "s1")
    name = await leader(cluster)
    assert (await described(name)).newestOffset + 1 == acked
    assert await all_values(name) == [b"%d" % number for number in range(acked)]


@scenario
async def test_drain_lasts_over_restarts(cluster):
    async def leaders_of_new(stream):
        await create("s2", stream, partitions=4)
        return {(await described("s2", stream, number)).leader for number in range(4)}

    await form_quiet(cluster)
    await rpc("s2", "DrainBroker", broker="s1")
    await poll(lambda: controller(cluster), lambda name: name != "s1")
    for name in cluster.names:
        await restart(cluster, name)
    assert await leaders_of_new("first") == {"s2", "s3"}
    with refused(StatusCode.INVALID_ARGUMENT, "drained"):
        await create("s2", "wide", replicationFactor=3)
    with refused(StatusCode.NOT_FOUND, "'s9'"):
        await rpc("s2", "DrainBroker", broker="s9")
    await rpc("s2", "DrainBroker", broker="s2")
    with refused(StatusCode.FAILED_PRECONDITION, "nobody would be left to lead"):
        await rpc("s2", "DrainBroker", broker="s3")
    await rpc("s2", "DrainBroker", broker="s1", end=True)
    assert await leaders_of_new("second") == {"s1", "s3"}


# With `clustering.stop.wait`, a server stops when the others can do without it.

WAITS = "the stop waits for the other servers"


async def form_with_one_waiting(cluster):
    """s3 has stopped, and s2 waits for it."""
    await form_quiet(cluster, {"clustering.stop.wait": "10m"})
    await create("s1", replicationFactor=3)
    await send_all("s1", [b"value"] * 5)
    await stop(cluster, "s3")
    await wait_isr(cluster, "s1", "s2")
    cluster.stop("s2")
    await wait_log("s2", f"{WAITS}: s3 is down or still starting")


@scenario
async def test_server_waits_until_the_last_one_is_back(cluster):
    await form_with_one_waiting(cluster)
    await trio.sleep(2)
    await send_all("s2", [b"value"] * 5)  # it works as before
    await start(cluster, "s3")
    await wait_exit(cluster, "s2")
    await wait_isr(cluster, "s1", "s3")


@scenario
async def test_servers_that_all_stop_wait_for_nobody(cluster):
    """Also if the first one is gone before the others are told to stop."""
    await form_with_one_waiting(cluster)
    await stop(cluster, "s1")
    await wait_exit(cluster, "s2")


@scenario
async def test_leader_that_returns_drops_what_it_held_beside_its_successor(cluster):
    """The successor gets no response from the old leader, so both receive every message for a while."""
    await cluster.form()
    await prepare(cluster, "s2")
    cluster.network.cut("s2", "s3")
    await calls.rpc("s1", "ElectLeaders", stream=STREAM, leader="s3")
    await wait_log("s3", f"{STREAM}/0 leads at")
    cluster.network.heal()
    await calls.send_all("s1", [b"%d" % number for number in numbers(11, 20)])
    await choose_leader(cluster, "s2")
    await calls.send("s2", b"21")
    assert await read_all(cluster) == numbers(1, 21)


@scenario
async def test_leader_that_abandons_its_link_to_nats_during_a_transfer_stores_each_message_once(cluster):
    await form_quiet(cluster)
    await prepare(cluster, "s2")
    cluster.network.forget("s3", cluster.nats)
    async with nats_subscriber(cluster, "unused") as nats, trio.open_nursery() as nursery:
        nursery.start_soon(choose_leader, cluster, "s3")
        for value in range(11, 1500):
            await nats.publish(STREAM, api_pb2.Message(value=b"%d" % value))
            await trio.sleep(0.01)
    stored = await read_all(cluster)
    assert stored[-100:] == numbers(1400, 1499)
    assert len(stored) == len(set(stored))
