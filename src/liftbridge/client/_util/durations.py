"""Validation of duration arguments, so that a number in the wrong unit does no harm.

Stream settings are declared as `timedelta`. A bare number is accepted as milliseconds, as in the gRPC API,
but callers usually mean seconds, and a retention time that is a thousand times too short empties a stream. A
bare number therefore has the same lower bound as in the configuration file.
"""

from __future__ import annotations

import logging
import operator
from datetime import timedelta
from functools import lru_cache
from typing import SupportsIndex

from liftbridge.protocol.stream_settings import StreamSettingSpec
from liftbridge.util.quantities import MILLISECOND

logger = logging.getLogger("liftbridge.client")


def milliseconds_of(name: str, duration: object) -> int:
    """Convert a `timedelta` to milliseconds. Raises TypeError for other types.

    The result is rounded up, because a setting of 0 means "no limit".
    """
    if not isinstance(duration, timedelta):
        seconds = duration if isinstance(duration, (int, float)) else "..."
        raise TypeError(f"{name} must be a timedelta, not {duration!r}: write timedelta(seconds={seconds})")
    return -(-duration // timedelta(milliseconds=1))


def setting_milliseconds(setting: StreamSettingSpec, duration: object) -> int:
    """Convert a duration setting, given as a `timedelta` or as an integer of milliseconds.

    Raises:
        ValueError: The integer is implausibly small.
        TypeError: The value has another type.
    """
    if not isinstance(duration, SupportsIndex):
        return milliseconds_of(setting.name, duration)
    number = operator.index(duration)
    if number <= 0:  # the unit does not matter here: the value either means "no limit" or is invalid
        return number
    if number * MILLISECOND < setting.shortest:
        raise ValueError(f"{_meaning(setting.name, number)}, too short to be intended; {_advice(number)}")
    _warn_once(setting.name, number)
    return number


def check_seconds(name: str, seconds: object) -> None:
    """Raise TypeError if an argument in seconds is a `timedelta`, instead of failing when it is used."""
    if isinstance(seconds, timedelta):
        raise TypeError(
            f"{name} must be a number of seconds, not a timedelta: write {seconds.total_seconds():g}"
        )


@lru_cache(maxsize=256)
def _warn_once(name: str, number: int) -> None:
    logger.warning("%s; %s", _meaning(name, number), _advice(number))


def _meaning(name: str, number: int) -> str:
    return f"{name}={number} has no unit, so it counts milliseconds: {number / 1000:.12g} seconds"


def _advice(number: int) -> str:
    return f"write timedelta(seconds={number}) or timedelta(milliseconds={number})"
