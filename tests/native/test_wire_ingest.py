"""Parsing of NATS messages and envelopes into stored records and acks, in chunks of any size."""

import itertools

import pytest
from callers import Caller, upstream
from hypothesis import given, settings
from hypothesis import strategies as st
from receiver import NOW, Receiver, envelope, msg, published_acks
from rounds import soak

from liftbridge._log import crc32c
from liftbridge.native._wire import (
    AckRouter,
    MessageCollectingSink,
    NatsParser,
    ProtocolError,
    PublishCallKind,
    RouteTable,
    StreamRoute,
)
from liftbridge.proto import api_pb2

VECTOR = bytes.fromhex("B90E43B4000800001201 6B1A0176".replace(" ", ""))
VECTOR_CRC = bytes.fromhex("B90E43B4000C0100DF5918B812016B1A0176")


@pytest.fixture(scope="module")
def new_directory(tmp_path_factory):
    """Return a function that names a directory for each example. `mktemp` would list all earlier ones."""
    parent, numbers = tmp_path_factory.mktemp("examples"), itertools.count()
    return lambda: parent / str(next(numbers))


@pytest.fixture
def receiver(tmp_path):
    return Receiver(tmp_path / "log")


def test_plain_message_keeps_its_bytes_subject_and_reply(receiver):
    receiver.receive(msg(b"hello", subject=b"foo.bar", reply=b"_INBOX.1"))
    (message,) = receiver.messages()
    assert message.value == b"hello"
    assert message.subject == "foo.bar"
    assert message.replySubject == "_INBOX.1"
    assert dict(message.headers) == {"subject": b"foo.bar", "reply": b"_INBOX.1"}
    assert (message.offset, message.stream, message.partition) == (0, "orders", 0)
    assert message.timestamp == NOW
    assert receiver.acks() == []


def test_timestamps_ignore_small_backward_steps_of_the_clock(receiver):
    second = 10**9
    clock = [0, 5, 4, 4.5, 5.5, 4.4, 4.6, 9000, 8999, 8998.9, 20, 19.5, 21]
    for now in clock:
        receiver.receive(msg(b"hello"), NOW + int(now * second))
    told = [(message.timestamp - NOW) / second for message in receiver.messages()]
    assert told == [0, 5, 5, 5, 5.5, 4.4, 4.6, 9000, 9000, 8998.9, 20, 20, 21]


def stored_headers(receiver):
    """The headers of each message, without those that the server sets."""
    own = {"subject", "reply"}
    return [{n: v for n, v in each.headers.items() if n not in own} for each in receiver.messages()]


@pytest.mark.parametrize(
    ("block", "headers"),
    [
        (b"A: b", {"A": b"b"}),
        (b"A:b\r\na: c", {"A": b"b", "a": b"c"}),
        (b"A: 1\r\nB: x\r\nA: 2\r\nA:  3 ", {"A": b"1, 2, 3", "B": b"x"}),
        (b"subject: mine\r\nreply: mine\r\nEmpty:\r\nno colon\r\nB: a:b", {"Empty": b"", "B": b"a:b"}),
        (b"Bytes: \xff\xfe", {"Bytes": b"\xff\xfe"}),
        (b"\r\n".join(b"N%d: %d" % (n, n) for n in range(128)), {f"N{n}": b"%d" % n for n in range(128)}),
    ],
)
def test_nats_headers_are_stored(receiver, block, headers):
    receiver.receive(hmsg(b"v", block))
    assert stored_headers(receiver) == [headers]
    assert receiver.messages()[0].headers["subject"] == b"foo"
    assert receiver.sink.counts.headers_dropped == 0


@pytest.mark.parametrize(
    "block",
    [b"\xff: 1\r\nA: b", b"x" * 32768 + b": 1", b"\r\n".join(b"A: %d" % n for n in range(129))],
    ids=["not UTF-8", "long name", "many"],
)
def test_message_with_invalid_headers_is_stored_without_them(receiver, block):
    receiver.receive(hmsg(b"v", block))
    assert stored_headers(receiver) == [{}]
    assert receiver.sink.counts.headers_dropped == 1


def test_envelope_headers_override_nats_headers(receiver):
    receiver.receive(hmsg(envelope(value=b"v", headers={"A": b"inside"}), b"A: outside\r\nB: outside"))
    assert stored_headers(receiver) == [{"A": b"inside", "B": b"outside"}]


def test_nats_headers_are_not_part_of_the_value(receiver):
    headers = b"NATS/1.0\r\nA: b\r\n\r\n"
    total = len(headers) + 5
    receiver.receive(b"HMSG foo 1 %d %d\r\n%shello\r\n" % (len(headers), total, headers))
    receiver.receive(b"HMSG foo 1 answers %d %d\r\n%shello\r\n" % (len(headers), total, headers))
    first, second = receiver.messages()
    assert first.value == second.value == b"hello"
    assert (first.replySubject, second.replySubject) == ("", "answers")


@pytest.mark.parametrize("data", [VECTOR, VECTOR_CRC])
def test_envelope_matches_reference_vectors(receiver, data):
    receiver.receive(msg(data))
    (message,) = receiver.messages()
    assert (message.key, message.value) == (b"k", b"v")


@pytest.mark.parametrize(
    "data",
    [
        VECTOR_CRC[:8] + b"\0\0\0\0" + VECTOR_CRC[12:],  # wrong CRC
        VECTOR[:7] + b"\x01" + VECTOR[8:],  # an ack
        VECTOR[:4] + b"\x01" + VECTOR[5:],  # another version
        VECTOR[:5] + b"\xff" + VECTOR[6:],  # header length beyond the data
        VECTOR[:5] + b"\x07" + VECTOR[6:],  # header length inside the header
        VECTOR[:5] + b"\x08\x01" + VECTOR[7:],  # CRC flag without room for one
        VECTOR[:7],  # too short
        VECTOR + b"\x0a",  # not a protobuf
        VECTOR[:8] + b"\x52\x02\xff\xfe",  # an inbox that is not UTF-8
        VECTOR[:8] + b"\x4a\x04\x0a\x02\xff\xfe",  # a header name that is not UTF-8
        b"",
    ],
)
def test_invalid_envelope_is_stored_as_plain_message(receiver, data):
    receiver.receive(msg(data))
    (message,) = receiver.messages()
    assert message.value == data
    assert message.key == b""
    assert receiver.acks() == []


def test_empty_envelope_is_an_empty_message(receiver):
    receiver.receive(msg(VECTOR[:8]))
    (message,) = receiver.messages()
    assert (message.key, message.value) == (b"", b"")


def test_ack_has_stream_partition_and_offset(receiver):
    receiver.receive(msg(b"before"))
    receiver.receive(
        msg(envelope(value=b"v", ackInbox="a.b", correlationId="c1", ackPolicy="ALL"), subject=b"foo.x")
    )
    ((inbox, ack),) = receiver.acks()
    assert inbox == "a.b"
    assert ack == api_pb2.Ack(
        stream="orders",
        partitionSubject="foo",
        msgSubject="foo.x",
        offset=1,
        ackInbox="a.b",
        correlationId="c1",
        ackPolicy="ALL",
        receptionTimestamp=NOW,
        commitTimestamp=NOW + 5,
    )


def test_acks_wait_for_their_offset(receiver):
    for number in range(4):
        receiver.receive(msg(envelope(value=b"v", ackInbox=f"inbox.{number}")))
    assert len(receiver.sink.acks.leader) == 4
    assert receiver.sink.acks.leader.release(0, NOW) == b""
    assert [inbox for inbox, _ in published_acks(receiver.sink.acks.leader.release(2, NOW))] == [
        "inbox.0",
        "inbox.1",
    ]
    assert [ack.offset for _, ack in published_acks(receiver.sink.acks.leader.release(9, NOW))] == [2, 3]
    assert len(receiver.sink.acks.leader) == receiver.sink.acks.leader.size == 0


@pytest.mark.parametrize("policy", ["LEADER", "ALL", "NONE", 7])
def test_only_policies_that_ask_get_an_ack(receiver, policy):
    receiver.receive(msg(envelope(value=b"v", ackInbox="a", ackPolicy=policy)))
    assert len(receiver.acks()) == (policy in ("LEADER", "ALL"))
    assert len(receiver.messages()) == 1


@pytest.mark.parametrize(
    "inbox",
    ["a b", "a\r\nPUB x 0\r\n", "a\tb", ".a", "a.", "a..b", "a" * 2049, "\x7f"],
)
def test_invalid_ack_inbox_gets_no_ack(receiver, inbox):
    receiver.receive(msg(envelope(value=b"v", ackInbox=inbox)))
    assert receiver.acks() == []
    assert receiver.sink.acks.unsendable == 1
    assert len(receiver.messages()) == 1


def test_ack_above_the_nats_limit_is_not_sent(receiver):
    receiver.receive(msg(envelope(value=b"v", ackInbox="a", correlationId="x" * 1_048_550)))
    assert receiver.acks() == []
    assert receiver.sink.acks.unsendable == 1


def test_oversized_message_is_refused(tmp_path):
    receiver = Receiver(tmp_path / "log", max_message_bytes=100)
    big = envelope(value=b"v" * 200, ackInbox="a", correlationId="c", ackPolicy="NONE")
    receiver.receive(msg(b"x" * 101) + msg(big) + msg(b"x" * 100))
    assert [len(message.value) for message in receiver.messages()] == [100]
    ((_, ack),) = receiver.acks()
    assert (ack.ackError, ack.offset, ack.commitTimestamp) == (api_pb2.Ack.TOO_LARGE, 0, 0)
    assert ack.correlationId == "c"
    assert receiver.sink.counts.messages_refused == 2


def test_expected_offsets_are_enforced_inside_a_batch(tmp_path):
    receiver = Receiver(tmp_path / "log", check_offsets=True)
    expected = [0, 0, 1, -1, 5, 3]
    receiver.receive(
        b"".join(
            msg(envelope(offset=offset, value=b"%d" % index, ackInbox="a", correlationId=str(index)))
            for index, offset in enumerate(expected)
        )
    )
    results = {ack.correlationId: (ack.ackError, ack.offset) for _, ack in receiver.acks()}
    wrong = (api_pb2.Ack.INCORRECT_OFFSET, 0)
    assert results == {"0": (0, 0), "1": wrong, "2": (0, 1), "3": (0, 2), "4": wrong, "5": (0, 3)}
    assert [message.value for message in receiver.messages()] == [b"0", b"2", b"3", b"5"]


def test_readonly_partition_refuses_messages(receiver):
    receiver.sink.checker.readonly = True
    receiver.receive(msg(b"plain") + msg(envelope(value=b"v", ackInbox="a")))
    ((_, ack),) = receiver.acks()
    assert ack.ackError == api_pb2.Ack.UNKNOWN
    assert receiver.messages() == []


def test_negative_ack_has_a_reason(receiver):
    receiver.receive(msg(envelope(value=b"v", ackInbox="a", headers={"Nats-TTL": b"soon"})))
    receiver.sink.checker.refusal = "UNKNOWN", "the disk is full"
    receiver.sink.checker.readonly = True
    receiver.receive(msg(envelope(value=b"v", ackInbox="a")))
    receiver.sink.checker.refusal = "UNKNOWN", "ä" * 1000
    receiver.receive(msg(envelope(value=b"v", ackInbox="a")))
    reasons = [ack.reason for _, ack in receiver.acks()]
    assert reasons == [
        "the header Nats-TTL is not a duration; write seconds, a duration such as 1h30m, or never",
        "the disk is full",
        "ä" * 512,
    ]


def test_refused_waiting_acks_have_a_reason(receiver):
    receiver.receive(msg(envelope(value=b"v", ackInbox="a", ackPolicy="ALL")))
    receiver.sink.checker.refusal = "UNKNOWN", "the disk has failed"
    receiver.sink.refuse_waiting(NOW)
    ((_, ack),) = published_acks(receiver.sink.acks.refusals())
    assert (ack.ackError, ack.reason) == (api_pb2.Ack.UNKNOWN, "the disk has failed")


def test_reserved_header_names_are_overridden(receiver):
    receiver.receive(msg(envelope(value=b"v", headers={"a": b"1", "subject": b"forged", "reply": b"forged"})))
    (message,) = receiver.messages()
    assert dict(message.headers) == {"a": b"1", "subject": b"foo", "reply": b""}


def test_a_header_name_beyond_the_limit_is_refused(receiver):
    receiver.receive(msg(envelope(value=b"v", ackInbox="a", headers={"n" * 32768: b""})))
    receiver.receive(msg(envelope(value=b"v", ackInbox="a", headers={"n" * 32767: b""})))
    assert [ack.ackError for _, ack in receiver.acks()] == [api_pb2.Ack.UNKNOWN, api_pb2.Ack.OK]
    assert len(receiver.messages()) == 1


@pytest.mark.parametrize("subject, reply", [(b"foo.\xff", b""), (b"foo", b"\xc0\x80")])
def test_subject_with_invalid_utf8_is_refused(receiver, subject, reply):
    receiver.receive(msg(b"x", subject=subject, reply=reply))
    assert receiver.messages() == []
    assert receiver.sink.messages_undecodable == receiver.sink.counts.messages_refused == 1


def test_a_failed_append_refuses_every_ack_of_the_batch(receiver):
    receiver.receive(msg(envelope(value=b"v", ackInbox="kept", correlationId="k")))
    receiver.parser.feed(
        msg(envelope(value=b"v", ackInbox="a", correlationId="1"))
        + msg(envelope(value=b"v", ackInbox="b", correlationId="2", ackPolicy="ALL"))
    )
    assert receiver.parser.parse(NOW) is None
    receiver.parser.take_touched()
    receiver.sink.refuse(NOW)
    refused = published_acks(receiver.sink.acks.refusals())
    assert [(inbox, ack.ackError, ack.offset, ack.correlationId) for inbox, ack in refused] == [
        ("a", api_pb2.Ack.UNKNOWN, 0, "1"),
        ("b", api_pb2.Ack.UNKNOWN, 0, "2"),
    ]
    receiver.receive(msg(b"next"))
    assert [(inbox, ack.offset) for inbox, ack in receiver.acks()] == [("kept", 0)]
    assert [message.value for message in receiver.messages()] == [b"v", b"next"]


@pytest.fixture
def router():
    return AckRouter(b"ns.ack.x")


def open_call(router, told=None):
    """Return a call that has sent a message through NATS, and the inbox of that message."""
    table = RouteTable()
    table.put(StreamRoute(b"orders", b"foo", 1, False))
    call = router.open(Caller([] if told is None else told), table, upstream(), PublishCallKind.UNARY_CALL)
    assert call.offer(api_pb2.PublishRequest(stream="orders").SerializeToString())
    return call, f"{call.responses.inbox.decode()}.0-0"


@pytest.mark.parametrize("policy", ["LEADER", "ALL"])
def test_ack_for_a_local_call_does_not_pass_nats(tmp_path, router, policy):
    receiver = Receiver(tmp_path, router=router)
    told = []
    call, inbox = open_call(router, told)
    receiver.receive(msg(envelope(value=b"v", ackInbox=inbox, correlationId="c", ackPolicy=policy)))
    queue = receiver.sink.acks.leader if policy == "LEADER" else receiver.sink.acks.commit
    assert queue.release(0, NOW) == b""
    router.on_messages()
    assert told == [], "the ack must wait for its offset"
    assert queue.release(1, NOW + 5) == b""
    router.on_messages()
    assert told == [call.responses.owner]
    ack = api_pb2.PublishResponse.FromString(call.responses.take_answers()[5:]).ack
    assert ack == api_pb2.Ack(
        stream="orders", partitionSubject="foo", msgSubject="foo", ackInbox=inbox, correlationId="c",
        ackPolicy=policy, receptionTimestamp=NOW, commitTimestamp=NOW + 5,
    )  # fmt: skip
    assert len(queue) == queue.size == 0


def test_remote_acks_keep_their_order_beside_local_ones(tmp_path, router):
    receiver = Receiver(tmp_path, router=router)
    _, local = open_call(router)
    inboxes = ["in.0", local, "in.1", "in.2", local, "ns.ack.y.0.1"]
    data = b"".join(msg(envelope(value=b"v", ackInbox=inbox)) for inbox in inboxes)
    receiver.receive(data)
    assert published_acks(receiver.sink.acks.leader.release(3, NOW + 5)) == [
        (inbox, api_pb2.Ack(
            stream="orders", partitionSubject="foo", msgSubject="foo", ackInbox=inbox, offset=offset,
            receptionTimestamp=NOW, commitTimestamp=NOW + 5,
        ))
        for offset, inbox in ((0, "in.0"), (2, "in.1"))
    ]  # fmt: skip
    assert router.acks_received == 1
    receiver.receive(data)
    assert [inbox for inbox, _ in receiver.acks()] == [
        "in.2",
        "ns.ack.y.0.1",
        "in.0",
        "in.1",
        "in.2",
        "ns.ack.y.0.1",
    ]
    router.on_messages()
    assert router.acks_received == 4
    assert router.acks_malformed == router.acks_late == 0


def test_late_ack_for_a_local_call_is_dropped_and_counted(tmp_path, router):
    receiver = Receiver(tmp_path, router=router)
    told = []
    call, inbox = open_call(router, told)
    receiver.receive(msg(envelope(value=b"v", ackInbox=inbox)))
    receiver.receive(msg(envelope(value=b"v", ackInbox="ns.ack.x.not-a-call")))
    router.close(call)
    assert receiver.acks() == []
    router.on_messages()
    assert (router.acks_late, router.acks_malformed) == (1, 1)
    assert told == []


def test_refused_append_answers_local_calls(tmp_path, router):
    receiver = Receiver(tmp_path, router=router)
    _, local = open_call(router)
    receiver.parser.feed(msg(envelope(value=b"v", ackInbox=local)))
    receiver.parser.parse(NOW)
    receiver.sink.refuse(NOW)
    [(inbox, ack)] = receiver.acks()
    assert (inbox, ack.ackError) == (local, api_pb2.Ack.UNKNOWN)


def test_sink_works_after_releasing_its_memory(receiver):
    headers = {"h": b"1"}
    receiver.receive(msg(envelope(value=b"1", headers=headers, ackInbox="a")))
    receiver.receive(msg(envelope(value=b"2", headers=headers, ackInbox="b", ackPolicy="ALL")))
    receiver.sink.shrink()
    assert [inbox for inbox, _ in receiver.acks()] == ["a", "b"], "acks that wait are kept"
    receiver.sink.shrink()
    for number in range(20):
        receiver.receive(msg(envelope(value=b"3", headers=headers, ackInbox=f"c.{number}")))
    assert [ack.offset for _, ack in receiver.acks()] == list(range(2, 22))
    assert [message.value for message in receiver.messages()] == [b"1", b"2"] + [b"3"] * 20
    receiver.parser.feed(msg(envelope(value=b"4", headers=headers)))
    assert receiver.parser.parse(NOW) is None
    receiver.sink.shrink()
    receiver.on_messages()
    assert receiver.messages()[-1].value == b"4", "so are records that wait"


def test_full_batch_is_appended_before_the_next_one(tmp_path):
    receiver = Receiver(tmp_path / "log", batch_max_messages=3)
    appended = []
    append = receiver.on_messages
    receiver.on_messages = lambda: (appended.append(receiver.sink.records.builder.count), append())
    receiver.receive(b"".join(msg(b"%d" % number) for number in range(8)))
    assert appended == [3, 3, 2]
    assert [message.value for message in receiver.messages()] == [b"%d" % number for number in range(8)]


def test_control_lines_are_returned_in_order(receiver):
    receiver.receive(b"PING\r\n" + msg(b"1") + b"-ERR 'Slow Consumer'\r\n+OK\r\nINFO {}\r\nPONG\r\n")
    assert receiver.control == [b"PING", b"-ERR 'Slow Consumer'", b"+OK", b"INFO {}", b"PONG"]
    assert len(receiver.messages()) == 1


def test_messages_of_an_unknown_subscription_are_counted(receiver):
    receiver.receive(msg(b"x", sid=2) + msg(b"y", sid=900000))
    assert receiver.parser.unknown_subscription == 2
    assert receiver.messages() == []


@pytest.mark.parametrize(
    "data",
    [
        b"MSG foo 1\r\n",
        b"MSG foo 1 2 3 4\r\n",
        b"MSG foo one 5\r\nhello\r\n",
        b"MSG foo 1 -5\r\n",
        b"MSG foo 1 5\r\nhelloXX",
        b"MSG foo 1 99999999999\r\n",
        b"HMSG foo 1 9 5\r\n",
        b"\n",
        b"MSG foo 1 5\nhello\n",
        b"x" * 70000,
    ],
)
def test_invalid_nats_protocol_raises_an_error(receiver, data):
    with pytest.raises(ProtocolError):
        receiver.receive(data)


@pytest.mark.usefixtures("unsynced")
@settings(max_examples=soak(50, 200), deadline=None)
@given(
    st.lists(
        st.one_of(
            st.binary(max_size=300).map(lambda value: msg(value)),
            st.builds(
                lambda key, value, inbox: msg(envelope(key=key, value=value, ackInbox=inbox)),
                st.binary(max_size=20),
                st.binary(max_size=6000),
                st.text(alphabet="abc.", max_size=6),
            ),
            st.just(b"PING\r\n"),
        ),
        max_size=12,
    ),
    st.lists(st.integers(1, 5000), max_size=30),
)
def test_log_does_not_depend_on_chunk_boundaries(new_directory, parts, cuts):
    whole = b"".join(parts)
    at_once = Receiver(new_directory())
    at_once.receive(whole)
    in_pieces = Receiver(new_directory())
    position = 0
    for cut in [*cuts, len(whole)]:
        in_pieces.receive(whole[position : position + cut])
        position += cut
    assert in_pieces.messages() == at_once.messages()
    assert in_pieces.acks() == at_once.acks()
    assert in_pieces.control == at_once.control
    at_once.log.close()
    in_pieces.log.close()


@pytest.mark.usefixtures("unsynced")
@settings(max_examples=soak(125, 500), deadline=None)
@given(st.binary(max_size=80), st.booleans())
def test_garbage_in_an_envelope_is_stored_or_decoded_as_protobuf_does(new_directory, body, with_crc):
    if with_crc:
        data = b"\xb9\x0e\x43\xb4\x00\x0c\x01\x00" + crc32c(body).to_bytes(4, "big") + body
    else:
        data = b"\xb9\x0e\x43\xb4\x00\x08\x00\x00" + body
    receiver = Receiver(new_directory())
    receiver.receive(msg(data))
    (message,) = receiver.messages()
    try:
        expected = api_pb2.Message.FromString(body)
    except Exception:
        assert message.value == data
    else:
        assert (message.key, message.value) in ((expected.key, expected.value), (b"", data))
    receiver.log.close()


@settings(max_examples=soak(75, 300), deadline=None)
@given(st.binary(max_size=200))
def test_garbage_from_nats_raises_an_error_or_is_a_control_line(data):
    parser = NatsParser(chunk=4096)
    parser.attach(1, MessageCollectingSink(None))
    parser.feed(data)
    try:
        while parser.parse(NOW) is not None:
            pass
    except ProtocolError:
        pass


# -- how long messages live ----------------------------------------------------------------------------------


def hmsg(payload, header, subject=b"foo"):
    block = b"NATS/1.0\r\n" + header + b"\r\n\r\n"
    line = b"HMSG %s 1 %d %d\r\n" % (subject, len(block), len(block) + len(payload))
    return line + block + payload + b"\r\n"


def count_at(receiver, time):
    """How many messages a reader sees at a time."""
    frames, _ = receiver.log.segments.active.read_frames(0, receiver.log.next_offset, b"", now=time)
    count = 0
    while frames:
        count += 1
        frames = frames[5 + int.from_bytes(frames[1:5], "big") :]
    return count


TTLS = [
    (b"1", 10**9),
    (b"90", 90 * 10**9),
    (b"250ms", 250 * 10**6),
    (b"1h30m", 5400 * 10**9),
    (b"1.5s", 1500 * 10**6),
    (b"+5s", 5 * 10**9),
    (b" 10s ", 10 * 10**9),
    (b"5us", 5000),
    (b"7ns", 7),
]


@pytest.mark.parametrize("how", ["envelope", "header"])
@pytest.mark.parametrize(("text", "ttl"), TTLS)
def test_message_expires_after_its_ttl(tmp_path, how, text, ttl):
    receiver = Receiver(tmp_path)
    if how == "envelope":
        receiver.receive(msg(envelope(value=b"v", headers={"Nats-TTL": text, "a": b"b"})))
    else:
        receiver.receive(hmsg(b"v", b"a: b\r\nNats-TTL: " + text))
    assert count_at(receiver, NOW + ttl - 1) == 1
    assert count_at(receiver, NOW + ttl) == 0
    assert receiver.log.segments.active.attributes == 64


@pytest.mark.parametrize(
    "header",
    [b"Nats-TTL: never", b"Nats-TTL: Never", b"nats-ttl:never", b"Nats-TTLs: 5s", b"x: Nats-TTL: 5s"],
)
def test_messages_without_ttl_do_not_expire(tmp_path, header):
    receiver = Receiver(tmp_path)
    receiver.receive(hmsg(b"v", header))
    assert count_at(receiver, 2**63 - 1) == 1
    assert receiver.log.segments.active.attributes == 0


@pytest.mark.parametrize(
    "text",
    [
        b"0",
        b"-1",
        b"++5s",
        b"+",
        b"soon",
        b"5 minutes",
        b"1d",
        b"10s5",
        b"5s ns",
        b"99999999999999999999",
        b"3000000h",
    ],
)
def test_message_with_invalid_ttl_is_refused(tmp_path, text):
    receiver = Receiver(tmp_path)
    receiver.receive(msg(envelope(value=b"v", headers={"Nats-TTL": text}, ackInbox="acks")))
    receiver.receive(hmsg(b"v", b"Nats-TTL: " + text))
    assert receiver.log.next_offset == 0
    assert receiver.sink.counts.messages_refused == 2
    ((inbox, ack),) = receiver.acks()
    assert (inbox, ack.ackError) == ("acks", api_pb2.Ack.UNKNOWN)


@settings(max_examples=soak(50, 200))
@given(st.binary(max_size=40))
def test_random_ttl_header_is_handled(data):
    parser = NatsParser()
    sink = MessageCollectingSink("owner")
    parser.attach(1, sink)
    parser.feed(hmsg(b"v", b"Nats-TTL:" + data))
    parser.parse(NOW)
    assert [value for _, _, value in sink.take()] == [b"v"]


def test_a_key_without_a_value_is_a_tombstone(tmp_path):
    receiver = Receiver(tmp_path)
    receiver.receive(msg(envelope(key=b"k", value=b"v")) + msg(envelope()))
    assert receiver.log.segments.active.attributes == 0
    receiver.receive(msg(envelope(key=b"k")))
    assert receiver.log.segments.active.attributes == 32
    assert [message.value for message in receiver.messages()] == [b"v", b"", b""]


def test_queued_messages_are_returned_unchanged(receiver, tmp_path):
    """Header, reply subject and envelope are kept, because another server may store the message."""
    receiver.receive(msg(b"before"))
    receiver.sink.queueing = True
    headers = b"NATS/1.0\r\nA: b\r\n\r\n"
    receiver.receive(msg(b"plain", subject=b"foo.bar", reply=b"answers") + msg(b""))
    receiver.receive(b"HMSG foo 1 back %d %d\r\n%sx\r\n" % (len(headers), len(headers) + 1, headers))
    receiver.receive(msg(envelope(value=b"acked", ackInbox="acks", correlationId="7")))
    assert [message.value for message in receiver.messages()] == [b"before"]
    queued = receiver.sink.take_queued()
    assert receiver.sink.take_queued() == b""
    other = Receiver(tmp_path / "other")
    other.receive(queued)
    taken = [(message.subject, message.replySubject, message.value) for message in other.messages()]
    assert taken == [
        ("foo.bar", "answers", b"plain"),
        ("foo", "", b""),
        ("foo", "back", b"x"),
        ("foo", "", b"acked"),
    ]
    ((inbox, ack),) = other.acks()
    assert (inbox, ack.correlationId, ack.offset, ack.ackError) == ("acks", "7", 3, api_pb2.Ack.OK)
    receiver.sink.queueing = False
    receiver.receive(msg(b"after"))
    assert [message.value for message in receiver.messages()] == [b"before", b"after"]


def test_messages_beyond_the_limit_of_the_queue_are_refused(receiver):
    receiver.sink.queueing = True
    large = envelope(value=bytes(1_000_000), ackInbox="acks")
    for _ in range(17):
        receiver.receive(msg(large))
    refused = receiver.acks()
    assert refused
    assert {ack.ackError for _, ack in refused} == {api_pb2.Ack.UNKNOWN}
    assert len(refused) + receiver.sink.take_queued().count(b"MSG foo 1 ") == 17
    assert receiver.messages() == []


def test_wildcard_stream_skips_messages_between_servers(tmp_path):
    receiver = Receiver(tmp_path, internal=b"liftbridge-default.")
    for subject in (
        b"liftbridge-default.ack.1.2",
        b"liftbridge-defaults.x",
        b"orders",
        b"liftbridge-default",
    ):
        receiver.receive(msg(b"v", subject=subject))
    assert [message.subject for message in receiver.messages()] == [
        *("liftbridge-defaults.x", "orders", "liftbridge-default")
    ]
    assert receiver.sink.counts.messages_received == 3
    receiver.sink.queueing = True
    receiver.receive(msg(b"v", subject=b"liftbridge-default.ack.1.2"))
    assert receiver.sink.take_queued() == b""


@pytest.mark.parametrize("piece", [1, 7, 1000])
def test_message_above_the_parser_limit_is_skipped_and_counted(tmp_path, piece):
    receiver = Receiver(tmp_path)
    parser = NatsParser(chunk=4096, max_payload=100)
    parser.attach(1, receiver.sink)
    data = msg(b"before") + msg(b"x" * 101) + msg(b"MSG foo 1 1\r\n" * 20) + msg(b"after")
    for start in range(0, len(data), piece):
        parser.feed(data[start : start + piece])
        assert parser.dispatch_messages(NOW) is None
    assert [message.value for message in receiver.messages()] == [b"before", b"after"]
    assert receiver.sink.counts.messages_refused == 2
