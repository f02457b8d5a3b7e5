"""Acks that NATS brings to a server's inboxes, on their way to the gRPC call that waits for them.

Checked: late and malformed ones are counted; what counts as an ack is what protobuf takes for one; a message
gets one response, with the first ack of its stream as it came or the error it names; no call gets what
belongs to another.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from google.protobuf.message import DecodeError

from fuzz_targets.publish import answers_of, frame, upstream
from fuzz_targets.script import Script, written
from fuzz_targets.strict_protobuf import parse
from liftbridge.native._wire import AckRouter, NatsParser, RouteTable, StreamRoute
from liftbridge.proto import api_pb2

INSTRUMENTED = ()
MAX_LENGTH = 1024
MAGIC = b"\xb9\x0e\x43\xb4"
WORDS = (
    MAGIC + b"\0\x08\0\1", b"ns.ack.x.1.0", b"ns.ack.x.2.0", b".1.0", b".3.1", b"-2", b"\x32\1c", b"\x50\1",
    b"\x50\2", b"\x50\3", b"\x50\4", b"\x20\5", b"\x0b\x0c",
)  # fmt: skip

NOW = 4_000_000_000 * 10**9
ENVELOPE, RAW = range(2)


def seeds() -> Iterator[bytes]:
    """Acks good and bad to every call, to one that has ended, to none."""
    good = api_pb2.Ack(stream="s", offset=5, correlationId="c", ackPolicy="ALL").SerializeToString()
    bad = [
        api_pb2.Ack(
            stream="s", correlationId="c", ackError=error, reason="r" * (error & 1)
        ).SerializeToString()
        for error in (1, 2, 3, 4)
    ]
    yield written(*(part for call in range(4) for part in (call, ENVELOPE, good)))
    yield written(*(part for n in b"2003" for part in (4, b"ns.ack.x.1.0-%c" % n, ENVELOPE, good)))
    yield written(
        *(part for ack in bad for part in (0, ENVELOPE, ack, 4, b"x.1.0", ENVELOPE, ack)), 1, ENVELOPE, b""
    )
    yield written(4, b"ns.ack.x.7.1", ENVELOPE, good, 4, b"x", RAW, b"", 0, RAW, MAGIC + b"\0\x08\0\1" + good)


def run(data: bytes) -> None:
    script = Script(data)
    router = AckRouter(b"ns.ack.x")
    parser = NatsParser(chunk=256)
    parser.attach(1, router)
    table = RouteTable()
    table.put(StreamRoute(b"s", b"s", 1, False))
    told: set[int] = set()
    calls = [router.open(Caller(n, told), table, upstream(1 << 20)) for n in range(3)]
    calls[0].feed(frame(b"\x1a\1s\x3a\4sent") * 3)
    router.close(calls[2])
    received = late = malformed = 0
    expected = []  # the correlation id and the ack of each response
    waiting = {0, 1, 2}
    while script:
        subject, payload = subject_of(script, calls), payload_of(script)
        parser.feed(b"MSG %b 1 %d\r\n%b\r\n" % (subject, len(payload), payload))
        assert parser.parse(NOW) is None
        parser.take_touched()
        received += 1
        body = body_of(payload)
        numbers = re.fullmatch(rb".*\.(\d{1,18})\.(\d{1,18})(?:-(\d{1,18}))?", subject, re.DOTALL)
        if body is None or numbers is None:
            malformed += 1
        elif int(numbers[1]) not in (1, 2):
            late += 1
        elif (ack := ack_of(body)) is None:
            malformed += 1
        # Only the first call has published, and the stream `s` has number 0 there.
        elif (int(numbers[1]), int(numbers[2]), ack.stream) == (1, 0, "s"):
            if numbers[3] is None and ack.ackError:
                expected.append((ack.correlationId, ack))
            elif numbers[3] is not None and int(numbers[3]) in waiting:
                waiting.remove(int(numbers[3]))
                expected.append(("sent", ack))
    router.on_messages()
    assert (router.acks_received, router.acks_late, router.acks_malformed) == (received, late, malformed)
    assert told == ({0} if expected else set())
    assert calls[0].responses.outstanding == len(waiting) and calls[1].responses.outstanding == 0
    check_answers(answers_of(calls[0].responses.take_answers()), expected)
    assert calls[1].responses.take_answers() == calls[2].responses.take_answers() == b""


class Caller:
    """The owner of a call."""

    def __init__(self, number: int, told: set[int]) -> None:
        self._number = number
        self._told = told

    def answered(self) -> None:
        """There are answers."""
        self._told.add(self._number)


def subject_of(script: Script, calls: list) -> bytes:
    choice = script.number() % 5
    if choice < 3:
        return calls[choice].responses.inbox + b".0-0"
    text = script.string()
    return bytes(byte for byte in text if byte not in b" \t\r\n") or b"x"


def payload_of(script: Script) -> bytes:
    kind, text = script.number() % 2, script.string()
    return MAGIC + b"\0\x08\0\1" + text if kind == ENVELOPE else text


def body_of(payload: bytes) -> bytes | None:
    """The content of an ack envelope, or None if the payload is something else."""
    if len(payload) < 8 or payload[:5] != MAGIC + b"\0" or payload[7] != 1 or payload[6] & 1:
        return None
    if not 8 <= payload[5] <= len(payload):
        return None
    return payload[payload[5] :]


def ack_of(body: bytes) -> api_pb2.Ack | None:
    try:
        return parse(api_pb2.Ack, body)
    except DecodeError:
        return None


def check_answers(answers: list[api_pb2.PublishResponse], expected: list[tuple[str, api_pb2.Ack]]) -> None:
    for answer, (correlation, ack) in zip(answers, expected, strict=True):
        assert answer.correlationId == correlation
        if ack.ackError == api_pb2.Ack.OK:
            assert answer.ack == ack and not answer.HasField("asyncError")
        else:
            assert answer.ack == api_pb2.Ack() and answer.asyncError.message
