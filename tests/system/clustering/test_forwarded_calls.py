"""Any server serves any call: generated stubs use a server that is not responsible."""

from __future__ import annotations

import os

import grpc
import pytest
from calls import TIMEOUT, create, drain, fresh, publish, publish_many, refused, subscribe, take
from operating import Operator
from queue_calls import Worker, call, wait_figures
from servers import NO_FAILOVER, Servers, described, until

from liftbridge.proto import api_pb2

Code = grpc.StatusCode
CONFIG = {"cursors.stream.partitions": 1, "http.listen": "127.0.0.1:0"}


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("shared"), 3, CONFIG | NO_FAILOVER) as servers:
        yield servers


def stream_and_servers(servers, **fields):
    """A new stream, its leader, and another server."""
    name = create(servers.any_api(), **fields)
    leader = servers.leader_of(name)
    return name, leader, next(server for server in servers.running() if server is not leader)


def readers(server, name):
    return Operator(server).DescribeReaders(stream=name).subscriptions


def move(servers, name, target):
    until(lambda: target.server_id in described(servers.any_api(), name).isr)
    Operator(target).ElectLeaders(stream=name, leader=target.server_id)
    until(lambda: servers.leader_of(name) is target)


# Tests with their own servers come first, so that the shared ones do not run idle meanwhile.
def test_stopping_server_ends_subscriptions_before_the_go_client_closes_their_connection(tmp_path):
    go = {"grpc.primary_user_agent": "grpc-go/1.0"}
    balanced = {"grpc.default_authority": "balancer:1"}
    with Servers(tmp_path, 2, NO_FAILOVER | {"external.addresses": ["*=balancer:1"]}) as servers:
        name, leader, other = stream_and_servers(servers)
        ending = [subscribe(leader.api(**go, **balanced), name), subscribe(other.api(**go), name)]
        staying = [subscribe(leader.api(**go), name), subscribe(leader.api(**balanced), name)]
        assert other.stop() == 0
        for reading in ending:
            assert (drain(reading)[1], reading.details()) == (
                Code.UNAVAILABLE,
                "a server is shutting down; subscribe again",
            )
        staying.append(subscribe(leader.api(**go, **balanced), name))
        publish(leader.api(), name, b"x")
        assert [next(reading).value for reading in staying] == [b"x"] * 3


@pytest.mark.parametrize("replicas", [1, 3])
def test_every_server_gives_the_same_responses(shared, replicas):
    name, leader, _ = stream_and_servers(shared, replicationFactor=replicas)
    values = [b"small", os.urandom(900_000), b"", os.urandom(700_000), b"last"]
    publish_many(leader.api(), name, values, ackPolicy=api_pb2.ALL)
    seen = []
    for server in shared.all:
        api = server.api()
        reading = subscribe(api, name, startPosition="EARLIEST", stopPosition="STOP_LATEST")
        messages, code = drain(reading)
        assert ([message.value for message in messages], code) == (values, Code.RESOURCE_EXHAUSTED)
        request = api_pb2.FetchPartitionMetadataRequest(stream=name)
        response, asking = api.FetchPartitionMetadata.with_call(request, timeout=TIMEOUT)
        assert (response.metadata.leader, response.metadata.newestOffset) == (leader.server_id, 4)
        assert dict(asking.trailing_metadata())["liftbridge-written-offset"] == "4"
        with pytest.raises(grpc.RpcError) as wrong:
            subscribe(api, name, startPosition="OFFSET", startOffset=3, stopPosition=1, stopOffset=1)
        ends = reading, wrong.value
        seen.append([(end.code(), end.details(), dict(end.trailing_metadata())) for end in ends])
    assert seen[0] == seen[1] == seen[2]
    assert seen[0][0][2]["liftbridge-reason"] == "STOP_REACHED"


def test_cursors_and_groups_work_at_every_server(shared):
    name, group = create(shared.any_api()), fresh("g")
    member = {"groupId": group, "consumerId": "c"}
    joined = (
        shared[0]
        .api()
        .JoinConsumerGroup(api_pb2.JoinConsumerGroupRequest(streams=[name], **member), timeout=TIMEOUT)
    )
    for offset, server in enumerate(shared.all):
        api, cursor = server.api(), {"stream": name, "cursorId": "c"}
        api.SetCursor(api_pb2.SetCursorRequest(offset=offset, **cursor))
        assert shared[offset - 1].api().FetchCursor(api_pb2.FetchCursorRequest(**cursor)).offset == offset
        request = api_pb2.FetchConsumerGroupAssignmentsRequest(epoch=joined.epoch, **member)
        (assigned,) = api.FetchConsumerGroupAssignments(request, timeout=TIMEOUT).assignments
        assert (assigned.stream, list(assigned.partitions)) == (name, [0])
    consumer = api_pb2.Consumer(groupEpoch=joined.epoch, **member)
    calls = [subscribe(server.api(), name, consumer=consumer) for server in shared.all]
    assert [drain(replaced) for replaced in calls[:2]] == [([], Code.OK)] * 2
    calls[2].cancel()


def test_worker_uses_another_server(shared):
    name, _, other = stream_and_servers(shared)
    api = other.api()
    publish_many(api, name, [b"a", b"b", b"c"])
    with Worker(api, name, worker="w") as worker:
        worker.settle(done=worker.offsets(3)[:2])
        assert not call(api, "Extend", stream=name, group="g", worker="w").lost
        worker.leave()
    with Worker(api, name) as worker:
        worker.settle(done=worker.offsets(1))
        worker.send(sequence=1)
        assert worker.status()[0] is Code.INVALID_ARGUMENT
    wait_figures(api, name, waiting=0)


def test_cancellation_and_deadline_end_the_call_at_the_leader(shared):
    name, leader, other = stream_and_servers(shared)
    reading = subscribe(other.api(**{"grpc.primary_user_agent": "mine"}), name)
    (reader,) = readers(leader, name)
    assert (reader.broker, reader.agent.split()[0]) == (leader.server_id, "mine")
    reading.cancel()
    until(lambda: not readers(leader, name))
    late = other.api().Subscribe(api_pb2.SubscribeRequest(stream=name), timeout=0.3)
    assert drain(late)[1] is Code.DEADLINE_EXCEEDED
    until(lambda: not readers(leader, name) and not other.metric("grpc_forwarded_calls"))


def test_heartbeats_of_the_leader_are_forwarded(shared):
    name, _, other = stream_and_servers(shared)
    asked = ("liftbridge-heartbeat", "100")
    reading = other.api().Subscribe(api_pb2.SubscribeRequest(stream=name), timeout=TIMEOUT, metadata=[asked])
    assert [next(reading).offset for _ in range(3)] == [0, -1, -1]
    assert asked in reading.initial_metadata()
    reading.cancel()


def test_stalled_subscriber_stalls_the_leader_and_no_other_call(shared):
    name, leader, other = stream_and_servers(shared)
    count = 64
    publish_many(leader.api(), name, [bytes(262_144)] * count)
    small_windows = {"grpc.http2.bdp_probe": 0}
    stalled = subscribe(other.api(**small_windows), name, startPosition="EARLIEST")
    reading = subscribe(other.api(), name, startPosition="EARLIEST", stopPosition="STOP_LATEST")
    assert len(drain(reading)[0]) == count
    (reader,) = until(lambda: len(found := readers(leader, name)) == 1 and found)
    assert reader.next < count / 2
    assert [message.offset for message in take(stalled, count)] == list(range(count))
    stalled.cancel()


def test_forwarded_call_is_not_forwarded_again(shared):
    name, _, other = stream_and_servers(shared)
    request = api_pb2.FetchPartitionMetadataRequest(stream=name)
    with refused(Code.FAILED_PRECONDITION, "Server not partition leader"):
        other.api().FetchPartitionMetadata(request, metadata=[("liftbridge-forwarded", ":")], timeout=TIMEOUT)


def test_go_client_is_sent_to_the_new_leader_once(shared):
    name, leader, other = stream_and_servers(shared, replicationFactor=3)
    api = leader.api(**{"grpc.primary_user_agent": "grpc-go/1.0"})
    direct = subscribe(api, name)
    move(shared, name, other)
    assert drain(direct)[1] is Code.UNAVAILABLE
    with refused(Code.UNAVAILABLE, f"'{other.server_id}' leads"):
        subscribe(api, name)
    forwarded = subscribe(api, name)
    move(shared, name, leader)
    assert drain(forwarded)[1] is Code.UNAVAILABLE
