"""Which failures of a publish promise that the message is not stored (docs/reference/errors.md)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from liftbridge.client import LiftbridgeError, PartitionReadonlyError, PublishError
from liftbridge.proto import api_pb2
from liftbridge.protocol.http2 import NOT_RUN
from liftbridge.protocol.reasons import TRAILER

MAYBE_STORED = frozenset({"NATS_UNAVAILABLE", "OUTCOME_UNKNOWN", "PRODUCER_FORGOTTEN"})
# Clients report a `Publish` that ends with one of these codes as not stored.
REFUSING_CODES = frozenset({"UNKNOWN", "FAILED_PRECONDITION", "INVALID_ARGUMENT", "NOT_FOUND"})


def ack_refuses(ack: Any) -> bool:
    """Return whether an ack is a definite refusal."""
    return ack.ackError != api_pb2.Ack.OK and ack.reasonCode not in MAYBE_STORED


def status_refuses(code: str, trailers: Mapping[str, str]) -> bool:
    """Return whether the status of a `Publish` call, given by the name of its code, is a definite refusal."""
    if NOT_RUN in trailers:
        return True
    # A status without a reason comes from the gRPC library, not from a server.
    return code in REFUSING_CODES and TRAILER in trailers and trailers[TRAILER] not in MAYBE_STORED


def error_refuses(error: LiftbridgeError) -> bool:
    """Return whether an error of the Python client is a definite refusal."""
    return isinstance(error, PublishError | PartitionReadonlyError)
