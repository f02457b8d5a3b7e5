"""A cluster of real servers: placement, replication, failover and metadata."""

from __future__ import annotations

import contextlib
import os
import signal
import time

import grpc
import pytest
from calls import (
    TIMEOUT,
    NatsClient,
    ack_of,
    create,
    envelope,
    nullable,
    publish,
    publish_many,
    refused,
)
from harness import freeze
from in_sync_reads import wait_readable
from operating import Operator
from reuse import reused
from rounds import soak
from servers import NO_FAILOVER, Servers, constants, described, metadata, until, values
from steady_member import LEASE_SECONDS

from liftbridge.broker.peers.link_limits import HEARTBEAT_INTERVAL
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import Ack

LARGEST = 1_000_000
# For a server whose requests to the controller are expected to fail.
IMPATIENT = constants("broker.metadata.controller", CONTROLLER_TIMEOUT=0.3)
REAL_HEARTBEATS = constants("broker.peers.link_limits", HEARTBEAT_INTERVAL=HEARTBEAT_INTERVAL)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    config = {**NO_FAILOVER, "clustering.replication.max.bytes": LARGEST}
    servers = Servers(tmp_path_factory.mktemp("cluster"), 3, config)
    for server in servers.all:
        server.environment["LIFTBRIDGE_ENCRYPTION_KEY"] = "k" * 32
    with servers:
        yield servers


@pytest.fixture
def three(cluster):
    yield from reused(cluster)


def acked(api, stream: str, value: bytes) -> int:
    """The offset of a message that is committed; tried until it is, as its sender would."""

    def once() -> int | None:
        with contextlib.suppress(grpc.RpcError):
            request = api_pb2.PublishRequest(stream=stream, value=value, ackPolicy=api_pb2.ALL)
            return api.Publish(request, timeout=1).ack.offset + 1
        return None

    return until(once) - 1


def test_metadata_changes_need_a_majority(tmp_path):
    """The status is still available without one."""
    servers = Servers(tmp_path, 3, NO_FAILOVER)
    servers[2].prepare = IMPATIENT
    with servers:
        create(servers.any_api(), "orders", replicationFactor=3)
        servers.wait_in_sync("orders", 3)
        api, operator = servers[2].api(), Operator(servers[2])
        servers.crash(*servers.all[:2])
        status = until(lambda: not (found := operator.Status()).controller and found)
        assert [broker.id for broker in status.brokers] == ["s0", "s1", "s2"]
        assert status.streams == 1
        with refused(grpc.StatusCode.INTERNAL, "no known metadata leader"):
            create(api, "more")
        servers[1].start()
        until(lambda: create(api))
        assert acked(api, "orders", b"x") >= 0


def test_leader_with_followers_acks_without_a_controller(tmp_path):
    """Its lease would expire, but its followers extend it."""
    servers = Servers(tmp_path, 3, {**NO_FAILOVER, "clustering.raft.max.quorum.size": 1})
    servers[1].prepare = servers[2].prepare = IMPATIENT + REAL_HEARTBEATS
    with servers:
        create(servers.any_api(), "orders", replicationFactor=2, partitions=3)
        ((number, partition),) = (
            (number, found)
            for number in range(3)
            if "s0" not in (found := described(servers.any_api(), "orders", number)).replicas
        )
        leader = servers.named(partition.leader)
        (follower,) = (servers.named(each) for each in partition.replicas if each != partition.leader)
        api = leader.api()
        assert publish(api, "orders", partition=number, ackPolicy=api_pb2.ALL).offset == 0
        servers[0].kill()  # the only one that has a vote
        # Nobody says anything about the partition for longer than a lease lasts.
        time.sleep(LEASE_SECONDS + 0.5)
        freeze(follower.pid)  # what it has said of itself before is enough, it need not have the message
        assert publish(api, "orders", partition=number).offset == 1
        os.kill(follower.pid, signal.SIGCONT)
        with refused(grpc.StatusCode.INTERNAL, "no known metadata leader"):
            create(api, "more")
        for offset in range(2, 20):
            assert publish(api, "orders", partition=number).offset == offset
        follower.kill()  # from now on another one may lead, for all that the leader knows
        request = api_pb2.PublishRequest(stream="orders", partition=number)
        with refused(grpc.StatusCode.DEADLINE_EXCEEDED):
            for _ in range(100):
                api.Publish(request, timeout=1)
                time.sleep(0.1)


def test_every_server_answers_equally(three):
    """Streams are created, published to and deleted through any server."""
    first, second, third = (server.api() for server in three.all)
    create(first, "orders", partitions=6)
    for api in (second, third):
        until(lambda api=api: metadata(api, "orders").streamMetadata[0].name == "orders")
    leaders = {described(second, "orders", number).leader for number in range(6)}
    assert leaders == {"s0", "s1", "s2"}
    for number in range(6):
        ack = publish(third, "orders", b"%d" % number, partition=number, ackPolicy=api_pb2.ALL)
        assert ack.offset == 0
        leader = three.named(described(first, "orders", number).leader)
        assert values(leader.api(), "orders", 1, number) == [b"%d" % number]
    with refused(grpc.StatusCode.ALREADY_EXISTS):
        create(second, "orders")
    third.DeleteStream(api_pb2.DeleteStreamRequest(name="orders"), timeout=TIMEOUT)
    until(lambda: not metadata(first).streamMetadata and not metadata(second).streamMetadata)


def test_every_server_lists_all_servers(three):
    addresses = {(f"s{number}", "127.0.0.1", server.grpc_port) for number, server in enumerate(three.all)}
    for server in three.all:
        assert {(each.id, each.host, each.port) for each in metadata(server.api()).brokers} == addresses


def test_follower_names_the_leader_to_the_python_client(three):
    name = create(three.any_api(), replicationFactor=3)
    leader = three.leader_of(name)
    for server in three.all:
        if server is not leader:
            api = server.api(**{"grpc.primary_user_agent": "liftbridge-python"})
            call = api.Subscribe(api_pb2.SubscribeRequest(stream=name), timeout=TIMEOUT)
            with refused(grpc.StatusCode.FAILED_PRECONDITION, "Server not partition leader"):
                next(call)
            request = api_pb2.FetchPartitionMetadataRequest(stream=name)
            with refused(grpc.StatusCode.FAILED_PRECONDITION, f"'{leader.server_id}' leads"):
                api.FetchPartitionMetadata(request, timeout=TIMEOUT)


def test_replicas_receive_all_messages(three):
    """A message acked with ALL is on every in-sync replica, in the same order."""
    wanted, policies = [b"%d" % number for number in range(200)], ("always", "never")
    for policy in policies:
        create(three.any_api(), policy, replicationFactor=3, syncPolicy=policy)
        Operator(three[0]).ElectLeaders(stream=policy, leader="s0")
        publish_many(three[1].api(), policy, wanted, ackPolicy=api_pb2.ALL)
        assert values(three[0].api(), policy, len(wanted)) == wanted
    three.crash(three[0])
    for policy in policies:
        assert values(three.leader_of(policy).api(), policy, len(wanted)) == wanted
        for server in three.running():
            wait_readable(server, policy)
            assert values(server.api(), policy, len(wanted), readISRReplica=True) == wanted


def test_r14_largest_accepted_messages_reach_every_replica(three):
    """In the original a message that fits when it is published has grown when it is to be replicated; what
    does not fit then holds up all that comes behind it."""
    with NatsClient(three.nats.url) as nats:
        create(three.any_api(), "orders", replicationFactor=3, encryption=nullable(True))
        acks = nats.subscribe("acks")
        errors = []
        for size in (LARGEST - 1, LARGEST, LARGEST + 1, 100):
            message = api_pb2.Message(value=bytes(size), ackInbox="acks", ackPolicy=api_pb2.ALL)
            message.value = bytes(2 * size - len(envelope(message)))
            assert len(envelope(message)) == size
            nats.publish("orders", envelope(message))
            errors.append(ack_of(acks.get(timeout=TIMEOUT).data).ackError)
        assert errors == [Ack.OK, Ack.OK, Ack.TOO_LARGE, Ack.OK]
        found = [values(server.api(), "orders", 3, readISRReplica=True) for server in three.all]
        assert found[0] == found[1] == found[2]
        assert len(found[0][1]) > LARGEST - 100
        assert len(described(three.any_api(), "orders").isr) == 3


@pytest.mark.soak
@pytest.mark.parametrize("end", ["kill", "stop"])
def test_acked_messages_survive_a_change_of_leader(three, end):
    create(three.any_api(), "orders", replicationFactor=3)
    sent = []
    for number in range(soak(1, 3)):
        for _ in range(20):
            sent.append(b"%d-%d" % (number, len(sent)))
            acked(three.any_api(), "orders", sent[-1])
        leader = three.leader_of("orders")
        three.crash(leader) if end == "kill" else leader.stop()
        successor = three.leader_of("orders")
        sent.append(b"after %d" % number)
        acked(successor.api(), "orders", sent[-1])
        leader.start()
        three.wait_in_sync("orders", 3)
    found = values(three.leader_of("orders").api(), "orders", len(sent))
    # One whose ack was lost with its leader may be there twice.
    assert list(dict.fromkeys(found)) == sent[: len(dict.fromkeys(found))]
    assert set(found) <= set(sent)


def test_returning_server_catches_up(three):
    create(three.any_api(), "orders", replicationFactor=3)
    leader = three.leader_of("orders")
    absent = next(server for server in three.all if server is not leader)
    three.crash(absent)
    until(lambda: len(described(leader.api(), "orders").isr) == 2)
    wanted = [b"%03d" % number * 3000 for number in range(200)]
    publish_many(leader.api(), "orders", wanted, ackPolicy=api_pb2.ALL)
    absent.start()
    until(lambda: len(described(leader.api(), "orders").isr) == 3)
    assert until(lambda: values(absent.api(), "orders", len(wanted), readISRReplica=True)) == wanted
    (directory,) = (absent.data_dir / "streams").iterdir()
    assert sum(each.stat().st_size for each in (directory / "0").glob("*.log")) >= sum(map(len, wanted))


def test_in_sync_replica_can_be_read_on_request(three):
    name = create(three.any_api(), replicationFactor=2)
    wanted = [b"%d" % number for number in range(100)]
    publish_many(three.any_api(), name, wanted, ackPolicy=api_pb2.ALL)
    isr = described(three.any_api(), name).isr
    for server in three.all:
        request = api_pb2.SubscribeRequest(stream=name, readISRReplica=True, startPosition="EARLIEST")
        if server.server_id in isr:
            assert values(server.api(), name, 100, readISRReplica=True) == wanted
            request.startPosition, request.reverse = api_pb2.LATEST, True
            call = server.api().Subscribe(request, timeout=TIMEOUT)
            next(call)
            assert [next(call).value for _ in wanted] == wanted[::-1]
            call.cancel()
        else:
            call = server.api().Subscribe(request, timeout=TIMEOUT)  # it is forwarded to the leader
            assert [next(call).value for _ in range(101)] == [b"", *wanted]
            call.cancel()
    follower = next(three.named(each) for each in isr if three.named(each) is not three.leader_of(name))
    group = api_pb2.Consumer(groupId="g", consumerId="c")
    request = api_pb2.SubscribeRequest(stream=name, readISRReplica=True, consumer=group)
    with refused(grpc.StatusCode.INVALID_ARGUMENT):
        next(follower.api().Subscribe(request, timeout=TIMEOUT))


def test_reader_of_a_follower_gets_committed_messages(three):
    name = create(three.any_api(), replicationFactor=3)
    leader = three.leader_of(name)
    follower = next(server for server in three.all if server is not leader)
    call = follower.api().Subscribe(
        api_pb2.SubscribeRequest(stream=name, readISRReplica=True, startPosition="EARLIEST"),
        timeout=TIMEOUT,
    )
    next(call)
    api = leader.api()
    for number in range(20):
        publish(api, name, b"%d" % number, ackPolicy=api_pb2.ALL)
        assert next(call).value == b"%d" % number
    call.cancel()


def test_reader_that_continues_on_a_lagging_replica_gets_nothing_twice(three):
    name = create(three.any_api(), replicationFactor=3)
    leader = three.leader_of(name)
    follower = next(server for server in three.all if server is not leader)
    publish(leader.api(), name, b"0", ackPolicy=api_pb2.ALL)
    until(lambda: values(follower.api(), name, 1, readISRReplica=True))
    request = api_pb2.SubscribeRequest(
        stream=name, readISRReplica=True, startPosition=api_pb2.OFFSET, startOffset=3
    )
    call = follower.api().Subscribe(request, timeout=TIMEOUT)
    next(call)
    for number in range(1, 5):
        publish(leader.api(), name, b"%d" % number, ackPolicy=api_pb2.ALL)
    assert next(call).value == b"3"
    call.cancel()


def test_acked_messages_survive_a_restart_of_all_servers(three):
    create(three.any_api(), "orders", replicationFactor=3)
    wanted = [b"%d" % number for number in range(100)]
    publish_many(three.any_api(), "orders", wanted, ackPolicy=api_pb2.ALL)
    for server in three.all:
        server.kill()
    three.start_together(*three.all)
    leader = three.leader_of("orders")
    assert values(leader.api(), "orders", 100) == wanted
    assert publish(leader.api(), "orders", b"more", ackPolicy=api_pb2.ALL).offset == 100
    until(lambda: len(described(leader.api(), "orders").isr) == 3)


def test_absent_server_does_not_delay_the_others(three):
    """All servers die at once, and two return with all messages."""
    create(three.any_api(), "orders", replicationFactor=3, partitions=3)
    for number in range(3):
        wanted = [b"%d-%d" % (number, each) for each in range(20)]
        publish_many(three.any_api(), "orders", wanted, partition=number, ackPolicy=api_pb2.ALL)
    three.crash(*three.all)
    three.start_together(*three.all[:2])
    for number in range(3):
        leader = three.leader_of("orders", number)
        assert values(leader.api(), "orders", 20, number)[-1] == b"%d-19" % number
        until(lambda number=number: set(described(three[0].api(), "orders", number).isr) == {"s0", "s1"})
