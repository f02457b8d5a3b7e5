"""Encodes the messages of publishers once, as templates into which `_load` writes serial numbers and times.

Each template is built with the ordinary libraries, with markers in the variable fields, and the markers'
positions are then found by searching. No position is computed, so the templates stay correct when the
protobuf definitions change.
"""

from __future__ import annotations

import random
import string
from dataclasses import dataclass

from liftbridge.bench.errors import BenchError
from liftbridge.proto import api_pb2
from liftbridge.protocol import http2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.names import API_SERVICE

STAMP_BYTES = 16
POLICIES = {"leader": api_pb2.LEADER, "all": api_pb2.ALL, "none": api_pb2.NONE}
CALL_SECONDS = 30

_SERIAL = "feedfacecafebeef"
_STAMP = b"\xf5stamp goes here"  # invalid UTF-8, so no subject or stream name can contain it
# The magic number, version 0, header length 8, no flags, and the message type for a publish.
_ENVELOPE_HEADER = b"\xb9\x0e\x43\xb4\x00\x08\x00\x00"
_ANY_OFFSET = -1


@dataclass(frozen=True)
class MessageTemplate:
    """An encoded message, with the positions of its serial number and timestamp (-1 if it has none)."""

    data: bytes
    serial_at: int = -1
    stamp_at: int = -1


def value(size: int, *, stamped: bool) -> bytes:
    """Return `size` letters. If `stamped`, they begin with the timestamp marker. Raises BenchError."""
    if stamped and size < STAMP_BYTES:
        raise BenchError(
            f"measuring latency needs messages of {STAMP_BYTES} bytes at least: --size {size} is too small"
        )
    source = random.Random(size)  # noqa: S311  # filler, not a secret
    letters = "".join(source.choices(string.ascii_letters, k=size)).encode()
    return _STAMP + letters[STAMP_BYTES:] if stamped else letters


def envelope(subject: str, inbox: str, value: bytes, policy: str) -> MessageTemplate:
    """Return a NATS PUB with a publish envelope, whose ack has the serial number as correlation id."""
    acked = policy != "none"
    message = api_pb2.Message(
        value=value,
        offset=_ANY_OFFSET,
        ackInbox=inbox if acked else "",
        correlationId=_SERIAL if acked else "",
        ackPolicy=POLICIES[policy],
    )
    return _template(nats_pub(subject, _ENVELOPE_HEADER + message.SerializeToString()))


def plain(subject: str, inbox: str, value: bytes, policy: str) -> MessageTemplate:
    """Return a NATS PUB with only the value. Its reply subject ends with the message's serial number.

    Without acks, the value begins with the serial number if there is room, so that all values differ.
    """
    if policy != "none":
        return _template(nats_pub(subject, value, f"{inbox}.{_SERIAL}"))
    if len(value) >= len(_SERIAL) and _STAMP not in value:
        value = _SERIAL.encode() + value[len(_SERIAL) :]
    return _template(nats_pub(subject, value))


def request(stream: str, value: bytes, policy: str) -> MessageTemplate:
    """Return a `PublishRequest` with its gRPC prefix, whose correlation id is the serial number."""
    message = api_pb2.PublishRequest(
        stream=stream,
        value=value,
        correlationId=_SERIAL,
        ackPolicy=POLICIES[policy],
        expectedOffset=_ANY_OFFSET,
    ).SerializeToString()
    return _template(message_frame(message))


def batch_request(stream: str, value: bytes, policy: str, count: int) -> tuple[MessageTemplate, int]:
    """Like `request`, for a batch that ends with `count` messages. Also returns the encoded size of each."""
    head = api_pb2.PublishBatchRequest(stream=stream, correlationId=_SERIAL, ackPolicy=POLICIES[policy])
    entry = api_pb2.PublishBatchRequest(messages=[api_pb2.BatchMessage(value=value)]).SerializeToString()
    return _template(message_frame(head.SerializeToString() + entry * count)), len(entry)


def headers(authority: str, method: str, seconds: int | None = None) -> bytes:
    """Return the header block of a call. It uses no compression table. `seconds` is the deadline."""
    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":path": API_SERVICE + method,
        ":authority": authority,
        "te": "trailers",
        "content-type": "application/grpc+proto",
        "user-agent": "liftbridge-bench",
    }
    if seconds is not None:
        fields["grpc-timeout"] = f"{seconds}S"
    return b"".join(http2.literal(name, text) for name, text in fields.items())


def opening(window: int) -> bytes:
    """Return the HTTP/2 preface and SETTINGS, plus a WINDOW_UPDATE if `window` exceeds the default 65535."""
    settings = {
        http2.SETTINGS_ENABLE_PUSH: 0,
        http2.SETTINGS_INITIAL_WINDOW_SIZE: window,
        http2.SETTINGS_MAX_FRAME_SIZE: http2.DEFAULT_FRAME_SIZE,
    }
    raised = window - http2.DEFAULT_WINDOW
    return http2.PREFACE + http2.settings(settings) + (http2.window_update(0, raised) if raised > 0 else b"")


def nats_pub(subject: str, payload: bytes, reply: str = "") -> bytes:
    return f"PUB {subject} {reply + ' ' if reply else ''}{len(payload)}\r\n".encode() + payload + b"\r\n"


def _template(data: bytes) -> MessageTemplate:
    return MessageTemplate(data, data.find(_SERIAL.encode()), data.find(_STAMP))
