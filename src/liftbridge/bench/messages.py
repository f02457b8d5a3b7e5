"""Encodes the messages of publishers once, as templates into which `_load` writes serial numbers and times.

Each template is built with the ordinary libraries, with markers in the variable fields, and the markers'
positions are then found by searching. No position is computed, so the templates stay correct when the
protobuf definitions change.
"""

from __future__ import annotations

import random
import string
from collections.abc import Mapping, Sequence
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
_KEY = b"\xf5 key goes here "
_STAMP = b"\xf5stamp goes here"  # invalid UTF-8, so no subject or stream name can contain it
# The magic number, version 0, header length 8, no flags, and the message type for a publish.
_ENVELOPE_HEADER = b"\xb9\x0e\x43\xb4\x00\x08\x00\x00"
_ANY_OFFSET = -1


@dataclass(frozen=True)
class MessageTemplate:
    """An encoded message, with the positions of its serial number, timestamp and key (-1 if it has none)."""

    data: bytes
    serial_at: int = -1
    stamp_at: int = -1
    key_at: int = -1


def value(size: int, *, stamped: bool) -> bytes:
    """Return `size` letters. If `stamped`, they begin with the timestamp marker. Raises BenchError."""
    if stamped and size < STAMP_BYTES:
        raise BenchError(
            f"measuring latency needs messages of {STAMP_BYTES} bytes at least: --size {size} is too small"
        )
    source = random.Random(size)  # noqa: S311  # filler, not a secret
    letters = "".join(source.choices(string.ascii_letters, k=size)).encode()
    return _STAMP + letters[STAMP_BYTES:] if stamped else letters


def stamped_payload(payload: bytes) -> bytes:
    """Return the payload behind the timestamp marker."""
    return _STAMP + payload


def key(number: int) -> bytes:
    """Return a key as `_load` writes it."""
    return b"%016x" % number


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


def batch_head(stream: str, policy: str, *, by_key: bool) -> MessageTemplate:
    """Like `request`, for a batch without its messages. With `by_key`, the server chooses the partitions."""
    head = api_pb2.PublishBatchRequest(
        stream=stream,
        partition=api_pb2.PublishRequest.PARTITION_BY_KEY if by_key else 0,
        correlationId=_SERIAL,
        ackPolicy=POLICIES[policy],
    )
    return _template(message_frame(head.SerializeToString()))


def batch_entry(
    value: bytes, message_headers: Sequence[tuple[str, bytes]], *, keyed: bool
) -> MessageTemplate:
    """Return a message that can be appended to a `batch_head`."""
    message = api_pb2.BatchMessage(key=_KEY if keyed else b"", value=value, headers=dict(message_headers))
    data = api_pb2.PublishBatchRequest(messages=[message]).SerializeToString()
    return MessageTemplate(data, stamp_at=data.find(_STAMP), key_at=data.find(_KEY) if keyed else -1)


def headers(
    authority: str, method: str, seconds: int | None = None, more: Mapping[str, str] | None = None
) -> bytes:
    """Return the header block of a call. It uses no compression table. `seconds` is the deadline."""
    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":path": API_SERVICE + method,
        ":authority": authority,
        "te": "trailers",
        "content-type": "application/grpc+proto",
        "user-agent": "liftbridge-bench",
        **(more or {}),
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
