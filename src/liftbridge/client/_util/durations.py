"""Checks arguments that are durations, so that a number in the wrong unit does no harm.

The settings of streams are declared as `timedelta`. A bare number there has always counted milliseconds, as
in the API, but its author usually means seconds, and a retention time that is a thousand times too short
empties a stream. Such a number has the lower bound that it has in the configuration file.
"""

from __future__ import annotations

import logging
import operator
from datetime import timedelta
from functools import lru_cache
from typing import SupportsIndex

from liftbridge.protocol.stream_settings import Setting
from liftbridge.util.quantities import MILLISECOND

logger = logging.getLogger("liftbridge.client")


def milliseconds_of(name: str, duration: object) -> int:
    """Convert a `timedelta`, rounding up because 0 would mean no limit. Raises TypeError for all else."""
    if not isinstance(duration, timedelta):
        seconds = duration if isinstance(duration, (int, float)) else "..."
        raise TypeError(f"{name} is a timedelta, not {duration!r}: write timedelta(seconds={seconds})")
    return -(-duration // timedelta(milliseconds=1))


def setting_milliseconds(setting: Setting, duration: object) -> int:
    """Convert the value of a setting, which may be a whole number of milliseconds.

    Raises:
        ValueError: the number is implausibly small.
        TypeError: it is neither a `timedelta` nor a whole number.
    """
    if not isinstance(duration, SupportsIndex):
        return milliseconds_of(setting.name, duration)
    number = operator.index(duration)
    if number <= 0:  # "no limit" in any unit, or refused by the server
        return number
    if number * MILLISECOND < setting.shortest:
        raise ValueError(f"{_meaning(setting.name, number)}, too short to be meant; {_advice(number)}")
    _warn_once(setting.name, number)
    return number


def check_seconds(name: str, seconds: object) -> None:
    """Raise TypeError for a `timedelta` where seconds are expected, which would fail much later."""
    if isinstance(seconds, timedelta):
        raise TypeError(f"{name} is a number of seconds, not a timedelta: write {seconds.total_seconds():g}")


@lru_cache(maxsize=256)
def _warn_once(name: str, number: int) -> None:
    logger.warning("%s; %s", _meaning(name, number), _advice(number))


def _meaning(name: str, number: int) -> str:
    return f"{name}={number} has no unit, so it counts milliseconds: {number / 1000:.12g} seconds"


def _advice(number: int) -> str:
    return f"write timedelta(seconds={number}) or timedelta(milliseconds={number})"
