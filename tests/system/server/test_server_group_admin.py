"""Consumer groups for operators: positions, lag and resets, with and without members."""

from __future__ import annotations

import contextlib
import http.client
import re
import time

import grpc
import pytest
from calls import TIMEOUT, create, fresh, publish_many, refused, until
from harness import Server
from operating import Operator

from liftbridge.proto import api_pb2

IMPOSSIBLE = grpc.StatusCode.FAILED_PRECONDITION


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """A server as people start it, without a word about cursors."""
    server = Server(tmp_path_factory.mktemp("groups"))
    del server.config["cursors.stream.partitions"]
    with server:
        yield server
        assert "Traceback" not in server.log


@pytest.fixture(scope="module")
def stubs(shared):
    return shared.api()


@pytest.fixture(scope="module")
def operator(shared):
    return Operator(shared)


def join(stubs, group, consumer, *streams):
    request = api_pb2.JoinConsumerGroupRequest(groupId=group, consumerId=consumer, streams=streams)
    return stubs.JoinConsumerGroup(request, timeout=TIMEOUT)


def leave(stubs, group, consumer):
    request = api_pb2.LeaveConsumerGroupRequest(groupId=group, consumerId=consumer)
    stubs.LeaveConsumerGroup(request, timeout=TIMEOUT)


def handled(stubs, group, stream, offset, partition=0):
    request = api_pb2.SetCursorRequest(
        stream=stream, partition=partition, cursorId=f"__group:{group}", offset=offset
    )
    stubs.SetCursor(request, timeout=TIMEOUT)


def position(stubs, group, stream, partition=0):
    request = api_pb2.FetchCursorRequest(stream=stream, partition=partition, cursorId=f"__group:{group}")
    return stubs.FetchCursor(request, timeout=TIMEOUT).offset


def places(described):
    """Stream, partition, position, end and lag of each entry. Unknown values are None."""
    return [
        (
            each.stream,
            each.partition,
            *(getattr(each, name) if each.HasField(name) else None for name in ("position", "end", "lag")),
        )
        for each in described.positions
    ]


def test_group_exists_while_it_has_members_or_positions(stubs, operator):
    name, group = create(stubs, partitions=2), fresh("a,group,0")
    publish_many(stubs, name, [b"x"] * 10)
    assert not operator.DescribeGroups(groups=[group]).groups
    join(stubs, group, "one", name)
    (described,) = operator.DescribeGroups(groups=[group]).groups
    assert [(each.stream, list(each.partitions)) for each in described.members[0].streams] == [(name, [0, 1])]
    assert places(described) == [(name, 0, None, 9, None), (name, 1, None, -1, None)]
    handled(stubs, group, name, 6)
    leave(stubs, group, "one")
    (described,) = operator.DescribeGroups(groups=[group]).groups
    assert (described.group, described.coordinator, list(described.members)) == (group, "", [])
    assert places(described) == [(name, 0, 6, 9, 3), (name, 1, None, -1, 0)]
    everything = operator.DescribeGroups()
    assert (described in everything.groups, everything.incomplete) == (True, "")
    # Positions end with their stream.
    stubs.DeleteStream(api_pb2.DeleteStreamRequest(name=name), timeout=TIMEOUT)
    assert not operator.DescribeGroups(groups=[group]).groups


def test_reset_moves_positions_unless_it_is_a_dry_run(stubs, operator):
    name, group = create(stubs, partitions=2), fresh("group")
    publish_many(stubs, name, [b"x"] * 5)
    since = time.time_ns()
    publish_many(stubs, name, [b"x"] * 5)
    handled(stubs, group, name, 2)
    for place, after in (
        ({"latest": True}, 9),
        ({"offset": 4}, 3),
        ({"offset": 99}, 9),
        ({"time": since}, 4),
    ):
        for dry_run in (True, False):
            before = position(stubs, group, name)
            reset, other = operator.ResetGroup(group=group, dry_run=dry_run, **place).positions
            assert (reset.stream, reset.partition, reset.before, reset.after) == (name, 0, before, after)
            assert (other.stream, other.partition, other.after) == (name, 1, -1)
            assert position(stubs, group, name) == (before if dry_run else after)
    # -1 would mean that there is no position, and members would begin where they like.
    operator.ResetGroup(group=group, earliest=True)
    assert position(stubs, group, name) == -2
    (described,) = operator.DescribeGroups(groups=[group]).groups
    assert places(described) == [(name, 0, -1, 9, 10), (name, 1, -1, -1, 0)]


def test_dry_run_of_a_reset_works_while_the_group_has_members(stubs, operator):
    name, group = create(stubs), fresh("group")
    publish_many(stubs, name, [b"x"] * 5)
    handled(stubs, group, name, 2)
    join(stubs, group, "one", name)
    (reset,) = operator.ResetGroup(group=group, latest=True, dry_run=True).positions
    assert (reset.before, reset.after, position(stubs, group, name)) == (2, 4, 2)
    with refused(IMPOSSIBLE, "is active"):
        operator.ResetGroup(group=group, latest=True)


def test_large_filter_limits_the_partitions_of_a_member(stubs, operator):
    name, group = create(stubs, partitions=11), fresh("group")

    def consume(keys):
        request = api_pb2.ConsumeRequest(open={"groupId": group, "streams": [f"{name}*"], "keys": keys})
        return list(stubs.Consume(iter([request]), timeout=TIMEOUT))

    keys = [b"%0400d" % number for number in range(10_000)]
    with refused(grpc.StatusCode.INVALID_ARGUMENT, "have 11 partitions, but a filter of this size"):
        consume(keys)
    assert not operator.DescribeGroups(groups=[group]).groups
    consume(keys[:10])


def test_lag_covers_unread_partitions_and_only_what_can_be_read(stubs, operator):
    name, group = create(stubs, partitions=3), fresh("group")
    for partition in range(3):
        publish_many(stubs, name, [b"x"] * 10, partition=partition)
    handled(stubs, group, name, 3)
    (described,) = operator.DescribeGroups(groups=[group]).groups
    assert [each.lag for each in described.positions] == [6, 10, 10]
    operator.PurgeStream(stream=name, partitions=[0, 1], everything=True)
    operator.PurgeStream(stream=name, partitions=[2], before_offset=4)
    (described,) = operator.DescribeGroups(groups=[group]).groups
    assert [each.lag for each in described.positions] == [0, 0, 6]
    reset = operator.ResetGroup(group=group, earliest=True).positions
    assert [(each.partition, each.after) for each in reset] == [(0, 9), (1, 9), (2, 3)]


def test_reset_creates_positions_for_an_unread_stream(stubs, operator):
    name, group = create(stubs, partitions=3), fresh("group")
    with refused(grpc.StatusCode.NOT_FOUND, "name a stream"):
        operator.ResetGroup(group=group, latest=True)
    found = operator.ResetGroup(group=group, stream=name, partitions=[2, 0], latest=True).positions
    assert [(each.partition, each.HasField("before"), each.after) for each in found] == [
        (0, False, -1),
        (2, False, -1),
    ]
    with refused(grpc.StatusCode.NOT_FOUND, "No such partition"):
        operator.ResetGroup(group=group, stream=name, partitions=[3], latest=True)
    with refused(grpc.StatusCode.NOT_FOUND):
        operator.ResetGroup(group=group, stream="nothing", latest=True)
    for wrong in (
        {"latest": True},
        {"group": group},
        {"group": group, "stream": "__cursors", "latest": True},
        {"group": group, "offsets": [{"stream": name}], "latest": True},
        {"group": group, "offsets": [{"stream": name}, {"stream": name}]},
    ):
        with refused(grpc.StatusCode.INVALID_ARGUMENT):
            operator.ResetGroup(**wrong)


def test_reset_of_a_group_with_members_is_refused(stubs, operator):
    name, group = create(stubs), fresh("group")
    handled(stubs, group, name, 2)
    join(stubs, group, "the-member", name)
    with refused(IMPOSSIBLE, "'the-member'"):
        operator.ResetGroup(group=group, earliest=True)
    assert position(stubs, group, name) == 2


def exposed(server, series):
    """The metrics, once they have this line."""
    server.wait_log("metrics and health at")
    (_, *address) = re.findall(r"(metrics and health at) http://(\S+):(\d+)", server.log)[-1]
    connection = http.client.HTTPConnection(*address, timeout=TIMEOUT)
    with contextlib.closing(connection):
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    return text if f"{series}\n" in text else ""


def test_groups_that_are_furthest_behind_keep_their_series(tmp_path):
    config = {"http.listen": "127.0.0.1:0", "cursors.stream.partitions": 1, "http.metrics.max.partitions": 2}
    with Server(tmp_path / "server", config) as server:
        stubs = server.api()
        create(stubs, "orders")
        publish_many(stubs, "orders", [b"x"] * 7)
        for group, offset in {"a": 6, "billing": 0, "c": 6, "mail": 2, "e": 5}.items():
            handled(stubs, group, "orders", offset)
        server.stop()
        server.start()  # which computes the lag at once
        text = until(lambda: exposed(server, 'liftbridge_series_omitted{kind="group"} 3'))
        assert re.findall(r'group_lag{group="(\w+)".* (\d+)', text) == [("billing", "6"), ("mail", "4")]


def test_group_lag_metric_survives_a_restart(tmp_path):
    config = {"http.listen": "127.0.0.1:0", "cursors.stream.partitions": 2}
    with Server(tmp_path / "server", config) as server:
        stubs = server.api()
        create(stubs, "orders", partitions=2)
        publish_many(stubs, "orders", [b"x"] * 7)
        handled(stubs, 'a "group"', "orders", 1)
        handled(stubs, 'a "group"', "orders", 6)
        handled(stubs, "other", "orders", 3)
        server.stop()
        server.start()
        series = 'liftbridge_group_lag{group="other",stream="orders",partition="0"} 3'
        text = until(lambda: exposed(server, series))
        assert 'liftbridge_group_lag{group="a \\"group\\"",stream="orders",partition="0"} 0' in text
        assert "liftbridge_group_lag_max 3" in text
