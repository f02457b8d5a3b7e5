"""Edits and purges of streams on a running server."""

from __future__ import annotations

import grpc
import pytest
from calls import (
    create,
    drain,
    fresh,
    nullable,
    publish,
    publish_many,
    read,
    read_all,
    refused,
    subscribe,
    take,
    until,
)
from harness import Server
from operating import Operator
from servers import described

from liftbridge import __version__
from liftbridge.proto import api_pb2, cluster_pb2

IMPOSSIBLE = grpc.StatusCode.FAILED_PRECONDITION
INVALID = grpc.StatusCode.INVALID_ARGUMENT
ENDED = grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("server"), {"cursors.stream.partitions": 1}) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def api(server):
    return server.api()


@pytest.fixture(scope="module")
def operator(server):
    return Operator(server)


def offsets(messages):
    return [message.offset for message in messages]


def segments(server, operator, stream):
    """The files of a stream's messages."""
    (found,) = operator.DescribeStreams(streams=[stream]).streams
    return sorted(path.name for path in server.data_dir.glob(f"streams/{found.stream_id}/*/*.log"))


def filled(api, count=10, **fields):
    name = create(api, **fields)
    publish_many(api, name, [b"%d" % number for number in range(count)], ackPolicy=api_pb2.ALL)
    return name


# -- purging


def test_purged_messages_stay_removed_after_a_restart(tmp_path):
    with Server(tmp_path) as server:
        api, operator = server.api(), Operator(server)
        name = filled(api)
        (planned,) = operator.PurgeStream(stream=name, before_offset=4, dry_run=True).partitions
        assert (planned.first, planned.removed) == (4, 4)
        assert offsets(read_all(api, name)) == list(range(10))
        assert operator.PurgeStream(stream=name, before_offset=4).partitions == [planned]
        assert offsets(read_all(api, name)) == [4, 5, 6, 7, 8, 9]
        assert operator.PurgeStream(stream=name, before_offset=2).partitions[0].removed == 0
        server.kill()
        server.start()
        assert offsets(read_all(server.api(), name)) == [4, 5, 6, 7, 8, 9]


def test_purge_of_everything_keeps_the_next_offset(server, api, operator):
    name = filled(api)
    before = segments(server, operator, name)
    (purged,) = operator.PurgeStream(stream=name, everything=True).partitions
    assert (purged.first, purged.removed) == (10, 10)
    assert read_all(api, name) == []
    # The cleaner removes the file in the background, and keeps it if it has got a new message by then.
    until(lambda: not set(before) & set(segments(server, operator, name)))
    assert publish(api, name, b"next").offset == 10
    assert offsets(read(api, name, 1)) == [10]
    assert offsets(read_all(api, name)) == [10]


def test_purge_by_time_removes_older_messages(api, operator):
    name = create(api)
    for number in range(3):
        publish(api, name, b"%d" % number)
    second = read_all(api, name)[1]
    (purged,) = operator.PurgeStream(stream=name, before_time=second.timestamp).partitions
    assert (purged.first, offsets(read_all(api, name))) == (1, [1, 2])
    (purged,) = operator.PurgeStream(stream=name, before_time=1).partitions
    assert (purged.first, purged.removed) == (1, 0)


def test_purge_beyond_the_end_does_not_affect_later_messages(api, operator):
    name = filled(api, 3)
    (purged,) = operator.PurgeStream(stream=name, before_offset=1 << 40).partitions
    assert (purged.first, purged.removed) == (3, 3)
    assert publish(api, name, b"x").offset == 3
    assert offsets(read_all(api, name)) == [3]


def test_each_partition_is_purged_up_to_its_own_offset(api, operator):
    name = create(api, partitions=3)
    for partition in range(3):
        publish_many(api, name, [b"x"] * 5, partition=partition, ackPolicy=api_pb2.ALL)
    operator.PurgeStream(stream=name, partitions=[2, 0], before_offsets=[4, 1])
    assert [len(read_all(api, name, partition)) for partition in range(3)] == [4, 5, 1]


def test_running_subscriptions_continue_after_a_purge(api, operator):
    """The subscriptions are live, forward, in reverse, and with a purged stop offset."""
    name = create(api)
    publish_many(api, name, [b"x" * 100_000] * 30, ackPolicy=api_pb2.ALL)
    tail = subscribe(api, name, startPosition=api_pb2.NEW_ONLY)
    forward = subscribe(api, name, startPosition=api_pb2.EARLIEST)
    bounded = subscribe(
        api, name, startPosition=api_pb2.EARLIEST, stopPosition=api_pb2.STOP_OFFSET, stopOffset=25
    )
    assert offsets(take(forward, 1) + take(bounded, 1)) == [0, 0]
    operator.PurgeStream(stream=name, everything=True)
    publish(api, name, b"new")
    assert offsets(take(tail, 1)) == [30]
    seen = [0]
    while seen[-1] != 30:
        seen += offsets(take(forward, 1))
    assert seen[:-1] == list(range(len(seen) - 1)), "what was sent already comes, and then the next message"
    _, status = drain(bounded)
    assert status is ENDED
    for call in (tail, forward):
        call.cancel()


def test_subscription_to_purged_offsets_starts_at_the_log_start(api, operator):
    name = filled(api)
    operator.PurgeStream(stream=name, before_offset=7)
    late = subscribe(api, name, startPosition=api_pb2.OFFSET, startOffset=2)
    assert offsets(take(late, 3)) == [7, 8, 9]
    late.cancel()
    reverse = subscribe(api, name, startPosition=api_pb2.LATEST, reverse=True)
    assert (offsets(drain(reverse)[0])) == [9, 8, 7]


def test_purge_keeps_cursors_of_removed_offsets(api, operator):
    name = filled(api)
    api.SetCursor(api_pb2.SetCursorRequest(stream=name, cursorId="c", offset=3), timeout=30)
    operator.PurgeStream(stream=name, before_offset=7)
    assert api.FetchCursor(api_pb2.FetchCursorRequest(stream=name, cursorId="c"), timeout=30).offset == 3


def test_purge_resumes_a_paused_partition(api, operator):
    name = filled(api)
    api.PauseStream(api_pb2.PauseStreamRequest(name=name), timeout=30)
    operator.PurgeStream(stream=name, before_offset=7)
    assert offsets(read_all(api, name)) == [7, 8, 9]


def test_invalid_purge_is_refused(api, operator):
    name = filled(api)
    with refused(grpc.StatusCode.NOT_FOUND, "No such stream"):
        operator.PurgeStream(stream="nothing", everything=True)
    with refused(grpc.StatusCode.NOT_FOUND, "No such partition: 4"):
        operator.PurgeStream(stream=name, partitions=[4], everything=True)
    for fields, text in (
        ({}, "specify exactly one of"),
        ({"everything": False}, "specify exactly one of"),
        ({"before_offset": -1}, "cannot be negative"),
        ({"before_offset": 1, "before_offsets": [1]}, "specify exactly one of"),
        ({"before_offsets": [1]}, "1 offsets for 0 partitions"),
        ({"before_offsets": [1, 2], "partitions": [0, 0]}, "named twice"),
    ):
        with refused(INVALID, text):
            operator.PurgeStream(stream=name, **fields)
    with refused(INVALID, "the server's own"):
        operator.PurgeStream(stream="__cursors", everything=True)
    assert len(read_all(api, name)) == 10


# -- editing


def settings(**values):
    return cluster_pb2.StreamSettings(**values)


def in_effect(operator, name):
    (found,) = operator.DescribeStreams(streams=[name]).streams
    return found.settings


def test_edited_retention_takes_effect_at_once(server, api, operator):
    name = create(api, segmentMaxBytes=nullable(1))
    for number in range(5):
        publish(api, name, b"%d" % number)
    found = operator.EditStream(stream=name, settings=settings(retention_max_messages=2)).settings
    assert (found.retention_max_messages, sorted(found.own)) == (
        2,
        ["retention_max_messages", "segment_max_bytes"],
    )
    until(lambda: offsets(read_all(api, name)) == [3, 4])
    found = operator.EditStream(stream=name, reset=["retention_max_messages"]).settings
    assert (found.retention_max_messages, list(found.own)) == (0, ["segment_max_bytes"])
    assert in_effect(operator, name) == found


def test_edit_enables_compaction_of_a_running_stream(api, operator):
    name = create(api, segmentMaxBytes=nullable(1))
    for number in range(5):
        publish(api, name, b"%d" % number, key=b"k")
    operator.EditStream(stream=name, settings=settings(compact_enabled=True))
    until(lambda: offsets(read_all(api, name)) == [3, 4])  # the newest file is not compacted


@pytest.mark.parametrize("policy", ["never", "interval", "always"])
def test_sync_policy_of_a_running_stream_can_be_edited(api, operator, policy):
    name = create(api, syncPolicy="always" if policy != "always" else "never")
    publish(api, name, b"before")
    operator.EditStream(stream=name, settings=settings(sync_policy=policy))
    acks = publish_many(api, name, [b"x"] * 100, ackPolicy=api_pb2.ALL)
    assert [ack.offset for ack in acks] == list(range(1, 101))
    assert in_effect(operator, name).sync_policy == policy


def test_edit_enables_optimistic_concurrency_control(api, operator):
    name = create(api)
    publish(api, name)
    operator.EditStream(stream=name, settings=settings(optimistic_concurrency_control=True))
    with refused(grpc.StatusCode.UNKNOWN, "incorrect expected offset"):
        publish(api, name, expectedOffset=7)
    assert publish(api, name, expectedOffset=1).offset == 1


def test_edit_enables_auto_pause(api, operator):
    name = filled(api, 1)
    operator.EditStream(stream=name, settings=settings(auto_pause_time=100))
    until(lambda: described(api, name).paused)


def test_invalid_edit_is_refused(api, operator):
    name = create(api)
    for fields, text in (
        ({}, "no setting of stream"),
        ({"reset": ["colour"]}, "no setting 'colour'"),
        ({"settings": settings(min_isr=2)}, "more than the 1 replicas"),
        ({"settings": settings(sync_policy="sometimes")}, "must be one of"),
        ({"settings": settings(retention_max_bytes=-2)}, "must not be negative"),
        ({"settings": settings(encryption=True)}, "create a new stream"),
        ({"settings": settings(min_isr=1), "reset": ["min_isr"]}, "set and reset"),
    ):
        with refused(INVALID, text):
            operator.EditStream(stream=name, **fields)
    with refused(INVALID, "the server's own"):
        operator.EditStream(stream="__cursors", settings=settings(retention_max_bytes=1))
    with refused(grpc.StatusCode.NOT_FOUND, "No such stream"):
        operator.EditStream(stream=fresh(), settings=settings(retention_max_bytes=1))


# -- describing


def test_described_stream_has_sizes_times_and_rates(api, operator):
    name = create(api, partitions=2)
    first, second = (publish(api, name, b"x" * 1000) for _ in range(2))
    read(api, name, 2)
    (found,) = operator.DescribeStreams(streams=[name]).streams
    assert (list(found.oldest_time), list(found.newest_time)) == (
        [first.receptionTimestamp, 0],
        [second.receptionTimestamp, 0],
    )
    assert found.bytes[0] > 2000 > found.bytes[1] >= 0
    for rates in (found.messages_in, found.messages_out):
        assert rates[0] > 0 == rates[1]
    for rates in (found.bytes_in, found.bytes_out):
        assert rates[0] > 0 == rates[1]
    (broker,) = operator.Status().brokers
    assert broker.version == __version__
