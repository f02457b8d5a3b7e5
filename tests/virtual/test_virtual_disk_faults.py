"""A server whose syncs hang or fail stops serving, and one whose syncs are slow goes on."""

import itertools
from contextlib import suppress
from functools import partial

import pytest
import trio
from chaos.progress import DISK_SECONDS
from virtual_cluster import calls, raw_rpc
from virtual_cluster.disk import LOGS
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import (
    STREAM,
    controller_of,
    leader_of,
    leaderships,
    numbers,
    prepare,
    publish,
    publish_until_acked,
    read_all,
    until,
    wait_healthy,
    within,
)
from virtual_cluster.workers import worker_at
from virtual_cluster.world import world

from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.client import LiftbridgeError, PublishError, StatusCode, UnknownOutcomeError
from liftbridge.log.flusher import PARALLEL_SYNCS
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key
from liftbridge.protocol.reasons import TRAILER, Reason


@pytest.mark.sample("controller-other", "leader-other", "follower-controller")
@pytest.mark.parametrize(
    ("whose", "leader"),
    [("controller", "controller"), ("controller", "other"), ("leader", "other"), ("follower", "controller")],
)
@scenario
async def test_acks_resume_when_syncs_hang(cluster, whose, leader):
    await cluster.form()
    leader = await prepare(cluster, leader)
    async with cluster.client() as client:
        controller = await controller_of(client)
    stuck = {"controller": controller, "leader": leader, "follower": cluster.others(leader)[0]}[whose]

    async with cluster.client(*cluster.others(stuck)) as client:

        async def has_other_controller():
            # A publish without an ack can move `client` to the stuck server, which reports no controller.
            async with cluster.client(*cluster.others(stuck)) as observer:
                return await controller_of(observer) not in ("", stuck)

        cluster.disks[stuck].hang()
        with within(20, "acks resume, and the metadata can change"):
            await publish_until_acked(client, 11)
            await until(lambda: not cluster.readiness(stuck).ready)
            await until(has_other_controller)
            await client.create_stream("other", timeout=20)
        assert stuck not in (await leader_of(client), await controller_of(client))
        assert await cluster.health(stuck) == "NOT_SERVING"

    cluster.disks[stuck].repair()
    await wait_healthy(cluster)
    assert sorted(set(await read_all(cluster))) == numbers(1, 11)


@scenario
async def test_stuck_server_that_misses_its_own_transfer_does_not_block_publishers_again(cluster):
    """It cannot store the change of leaders, and so it repeats the transfer for as long as its disk hangs."""
    await cluster.form()
    stuck = await prepare(cluster, "other")
    async with cluster.client(*cluster.others(stuck)) as client:
        cluster.disks[stuck].hang()
        with within(10, "acks resume"):
            # The first message may have been on its way before the first transfer blocked the publishers.
            for value in (11, 12):
                await publish_until_acked(client, value)
    async with cluster.client(*cluster.others(stuck)) as client:
        for value in numbers(13, 40):
            with within(0.5, "a message is acked"):
                await publish(client, [value])
            await trio.sleep(0.5)


@pytest.mark.sample("controller")
@pytest.mark.parametrize("leader", ["controller", "other"])
@scenario
async def test_refused_message_is_not_stored_when_syncs_fail(cluster, leader):
    await cluster.form()
    leader = await prepare(cluster, leader)
    acked, refused = numbers(1, 10), []
    async with cluster.client(*cluster.others(leader)) as client:
        cluster.disks[leader].fail()
        end, values = world.now() + 15, itertools.count(11)
        while world.now() < end:
            await trio.sleep(0.2)
            with suppress(LiftbridgeError):  # the outcome is unknown
                try:
                    await publish(client, [value := next(values)], timeout=3)
                    acked.append(value)
                except PublishError:
                    refused.append(value)
        with within(5, "acks resume"):
            await publish_until_acked(client, next(values))

    stored = set(await read_all(cluster, *cluster.others(leader)))
    assert not stored & set(refused), f"of the refused messages {refused}, {stored & set(refused)} are stored"
    assert stored >= set(acked)


@scenario
async def test_nats_publisher_is_told_that_the_outcome_of_a_failed_sync_is_unknown(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    async with nats_subscriber(cluster, "acks") as nats:
        cluster.disks[leader].fail()
        await nats.publish(STREAM, api_pb2.Message(value=b"11", ackInbox="acks", ackPolicy="ALL"))
        with within(15, "the message is answered"):
            assert api_pb2.Ack.FromString(await nats.receive()).reasonCode == "OUTCOME_UNKNOWN"


@scenario
async def test_slow_disks_on_all_servers_move_no_leadership(cluster):
    await cluster.form()
    leader = await prepare(cluster, "other")
    async with cluster.client(timeout=30) as client:
        controller, began = await controller_of(client), world.now()
        for name in cluster.names:
            cluster.disks[name].slow_down(3)
        values = itertools.count(11)
        while world.now() < began + 30:
            await publish(client, [value := next(values)], timeout=15)
            await client.cluster.edit_stream(STREAM, retention_max_messages=10**6 + value)
            now = await leader_of(client), await controller_of(client)
            assert now == (leader, controller), f"leader and controller were {leader, controller}, now {now}"
    assert not leaderships(since=began), leaderships(since=began)
    assert await read_all(cluster) == numbers(1, value)


@scenario
async def test_slow_disks_move_no_leadership_during_snapshots_and_new_segments(cluster):
    """These steps need several syncs in a row."""
    await cluster.form({"clustering.raft.snapshot.threshold": 2})
    await prepare(cluster, "other", segment_max_bytes=256)
    async with cluster.client(timeout=60) as client:
        controller, began = await controller_of(client), world.now()
        for name in cluster.names:
            cluster.disks[name].slow_down(3)
        for value in numbers(11, 14):
            await publish(client, [value], timeout=60)
            with suppress(LiftbridgeError):  # a change may time out behind a snapshot
                await client.cluster.edit_stream(STREAM, retention_max_messages=10**6 + value)
        assert not leaderships(since=began), leaderships(since=began)
    for name in cluster.names:
        cluster.disks[name].repair()
    await wait_healthy(cluster)
    async with cluster.client() as client:
        assert await controller_of(client) == controller, f"{controller} is no longer the controller"
    assert await read_all(cluster) == numbers(1, 14)


@scenario
async def test_disk_is_not_stuck_while_each_sync_of_a_long_flush_ends(cluster):
    """Without the write-ahead log, each thread syncs several logs, for longer than a stuck disk may take."""
    partitions = 4 * PARALLEL_SYNCS
    await cluster.form({"streams.write.ahead.bytes": 0}, size=1)
    async with cluster.client() as client:
        await client.create_stream(STREAM, partitions=partitions)
        cluster.disks["s1"].slow_down(3)
        async with trio.open_nursery() as tasks:
            for number in range(partitions):
                tasks.start_soon(partial(client.publish, STREAM, b"", partition=number, timeout=60))
            while tasks.child_tasks:
                with cluster.inside("s1") as services:
                    assert services[HealthService].stuck is None
                await trio.sleep(1)
    cluster.disks["s1"].repair()


@pytest.mark.sample("hang")
@pytest.mark.parametrize("fault", ["hang", "pause"])
@scenario
async def test_nothing_moves_if_all_servers_stall(cluster, fault):
    await cluster.form()
    leader = await prepare(cluster)
    began = world.now()
    async with cluster.client() as client, trio.open_nursery() as tasks:
        for name in cluster.names:
            cluster.disks[name].hang()
        tasks.start_soon(publish_until_acked, client, 11)
        await trio.sleep(0.1)
        if fault == "pause":  # in the middle of a sync
            for name in cluster.names:
                cluster.pause(name)
        await trio.sleep(20)
        for name in [*cluster.others(leader), leader]:
            cluster.disks[name].repair()
            cluster.resume(name)
            await trio.sleep(0.3)
    await trio.sleep(5)
    assert not leaderships(since=began), leaderships(since=began)
    assert sorted(set(await read_all(cluster))) == numbers(1, 11)


@pytest.mark.parametrize("through", ["publish", "publisher"])
@scenario
async def test_refusal_of_a_resend_does_not_deny_the_first_attempt(cluster, through):
    """The message is in the log when its sync fails, and no other replica can take over."""
    await cluster.form(size=1)
    await prepare(cluster, "s1")
    async with cluster.client() as client, client.publisher(STREAM) as publisher:
        cluster.disks["s1"].fail(only=LOGS)
        sending = publish(client, [11]) if through == "publish" else await publisher.send(b"11")
        with pytest.raises(LiftbridgeError) as failure:
            await sending
    cluster.disks["s1"].repair()
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 11)
    assert isinstance(failure.value, UnknownOutcomeError), f"11 is stored, but: {failure.value!r}"


@pytest.mark.parametrize("hanging", ["logs", "logs-then-journal"])
@scenario
async def test_no_call_waits_for_a_log_that_cannot_be_opened(cluster, hanging):
    """The logs of s2 never open. If its journal hangs too, it cannot learn that it has been replaced.

    A call that needs neither s2 as the leader nor a commit is served. Any other may end with an error that
    lets the client retry.
    """
    await cluster.form()
    await trio.sleep(1)  # the internal streams get their replicas
    await wait_healthy(cluster)
    cluster.disks["s2"].hang(only=LOGS)
    async with cluster.client("s1") as client:
        with trio.move_on_after(1):  # the call waits for the logs
            await client.create_stream(STREAM, partitions=3, replication_factor=3, keyed=True)
        leaders = [each.leader for each in (await client.stream(STREAM)).partitions.values()]
    assert "s2" in leaders and len(set(leaders)) == 3
    if hanging == "logs-then-journal":
        cluster.disks["s2"].hang()

    keys = {partition_of_key(b"%d" % number, 3): b"%d" % number for number in range(20)}

    async def subscribe(number):
        async with calls.subscription("s2", partition=number):
            pass

    async def resume(number):
        async with calls.subscription("s2", partition=number, resume=True):
            pass

    async def read_replica(number):
        async with raw_rpc.open_call(
            "s2", "Subscribe", stream=STREAM, partition=number, readISRReplica=True
        ) as call:
            await call.receive()

    async def work(number):
        async with worker_at("s2", partition=number) as worker:
            await worker.receive()

    async def fetch_key(number):
        await raw_rpc.call("s2", "FetchKey", stream=STREAM, key=keys[number])

    async def send(number):
        await raw_rpc.call("s2", "Publish", stream=STREAM, partition=number, key=keys[number])

    async def check(call, number):
        # The other leaders can commit once s2 has left their in-sync replicas.
        is_quick = leaders[number] != "s2" and call in (subscribe, resume, read_replica, send)
        with within(1 if is_quick else DISK_SECONDS, f"{call.__name__} of partition {number} ends"):
            try:
                await call(number)
            except CallEndedError as error:
                reason = error.trailers.get(TRAILER)
                may_retry = error.code is StatusCode.UNAVAILABLE or reason == Reason.PUBLISH_AGAIN
                assert may_retry and not is_quick, error

    async with trio.open_nursery() as tasks:
        kinds = subscribe, resume, read_replica, work, fetch_key, send
        for call, number in itertools.product(kinds, range(3)):
            tasks.start_soon(check, call, number)
