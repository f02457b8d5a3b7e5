"""The placeholders that a subscription with `forCopy` gets for expired messages.

A placeholder has the key, the subjects and the time of the message, and expires at once. In a copy of a
compacted stream, it hides the older values of its key as the message did. See also `native/log/filter.h`.
"""

from __future__ import annotations

from liftbridge.proto import api_pb2


def is_placeholder(message: api_pb2.Message) -> bool:
    return not message.value and message.headers.get("Nats-TTL") == b"1ns"


def placeholder_for(message: api_pb2.Message) -> api_pb2.Message:
    kept = {
        name: getattr(message, name) for name in ("offset", "timestamp", "subject", "replySubject", "key")
    }
    return api_pb2.Message(**kept, headers={"Nats-TTL": b"1ns"})
