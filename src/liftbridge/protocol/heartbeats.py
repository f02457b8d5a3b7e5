"""The heartbeats of a subscription, which show a client that its server is alive even behind a proxy.

A client asks for them with a request header. A server that will send them repeats the header in its response,
with the interval that it uses. The original Liftbridge server ignores the header.

Tests: tests/client/connections/test_client_silence.py.
"""

from __future__ import annotations

HEARTBEAT_HEADER = "liftbridge-heartbeat"
"""The request and response header with the interval between heartbeats, in milliseconds."""
HEARTBEAT = b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"
"""A serialized `Message` whose only field is the offset -1. It may arrive between any two other messages."""

_MIN_MILLISECONDS = 100
_MAX_DIGITS = 9


def heartbeat_interval(header: str | None) -> float | None:
    """Return the seconds between heartbeats for a value of the header, or None if it is absent or invalid."""
    if header is None or not header.isdecimal() or len(header) > _MAX_DIGITS:
        return None
    return max(int(header), _MIN_MILLISECONDS) / 1000


def heartbeat_header(interval: float) -> str:
    """Return the value of the header for an interval in seconds."""
    return str(round(min(interval * 1000, 10**_MAX_DIGITS - 1)))
