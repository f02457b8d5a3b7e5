"""Only a failure that promises that the message is not stored counts as a refusal."""

import pytest

from chaos.refusals import ack_refuses, error_refuses, status_refuses
from liftbridge.client import (
    AckTimeoutError,
    IncorrectOffsetError,
    PublishError,
    StatusCode,
    UnavailableError,
)
from liftbridge.proto import api_pb2


@pytest.mark.parametrize(
    ("error", "reason", "refused"),
    [
        ("OK", "", False),
        ("UNKNOWN", "PUBLISH_AGAIN", True),
        ("UNKNOWN", "", True),
        ("INCORRECT_OFFSET", "INCORRECT_OFFSET", True),
        ("UNKNOWN", "OUTCOME_UNKNOWN", False),
    ],
)
def test_negative_ack_refuses_unless_the_outcome_is_unknown(error, reason, refused):
    assert ack_refuses(api_pb2.Ack(ackError=error, reasonCode=reason)) == refused


@pytest.mark.parametrize(
    ("code", "trailers", "refused"),
    [
        ("UNKNOWN", {"liftbridge-reason": "PUBLISH_AGAIN"}, True),
        ("UNKNOWN", {"liftbridge-reason": "UNKNOWN"}, True),
        ("UNKNOWN", {"liftbridge-reason": "NATS_UNAVAILABLE"}, False),
        ("UNKNOWN", {}, False),
        ("DEADLINE_EXCEEDED", {"liftbridge-reason": "DEADLINE_EXCEEDED"}, False),
        ("UNAVAILABLE", {"liftbridge-reason": "UNAVAILABLE"}, False),
        ("UNAVAILABLE", {"liftbridge-reason": "UNAVAILABLE", "liftbridge-not-run": "1"}, True),
    ],
)
def test_status_refuses_only_if_a_server_says_so(code, trailers, refused):
    assert status_refuses(code, trailers) == refused


@pytest.mark.parametrize(
    ("kind", "refused"),
    [(PublishError, True), (IncorrectOffsetError, True), (AckTimeoutError, False), (UnavailableError, False)],
)
def test_publish_errors_of_the_client_refuse(kind, refused):
    assert error_refuses(kind(StatusCode.UNKNOWN, "text")) == refused
