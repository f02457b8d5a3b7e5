"""The coordinator stores where a group begins before it assigns partitions."""

from __future__ import annotations

import pytest
from calls import TIMEOUT, create, fresh, publish_many
from harness import Server
from operating import Operator

from liftbridge.proto import api_pb2

NEW = api_pb2.GroupStart(position=api_pb2.NEW_ONLY)
OLDEST = api_pb2.GroupStart(position=api_pb2.EARLIEST)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("starts"), {"cursors.stream.partitions": 3}) as server:
        yield server
        assert "Traceback" not in server.log


@pytest.fixture(scope="module")
def api(shared):
    return shared.api()


def positions(api, group, stream, count):
    """The stored positions of a group."""
    return [
        api.FetchCursor(
            api_pb2.FetchCursorRequest(stream=stream, partition=number, cursorId=f"__group:{group}"),
            timeout=TIMEOUT,
        ).offset
        for number in range(count)
    ]


class Member:
    """A member that only asks for its assignment."""

    def __init__(self, api, group, consumer, *streams):
        self.api, self.group, self.consumer = api, group, consumer
        request = api_pb2.JoinConsumerGroupRequest(groupId=group, consumerId=consumer, streams=streams)
        api.JoinConsumerGroup(request, timeout=TIMEOUT)

    def ask(self, start):
        known = self.api.FetchMetadata(
            api_pb2.FetchMetadataRequest(streams=["none"], groups=[self.group]), timeout=TIMEOUT
        )
        request = api_pb2.FetchConsumerGroupAssignmentsRequest(
            groupId=self.group, consumerId=self.consumer, epoch=known.groupMetadata[0].epoch, start=start
        )
        self.api.FetchConsumerGroupAssignments(request, timeout=TIMEOUT)

    def leave(self):
        request = api_pb2.LeaveConsumerGroupRequest(groupId=self.group, consumerId=self.consumer)
        self.api.LeaveConsumerGroup(request, timeout=TIMEOUT)


def test_start_of_all_partitions_is_stored_once(api):
    name, group = create(api, partitions=3), fresh("group")
    publish_many(api, name, [b"x"] * 5)
    member = Member(api, group, "one", name)
    member.ask(None)
    assert positions(api, group, name, 3) == [-1, -1, -1]
    member.ask(NEW)
    assert positions(api, group, name, 3) == [4, -2, -2]  # -2: from the oldest message on
    publish_many(api, name, [b"x"] * 5)
    member.ask(NEW)
    member.leave()
    Member(api, group, "two", name).ask(NEW)
    assert positions(api, group, name, 3) == [4, -2, -2]


@pytest.mark.parametrize("restarted", [False, True])
def test_added_partitions_are_read_from_their_first_message(shared, api, restarted):
    name, group = create(api, partitions=1), fresh("group")
    publish_many(api, name, [b"x"] * 5)
    member = Member(api, group, "one", name)
    member.ask(NEW)
    if restarted:
        member.leave()
    Operator(shared).AddPartitions(stream=name, partitions=3)
    publish_many(api, name, [b"x"] * 5, partition=2)
    if restarted:
        member = Member(api, group, "one", name)
    member.ask(NEW)
    assert positions(api, group, name, 3) == [4, -2, -2]


def test_streams_that_a_group_reads_later_get_a_start(api):
    first, second, group = create(api), create(api), fresh("group")
    publish_many(api, second, [b"x"] * 5)
    Member(api, group, "one", first).ask(NEW)
    Member(api, group, "two", second).ask(NEW)
    assert positions(api, group, second, 1) == [4]


def test_deleted_group_begins_again(api, shared):
    name, group = create(api), fresh("group")
    member = Member(api, group, "one", name)
    member.ask(NEW)
    member.leave()
    request = api_pb2.SetCursorRequest(stream=name, cursorId=f"__group:{group}", offset=-1)
    api.SetCursor(request, timeout=TIMEOUT)
    publish_many(api, name, [b"x"] * 5)
    Member(api, group, "one", name).ask(NEW)
    assert positions(api, group, name, 1) == [4]


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        (OLDEST, -2),
        (api_pb2.GroupStart(position=api_pb2.LATEST), 3),
        (api_pb2.GroupStart(position=api_pb2.OFFSET, offset=3), 2),
        (api_pb2.GroupStart(position=api_pb2.OFFSET, offset=99), 4),
        (api_pb2.GroupStart(position=api_pb2.TIMESTAMP, timestamp=1), -2),
        (api_pb2.GroupStart(position=api_pb2.TIMESTAMP, timestamp=1 << 62), 4),
    ],
)
def test_start_can_be_any_position(api, start, expected):
    name, group = create(api), fresh("group")
    publish_many(api, name, [b"x"] * 5)
    Member(api, group, "one", name).ask(start)
    assert positions(api, group, name, 1) == [expected]


def test_recreated_stream_is_read_from_its_first_message(api):
    name, group = create(api), fresh("group")
    member = Member(api, group, "one", name)
    member.ask(NEW)
    api.DeleteStream(api_pb2.DeleteStreamRequest(name=name), timeout=TIMEOUT)
    create(api, name)
    publish_many(api, name, [b"x"] * 5)
    member.ask(NEW)
    assert positions(api, group, name, 1) == [-2]
