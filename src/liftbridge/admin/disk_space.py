"""Describes the free space of a server and its trend, for the commands and the console."""

from __future__ import annotations

from typing import TYPE_CHECKING

from liftbridge.admin.formatting import size_text
from liftbridge.util.formatting import counted

if TYPE_CHECKING:
    from liftbridge.client import DiskSpace

_HOUR = 3600
_DAY = 24 * _HOUR
_YEAR = 365 * _DAY


def fills_soon(disk: DiskSpace) -> bool:
    """Whether the server still stores messages, but will refuse them within a day."""
    return disk.seconds_left is not None and 0 < disk.seconds_left < _DAY


def trend_text(disk: DiskSpace) -> str:
    """Describe the change of the free space and its period, such as `-1.5GiB/h over 20 minutes`."""
    if disk.trend is None:
        return "not known yet"
    hourly = round(disk.trend * _HOUR)
    change = f"{'+' if hourly > 0 else '-'}{size_text(abs(hourly))}/h" if hourly else "steady"
    return f"{change} over {_period_text(disk.trend_seconds)}"


def full_in_text(disk: DiskSpace) -> str | None:
    """Say when messages will be refused, such as `in 3 days`. Return None unless the disk is filling."""
    if disk.seconds_left is None:
        return None
    if disk.seconds_left > _YEAR:
        return "in over a year"
    return f"in {_period_text(disk.seconds_left)}" if disk.seconds_left else "now"


def _period_text(seconds: int) -> str:
    for noun, length in (("day", _DAY), ("hour", _HOUR), ("minute", 60)):
        if seconds >= 2 * length:
            return counted(seconds // length, noun)
    return counted(seconds, "second")
