"""`SubscribeBatches` delivers what `Subscribe` does, in responses of a limited size."""

from __future__ import annotations

import grpc
import pytest
from calls import TIMEOUT, create, drain, nullable, publish, publish_many, subscribe, take
from harness import Server
from operating import Operator
from record_batches import as_messages, read_both_ways, subscribe_batches

from liftbridge.proto import api_pb2
from liftbridge.protocol.heartbeats import HEARTBEAT_HEADER
from liftbridge.protocol.record_batches import MAX_RECORD_BATCH_BYTES

pytestmark = pytest.mark.quick

ALL = {"startPosition": api_pb2.EARLIEST, "stopPosition": api_pb2.STOP_LATEST}
BACKWARD = {"startPosition": api_pb2.LATEST, "reverse": True}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("server")) as running:
        yield running


@pytest.fixture(scope="module")
def api(server):
    return server.api()


@pytest.fixture(scope="module")
def mixed(server, api):
    """A keyed stream with headers, an append, an expired value, and a purged beginning."""
    name = create(api, keyed=nullable(True), compactEnabled=nullable(True))
    publish_many(api, name, [b"purged"] * 3)
    Operator(server).PurgeStream(stream=name, everything=True)
    for number in range(30):
        headers = {"h": b"1", "subject": b"own"} if number % 3 else {}
        publish(api, name, bytes(number * 9), key=b"k%d" % (number % 7), headers=headers)
    publish(api, name, b"expired", key=b"old", headers={"Nats-TTL": b"1ns"})
    events = [{"value": b"a"}, {"value": b"b"}]
    api.Append(api_pb2.AppendRequest(stream=name, key=b"k1", events=events), timeout=TIMEOUT)
    return name


@pytest.mark.parametrize("most", [0, 1, 400])
@pytest.mark.parametrize(
    "fields",
    [
        ALL,
        BACKWARD,
        BACKWARD | {"keys": [b"k2"], "newestOnly": True},
        ALL | {"startPosition": api_pb2.OFFSET, "startOffset": 1},
        ALL | {"startPosition": api_pb2.LATEST},
        ALL | {"startPosition": api_pb2.TIMESTAMP, "startTimestamp": 1},
        ALL | {"startPosition": api_pb2.LATEST_PER_KEY},
        ALL | {"stopPosition": api_pb2.STOP_OFFSET, "stopOffset": 11},
        ALL | {"stopPosition": api_pb2.STOP_TIMESTAMP, "stopTimestamp": 1 << 62},
        ALL | {"keys": [b"k1", b"k4"]},
        ALL | {"headerNames": ["h"], "reportSkipped": True},
        ALL | {"forCopy": True},
    ],
)
def test_both_calls_deliver_the_same(api, mixed, fields, most):
    single, batches = read_both_ways(api, mixed, maxBatchBytes=most, **fields)
    assert as_messages(batches, mixed) == single
    assert any(batch.records for batch in batches)
    assert not most or all(batch.ByteSize() <= most for batch in batches if len(batch.records) > 1)


def test_records_are_lean_and_share_a_response(api):
    name = create(api)
    acks = publish_many(api, name, [b"x"] * 100, ackPolicy=api_pb2.ALL)
    (batch,), _ = drain(subscribe_batches(api, name, **ALL))
    assert list(batch.records) == [
        api_pb2.Record(offset=ack.offset, value=b"x", timestamp=ack.receptionTimestamp, subject=name)
        for ack in acks
    ]


@pytest.mark.parametrize("fields", [ALL, BACKWARD])
def test_a_request_cannot_raise_the_size_limit(api, fields):
    name = create(api)
    publish_many(api, name, [bytes(size) for size in (200_000, 900_000, 10)] * 5, ackPolicy=api_pb2.ALL)
    batches, _ = drain(subscribe_batches(api, name, maxBatchBytes=1 << 31, **fields))
    assert sum(len(batch.records) for batch in batches) == 15
    assert max(batch.ByteSize() for batch in batches) <= MAX_RECORD_BATCH_BYTES


def test_new_messages_do_not_wait_and_the_cache_keeps_the_encodings_apart(api):
    name = create(api)
    single, batched = subscribe(api, name), [subscribe_batches(api, name) for _ in range(2)]
    for value in b"one", b"two":
        publish(api, name, value)
        assert next(single).value == value
        assert [next(call).records[0].value for call in batched] == [value, value]
    for call in single, *batched:
        call.cancel()


def test_heartbeats_have_no_records(api):
    call = subscribe_batches(api, create(api), [(HEARTBEAT_HEADER, "1")])
    assert take(call, 1) == [api_pb2.RecordBatch(offset=-1)]
    call.cancel()


def test_member_of_a_group_is_replaced_through_the_other_call(api):
    name = create(api)
    first = subscribe_batches(api, name, consumer={"groupId": name, "consumerId": "a"})
    second = subscribe(api, name, consumer={"groupId": name, "consumerId": "b"})
    assert drain(first) == ([], grpc.StatusCode.OK)
    second.cancel()
