"""The table that finds reasons in the texts of older servers, and the trailer that makes it unnecessary."""

import re
from pathlib import Path

import hpack
import pytest

import liftbridge
from liftbridge.client._connections.header_blocks import status_error
from liftbridge.net.rpc import headers
from liftbridge.net.rpc.errors import StatusCode, relayed_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.error_texts import reason_in_text
from liftbridge.protocol.reasons import ERROR_CLASSES, ErrorClass, Reason, classify

TEXTS = [
    ("NOT_FOUND", "No such stream: {name}", "STREAM_NOT_FOUND"),
    ("NOT_FOUND", "No such partition: there is no stream {name}", "STREAM_NOT_FOUND"),
    ("NOT_FOUND", "stream {name} was deleted", "STREAM_DELETED"),
    ("NOT_FOUND", "No such partition: stream {name} has no partition 3", "PARTITION_NOT_FOUND"),
    ("NOT_FOUND", "there is no consumer group {name}; the first consumer creates it", "GROUP_NOT_FOUND"),
    ("NOT_FOUND", "stream {name} has no queue {name}", "QUEUE_NOT_FOUND"),
    ("NOT_FOUND", "No such broker: {name}", "SERVER_NOT_FOUND"),
    (
        "FAILED_PRECONDITION",
        "Server not partition leader: partition 0 of stream {name} is paused",
        "NOT_LEADER",
    ),
    ("FAILED_PRECONDITION", "partition 0 of stream {name} is paused", "PARTITION_PAUSED"),
    ("FAILED_PRECONDITION", "partition 0 of stream {name} is readonly; SetStreamReadonly", "READONLY"),
    ("INTERNAL", "no known metadata leader", "NO_CONTROLLER"),
    ("INVALID_ARGUMENT", "the stream needs a NATS subject", "SUBJECT_MISSING"),
    ("INVALID_ARGUMENT", "no setting of stream {name} is to be changed", "NOTHING_TO_CHANGE"),
    ("RESOURCE_EXHAUSTED", "the stop position is reached", "STOP_REACHED"),
    ("RESOURCE_EXHAUSTED", "End of readonly partition", "END_OF_READONLY"),
    ("INVALID_ARGUMENT", "the subscription would stop at 1, before it starts at 2", "EMPTY_RANGE"),
    ("UNKNOWN", "incorrect expected offset", "INCORRECT_OFFSET"),
    ("RESOURCE_EXHAUSTED", "a request message of 9 bytes; the limit is 8", "MESSAGE_TOO_LARGE"),
    ("RESOURCE_EXHAUSTED", "grpc: received message larger than max (9 vs. 8)", "MESSAGE_TOO_LARGE"),
    ("INTERNAL", "the message is larger than NATS max_payload", "MESSAGE_TOO_LARGE"),
    ("RESOURCE_EXHAUSTED", "client {name} is above its quota; publish again", "PUBLISH_AGAIN"),
    ("INTERNAL", "the server has no connection to NATS", "NATS_UNAVAILABLE"),
    ("INTERNAL", "lost its connection to NATS: the message may have been stored or not", "OUTCOME_UNKNOWN"),
    (
        "UNKNOWN",
        "could not store it: earlier messages of its producer are missing",
        "EARLIER_MESSAGES_MISSING",
    ),
    ("UNKNOWN", "its producer is not known any more; it may have been stored or not", "PRODUCER_FORGOTTEN"),
    ("RESOURCE_EXHAUSTED", "the call's metadata take 9 bytes; the limit is 8", "RESOURCE_EXHAUSTED"),
    ("UNKNOWN", "the leader's disk is full, so it cannot store to {name}", "UNKNOWN"),
    ("PERMISSION_DENIED", "The client is not authorized to call Publish on {name}", "PERMISSION_DENIED"),
]


def test_no_name_changes_the_reason():
    phrases = ["larger-orders", "max_payload", *(text for _, text, _ in TEXTS)]
    names = [f"{quote}: {phrase}" for phrase in phrases for quote in ("", "'", "'\"", "\\")]
    for code, text, reason in TEXTS:
        for name in names:
            assert reason_in_text(code, text.format(name=repr(name))) == reason, (text, name)


def test_truncated_quotation_is_still_a_quotation():
    assert reason_in_text("UNKNOWN", "cannot store to 'x; publish again") == "UNKNOWN"


@pytest.mark.parametrize(
    ("text", "given", "received"),
    [
        ("no known metadata leader", Reason.PUBLISH_AGAIN, "PUBLISH_AGAIN"),
        ("no known metadata leader", "OF_A_NEWER_SERVER", "OF_A_NEWER_SERVER"),
        ("x" * 2000, Reason.PUBLISH_AGAIN, "PUBLISH_AGAIN"),  # the text is truncated, the reason is not
        ("anything else", "", "INTERNAL"),
    ],
    ids=["given", "unknown", "truncated", "none"],
)
def test_client_gets_the_reason_from_the_trailer(text, given, received):
    block = headers.trailers_only(relayed_error(StatusCode.INTERNAL.value, text, given).status)
    trailers = dict(hpack.Decoder().decode(block))
    assert trailers["liftbridge-reason"] == status_error(trailers, trailers).reason == received


def reasons_in_native_sources():
    patterns = (r'refusal_for\(\s*b"(\w+)"', r'ERROR_\w+, b"([A-Z_]+)"', r'reason [!=]= b?"(\w+)"')
    sources = [path.read_text() for path in Path(liftbridge.__file__).parent.rglob("*.pxi")]
    return {name for source in sources for pattern in patterns for name in re.findall(pattern, source)}


def test_every_reason_that_a_server_sends_has_a_class():
    sent = reasons_in_native_sources()
    assert {"PRODUCER_FORGOTTEN", "ENCRYPTION_FAILED", "NATS_UNAVAILABLE"} <= sent
    sent |= {*Reason.__members__, *api_pb2.PublishAsyncError.Code.keys()}
    assert sent - ERROR_CLASSES.keys() == set()


@pytest.mark.parametrize(
    ("reason", "code", "expected"),
    [
        ("MESSAGE_TOO_LARGE", "INTERNAL", ErrorClass.PERMANENT),
        ("NOT_LEADER", "FAILED_PRECONDITION", ErrorClass.WAIT),
        ("UNAUTHENTICATED", "PERMISSION_DENIED", ErrorClass.RECONNECT),
        ("OF_A_LATER_VERSION", "UNAVAILABLE", ErrorClass.RECONNECT),
        ("OF_A_LATER_VERSION", "NOT_FOUND", ErrorClass.PERMANENT),
    ],
)
def test_reason_decides_the_class_and_the_code_only_for_an_unknown_one(reason, code, expected):
    assert classify(reason, code) is expected
