"""Reads the headers that delay a job: `Liftbridge-Deliver-At` and `Liftbridge-Delay` (proto/queue.proto).

Tests: tests/queues/test_queue_core.py.
"""

from __future__ import annotations

import re
from datetime import datetime

from liftbridge._wire import ttl_of
from liftbridge.metadata.validation import shown

SECOND = 1_000_000_000
# The year 2255. A number of milliseconds is above it, and is refused instead of waiting for ever.
_LATEST = 9_000_000_000 * SECOND

_SECONDS = re.compile(rb"(\d{1,10})(?:\.(\d*))?")
_RFC_3339 = re.compile(rb"(\d{4}-\d\d-\d\d[Tt ]\d\d:\d\d:\d\d)(?:\.(\d+))?([Zz]|[+-]\d\d:\d\d)")
# A publisher that computes a delay may arrive at zero or less.
_NO_DELAY = re.compile(rb"\+?0[0.nusmh]*|-\d[\d.nusmh]*")
_MAX_BYTES = 40


def due_time(timestamp: int, deliver_at: bytes | None, delay: bytes | None) -> int | str:
    """Return when a job is due, in ns since the epoch, or the reason why its headers are invalid.

    Arguments:
        timestamp: of the message.
        deliver_at, delay: the values of the headers; None for a missing one.
    """
    at = 0 if deliver_at is None else _time(deliver_at.strip())
    if at is None or at > _LATEST:
        return (
            f"the header Liftbridge-Deliver-At is {shown(deliver_at or b'')}; it must be seconds since 1970, "
            "or a time with a zone such as 2030-01-31T08:00:00Z"
        )
    after = 0 if delay is None else _duration(delay.strip())
    if after is None:
        return (
            f"the header Liftbridge-Delay is {shown(delay or b'')}; it must be seconds, or a duration such "
            "as 1h30m"
        )
    return max(at, min(timestamp + after, _LATEST) if after else 0)


def _time(text: bytes) -> int | None:
    if len(text) > _MAX_BYTES:
        return None
    if found := _SECONDS.fullmatch(text):
        return int(found[1]) * SECOND + _fraction(found[2])
    if not (found := _RFC_3339.fullmatch(text)):
        return None
    try:
        whole = datetime.fromisoformat((found[1] + found[3]).decode().upper().replace("Z", "+00:00"))
    except ValueError:
        return None
    return int(whole.timestamp()) * SECOND + _fraction(found[2])


def _duration(text: bytes) -> int | None:
    if len(text) > _MAX_BYTES:
        return None
    if found := _SECONDS.fullmatch(text):
        return int(found[1]) * SECOND + _fraction(found[2])
    return ttl_of("Nats-TTL", text) or (0 if _NO_DELAY.fullmatch(text) else None)


def _fraction(digits: bytes | None) -> int:
    return int((digits or b"")[:9].ljust(9, b"0"))
