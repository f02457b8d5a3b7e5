"""The activity stream of a real server: events, their order, and restarts."""

import itertools

import grpc
import pytest
from calls import (
    TIMEOUT,
    NatsClient,
    create,
    partition_metadata,
    read_all,
    refused,
    subscribe,
    take,
    until,
)
from harness import Server
from rounds import soak

from liftbridge.proto import api_pb2

ACTIVITY = "__activity"
ENABLED = {"activity.stream.enabled": True}
# Events have the index of their operation in the log of the metadata. It begins with the members and the
# feature level of the cluster, and each start of a server adds some entries: that it leads, that it has
# registered, and that it takes part. Further ones record that its streams have missed NATS meanwhile.
START = 3
FIRST = 2 + START + 1


@pytest.fixture
def settings():
    return ENABLED


@pytest.fixture
def server(tmp_path, settings):
    with Server(tmp_path / "server", settings) as running:
        yield running
        assert "Traceback" not in running.log


def delete(api, name):
    api.DeleteStream(api_pb2.DeleteStreamRequest(name=name), timeout=TIMEOUT)


def event_of(message):
    assert not message.key
    return api_pb2.ActivityStreamEvent.FromString(message.value)


def events(api, count):
    """The first events of the stream; waits for as many as asked."""
    call = subscribe(api, ACTIVITY, startPosition=api_pb2.EARLIEST)
    found = [event_of(message) for message in take(call, count)]
    call.cancel()
    return found


def all_events(api, last):
    """Every event in the stream, once that of operation `last` is there.

    An event whose ack was lost with a connection to NATS is there twice.
    """
    call = subscribe(api, ACTIVITY, startPosition=api_pb2.EARLIEST)
    next(message for message in call if event_of(message).id == last)
    call.cancel()
    found = [event_of(message) for message in read_all(api, ACTIVITY)]
    return [event for event, before in zip(found, [None, *found], strict=False) if event != before]


def creations(api, last):
    """The streams in all events, once the creation of `last` is there. Their ids must increase."""
    call = subscribe(api, ACTIVITY, startPosition=api_pb2.EARLIEST)
    index = next(event.id for event in map(event_of, call) if event.createStreamOp.stream == last)
    call.cancel()
    found = all_events(api, index)
    assert all(one.id < other.id for one, other in itertools.pairwise(found))
    assert found == [created(event.id, event.createStreamOp.stream) for event in found]
    return [event.createStreamOp.stream for event in found]


def created(index, stream, partitions=(0,)):
    detail = api_pb2.CreateStreamOp(stream=stream, partitions=partitions)
    return api_pb2.ActivityStreamEvent(id=index, op=api_pb2.CREATE_STREAM, createStreamOp=detail)


def deleted(index, stream):
    detail = api_pb2.DeleteStreamOp(stream=stream)
    return api_pb2.ActivityStreamEvent(id=index, op=api_pb2.DELETE_STREAM, deleteStreamOp=detail)


def wait_published(server, index):
    """Wait until the server knows that an event is stored; readers may see it before that."""
    file = server.data_dir / "metadata" / "activity"
    until(lambda: file.exists() and file.read_text() == f"{index}\n")


@pytest.mark.parametrize("settings", [{**ENABLED, "cursors.stream.partitions": 2}])
def test_every_metadata_change_is_an_event(server, api):
    create(api, "orders", partitions=3)
    delete(api, "orders")
    create(api, "orders")
    with refused(grpc.StatusCode.ALREADY_EXISTS):
        create(api, "orders")
    delete(api, "orders")
    expected = [
        created(FIRST, ACTIVITY),
        created(FIRST + 1, "__cursors", (0, 1)),
        created(FIRST + 2, "orders", (0, 1, 2)),
        deleted(FIRST + 3, "orders"),
        created(FIRST + 4, "orders"),
        deleted(FIRST + 5, "orders"),
    ]
    assert events(api, 6) == expected
    assert all_events(api, FIRST + 5) == expected


def test_activity_stream_cannot_be_created_or_deleted(server, api):
    request = api_pb2.FetchMetadataRequest(streams=[ACTIVITY])
    (entry,) = api.FetchMetadata(request, timeout=10).streamMetadata
    assert (entry.subject, list(entry.partitions)) == ("liftbridge-default.activity", [0])
    with refused(grpc.StatusCode.INVALID_ARGUMENT):
        create(api, ACTIVITY)
    with refused(grpc.StatusCode.INVALID_ARGUMENT):
        delete(api, ACTIVITY)


@pytest.mark.parametrize("settings", [{}])
def test_activity_stream_is_off_by_default(server, api):
    create(api, "orders")
    with refused(grpc.StatusCode.NOT_FOUND):
        subscribe(api, ACTIVITY)
    assert [entry.name for entry in api.FetchMetadata(api_pb2.FetchMetadataRequest()).streamMetadata] == [
        "orders"
    ]
    # Switched on later, it begins with what the journal has.
    server.stop()
    server.config.update(ENABLED)
    server.start()
    assert creations(server.api(), ACTIVITY) == ["orders", ACTIVITY]
    assert events(server.api(), 1) == [created(FIRST, "orders")]


@pytest.mark.parametrize("policy", ["none", "leader", "all"])
def test_events_are_published_with_every_ack_policy(tmp_path, policy):
    config = {**ENABLED, "activity.stream.publish.ack.policy": policy}
    with Server(tmp_path / "server", config) as server:
        api = server.api()
        create(api, "orders")
        assert events(api, 2) == [created(FIRST, ACTIVITY), created(FIRST + 1, "orders")]


@pytest.mark.soak
@pytest.mark.parametrize("end", soak(["kill"], ["stop", "kill"]))
def test_events_continue_after_a_restart_without_gaps_and_duplicates(server, end):
    """The server is stopped at any moment."""
    expected = [ACTIVITY]
    for _ in range(soak(2, 6)):
        api = server.api()
        expected += [create(api) for _ in range(soak(5, 10))]
        getattr(server, end)()
        server.start()
    expected.append(create(server.api()))
    assert creations(server.api(), expected[-1]) == expected


@pytest.mark.parametrize(
    "settings",
    [
        {
            **ENABLED,
            "streams.cleaner.interval": "50ms",
            "streams.retention.max.age": "100ms",
            "streams.segment.max.age": "100ms",
        }
    ],
)
def test_empty_activity_stream_does_not_restart_its_ids(server, api):
    create(api, "orders")
    wait_published(server, FIRST + 1)
    # Only now is nothing added any more: an event whose ack comes late on a busy machine is in it twice.
    until(lambda: partition_metadata(api, ACTIVITY).newestOffset == -1)
    following = partition_metadata(api, ACTIVITY).highWatermark + 1
    assert following >= 2
    server.stop()
    server.config.update({"streams.retention.max.age": "1h"})
    server.start()
    api = server.api()
    create(api, "later")
    call = subscribe(api, ACTIVITY, startPosition=api_pb2.EARLIEST)
    (message,) = take(call, 1)
    call.cancel()
    event = event_of(message)
    assert (message.offset, event) == (following, created(event.id, "later"))
    assert event.id >= FIRST + 2 + START


@pytest.mark.parametrize("settings", [{**ENABLED, "clustering.replication.max.bytes": 180}])
def test_oversized_event_is_abridged_or_skipped(server, api):
    create(api, "wide", partitions=150)
    create(api, "n" * 240)
    create(api, "last")
    short = api_pb2.ActivityStreamEvent(
        id=FIRST + 1, op=api_pb2.CREATE_STREAM, createStreamOp=api_pb2.CreateStreamOp(stream="wide")
    )
    assert all_events(api, FIRST + 3) == [created(FIRST, ACTIVITY), short, created(FIRST + 3, "last")]
    server.wait_log(f"the event of operation {FIRST + 2} is left out")


@pytest.mark.soak
@pytest.mark.parametrize("content", soak(["x", "99"], ["", "x", "-1", "99", "\x00"]))
def test_invalid_position_file_is_logged_and_ignored(server, api, content):
    create(api, "orders")
    assert all_events(api, FIRST + 1) == [created(FIRST, ACTIVITY), created(FIRST + 1, "orders")]
    server.stop()
    (server.data_dir / "metadata" / "activity").write_text(content)
    server.start()
    create(server.api(), "later")
    assert creations(server.api(), "later") == [ACTIVITY, "orders", "later"]
    server.wait_log(", and is ignored")


def test_events_are_published_although_the_position_file_cannot_be_written(server, api):
    wait_published(server, FIRST)
    file = server.data_dir / "metadata" / "activity"
    file.unlink()
    file.mkdir()

    create(api, "orders")
    server.wait_log(f"{file} cannot be written")
    create(api, "later")

    assert all_events(api, FIRST + 2)[1:] == [created(FIRST + 1, "orders"), created(FIRST + 2, "later")]


def test_forged_events_do_not_change_the_position(server, api):
    assert events(api, 1) == [created(FIRST, ACTIVITY)]
    wait_published(server, FIRST)
    forged = created(1 << 60, "forged")
    with NatsClient(server.nats_url) as nats:
        nats.publish("liftbridge-default.activity", forged.SerializeToString(), b"\xff", b"noise")
    until(lambda: partition_metadata(api, ACTIVITY).newestOffset == 3)
    server.stop()
    server.start()
    api = server.api()
    create(api, "orders")
    call = subscribe(api, ACTIVITY, startPosition=api_pb2.EARLIEST)
    assert [message.value for message in take(call, 5)] == [
        created(FIRST, ACTIVITY).SerializeToString(),
        forged.SerializeToString(),
        b"\xff",
        b"noise",
        created(FIRST + 1 + START, "orders").SerializeToString(),
    ]
    call.cancel()
