"""Formats times, durations and counts for people, in the forms that the commands also accept.

Tests: tests/admin/test_admin_values.py.
"""

from __future__ import annotations

from datetime import datetime, timedelta, timezone


def time_as_text(nanoseconds: int) -> str:
    """Format a timestamp in UTC to the millisecond. 0 means never, and becomes `-`."""
    if not nanoseconds:
        return "-"
    seconds, rest = divmod(nanoseconds, 1_000_000_000)
    try:
        moment = datetime.fromtimestamp(seconds, timezone.utc)
    except (ValueError, OverflowError, OSError):
        return str(nanoseconds)  # out of range, as from a badly set clock
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{rest // 1_000_000:03}Z"


def counted(number: int, noun: str) -> str:
    """Return a number with a noun, in the plural where needed, such as `2 batches`."""
    if number == 1:
        return f"1 {noun}"
    return f"{number} {noun}es" if noun.endswith("ch") else f"{number} {noun}s"


def duration_text(value: timedelta) -> str:
    """Format a duration as command-line flags accept it, such as `1h30m`."""
    rest = value // timedelta(milliseconds=1)
    parts = []
    for unit, length in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)):
        number, rest = divmod(rest, length)
        if number:
            parts.append(f"{number}{unit}")
    return "".join(parts) or "0s"
