"""The reasons in the texts of the original server, and the trailer in which our server sends them."""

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


@pytest.mark.parametrize(
    ("code", "text", "reason"),
    [
        ("NOT_FOUND", "No such stream: orders", "STREAM_NOT_FOUND"),
        ("NOT_FOUND", "no such partition: 3", "PARTITION_NOT_FOUND"),
        ("FAILED_PRECONDITION", "Server not partition leader", "NOT_LEADER"),
        ("FAILED_PRECONDITION", "readonly partition: 0", "READONLY"),
        ("INTERNAL", "no known metadata leader", "NO_CONTROLLER"),
        ("INVALID_ARGUMENT", "Subject is invalid", "SUBJECT_MISSING"),
        ("INVALID_ARGUMENT", "Stop offset is before start offset: 1 < 2", "EMPTY_RANGE"),
        ("RESOURCE_EXHAUSTED", "Stop offset reached", "STOP_REACHED"),
        ("RESOURCE_EXHAUSTED", "Stream is empty", "STOP_REACHED"),
        ("RESOURCE_EXHAUSTED", "End of readonly partition", "END_OF_READONLY"),
        ("UNKNOWN", "incorrect expected offset", "INCORRECT_OFFSET"),
        ("RESOURCE_EXHAUSTED", "grpc: received message larger than max (9 vs. 8)", "MESSAGE_TOO_LARGE"),
        ("UNKNOWN", "failed to publish to NATS: nats: maximum payload exceeded", "MESSAGE_TOO_LARGE"),
        ("INTERNAL", "Stop offset reached", "INTERNAL"),
        ("INTERNAL", "Failed to delete stream: no known metadata leader", "INTERNAL"),
    ],
)
def test_text_of_the_original_server_has_a_reason(code, text, reason):
    assert reason_in_text(code, text) == reason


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
