"""Acks in the form of JetStream for plain NATS messages, and the conditions in their headers."""

from __future__ import annotations

import json
import re

import pytest
from receiver import NOW, Receiver, envelope, known, published_acks

PUB = re.compile(rb"PUB (\S+) (\d+)\r\n")


@pytest.fixture
def receiver(tmp_path):
    return Receiver(tmp_path / "log", deduplication=known(), json_name=b'"orders"')


def message(value, *headers, reply=b"in"):
    if not headers:
        return b"MSG foo 1 %s %d\r\n%s\r\n" % (reply, len(value), value)
    block = b"NATS/1.0\r\n" + b"".join(header + b"\r\n" for header in headers) + b"\r\n"
    return b"HMSG foo 1 %s %d %d\r\n%s%s\r\n" % (reply, len(block), len(block) + len(value), block, value)


def answers(data):
    """(subject, JSON) of each PUB command."""
    found = []
    while data:
        command = PUB.match(data)
        end = command.end() + int(command[2])
        found.append((command[1].decode(), json.loads(data[command.end() : end])))
        assert data[end : end + 2] == b"\r\n"
        data = data[end + 2 :]
    return found


def publish(receiver, value, *headers, now=NOW):
    receiver.receive(message(value, *headers), now)
    end = receiver.log.next_offset
    ((subject, answer),) = answers(receiver.sink.acks.refusals() + receiver.sink.acks.release(end, end, now))
    assert subject == "in"
    return answer


def error(code, number, text):
    return {"error": {"code": code, "err_code": number, "description": text}, "stream": "orders", "seq": 0}


def stored(receiver):
    return [each.value for each in receiver.messages()]


def test_publisher_gets_stream_and_sequence(receiver):
    assert publish(receiver, b"a") == {"stream": "orders", "seq": 1}
    assert publish(receiver, b"b", b"Nats-Msg-Id: 1") == {"stream": "orders", "seq": 2}
    assert publish(receiver, b"b", b"Nats-Msg-Id: 1") == {"stream": "orders", "seq": 2, "duplicate": True}
    assert stored(receiver) == [b"a", b"b"]


def test_answer_waits_for_the_commit(receiver):
    receiver.receive(message(b"a") + message(b"b"))
    assert receiver.sink.acks.release(2, 0, NOW) == b""
    assert [each["seq"] for _, each in answers(receiver.sink.acks.release(2, 1, NOW))] == [1]
    assert [each["seq"] for _, each in answers(receiver.sink.acks.release(2, 2, NOW))] == [2]


def test_message_without_a_reply_subject_gets_no_answer(receiver):
    receiver.receive(b"MSG foo 1 1\r\na\r\n")
    assert receiver.sink.acks.release(1, 1, NOW) + receiver.sink.acks.refusals() == b""
    assert stored(receiver) == [b"a"]


def test_envelopes_get_acks_of_their_own(receiver):
    data = envelope(value=b"a", ackInbox="acks")
    receiver.receive(message(data) + message(b"b"))
    assert len(published_acks(receiver.sink.acks.release(1, 0, NOW))) == 1
    assert answers(receiver.sink.acks.release(2, 2, NOW)) == [("in", {"stream": "orders", "seq": 2})]


def test_nothing_is_answered_unless_the_stream_has_that_setting(tmp_path):
    receiver = Receiver(tmp_path / "log", deduplication=known())
    receiver.receive(message(b"a", b"Nats-Expected-Last-Sequence: 7"))
    assert receiver.sink.acks.release(1, 1, NOW) + receiver.sink.acks.refusals() == b""
    assert stored(receiver) == [b"a"]


@pytest.mark.parametrize(
    ("header", "answer"),
    [
        (b"Nats-Expected-Stream: bar", error(400, 10060, "expected stream does not match")),
        (b"Nats-Expected-Last-Sequence: 1", error(400, 10071, "wrong last sequence: 2")),
        (
            b"Nats-Expected-Last-Sequence: 1\r\nNats-Expected-Last-Sequence: 2",
            error(400, 10071, "wrong last sequence: 2"),
        ),
        (b"Nats-Expected-Last-Sequence: x", error(400, 10071, "wrong last sequence: 2")),
        (b"Nats-Expected-Last-Sequence: 18446744073709551618", error(400, 10071, "wrong last sequence: 2")),
        (b"Nats-Expected-Last-Msg-Id: 1", error(400, 10070, "wrong last msg ID: 2")),
    ],
)
def test_message_is_refused_when_a_condition_is_not_met(receiver, header, answer):
    publish(receiver, b"a", b"Nats-Msg-Id: 1")
    publish(receiver, b"b", b"Nats-Msg-Id: 2")
    assert publish(receiver, b"c", header) == answer
    assert stored(receiver) == [b"a", b"b"]
    assert receiver.sink.counts.messages_refused == 1


@pytest.mark.parametrize(
    "name",
    ["Nats-Expected-Last-Subject-Sequence", "Nats-Rollup", "Nats-Incr", "Nats-Schedule", "Nats-Batch-Id"],
)
def test_message_is_refused_when_it_asks_for_what_only_jetstream_does(receiver, name):
    text = f"the stream does not support the header {name}"
    assert publish(receiver, b"a", name.encode() + b": 1") == error(400, 10003, text)
    assert stored(receiver) == []


def test_refusal_is_json_when_the_text_is_cut_inside_of_a_character(receiver):
    header = "Nats-Expected-" + "\u00fc" * 1_000 + "x: 1"
    text = publish(receiver, b"a", header.encode())["error"]["description"]
    assert text.endswith("Nats-Expected-" + "\u00fc" * 505)
    text = publish(receiver, b"a", header.replace("-\u00fc", "-x\u00fc").encode())["error"]["description"]
    assert text.endswith("\u00fc\ufffd")


@pytest.mark.parametrize(
    ("last", "named"),
    [
        ('a"\\ \u00fc\u20ac\U0001f600'.encode(), 'a"\\ \u00fc\u20ac\U0001f600'),
        (b"\xfc-\xe2\x82", "\ufffd-\ufffd\ufffd"),
        (b"x" * 300, "x" * 256),
        (b"", ""),
    ],
)
def test_refusal_names_the_id_of_the_last_message(receiver, last, named):
    publish(receiver, b"a", b"Nats-Msg-Id: before")
    publish(receiver, b"b", b"Nats-Msg-Id: " + last)
    answer = publish(receiver, b"c", b"Nats-Expected-Last-Msg-Id: other")
    assert answer == error(400, 10070, f"wrong last msg ID: {named}")


def test_last_id_cannot_be_expected_without_a_window(tmp_path):
    receiver = Receiver(tmp_path / "log", deduplication=known(0), json_name=b'"orders"')
    publish(receiver, b"a", b"Nats-Msg-Id: 1")
    text = "the stream does not support the header Nats-Expected-Last-Msg-Id"
    assert publish(receiver, b"b", b"Nats-Expected-Last-Msg-Id: 1") == error(400, 10003, text)


def test_message_is_stored_when_all_conditions_are_met(receiver):
    publish(receiver, b"a", b"Nats-Msg-Id: 1")
    conditions = (
        b"Nats-Expected-Stream: orders",
        b"Nats-Expected-Last-Sequence: 1",
        b"Nats-Expected-Last-Msg-Id: 1",
    )
    assert publish(receiver, b"b", *conditions)["seq"] == 2
    # The last message has no id now.
    assert publish(receiver, b"c", b"Nats-Expected-Last-Msg-Id: 1")["error"]["err_code"] == 10070
    assert publish(receiver, b"c", b"Nats-Expected-Last-Sequence:")["seq"] == 3


def test_repeated_message_is_known_before_its_conditions_are_checked(receiver):
    """Otherwise a program that sends it again gets an error for a message that was stored."""
    headers = b"Nats-Msg-Id: 1", b"Nats-Expected-Last-Sequence: 0"
    assert publish(receiver, b"a", *headers) == {"stream": "orders", "seq": 1}
    assert publish(receiver, b"a", *headers) == {"stream": "orders", "seq": 1, "duplicate": True}


def test_last_id_is_known_after_its_window(receiver):
    publish(receiver, b"a", b"Nats-Msg-Id: 1")
    receiver.sink.shrink()
    later = NOW + 10**12
    assert publish(receiver, b"b", b"Nats-Expected-Last-Msg-Id: 1", now=later)["seq"] == 2


def test_last_id_is_known_when_the_next_message_could_not_be_appended(receiver):
    """Otherwise the publisher could never send that message again."""
    headers = b"Nats-Msg-Id: 2", b"Nats-Expected-Last-Msg-Id: 1"
    publish(receiver, b"a", b"Nats-Msg-Id: 1")
    later = NOW + 10**12  # behind the window
    receiver.on_messages = lambda: receiver.sink.refuse(NOW)
    assert "error" in publish(receiver, b"b", *headers, now=later)
    del receiver.on_messages
    assert publish(receiver, b"b", *headers, now=later) == {"stream": "orders", "seq": 2}


def test_refusals_tell_the_reason(receiver):
    receiver.sink.checker.readonly = True
    receiver.sink.checker.refusal = "UNKNOWN", 'the "disk"\nis \\ full: \u00fc'
    assert publish(receiver, b"a") == error(503, 10077, 'the "disk"\nis \\ full: \u00fc')


def test_message_that_could_not_be_appended_is_refused(receiver):
    receiver.on_messages = lambda: receiver.sink.refuse(NOW)
    receiver.sink.checker.refusal = "UNKNOWN", "no space"
    receiver.receive(message(b"a") + message(b"b", reply=b"other"))
    assert answers(receiver.sink.acks.refusals()) == [
        ("in", error(503, 10077, "no space")),
        ("other", error(503, 10077, "no space")),
    ]


def test_message_with_too_many_headers_is_refused(receiver):
    headers = [b"h%d: x" % number for number in range(129)]
    assert publish(receiver, b"a", *headers)["error"]["err_code"] == 10003
    assert stored(receiver) == []
