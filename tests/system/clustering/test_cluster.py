"""A cluster of real servers: placement, replication and metadata."""

from __future__ import annotations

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
from reuse import reused
from servers import NO_FAILOVER, Servers, described, metadata, until, values

from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import Ack

LARGEST = 1_000_000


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
