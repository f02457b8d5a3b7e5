"""Parses values of the command line: `1h30m`, `5m ago`, `2026-03-01T12:00:00Z`, `latest`, numbers, headers.

All functions raise ValueError with a text that names the accepted forms. argparse and the commands turn it
into an error of the command line.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, TypeVar

from liftbridge.cli.common.deferred import lc
from liftbridge.util.quantities import (
    DURATION_FORMS,
    INT64_MAX,
    MICROSECOND,
    MILLISECOND,
    NANOSECOND,
    SECOND,
    SIZE_FORMS,
    parse_duration,
    parse_size,
)

if TYPE_CHECKING:
    from liftbridge.client import ResetTarget, StartPosition, StopPosition, Timestamp

_T = TypeVar("_T")

_AGO = re.compile(r"(\S+) +ago")
_OFFSET = re.compile(r"[0-9]+")
_UNIX = re.compile(r"@([0-9]{1,19})(?:\.([0-9]{1,9}))?")
MAX_OFFSET = INT64_MAX
TIME_FORMS = "a time such as 2026-03-01T12:00:00Z, '5m ago', now or @1772366400"
LOG_DIRECTORIES = "a data directory, its streams directory, the directory of a stream, or that of a partition"


def duration(text: str) -> timedelta:
    """A duration: numbers with units, as in `1h30m`."""
    # Rounded up: where it is a limit, 0 would mean that there is none.
    return timedelta(microseconds=-(-_nanoseconds(text, None) // MICROSECOND))


def seconds(text: str) -> float:
    """A positive duration in seconds; a bare number counts as seconds."""
    value = _nanoseconds(text, SECOND) / SECOND
    if not value > 0:
        raise ValueError(f"{text!r} is no time to wait: it must be more than 0")
    return value


def _nanoseconds(text: str, bare: int | None) -> int:
    try:
        return parse_duration(text, bare)
    except ValueError as error:
        raise ValueError(f"{text!r} is no duration{_because(error)}: write {DURATION_FORMS}") from None


def size(text: str) -> int:
    """A number of bytes, which may have a unit, as in `10GB`."""
    try:
        return parse_size(text)
    except ValueError as error:
        raise ValueError(f"{text!r} is no size{_because(error)}: write {SIZE_FORMS}") from None


def _because(error: ValueError) -> str:
    return f" ({error})" if str(error) else ""


def moment(text: str, now: datetime) -> datetime:
    """A time: ISO 8601, in the local time zone unless it names one, `now`, or a duration with `ago`."""
    if text == "now":
        return now
    if ago := _AGO.fullmatch(text):
        try:
            return now - duration(ago[1])
        except OverflowError:
            raise ValueError(f"{text!r} is before all times") from None
    try:
        found = datetime.fromisoformat(re.sub(r"[zZ]$", "+00:00", text))
        return found.astimezone() if found.tzinfo is None else found
    except (ValueError, OverflowError):
        raise ValueError(f"{text!r} is no time: write {TIME_FORMS}") from None


def unix_time(text: str) -> Timestamp:
    """A Unix time after `@`: seconds, which may have a fraction, or a whole number of milliseconds,
    microseconds or nanoseconds. Numbers of that size cannot be seconds."""
    found = _UNIX.fullmatch(text)
    if found is None:
        raise ValueError(f"{text!r} is no Unix time: write @ and seconds, such as @1772366400")
    number, fraction = int(found[1]), found[2]
    units = ((10**17, NANOSECOND), (10**14, MICROSECOND), (10**11, MILLISECOND))
    unit = next((unit for least, unit in units if number >= least), SECOND)
    nanoseconds = number * unit + int((fraction or "0").ljust(9, "0"))
    if nanoseconds > INT64_MAX or (fraction and unit != SECOND):
        raise ValueError(f"{text!r} is no time: it is greater than any")
    return lc.Timestamp(nanoseconds)


def start_position(text: str) -> StartPosition:
    """Where to begin: `new`, `earliest`, `latest`, an offset or a time."""
    words: dict[str, StartPosition] = {"new": "new", "earliest": "earliest", "latest": "latest"}
    if text in words:
        return words[text]
    return _offset_or_time(text, "new, earliest, latest, an offset")


def stop_position(text: str) -> StopPosition:
    """Where to end: `latest`, an offset or a time."""
    return "latest" if text == "latest" else _offset_or_time(text, "latest, an offset")


def _offset_or_time(text: str, words: str) -> int | datetime | Timestamp:
    if text.startswith("@"):
        return unix_time(text)
    if _OFFSET.fullmatch(text):
        if int(text) > MAX_OFFSET:
            raise ValueError(f"{text!r} is greater than any offset")
        return int(text)
    try:
        return moment(text, datetime.now(timezone.utc))
    except ValueError:
        raise ValueError(f"{text!r} is no position: write {words}, or {TIME_FORMS}") from None


def whole(minimum: int, maximum: int = 2**31 - 1) -> Callable[[str], int]:
    """The type of an argument that is a whole number within bounds, those of the API by default."""

    def parsed(text: str) -> int:
        if not re.fullmatch(r"-?[0-9]{1,19}", text) or not minimum <= int(text) <= maximum:
            raise argparse.ArgumentTypeError(f"{text!r} is no whole number from {minimum} to {maximum}")
        return int(text)

    return parsed


def header(text: str) -> tuple[str, bytes]:
    """A header: `NAME=VALUE`."""
    name, sign, value = text.partition("=")
    if not name or not sign:
        raise ValueError(f"{text!r} is no header: write NAME=VALUE")
    return check_text(name), raw_bytes(value)


def raw_bytes(text: str) -> bytes:
    """An argument as the bytes it was given as."""
    return text.encode(errors="surrogateescape")


def check_text(text: str) -> str:
    """An argument that must be text for the API. Raises ValueError when it is no UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{text!r} is no UTF-8") from None
    return text


def argument(parse: Callable[[str], _T]) -> Callable[[str], _T]:
    """`parse` as the `type` of an argument: argparse hides the texts of ValueErrors."""

    def parsed(text: str) -> _T:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return parsed


def subject_list(text: str) -> list[str]:
    """Read NATS subjects that are separated by commas, as the command `nats` does."""
    check_text(text)
    return [subject.strip() for subject in text.split(",")] if "," in text else [text]


def reset_target(text: str) -> ResetTarget:
    """Where a group or a queue continues."""
    found = start_position(text)
    if isinstance(found, str):  # `new` and `latest` differ for subscriptions only
        return "earliest" if found == "earliest" else "latest"
    return found
