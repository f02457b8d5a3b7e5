"""The headers with which a publisher delays a job."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta

from liftbridge.client.values import Timestamp, nanoseconds_of
from liftbridge.util.quantities import INT64_MAX, SECOND

DeliverAt = datetime | Timestamp | timedelta
"""When workers get a job: at a time, or so long after the server has stored it."""

_LONGEST = timedelta(days=3650)


def delayed(deliver_at: DeliverAt, headers: Mapping[str, bytes] | None = None) -> dict[str, bytes]:
    """Return the headers with the one that delays a job, for `Publisher.send` and `publish_to_subject`.

    Raises:
        ValueError: a datetime has no time zone, or the time is too far away.
        TypeError: it is a number, which could mean a time or a delay.
    """
    if isinstance(deliver_at, timedelta):
        if deliver_at > _LONGEST:
            raise ValueError(f"a job can be delayed for {_LONGEST.days} days at most, not for {deliver_at}")
        name, value = "Liftbridge-Delay", f"{milliseconds_of(max(deliver_at.total_seconds(), 0))}ms"
    elif isinstance(deliver_at, (datetime, Timestamp)):
        time = max(nanoseconds_of(deliver_at), 0)
        if time > INT64_MAX:
            raise ValueError(f"deliver_at must be before the year 2262, not {deliver_at}")
        name, value = "Liftbridge-Deliver-At", f"{time // SECOND}.{time % SECOND:09}"
    else:
        raise TypeError(
            f"deliver_at is a datetime or a timedelta, not {deliver_at!r}: write timedelta(seconds=...)"
        )
    return {**(headers or {}), name: value.encode()}


def milliseconds_of(seconds: float) -> int:
    """Return whole milliseconds. A positive time never becomes 0, which the protocol reads as none."""
    return max(round(seconds * 1000), seconds > 0)


def checked_delay(name: str, delay: float | timedelta) -> int:
    """Return the milliseconds of an argument. Raises ValueError if it is negative or too long."""
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
    if not 0 <= seconds <= _LONGEST.total_seconds():
        raise ValueError(f"{name} must lie between 0 seconds and {_LONGEST.days} days, not {delay!r}")
    return milliseconds_of(seconds)
