"""A stream shares its subjects with other users of NATS: subscribers, subject mappings and other streams."""

import json
import logging
import socket

import grpc
import pytest
from calls import NatsClient, fresh, publish, publish_many, read_all
from harness import TIMEOUT
from servers import NO_FAILOVER, Servers, until

from liftbridge.client import InvalidArgumentError, sync
from liftbridge.proto import api_pb2

MARK = "Liftbridge-Copy-Of"
ID = "Liftbridge-Copy-Id"  # only the copies of stored messages have it


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    running = Servers(tmp_path_factory.mktemp("neighbour"), 2, NO_FAILOVER)
    running.nats.config = 'mappings { mapped: "mapped-to" }'
    with running:
        yield running
        assert not any("Traceback" in each.log for each in running.all)


@pytest.fixture(scope="module")
def client(servers):
    with sync.connect(servers[0].address) as connected:
        yield connected


@pytest.fixture(scope="module")
def nats(servers):
    with NatsClient(servers.nats_url()) as connected:
        yield connected


def stored(servers, nats, stream, partition=0, subject=None):
    """Return the messages of a partition, once it has stored everything that NATS has got so far."""
    nats.publish((subject or stream) + (f".{partition}" if partition else ""), b"end")
    api = servers.leader_of(stream, partition).api()
    until(lambda: [each.value for each in read_all(api, stream, partition)][-1:] == [b"end"])
    return [each for each in read_all(api, stream, partition) if each.value != b"end"]


def wait_applied(servers, client):
    """Wait until every server has applied all changes so far, which they do in order."""
    client.create_stream(marker := fresh())
    servers.leader_of(marker)


def received(arrived, count):
    return [arrived.get(timeout=TIMEOUT) for _ in range(count)]


@pytest.mark.parametrize("partition", [0, 1])
def test_subscribers_get_plain_messages_that_are_stored_once(servers, client, nats, partition):
    s = fresh()
    client.create_stream(s, partitions=2, nats_plain=True)
    arrived, suffixed = nats.subscribe(s), nats.subscribe(f"{s}.*")
    fields = {"partition": partition, "key": b"k", "headers": {"Type": b"order", "subject": b"left out"}}
    values = []
    for server in servers.all:  # the one that is not the leader forwards them
        for number in range(3):
            values.append(b"unary %d" % number)
            publish(server.api(), s, values[-1], **fields)
        values += [b"one", b"two"]
        publish_many(server.api(), s, values[-2:], **fields)
        values.append(b"inbox")
        publish(server.api(), s, b"inbox", ackInbox=f"_INBOX.{fresh()}", **fields)
    copies = received(arrived, len(values))
    assert sorted(each.data for each in copies) == sorted(values)
    assert {(each.subject, each.reply, *each.headers) for each in copies} == {(s, "", "Type", ID, MARK)}
    assert suffixed.empty()
    found = stored(servers, nats, s, partition)
    assert [each.value for each in found] == values
    subject = f"{s}.1" if partition else s
    assert {(each.subject, each.key, MARK in each.headers) for each in found} == {(subject, b"k", False)}
    assert stored(servers, nats, s, 1 - partition) == []


def test_publish_to_a_subject_reaches_each_stream_once(servers, client, nats):
    s, twin, other = fresh(), fresh(), fresh()
    client.create_stream(s, f"{s}.*", nats_plain=True)
    client.create_stream(twin, f"*.{s}", nats_plain=True)
    client.create_stream(other, f"{s}.>")
    arrived = nats.subscribe(f"{s}.{s}")
    request = api_pb2.PublishToSubjectRequest(subject=f"{s}.{s}", key=b"k", value=b"{}")
    assert servers[0].api().PublishToSubject(request, timeout=TIMEOUT).ack.msgSubject == f"{s}.{s}"
    assert received(arrived, 1)[0].data == b"{}"
    for name, key in (s, b"k"), (twin, b"k"), (other, b""):
        found = stored(servers, nats, name, subject=f"{s}.{s}")
        assert [(each.subject, each.key, each.value) for each in found] == [(f"{s}.{s}", key, b"{}")]


def test_message_with_the_headers_of_a_plain_copy_is_stored(servers, client, nats):
    s = fresh()
    client.create_stream(s, [s, f"{s}-paid"], nats_plain=True)
    arrived = nats.subscribe(s)
    client.publish(s, b"order")
    [copy] = received(arrived, 1)
    nats.publish(f"{s}-paid", b"order", headers=copy.headers)
    nats.publish(s, b"changed", headers=copy.headers)
    nats.publish(s, b"order", headers={**copy.headers, "Attempt": "2"})
    nats.publish(s, b"order", headers=copy.headers)
    assert [(each.value, each.headers.get("Attempt")) for each in stored(servers, nats, s)] == [
        (b"order", None),
        (b"order", None),
        (b"changed", None),
        (b"order", b"2"),
        (b"order", None),
    ]


@pytest.mark.parametrize(("added", "count"), [(b"Attempt: 2", 2), (b"A:", 2), (b"Nats-Trace-Hop: 1", 1)])
def test_header_appended_to_the_bytes_of_a_copy_makes_a_new_message(servers, client, nats, added, count):
    s = fresh()
    client.create_stream(s, nats_plain=True)
    with (
        socket.create_connection(("127.0.0.1", servers.nats.port), TIMEOUT) as raw,
        raw.makefile("rb") as lines,
    ):
        raw.sendall(b'CONNECT {"verbose":false,"headers":true}\r\nSUB %s 1\r\nPING\r\n' % s.encode())
        assert b"PONG\r\n" in lines
        client.publish(s, b"")
        size = next(int(line.split()[-1]) for line in lines if line.startswith(b"HMSG"))
        block = lines.read(size)[:-2] + added + b"\r\n\r\n"
        raw.sendall(b"HPUB %s %d %d\r\n%s\r\nPING\r\n" % (s.encode(), len(block), len(block), block))
        assert b"PONG\r\n" in lines
    assert len(stored(servers, nats, s)) == count


def test_plain_copy_on_a_mapped_subject_is_not_stored(servers, client, nats):
    client.create_stream("mapped", ["mapped", "mapped-to"], partitions=2, nats_plain=True)
    arrived = nats.subscribe("mapped-to")
    for server in servers.all:
        for partition in 0, 1:
            publish_many(server.api(), "mapped", [b"%d" % partition] * 2, partition=partition)
    received(arrived, 8)
    assert [each.value for each in stored(servers, nats, "mapped")] == [b"0"] * 4
    assert [each.value for each in stored(servers, nats, "mapped", 1)] == [b"1"] * 4


@pytest.mark.parametrize("inbox", ["", "_INBOX.unfit"])
@pytest.mark.parametrize("headers", [{"a": b"b\r\nc: d"}, {"a:b": b"c"}, {"": b"c"}])
def test_header_that_nats_cannot_carry_is_refused(servers, client, nats, headers, inbox):
    s = fresh()
    client.create_stream(s, nats_plain=True)
    with pytest.raises(grpc.RpcError, match=r"(?s)INVALID_ARGUMENT.*has to be valid in NATS"):
        publish(servers[0].api(), s, b"x", headers=headers, ackInbox=inbox)
    assert stored(servers, nats, s) == []


@pytest.mark.parametrize("call", ["publish", "publish_to_subject"])
def test_headers_that_instruct_nats_are_stored_but_not_sent_to_it(servers, client, nats, call):
    s, other = fresh(), fresh()
    client.create_stream(s, nats_plain=True)
    client.create_stream(other)
    arrived = nats.subscribe(s)
    passed = {"Nats-Msg-Id": b"1", "Nats-TTL": b"1h", "Note": b"x"}
    headers = passed | {"Nats-Trace-Dest": other.encode(), "nats-rollup": b"all"}
    getattr(client, call)(s, b"order", headers=headers)
    [copy] = received(arrived, 1)
    assert set(copy.headers) - {ID} == {*passed, MARK}
    [message] = stored(servers, nats, s)
    assert headers.items() <= dict(message.headers).items()
    assert stored(servers, nats, other) == []


@pytest.mark.parametrize("plain", [False, True])
def test_no_call_lets_a_client_request_a_trace_from_nats(servers, client, nats, plain):
    s, other = fresh(), fresh()
    client.create_stream(s, nats_plain=plain, keyed=True)
    client.create_stream(other)
    wait_applied(servers, client)
    arrived, target = nats.subscribe(s), other.encode()
    headers = dict.fromkeys(("Nats-Trace-Dest", "NATS-TRACE-DEST", "X-Nats-Trace-Dest"), target)
    event = {"value": b"v", "headers": headers | {"Note": b"Nats-Trace-Dest: " + target}}
    message = {"key": b"k", **event}
    for server in servers.all:  # the leader and a server that forwards
        api = server.api()
        request = api_pb2.PublishRequest(stream=s, expectedOffset=-1, **message)
        batch = api_pb2.PublishBatchRequest(stream=s, messages=[message])
        api.Publish(request, timeout=TIMEOUT)
        list(api.PublishAsync(iter([request]), timeout=TIMEOUT))
        list(api.PublishBatches(iter([batch]), timeout=TIMEOUT))
        api.PublishToSubject(api_pb2.PublishToSubjectRequest(subject=s, **message), timeout=TIMEOUT)
        api.Append(api_pb2.AppendRequest(stream=s, key=b"k", events=[event]), timeout=TIMEOUT)
    for copy in received(arrived, 10):
        assert set(copy.headers or ()) - {ID} == ({"X-Nats-Trace-Dest", "Note", MARK} if plain else set())
    assert stored(servers, nats, other) == []


def test_setting_changes_without_losing_messages(servers, client, nats):
    s = fresh()
    client.create_stream(s)
    arrived = nats.subscribe(s)
    for change in {}, {"nats_plain": True}, {"reset": ["nats_plain"]}:
        if change:
            client.cluster.edit_stream(s, **change)
        wait_applied(servers, client)
        for server in servers.all:
            publish(server.api(), s, b"x")
        # A copy has the form that the stream has when it is sent, so it must arrive before the next change.
        assert [each.data == b"x" for each in received(arrived, 2)] == ["nats_plain" in change] * 2
    assert len(stored(servers, nats, s)) == 6


def test_load_balance_group_cannot_have_plain_copies(client):
    with pytest.raises(InvalidArgumentError, match="load-balance group"):
        client.create_stream(fresh(), group="g", nats_plain=True)


def test_partition_zero_records_its_suffix(servers, client, nats):
    new, old, single = fresh(), fresh(), fresh()
    client.create_stream(new, [new, f"{new}-b"], partitions=2)
    client.create_stream(old, partitions=2, nats_zero_suffix=False)
    client.create_stream(single, nats_zero_suffix=True)
    for name in new, f"{new}-b", old, single:
        nats.publish(f"{name}.0", b"before")
    client.cluster.edit_stream(old, nats_zero_suffix=True)
    wait_applied(servers, client)
    nats.publish(f"{old}.0", b"after")
    assert [each.subject for each in stored(servers, nats, new)] == [f"{new}.0", f"{new}-b.0"]
    assert [each.value for each in stored(servers, nats, old)] == [b"after"]
    assert stored(servers, nats, single) == []


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ("{}.paid", ["paid", "paid.0", "paid.1", "paid.2"]),
        ("*.paid", ["paid", "paid.0", "paid.1", "paid.2"]),
        ("{}.paid.1", ["paid.1"]),
        ("{}.new.*", ["new.0", "new.1", "new.2"]),
    ],
)
def test_filters_match_with_and_without_the_suffix(servers, client, nats, wanted, expected):
    s = fresh()
    client.create_stream(s, [f"{s}.paid", f"{s}.new"], partitions=3)
    for suffix in "", ".0", ".1", ".2":
        nats.publish(f"{s}.paid{suffix}", b"x")
        nats.publish(f"{s}.new{suffix}", b"x")
    for partition in range(3):
        stored(servers, nats, s, partition, f"{s}.new")
    subjects, found = [wanted.format(s)], []
    for partition in range(3):
        with client.subscribe(s, partition, start="earliest", stop="latest", subjects=subjects) as messages:
            found += [each.subject for each in messages if each.value == b"x"]
    assert found == [f"{s}.{each}" for each in expected]
    pyarrow = pytest.importorskip("pyarrow")
    rows = pyarrow.table(client.table(s, subjects=subjects)).to_pylist()
    assert sorted(each["subject"] for each in rows if each["value"] == b"x") == found


def test_filter_does_not_drop_a_number_in_a_stream_with_one_partition(servers, client, nats):
    s = fresh()
    client.create_stream(s, f"{s}.>")
    nats.publish(f"{s}.floor.0", b"x")
    stored(servers, nats, s, subject=f"{s}.a.b")
    with client.subscribe(s, start="earliest", stop="latest", subjects=[f"{s}.floor"]) as messages:
        assert list(messages) == []


def test_only_the_expected_stream_answers(servers, client, nats, caplog):
    s, archive = fresh(), fresh()
    with caplog.at_level(logging.WARNING, "liftbridge.client"):
        client.create_stream(s, f"{s}.orders", nats_acks=True)
        client.create_stream(fresh(), f"{s}.other", nats_acks=False)
        assert caplog.text == ""
        client.create_stream(archive, f"{s}.>", nats_acks=True)
    assert f"streams {archive!r} and {s!r} both have nats-acks" in caplog.text
    answers = nats.subscribe(f"answers.{s}")
    for subject, expected in ("orders", s), ("orders", archive), ("other", s):
        nats.publish(f"{s}.{subject}", b"x", reply=f"answers.{s}", headers={"Nats-Expected-Stream": expected})
        answer = json.loads(received(answers, 1)[0].data)
        # The expected stream does not record the last subject, so the other one has to refuse.
        assert (answer["stream"], "error" in answer) == (
            (archive, True) if subject == "other" else (expected, False)
        )
    for name in s, archive:
        assert len(stored(servers, nats, name, subject=f"{s}.orders")) == 2
    assert answers.empty()


def test_edit_that_creates_an_overlap_warns(client, caplog):
    s, other = fresh(), fresh()
    client.create_stream(s, nats_acks=True)
    client.create_stream(other, nats_acks=True)
    client.cluster.edit_stream(other, add_subjects=[s])
    assert "both have nats-acks" in caplog.text


def test_ttl_header_without_a_value_means_no_limit(servers, client, nats):
    s = fresh()
    client.create_stream(s)
    nats.publish(s, b"x", headers={"Nats-TTL": ""})
    assert len(stored(servers, nats, s)) == 1
