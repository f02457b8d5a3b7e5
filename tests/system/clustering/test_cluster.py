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
from servers import NO_FAILOVER, Servers, described, metadata, until, values

from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import Ack


@pytest.fixture
def three(tmp_path):
    """Three servers."""
    with Servers(tmp_path, 3) as servers:
        yield servers


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """Three servers for the tests that stop none, and need only a stream of their own."""
    with Servers(tmp_path_factory.mktemp("shared"), 3, NO_FAILOVER) as servers:
        yield servers


def acked(api, stream: str, value: bytes) -> int:
    """The offset of a message that is committed; tried until it is, as its sender would."""

    def once() -> int | None:
        with contextlib.suppress(grpc.RpcError):
            request = api_pb2.PublishRequest(stream=stream, value=value, ackPolicy=api_pb2.ALL)
            return api.Publish(request, timeout=1).ack.offset + 1
        return None

    return until(once) - 1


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


def test_every_server_lists_all_servers(shared):
    addresses = {(f"s{number}", "127.0.0.1", server.grpc_port) for number, server in enumerate(shared.all)}
    for server in shared.all:
        assert {(each.id, each.host, each.port) for each in metadata(server.api()).brokers} == addresses


def test_follower_names_the_leader_to_the_python_client(shared):
    name = create(shared.any_api(), replicationFactor=3)
    leader = shared.leader_of(name)
    for server in shared.all:
        if server is not leader:
            api = server.api(**{"grpc.primary_user_agent": "liftbridge-python"})
            call = api.Subscribe(api_pb2.SubscribeRequest(stream=name), timeout=TIMEOUT)
            with refused(grpc.StatusCode.FAILED_PRECONDITION, "Server not partition leader"):
                next(call)
            request = api_pb2.FetchPartitionMetadataRequest(stream=name)
            with refused(grpc.StatusCode.FAILED_PRECONDITION, f"'{leader.server_id}' leads"):
                api.FetchPartitionMetadata(request, timeout=TIMEOUT)


@pytest.mark.parametrize("policy", ["always", "never"])
def test_replicas_receive_all_messages(three, policy):
    """A message acked with ALL is on every in-sync replica, in the same order."""
    create(three.any_api(), "orders", replicationFactor=3, syncPolicy=policy)
    wanted = [b"%d" % number for number in range(2000)]
    publish_many(three[1].api(), "orders", wanted, ackPolicy=api_pb2.ALL)
    for _ in three.all:
        leader = three.leader_of("orders")
        assert values(leader.api(), "orders", len(wanted)) == wanted
        if len(list(three.running())) == 2:
            break
        leader.kill()


def test_r14_largest_accepted_messages_reach_every_replica(tmp_path):
    """In the original a message that fits when it is published has grown when it is to be replicated; what
    does not fit then holds up all that comes behind it."""
    largest = 1_000_000
    servers = Servers(tmp_path, 3, {"clustering.replication.max.bytes": largest})
    for server in servers.all:
        server.environment["LIFTBRIDGE_ENCRYPTION_KEY"] = "k" * 32
    with servers, NatsClient(servers.nats.url) as nats:
        create(servers.any_api(), "orders", replicationFactor=3, encryption=nullable(True))
        acks = nats.subscribe("acks")
        errors = []
        for size in (largest - 1, largest, largest + 1, 100):
            message = api_pb2.Message(value=bytes(size), ackInbox="acks", ackPolicy=api_pb2.ALL)
            message.value = bytes(2 * size - len(envelope(message)))
            assert len(envelope(message)) == size
            nats.publish("orders", envelope(message))
            errors.append(ack_of(acks.get(timeout=TIMEOUT).data).ackError)
        assert errors == [Ack.OK, Ack.OK, Ack.TOO_LARGE, Ack.OK]
        found = [values(server.api(), "orders", 3, readISRReplica=True) for server in servers.all]
        assert found[0] == found[1] == found[2]
        assert len(found[0][1]) > largest - 100
        assert len(described(servers.any_api(), "orders").isr) == 3


@pytest.mark.parametrize("end", ["kill", "stop"])
def test_acked_messages_survive_a_change_of_leader(three, end):
    create(three.any_api(), "orders", replicationFactor=3)
    sent = []
    for number in range(3):
        for _ in range(20):
            sent.append(b"%d-%d" % (number, len(sent)))
            acked(next(three.running()).api(), "orders", sent[-1])
        leader = three.leader_of("orders")
        getattr(leader, end)()
        successor = three.leader_of("orders")
        sent.append(b"after %d" % number)
        acked(successor.api(), "orders", sent[-1])
        leader.start()
        until(lambda: len(described(three.any_api(), "orders").isr) == 3)
    found = values(three.leader_of("orders").api(), "orders", len(sent))
    # One whose ack was lost with its leader may be there twice.
    assert list(dict.fromkeys(found)) == sent[: len(dict.fromkeys(found))]
    assert set(found) <= set(sent)


def test_metadata_changes_need_a_majority(three):
    create(three.any_api(), "orders", replicationFactor=3)
    for server in three.all[1:]:
        server.kill()
    with refused(grpc.StatusCode.INTERNAL, "no known metadata leader"):
        create(three[0].api(), "more")
    three[1].start()
    until(lambda: create(three[0].api(), "again"))
    assert acked(three[0].api(), "orders", b"x") >= 0


def test_leader_with_followers_acks_without_a_controller(tmp_path):
    """Its lease would expire after two seconds, but its followers extend it."""
    with Servers(tmp_path, 3, {"clustering.raft.max.quorum.size": 1}) as servers:
        create(servers.any_api(), "orders", replicationFactor=2, partitions=3)
        ((number, partition),) = (
            (number, found)
            for number in range(3)
            if "s0" not in (found := described(servers.any_api(), "orders", number)).replicas
        )
        leader = servers.named(partition.leader)
        (follower,) = (servers.named(each) for each in partition.replicas if each != partition.leader)
        api = leader.api()
        servers[0].kill()  # the only one that has a vote
        with refused(grpc.StatusCode.INTERNAL, "no known metadata leader"):
            create(api, "more")
        for count in range(40):
            assert publish(api, "orders", partition=number).offset == count
            time.sleep(0.1)
        time.sleep(2.5)  # nobody says anything about the partition for longer than a lease lasts
        freeze(follower.pid)  # what it has said of itself before is enough, it need not have the message
        assert publish(api, "orders", partition=number).offset == 40
        os.kill(follower.pid, signal.SIGCONT)
        follower.kill()  # from now on another one may lead, for all that the leader knows
        request = api_pb2.PublishRequest(stream="orders", partition=number)
        with refused(grpc.StatusCode.DEADLINE_EXCEEDED):
            for _ in range(100):
                api.Publish(request, timeout=3)
                time.sleep(0.1)


def test_acked_messages_survive_a_restart_of_all_servers(three):
    create(three.any_api(), "orders", replicationFactor=3)
    wanted = [b"%d" % number for number in range(100)]
    publish_many(three.any_api(), "orders", wanted, ackPolicy=api_pb2.ALL)
    for server in three.all:
        server.kill()
    for server in three.all:
        server.spawn()
    for server in three.all:
        server.wait_up()
    leader = three.leader_of("orders")
    assert values(leader.api(), "orders", 100) == wanted
    assert acked(leader.api(), "orders", b"more") == 100
    until(lambda: len(described(leader.api(), "orders").isr) == 3)


def test_absent_server_does_not_delay_the_others(three):
    """All servers die at once, and two return with all messages."""
    create(three.any_api(), "orders", replicationFactor=3, partitions=3)
    for number in range(3):
        wanted = [b"%d-%d" % (number, each) for each in range(20)]
        publish_many(three.any_api(), "orders", wanted, partition=number, ackPolicy=api_pb2.ALL)
    for server in three.all:
        server.kill()
    for server in three.all[:2]:
        server.spawn()
    for server in three.all[:2]:
        server.wait_up()
    for number in range(3):
        leader = three.leader_of("orders", number)
        assert values(leader.api(), "orders", 20, number)[-1] == b"%d-19" % number
        until(lambda number=number: set(described(three[0].api(), "orders", number).isr) == {"s0", "s1"})


def test_returning_server_catches_up(three):
    create(three.any_api(), "orders", replicationFactor=3)
    leader = three.leader_of("orders")
    absent = next(server for server in three.all if server is not leader)
    absent.kill()
    until(lambda: len(described(leader.api(), "orders").isr) == 2)
    wanted = [b"%d" % number * 100 for number in range(5000)]
    publish_many(leader.api(), "orders", wanted, ackPolicy=api_pb2.ALL)
    absent.start()
    until(lambda: len(described(leader.api(), "orders").isr) == 3)
    for server in three.all:
        if server is not absent:
            server.kill()
    # Alone it decides nothing; what it has is in its log.
    (directory,) = (absent.data_dir / "streams").iterdir()
    absent.kill()
    assert sum(each.stat().st_size for each in (directory / "0").glob("*.log")) > 5000 * 100


def test_in_sync_replica_can_be_read_on_request(shared):
    name = create(shared.any_api(), replicationFactor=2)
    wanted = [b"%d" % number for number in range(100)]
    publish_many(shared.any_api(), name, wanted, ackPolicy=api_pb2.ALL)
    isr = described(shared.any_api(), name).isr
    for server in shared.all:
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
    follower = next(shared.named(each) for each in isr if shared.named(each) is not shared.leader_of(name))
    group = api_pb2.Consumer(groupId="g", consumerId="c")
    request = api_pb2.SubscribeRequest(stream=name, readISRReplica=True, consumer=group)
    with refused(grpc.StatusCode.INVALID_ARGUMENT):
        next(follower.api().Subscribe(request, timeout=TIMEOUT))


def test_reader_of_a_follower_gets_committed_messages(shared):
    name = create(shared.any_api(), replicationFactor=3)
    leader = shared.leader_of(name)
    follower = next(server for server in shared.all if server is not leader)
    call = follower.api().Subscribe(
        api_pb2.SubscribeRequest(stream=name, readISRReplica=True, startPosition="EARLIEST"),
        timeout=TIMEOUT,
    )
    next(call)
    for number in range(20):
        acked(leader.api(), name, b"%d" % number)
        assert next(call).value == b"%d" % number
    call.cancel()


def test_reader_that_continues_on_a_lagging_replica_gets_nothing_twice(shared):
    name = create(shared.any_api(), replicationFactor=3)
    leader = shared.leader_of(name)
    follower = next(server for server in shared.all if server is not leader)
    acked(leader.api(), name, b"0")
    until(lambda: values(follower.api(), name, 1, readISRReplica=True))
    request = api_pb2.SubscribeRequest(
        stream=name, readISRReplica=True, startPosition=api_pb2.OFFSET, startOffset=3
    )
    call = follower.api().Subscribe(request, timeout=TIMEOUT)
    next(call)
    for number in range(1, 5):
        acked(leader.api(), name, b"%d" % number)
    assert next(call).value == b"3"
    call.cancel()
