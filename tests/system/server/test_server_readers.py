"""Who reads a stream, and the deletion of groups, on one server."""

from __future__ import annotations

import time

import grpc
import pytest
from calls import TIMEOUT, create, fresh, publish_many, refused, subscribe, take, until
from harness import Server
from operating import Operator
from queue_calls import Worker
from secured import Files

from liftbridge.admin.streams.readers import summary_of
from liftbridge.client import sync
from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("readers"), {"cursors.stream.partitions": 2}) as server:
        yield server
        assert "Traceback" not in server.log


@pytest.fixture(scope="module")
def stubs(shared):
    return shared.api()


@pytest.fixture(scope="module")
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


def join(stubs, group, consumer, *streams):
    request = api_pb2.JoinConsumerGroupRequest(groupId=group, consumerId=consumer, streams=streams)
    return stubs.JoinConsumerGroup(request, timeout=TIMEOUT)


def test_groups_and_cursors_are_those_of_the_stream(stubs, client):
    name, other, idle, active = create(stubs, partitions=2), create(stubs), fresh("idle"), fresh("active")
    assert client.cluster.readers(name) == sync.StreamReaders()
    publish_many(stubs, name, [b"x"] * 10)
    for cursor, stream, offset in (
        (f"__group:{idle}", name, 6),
        (f"__group:{idle}", other, 0),
        ("a,report", name, 1),
        ("unset", name, -1),
        ("elsewhere", other, 0),
    ):
        client.set_cursor(cursor, stream, 0, offset)
    join(stubs, active, "both", name, other)
    join(stubs, active, "only-other", other)
    found = client.cluster.readers(name)
    at = sync.ConsumerPosition
    assert found.cursors == {"a,report": (at(name, 0, 1, 9, 8),)}
    assert set(found.groups) == {idle, active}
    assert found.groups[idle].positions == (at(name, 0, 6, 9, 3), at(name, 1, None, -1, 0))
    assert found.groups[active].members == (sync.ConsumerMember("both", {name: (0, 1)}),)
    assert found.groups[active].positions == (at(name, 0, None, 9, None), at(name, 1, None, -1, None))
    assert not found.incomplete
    second = client.cluster.readers(name, [1])
    assert (set(second.groups), second.cursors) == ({active}, {})
    for stream, partitions in ((fresh(), []), (name, [2])):
        with pytest.raises(sync.NotFoundError):
            client.cluster.readers(stream, partitions)


def test_subscriptions_are_listed_while_they_are_open(shared, stubs, client):
    name, group, before = create(stubs), fresh("group"), time.time_ns()
    member = api_pb2.Consumer(
        groupId=group, consumerId="one", groupEpoch=join(stubs, group, "one", name).epoch
    )
    calls = [
        subscribe(stubs, name),
        subscribe(stubs, name, keys=[b"none"]),
        subscribe(stubs, name, consumer=member),
    ]
    for count in (1, 2):  # commits send these directly, while the task of the subscription sleeps
        publish_many(stubs, name, [b"x"])
        until(lambda n=count: [each.next for each in client.cluster.readers(name).subscriptions] == [n] * 3)
    found = client.cluster.readers(name).subscriptions
    assert [(each.group, each.consumer, each.filtered, each.lag) for each in found] == [
        ("", "", False, 0),
        ("", "", True, 0),
        (group, "one", False, 0),
    ]
    assert (found[0].broker, found[0].client) == (shared.server_id, "")
    assert found[0].address.startswith("127.0.0.1:")
    assert found[0].agent.startswith("grpc-python")
    assert before < found[0].since < time.time_ns()
    for call in calls:
        call.cancel()
    until(lambda: not client.cluster.readers(name).subscriptions)


def test_group_leaves_no_cursor_of_its_own(stubs, client):
    name, group = create(stubs), fresh("group")
    with client.consumer(group, streams=[name]):
        pass
    found = client.cluster.readers(name)
    assert (list(found.groups), found.cursors) == ([group], {})
    client.cluster.delete_group(group)
    assert client.cluster.readers(name) == sync.StreamReaders()


def test_work_queue_is_a_reader(stubs, client):
    name = create(stubs, partitions=2)
    publish_many(stubs, name, [b"x"] * 3)
    with Worker(stubs, name, group=name) as worker:
        found = client.cluster.readers(name)
    queues = sync.QueueReader(name, 0, 3, (worker.open.worker,)), sync.QueueReader(name, 1, 0, ())
    assert found == sync.StreamReaders(queues=queues)
    assert summary_of(found) == [("queue", name, 2, 3, "1 worker")]


@pytest.mark.parametrize("reverse", [False, True])
def test_subscriber_that_takes_nothing_has_a_lag(shared, stubs, client, reverse):
    name = create(stubs)
    publish_many(stubs, name, [bytes(200_000)] * 100)
    slow = shared.api(**{"grpc.http2.bdp_probe": 0})
    start = api_pb2.LATEST if reverse else api_pb2.EARLIEST
    call = subscribe(slow, name, startPosition=start, reverse=reverse)
    take(call, 5)
    (found,) = client.cluster.readers(name).subscriptions
    assert (found.reverse, found.lag) == (reverse, found.next + 1 if reverse else 100 - found.next)
    assert 0 < found.lag < 100
    # Its call outlives the log, and then the stream.
    client.pause_stream(name)
    assert not client.cluster.readers(name).incomplete
    client.delete_stream(name)
    create(stubs, name)
    assert not client.cluster.readers(name).subscriptions
    call.cancel()


def test_deleted_group_has_no_positions_in_any_stream(shared, stubs, client):
    one, two, group = create(stubs, partitions=2), create(stubs), fresh("group")
    for stream, partition in ((one, 0), (one, 1), (two, 0), (two, 7)):
        client.set_cursor(f"__group:{group}", stream, partition, 3)
    client.set_cursor(f"__group:{group},other", one, 0, 3)
    join(stubs, group, "busy", one)
    with refused(grpc.StatusCode.FAILED_PRECONDITION, "'busy'"):
        Operator(shared).DeleteGroup(group=group)
    stubs.LeaveConsumerGroup(
        api_pb2.LeaveConsumerGroupRequest(groupId=group, consumerId="busy"), timeout=TIMEOUT
    )
    assert client.cluster.delete_group(group) == 4
    assert client.cluster.delete_group(group) == 0
    assert not client.cluster.groups([group]).groups
    assert list(client.cluster.readers(one).groups) == [f"{group},other"]


def test_client_gets_what_its_rights_allow(tmp_path):
    files = Files(tmp_path / "files")
    rights = (
        "FetchPartitionMetadata",
        "CreateStream",
        "RecordSubject",
        "SetCursor",
        "Subscribe",
        "DescribeReaders",
        "Publish",
    )
    files.write_policy(
        *(f"p, {name}, *, FetchMetadata" for name in ("admin", "earlier", "guest")),
        *(f"p, admin, s, {action}" for action in rights),
        "p, admin, g, JoinConsumerGroup",
        *(f"p, earlier, *, {action}" for action in ("DescribeGroups", "ExportStream")),
    )
    with (
        Server(tmp_path / "server", files.config() | {"cursors.stream.partitions": 1}) as server,
        sync.connect(server.address, tls=files.context("admin")) as admin,
        sync.connect(server.address, tls=files.context("earlier")) as earlier,
        sync.connect(server.address, tls=files.context("guest")) as guest,
    ):
        admin.create_stream("s")
        admin.set_cursor("__group:g", "s", 0, 0)
        admin.set_cursor("__group-begun:g", "s", 0, 1)
        admin.set_cursor("c", "s", 0, 0)
        admin.publish("s", b"x")
        with admin.subscribe("s"):
            everything, some, nothing = (each.cluster.readers("s") for each in (admin, earlier, guest))
    assert [each.client for each in everything.subscriptions] == ["admin"]
    assert [(each.client, each.messages) for each in everything.publishers] == [("admin", 1)]
    assert (some.publishers, some.sources) == ((), None)
    assert some.publishers_incomplete == (
        "publishers are not known: this client lacks the permission DescribeReaders, "
        "which the role observe on the stream includes",
    )
    assert (some.groups, list(some.cursors), some.subscriptions) == (everything.groups, ["c"], ())
    assert some.incomplete == (
        "subscriptions and work queues are not known: this client lacks the permission DescribeReaders, "
        "which the role observe on the stream includes",
    )
    assert nothing == sync.StreamReaders(incomplete=nothing.incomplete)
    assert [each.split()[0] for each in nothing.incomplete] == ["subscriptions", "groups", "cursors"]
