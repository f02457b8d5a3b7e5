"""Every fault of a partition is reported, and ends without a restart."""

import os
from functools import partial

import grpc
import pytest
from calls import ack_of, envelope
from partition_faults import BRINGERS, FAULTS, KEY, LARGE, OTHER_KEY, failing_disk, scene_of
from partition_reports import reports
from waiting import until_async

from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.datadir.reserve import RESERVE_BYTES, RESERVE_FILE
from liftbridge.broker.partition_health import PartitionHealthProblem
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.core.replication.nats_intake import IntakeState
from liftbridge.log.encryption_keys import MASTER_KEY_VARIABLE
from liftbridge.proto import api_pb2
from liftbridge.protocol.conditions import StatusCondition

NO_ACK = (StatusCondition.NO_LEADER,)


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
async def test_fault_is_reported_until_it_ends(fault, tmp_path):
    async with scene_of(fault, tmp_path) as scene:
        async with scene.trouble():
            problem = await until_async(lambda: scene.partition.worst_problem)
            assert (problem.cause, problem.stores, problem.reads) == (fault.cause, fault.stores, fault.reads)
            assert scene.says in str(problem)
            had = [b"before"] if scene.stream != "late" else []
            await check_reports(scene, fault)
            await check_subscribers(scene, fault, had)
            await check_publishers(scene, fault)
            # It is tried again, and the cause lasts.
            assert scene.partition.worst_problem.cause is fault.cause
        await until_async(lambda: scene.partition.worst_problem is None)
        if fault.stores:
            had.append(b"meanwhile")
        await scene.publish(b"after")
        # What was refused since nobody knew whether the disk has it may be there.
        assert [value for value in await scene.read() if value != LARGE] == [*had, b"after"]


async def check_reports(scene, fault):
    """All reports for operators show the problem."""
    told = await reports(scene)
    assert fault.cause.label in told.pop("metrics").split(",")
    assert told.pop("state") == ("open" if fault.stores and fault.reads else "offline")
    for where, text in told.items():
        assert scene.says in text, where


async def check_publishers(scene, fault):
    """Publishers get the reason, or the message is stored or not acked, as the table says."""
    if fault.stores:
        await scene.publish(b"meanwhile")
        return
    with pytest.raises(grpc.RpcError) as error:
        await scene.publish(LARGE, timeout=1.0 if fault.cause in NO_ACK else 30.0)
    if fault.cause in NO_ACK:
        assert error.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED
        return
    assert scene.says in error.value.details()
    if fault.publishers == "a negative ack with the reason":
        ack = await scene.in_thread(partial(publish_by_nats, scene.client, scene.stream))
        assert ack.ackError == api_pb2.Ack.UNKNOWN
        assert scene.says in ack.reason


def publish_by_nats(client, subject):
    """Publish without gRPC, and return the ack."""
    acks = client.subscribe("acks")
    client.publish(subject, envelope(api_pb2.Message(value=LARGE, ackInbox="acks")))
    return ack_of(acks.get(timeout=30).data)


async def check_subscribers(scene, fault, had):
    """Subscribers get the stored messages, or the reason why not."""
    if fault.reads:
        assert await scene.read() == had
        return
    with pytest.raises(grpc.RpcError) as error:
        await scene.read()
    assert scene.says in error.value.details()


def test_every_fault_has_a_test():
    assert BRINGERS.keys() == {fault.name for fault in FAULTS}


def fault_of(name):
    """The row of that name."""
    return next(fault for fault in FAULTS if fault.name == name)


async def two_replicas(scene):
    """Start another server, and create a stream that both have; returns the scenes, the leader's first."""
    both = [scene, scene.another()]
    scene.others.append(both[1])
    await both[1].start()
    await scene.create("both", replicationFactor=2)
    for each in both:
        each.stream = "both"
    leader = await until_async(lambda: leader_of(both))
    await until_async(lambda: len(leader.partition.metadata.isr) == 2)
    return sorted(both, key=lambda each: each is not leader)


def leader_of(scenes):
    """The server that leads and stores, None as long as there is none."""
    return next((each for each in scenes if each.partition.state is ReplicaState.LEADING), None)


async def test_another_replica_leads_after_a_disk_failure(tmp_path):
    async with scene_of(fault_of("an fdatasync fails"), tmp_path) as scene:
        first, second = await two_replicas(scene)
        assert await first.publish(b"before") == 0
        with failing_disk(first):
            assert await first.publish(LARGE) == 1  # the server resends it to the next leader
            await until_async(lambda: leader_of([second]))
            assert first.partition.worst_problem.cause is StatusCondition.WRITE_FAILED
            # Until it has heard that, and NATS that it has, the first one refuses a part of the messages.
            await until_async(lambda: first.partition.intake.state is not IntakeState.REFUSING)
            await first.services[ConnectionService].streams.flush()
            await second.publish(b"meanwhile")
        await until_async(lambda: len(second.partition.metadata.isr) == 2)
        assert first.partition.worst_problem is None
        leader = await until_async(lambda: leader_of([first, second]))
        await leader.publish(b"after")
        assert await leader.read() == [b"before", LARGE, b"meanwhile", b"after"]


async def test_outdated_log_is_replaced_as_soon_as_the_replica_has_left_the_isr(tmp_path, monkeypatch):
    monkeypatch.setattr("liftbridge.broker.partitions.retry_scheduler.FIRST_DELAY", 3600)
    async with scene_of(fault_of("an fdatasync fails"), tmp_path) as scene:
        leader, follower = await two_replicas(scene)
        assert await leader.publish(b"before") == 0
        partition, log = follower.partition, follower.partition.log
        partition.replica_log.outdated = True
        partition.take_offline(
            PartitionHealthProblem(StatusCondition.LOG_DAMAGED, "its log is an old copy", reads=False)
        )
        await until_async(
            lambda: partition.state is ReplicaState.FOLLOWING and len(partition.metadata.isr) == 2
        )
        assert partition.log is not log
        assert partition.log.next_offset == 1


async def test_server_started_on_a_full_disk_reads_and_deletes(tmp_path):
    async with scene_of(fault_of("the file system takes no message"), tmp_path) as scene:
        await scene.create("large")
        scene.stream = "large"
        for _ in range(20):
            await scene.publish(LARGE)
        scene.stream = "orders"
        reserve = scene.data_dir / RESERVE_FILE
        await until_async(lambda: reserve.exists() and reserve.stat().st_size == RESERVE_BYTES)
        scene.disk.leave(0)
        await scene.stop()
        await scene.start()
        assert await scene.read() == [b"before"]
        await scene.call("DeleteStream", api_pb2.DeleteStreamRequest(name="large"))
        await until_async(lambda: scene.disk.free > 10 * len(LARGE))
        await scene.publish(b"after")
        assert await scene.read() == [b"before", b"after"]


async def test_replicas_lead_again_when_their_key_is_restored(tmp_path):
    """A replica without its key is unreadable, but has lost no messages."""
    (fault,) = (each for each in FAULTS if each.cause is StatusCondition.KEY_MISSING)
    async with scene_of(fault, tmp_path) as scene:
        both = [scene, scene.another()]
        scene.others.append(both[1])
        await both[1].start()
        await scene.create("both", replicationFactor=2)
        for each in both:
            each.stream = "both"
        leader = await until_async(
            lambda: next((each for each in both if each.partition.state is ReplicaState.LEADING), None)
        )
        assert await leader.publish(b"before") == 0

        await restart(both, OTHER_KEY)
        for each in both:
            await until_async(lambda each=each: each.partition.worst_problem)
            assert each.partition.worst_problem.cause is StatusCondition.KEY_MISSING

        await restart(both, KEY)
        leader = await until_async(
            lambda: next((each for each in both if each.partition.state is ReplicaState.LEADING), None)
        )
        assert await leader.publish(b"after") == 1
        assert await leader.read() == [b"before", b"after"]
        await until_async(lambda: len(leader.partition.metadata.isr) == 2)


async def restart(scenes, key):
    """Stop all servers, and start them with another master key."""
    for each in scenes:
        await each.stop()
    os.environ[MASTER_KEY_VARIABLE] = key
    for each in scenes:
        await each.start()
