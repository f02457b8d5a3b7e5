"""A server of release 0.2.0 beside a current one: what it lacks is refused or reported, with its name."""

from __future__ import annotations

import grpc
import pytest
import released
from calls import TIMEOUT, create, publish, publish_by_nats, publish_many, read_all, refused
from erasure_support import command
from operating import Operator
from queue_calls import Worker
from servers import Servers, described, until

from liftbridge.admin.groups import delete_group
from liftbridge.client import RpcError, UnsupportedError, connect, sync
from liftbridge.proto import api_pb2

pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first

TOO_OLD = "broker 's0' runs a version of liftbridge"


def old_and_new(directory, cursor_partitions):
    """Two servers, of which the first runs the release and is the controller."""
    servers = Servers(directory, 2, {"cursors.stream.partitions": cursor_partitions})
    servers[0].environment = released.environment(released.RELEASES["0.2.0"])
    return servers


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    with old_and_new(tmp_path_factory.mktemp("mixed"), 2) as servers:
        yield servers


def check_several_subjects_are_refused(old, new):
    with sync.connect(new.address) as client:
        # The old server is the controller, and cannot know what it would leave out.
        with pytest.raises(RpcError, match=TOO_OLD):
            client.create_stream("two", ["b", "c"])
        with pytest.raises(RpcError, match=TOO_OLD):
            client.cluster.edit_stream("one", add_subjects="b")
        with pytest.raises(RpcError, match=TOO_OLD):
            client.cluster.edit_stream("one", nats_acks=True)
        streams = client.metadata().streams
        assert ("two" in streams, streams["one"].subjects) == (False, ("a",))
    with sync.connect(old.address) as client:
        with pytest.raises(UnsupportedError, match="only streams with one subject"):
            client.create_stream("two", ["b", "c"])
        with pytest.raises(UnsupportedError, match="only streams with one subject"):
            client.cluster.edit_stream("one", add_subjects="b")
        with pytest.raises(UnsupportedError, match="changed only the settings"):
            client.cluster.edit_stream("one", add_subjects="b", retention_max_messages=5)


# Tests with their own servers come first, so that the shared ones do not run idle meanwhile.
def test_queues_and_several_subjects_are_refused_until_all_servers_have_them(tmp_path):
    with old_and_new(tmp_path, 1) as servers:
        old, new = servers.all
        api = new.api()
        with sync.connect(new.address) as client:
            client.create_stream("one", ["a"], replication_factor=2)
            assert client.publish("one", b"x", ack_policy=sync.AckPolicy.ALL).offset == 0
        with refused(grpc.StatusCode.FAILED_PRECONDITION, f"{TOO_OLD} that"):
            Worker(api, "one")
        check_several_subjects_are_refused(old, new)

        assert old.stop() == 0
        old.environment = {}
        old.start()
        servers.wait_members(2)
        until(lambda: len(described(api, "one").isr) == 2)
        until(Operator(new).FinishUpgrade)
        with until(lambda: Worker(servers.leader_of("one").api(), "one")) as worker:
            worker.settle(done=worker.offsets(1))
        cursors, cursor = servers.leader_of("__cursors").api(), {"stream": "one", "cursorId": "c"}
        cursors.SetCursor(api_pb2.SetCursorRequest(offset=7, **cursor), timeout=TIMEOUT)
        assert cursors.FetchCursor(api_pb2.FetchCursorRequest(**cursor), timeout=TIMEOUT).offset == 7
        with sync.connect(new.address) as client:
            client.cluster.edit_stream("one", add_subjects="b")
        assert publish_by_nats(servers.nats.url, "b", b"y").offset == 1


def test_explanation_names_the_released_server_as_too_old(mixed):
    old, new = mixed.all
    name = create(new.api(), replicationFactor=2)
    Operator(new).ElectLeaders(stream=name, leader=old.server_id)
    until(lambda: mixed.leader_of(name) is old)
    publish(new.api(), name, b"x", ackPolicy=api_pb2.ALL)
    found = Operator(new).ExplainMessage(stream=name, offset=0)
    reasons = {each.broker: each.reason for each in found.replicas}
    assert (found.state, found.source, reasons["s0"]) == ("stored", "s1", "its version is too old")
    assert "too old for the command" in command(old, "explain", name, 0, status=1).err


def test_erasure_is_refused_with_the_reason(mixed):
    name = create(mixed.any_api(), replicationFactor=2)
    publish_many(mixed.any_api(), name, [b"x"] * 5, ackPolicy=api_pb2.ALL)
    with refused(grpc.StatusCode.FAILED_PRECONDITION, TOO_OLD):
        Operator(mixed[1]).DeleteMessages(stream=name, offsets=[1])
    assert len(read_all(mixed.leader_of(name).api(), name)) == 5


def test_readers_name_the_released_server_as_too_old(mixed):
    name = create(mixed.any_api(), replicationFactor=2)
    with sync.connect(mixed[0].address) as old:
        old.set_cursor("__group:g", name, 0, 0)
        old.set_cursor("c", name, 0, 0)
        found = old.cluster.readers(name)
        assert (list(found.groups), list(found.cursors)) == (["g"], ["c"])
        assert ["too old" in each for each in found.incomplete] == [True]
    found = Operator(mixed[1]).DescribeReaders(stream=name)
    assert ([each.group for each in found.groups], [each.cursor for each in found.cursors]) == (["g"], ["c"])
    assert found.incomplete == ["the subscriptions on s0 are not known: its version is too old"]


@pytest.mark.parametrize("asked", [0, 1])
async def test_group_is_deleted_through_either_version(mixed, asked):
    name = create(mixed.any_api(), partitions=4)
    async with connect(mixed[asked].address) as client:
        await client.cluster.reset_group("gone", "earliest", stream=name)
        assert await delete_group(client, "gone") == 4
        assert not (await client.cluster.groups(["gone"])).groups


async def test_released_server_keeps_a_group_when_one_of_its_streams_is_to_be_deleted(mixed):
    name = create(mixed.any_api())
    async with connect(mixed[0].address) as client:
        await client.cluster.reset_group("kept", "earliest", stream=name)
        with pytest.raises(UnsupportedError):
            await client.cluster.delete_group("kept", stream="other")
        assert (await client.cluster.groups(["kept"])).groups
