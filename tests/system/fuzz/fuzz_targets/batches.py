"""PublishBatches: the requests of a client, taken apart into messages.

Protobuf's decoder splits each request into single ones, which go to a second call. Both calls must send the
same to NATS and refuse the same messages. Nothing of a malformed request may be published.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet
from google.protobuf.wrappers_pb2 import BytesValue

from fuzz_targets import publish
from fuzz_targets.script import Script, written
from fuzz_targets.strict_protobuf import parse
from liftbridge.native._wire import AckRouter, PermittedRoutes, PublishCallKind
from liftbridge.proto import api_pb2

INSTRUMENTED = ()
MAX_LENGTH = 2048
WORDS = (*publish.WORDS, b"\x52\0", b"\x52\3\x12\1v", b"\x52\3\x0a\1k", b"\xc9\x3e", b"\xd1\x3e", b"\xdd\x3e")

NO_NATS, RESTRICTED, SMALL_PAYLOADS = 1, 2, 4
LOST = "the acks are lost"
MAX_UNACKED = 0xFFFFFF  # leaders treat all larger values alike


def seeds() -> Iterator[bytes]:
    """Batches for every kind of route."""
    messages = [
        {"key": b"k", "value": b"v", "headers": {"a": b"1", "b": b""}, "correlationId": "c"},
        {"key": b"d", "expectedOffset": 0},
        {},
    ]
    for options in (0, NO_NATS, RESTRICTED, SMALL_PAYLOADS):
        for stream in ("orders", "strict", "closed", "gone"):
            requests = [
                api_pb2.PublishBatchRequest(stream=stream, messages=messages, correlationId="b", **fields)
                for fields in (
                    {"partition": -2},
                    {"ackPolicy": "NONE"},
                    {"producer": 7, "number": 3, "unacked": 1},
                )
            ]
            yield written(options, b"\5\3", *(each.SerializeToString() for each in requests), b"", b"\x52\1")


def run(data: bytes) -> None:
    script = Script(data)
    options, cuts = script.number(), script.string()
    while script:
        # A call would end at the next batch after `outcome` has failed its messages.
        batched = open_call(options, PublishCallKind.BATCH_CALL)
        single = open_call(options, PublishCallKind.STREAM_CALL)
        raw = script.string()
        is_malformed = publish.feed(batched, publish.frame(raw), cuts)
        sent, answer = outcome(batched)
        try:
            request = parse(api_pb2.PublishBatchRequest, raw)
        except DecodeError:
            assert is_malformed and not sent and not answer
            return
        assert not is_malformed
        check(request, sent, answer, single)


def open_call(options: int, kind: PublishCallKind):
    limit = 1 if options & SMALL_PAYLOADS else publish.MAX_MESSAGE
    upstream = publish.upstream(limit, is_open=not options & NO_NATS)
    call = AckRouter(b"ns.ack.x").open(
        SimpleNamespace(answered=lambda: None, end_soon=lambda: None), publish.routes(), upstream, kind
    )
    if options & RESTRICTED:
        call.restrict({b"strict": ("PERMISSION_DENIED", "not allowed")}.get, PermittedRoutes())
    return call


def outcome(call) -> tuple[list, bytes]:
    """Give up the acks, so that every message is answered. Return the publishes and the answers."""
    call.responses.give_up(LOST)
    assert not call.responses.outstanding
    return publish.publishes(call.upstream.take()), call.responses.take_answers()


def singles_of(batch: api_pb2.PublishBatchRequest) -> Iterator[api_pb2.PublishRequest]:
    shared = {name: getattr(batch, name) for name in ("stream", "partition", "ackPolicy", "producer", "age")}
    for index, message in enumerate(batch.messages):
        own = {"expectedOffset": -1} | {field.name: value for field, value in message.ListFields()}
        if own["expectedOffset"] == 0 and batch.stream != "strict":
            own["expectedOffset"] = 1  # to be refused alike; a single message cannot tell 0 from none
        number, unacked = (batch.number + index) % 2**64, min(batch.unacked, MAX_UNACKED) + index
        request = api_pb2.PublishRequest(**shared, **own, number=number, unacked=unacked)
        # Protobuf treats a header entry with an unknown field as unknown altogether. The server passes it on.
        for field in UnknownFieldSet(message):
            if (field.field_number, field.wire_type) == (5, 2):
                request.MergeFromString(b"\x2a" + BytesValue(value=field.data).SerializeToString()[1:])
        yield request


def check(request: api_pb2.PublishBatchRequest, sent: list, answer: bytes, single) -> None:
    """Compare what a batch has caused with what its messages cause on the call `single`."""
    expected, errors = [], []
    for index, each in enumerate(singles_of(request)):
        assert not publish.feed(single, publish.frame(each.SerializeToString()), b"")
        publishes, answers = outcome(single)
        expected += publishes
        errors += [(index, response.asyncError.reasonCode) for response in publish.answers_of(answers)]
    assert sent == expected
    if request.messages and not errors:
        assert not answer
        return
    assert answer == publish.frame(answer[5:]), "a batch has exactly one response"
    response = api_pb2.PublishBatchResponse.FromString(answer[5:])
    assert response.correlationId == request.correlationId
    assert response.HasField("error") == (not request.messages)
    assert response.offsets == [-1] * len(request.messages)
    assert (
        sorted((index, each.error.reasonCode) for each in response.refusals for index in each.indexes)
        == errors
    )
