"""The headers with which a publisher delays a job."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta

from liftbridge.client.values import Timestamp, nanoseconds_of
from liftbridge.util.quantities import INT64_MAX, SECOND

DeliverAt = datetime | Timestamp | timedelta
"""When workers receive a job: at a given time, or after a delay from when the server stored it."""

_MAX_DELAY = timedelta(days=3650)


def delayed(deliver_at: DeliverAt, headers: Mapping[str, bytes] | None = None) -> dict[str, bytes]:
    """Return `headers` plus the header that delays a job, for `Publisher.send` and `publish_to_subject`.

    Raises:
        ValueError: The datetime has no time zone, or the time is too far in the future.
        TypeError: `deliver_at` is a bare number, which could mean a time or a delay.
    """
    if isinstance(deliver_at, timedelta):
        if deliver_at > _MAX_DELAY:
            raise ValueError(f"a job can be delayed for {_MAX_DELAY.days} days at most, not for {deliver_at}")
        name = "Liftbridge-Delay"
        value = f"{milliseconds_of(max(deliver_at.total_seconds(), 0))}ms"
    elif isinstance(deliver_at, (datetime, Timestamp)):
        time = max(nanoseconds_of(deliver_at), 0)
        if time > INT64_MAX:
            raise ValueError(f"deliver_at must be before the year 2262, not {deliver_at}")
        name = "Liftbridge-Deliver-At"
        value = f"{time // SECOND}.{time % SECOND:09}"
    else:
        raise TypeError(
            f"deliver_at must be a datetime or a timedelta, not {deliver_at!r}: write timedelta(seconds=...)"
        )
    return {**(headers or {}), name: value.encode()}


def milliseconds_of(seconds: float) -> int:
    """Convert seconds to milliseconds. A positive value never rounds to 0, which means unset."""
    return max(round(seconds * 1000), seconds > 0)


def checked_delay(name: str, delay: float | timedelta) -> int:
    """Convert a delay argument to milliseconds. Raises ValueError if it is negative or too long."""
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
    if not 0 <= seconds <= _MAX_DELAY.total_seconds():
        raise ValueError(f"{name} must lie between 0 seconds and {_MAX_DELAY.days} days, not {delay!r}")
    return milliseconds_of(seconds)
