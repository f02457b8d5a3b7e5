"""Parts and results are translated to and from the frames of release 0.9.0."""

import pytest
from callers import frame, unframe
from lane_cluster import NOW, STREAM_ID, Cluster
from part_frames import ANSWERED, INTERRUPTED, OLD_ENTRY, OLD_OUTCOME, PART_HEADER, result
from receiver import published_acks

from liftbridge.native._wire import (
    FrameWriter,
    PublishCallKind,
    parts_from_old,
    parts_to_old,
    results_from_old,
    results_to_old,
    stored_producer,
)
from liftbridge.proto import api_pb2

pytestmark = pytest.mark.usefixtures("unsynced")

BY_KEY = api_pb2.PublishRequest.PARTITION_BY_KEY
UNARY, APPEND, STREAM, BATCH = PublishCallKind
NO_NUMBER = 2**64 - 1
MESSAGES = [
    {"value": b"v"},
    {"key": b"k", "value": bytes(200), "headers": {"a": b"1", "b": b"", "": b"2"}},
    {"key": b"tombstone"},
    {},
    {"value": b"v", "headers": {"Nats-Msg-Id": b"1", "Nats-TTL": b"1h"}},
    {"value": b"v", "headers": {"Nats-TTL": b"soon"}},
    {"value": b"v", "headers": {"Nats-Expected-Stream": b"s"}},  # becomes a placeholder if it is numbered
    {"value": b"v", "expectedOffset": 5},
    {"value": b"v", "expectedOffset": -1},
]
EVENTS = [{"value": b"v", "headers": {"a": b"1"}}, {}, {"value": b"w", "headers": {"Nats-TTL": b"1h"}}]
NUMBERINGS = [
    {},
    {"producer": 7, "number": 3, "unacked": 2, "age": 9},
    {"producer": 7, "number": 3, "partition": BY_KEY},
]


@pytest.fixture(autouse=True)
def _clock_stands_still(monkeypatch):
    monkeypatch.setattr("time.time_ns", lambda: NOW)


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path, check_offsets=True, keyed=True)


def forwarded(cluster, kind, *requests):
    """Return a new call, and the frame of its requests."""
    server = cluster.servers[0]
    call = server.open(kind)
    data = b"".join(map(frame, requests))
    with server.read_cycle:
        while data := data[call.feed(data) :]:
            call.wait.resume()  # for the check of an ack inbox
    frames = b"".join(data for _, _, data in cluster.in_transit)
    assert frames
    return call, frames


def old_part(kind, numbering, entries, *, inbox=b"ack.1.0", producer=0, oldest_number=0):
    body = inbox + b"".join(OLD_ENTRY.pack(*entry, len(request)) + request for *entry, request in entries)
    header = {
        "stream_id": STREAM_ID, "sender": 99, "attempt_id": 1, "previous": 0, "producer": producer,
        "oldest_number": oldest_number, "partition": 0, "key_partitions": int(numbering == 3), "age": 0,
        "count": len(entries), "length": len(body), "inbox_length": len(inbox), "kind": kind, "policy": 1,
        "numbering": numbering, "is_awaited": 1,
    }  # fmt: skip
    return PART_HEADER.pack(*header.values()) + body


def store_old(cluster, part):
    """Return the result that a server of 0.9.0 gets for a part."""
    leader, results = cluster.servers[-1], []
    leader.receiver.receive(parts_from_old(part, leader.table), FrameWriter(results.append))
    cluster.partitions[0].commit()
    return results_to_old(b"".join(results))


def old_result(outcomes, errors=(), status=ANSWERED):
    return result(1, status, outcomes, errors, OLD_OUTCOME)


# -- the bytes of 0.9.0


def test_part_is_sent_in_the_old_layout(cluster, monkeypatch):
    monkeypatch.setattr("secrets.randbits", lambda _: 99)
    content = {"key": b"a", "value": b"v", "headers": {"h": b"1"}, "expectedOffset": 4}
    numbers = {"producer": 9, "number": 77, "unacked": 20_000, "age": 6}
    request = api_pb2.PublishRequest(stream="s", partition=BY_KEY, ackPolicy="ALL", **content, **numbers)
    _, part = forwarded(cluster, STREAM, request)
    encoded = api_pb2.PublishRequest(**content).SerializeToString()
    entry = NO_NUMBER, 77, 20_000, 6, 8 + len(encoded), encoded
    producer = stored_producer(9, STREAM_ID, 1, 0)
    assert parts_to_old(part) == old_part(STREAM, 3, [entry], inbox=b"", producer=producer)


def test_old_batch_is_stored_once_and_answered_in_the_old_layout(cluster):
    first, last = (api_pb2.BatchMessage(value=value).SerializeToString() for value in (b"a", b"b"))
    placeholder = NO_NUMBER, 1, 1, 0, 0, b""
    part = old_part(BATCH, 2, [(0, 0, 0, 0, 40, first), placeholder, (1, 2, 2, 0, 40, last)], producer=7)
    for _ in range(2):
        assert store_old(cluster, part) == old_result([(0, NOW, 0, 0), (-1, 0, 0, 0), (1, NOW, 0, 0)])
    assert (cluster.partitions[0].values, cluster.partitions[0].nats_acks) == ([b"a", b"b"], b"")


def test_old_messages_that_their_server_has_numbered_are_stored_once(cluster):
    request = api_pb2.PublishRequest(stream="s", value=b"v", expectedOffset=-1).SerializeToString()
    entries = [(number, number, 0, 0, 40, request) for number in (5, 6, 7)]
    part = old_part(STREAM, 1, entries, producer=99, oldest_number=5)
    for _ in range(2):
        assert store_old(cluster, part) == old_result([(offset, NOW, 0, 0) for offset in range(3)])


@pytest.mark.parametrize("kind, acks", [(UNARY, [("mine", "c", 0)]), (STREAM, [])])
def test_only_the_old_request_of_a_unary_call_chooses_an_inbox(cluster, kind, acks):
    request = api_pb2.PublishRequest(stream="s", ackInbox="mine", correlationId="c").SerializeToString()
    part = old_part(kind, 0, [(0, 0, 0, 0, 40, request)], inbox=b"mine")
    assert store_old(cluster, part) == old_result([(0, NOW, 0, 0)])
    sent = published_acks(cluster.partitions[0].nats_acks)
    assert [(inbox, ack.correlationId, ack.offset) for inbox, ack in sent] == acks


def test_old_append_is_answered_with_the_offset_of_its_last_event(cluster):
    request = api_pb2.AppendRequest(stream="s", key=b"k", events=EVENTS).SerializeToString()
    assert store_old(cluster, old_part(APPEND, 0, [(0, 0, 0, 0, 99, request)])) == old_result(
        [(2, NOW, 0, 0)]
    )
    assert cluster.partitions[0].values == [b"v", None, b"w"]


def test_ranges_become_an_old_outcome_for_each_message():
    errors = [{"code": "BAD_REQUEST", "reasonCode": "BAD_REQUEST"}]
    ranges = [(5, NOW, 2, 0, False), (-1, 0, 2, 1, False), (0, NOW + 1, 2, 0, True)]
    singles = [(5, NOW, 0, 0), (6, NOW, 0, 0), *[(-1, 0, 1, 0)] * 2, (0, NOW + 1, 0, 1), (1, NOW + 1, 0, 1)]
    failure = result(1, INTERRUPTED, [], errors)
    old = old_result(singles, errors) + failure
    assert results_to_old(result(1, ANSWERED, ranges, errors) + failure) == old
    of_one = [(offset, time, 1, error, is_duplicate) for offset, time, error, is_duplicate in singles]
    assert results_from_old(old) == result(1, ANSWERED, of_one, errors) + failure


# -- round trips


def assert_survives(cluster, kind, *requests):
    _, part = forwarded(cluster, kind, *requests)
    assert parts_from_old(parts_to_old(part), cluster.servers[-1].table) == part
    cluster.settle()


@pytest.mark.parametrize("policy", ["LEADER", "ALL", "NONE"])
@pytest.mark.parametrize("numbering", NUMBERINGS)
def test_pipelined_messages_and_batches_survive_both_translations(tmp_path, numbering, policy):
    if policy == "NONE":
        numbering = numbering | {"partition": 0}
    cluster = Cluster(tmp_path, check_offsets=policy != "NONE")
    common = {"stream": "s", "ackPolicy": policy} | numbering
    requests = [
        api_pb2.PublishRequest(**common | {"number": 3 + index}, **message, correlationId="c")
        for index, message in enumerate(MESSAGES)
    ]
    assert_survives(cluster, STREAM, *requests)
    assert_survives(cluster, BATCH, api_pb2.PublishBatchRequest(**common, messages=MESSAGES))


@pytest.mark.parametrize("inbox", ["", "mine"])
def test_unary_messages_survive_both_translations(cluster, inbox):
    for message in MESSAGES[:6]:
        request = api_pb2.PublishRequest(stream="s", ackInbox=inbox, correlationId="c", **message)
        assert_survives(cluster, UNARY, request)


@pytest.mark.parametrize("condition", [{}, {"after": -1}, {"after": 0}, {"after": 300}])
@pytest.mark.parametrize("numbering", NUMBERINGS[:2])
def test_appends_survive_both_translations(cluster, numbering, condition):
    for events in EVENTS, EVENTS[:1], EVENTS[1:2], [{"headers": {"Nats-TTL": b"soon"}}, {}]:
        request = api_pb2.AppendRequest(stream="s", key=b"k", events=events, **numbering, **condition)
        assert_survives(cluster, APPEND, request)


@pytest.mark.parametrize("kind", [UNARY, APPEND])
def test_message_with_too_long_a_header_name_is_refused(cluster, kind):
    content = {"value": b"v", "headers": {"x" * 32768: b"1"}}
    if kind is APPEND:
        request = api_pb2.AppendRequest(stream="s", key=b"k", events=[content, {}])
    else:
        request = api_pb2.PublishRequest(stream="s", **content)
    cluster.translates = True
    server = cluster.servers[0]
    server.feed(call := server.open(kind), request)
    cluster.settle()
    (response,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert "too long a name" in response.asyncError.message
    assert cluster.partitions[0].values == []
