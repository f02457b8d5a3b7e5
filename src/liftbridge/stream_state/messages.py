"""Converts messages to their backup format, and computes their expiry times from the TTL header.

Tests: tests/cli/transfer/test_cli_backup.py.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Sequence

from liftbridge._log import with_canonical_headers
from liftbridge.native._wire import ttl_of
from liftbridge.proto import api_pb2
from liftbridge.protocol.names import ADDED_HEADERS

# The largest gap allowed between the offsets of two consecutive messages.
MAX_OFFSET_GAP = 1 << 36
# Searching the encoded message for the TTL header avoids decoding most messages.
_may_expire = re.compile(rb"-[Tt][Tt][Ll]").search


def decode_stored(encoded: bytes) -> api_pb2.Message:
    """Decode a message from a server or backup of any release. Raises DecodeError.

    Releases up to 0.6.0 pass on headers as their publishers encoded them (native/shared/headers.h).
    """
    return api_pb2.Message.FromString(with_canonical_headers(encoded))


def stored_form(received: bytes) -> bytes:
    """Convert a message to its backup form, without stream, partition and server-added headers."""
    message = decode_stored(received)
    message.stream = ""
    message.partition = 0
    headers = message.headers
    for name in ADDED_HEADERS:
        # `pop` is implemented in Python, and would take a quarter of this function's time
        if name in headers:
            del headers[name]
    return message.SerializeToString(deterministic=True)


def current_form(stored: bytes) -> bytes:
    """Return a message from a backup of any release as `stored_form` encodes it today."""
    return stored if with_canonical_headers(stored) == stored else stored_form(stored)


def offset_of(message: bytes) -> int:
    return decode_stored(message).offset


def whole_appends(messages: Sequence[bytes]) -> int:
    """Return how many of the messages precede an append whose last message is missing."""
    count = len(messages)
    while count and api_pb2.Message.FromString(messages[count - 1]).continued:
        count -= 1
    return count


def without_append(encoded: bytes) -> bytes:
    """Return a message of a keyed stream as any other stream stores it."""
    message = api_pb2.Message.FromString(encoded)
    message.continued = False
    return message.SerializeToString(deterministic=True)


def expiry_of(encoded: bytes) -> int:
    """Return when a message expires, in ns since the epoch. 0 for never."""
    if not _may_expire(encoded):
        return 0
    message = api_pb2.Message.FromString(encoded)
    ttl = max((ttl_of(name, value) for name, value in message.headers.items()), default=0)
    return message.timestamp + ttl if ttl > 0 else 0


def checksum_of(messages: Iterable[bytes], before: int = 0) -> int:
    for message in messages:
        before = zlib.crc32(message, before)
    return before
