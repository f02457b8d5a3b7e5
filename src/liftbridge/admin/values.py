"""Parsers for values that users type: durations, sizes, times, stream positions and headers.

Examples are `1h30m`, `5m ago`, `2026-03-01T12:00:00Z` and `latest`. Every parser raises ValueError with a
message that lists the accepted forms.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, TypeVar

from liftbridge.admin.deferred import lc
from liftbridge.protocol.names import ADDED_HEADERS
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


_Position = TypeVar("_Position")

_AGO = re.compile(r"(\S+) +ago")
_OFFSET = re.compile(r"[0-9]+")
_UNIX = re.compile(r"@([0-9]{1,19})(?:\.([0-9]{1,9}))?")
MAX_OFFSET = INT64_MAX
# A timestamp has 64 bits of nanoseconds, which cover these years.
_FIRST_TIME = datetime(1678, 1, 1, tzinfo=timezone.utc)
_LAST_TIME = datetime(2262, 1, 1, tzinfo=timezone.utc)
TIME_FORMS = "a time such as 2026-03-01T12:00:00Z, '5m ago', now or @1772366400"


def duration(text: str, *, deletes: bool = False) -> timedelta:
    """Parse a duration with units, such as `1h30m`. `deletes` says that older data will be deleted."""
    # Round up, because a limit that was rounded down to 0 would mean "no limit".
    return timedelta(microseconds=-(-_nanoseconds(text, None, deletes=deletes) // MICROSECOND))


def seconds(text: str) -> float:
    """Parse a positive duration into seconds. A number without a unit is in seconds."""
    value = _nanoseconds(text, SECOND) / SECOND
    if not value > 0:
        raise ValueError(f"{text!r} is not a valid duration here: it must be more than 0")
    return value


def _nanoseconds(text: str, bare: int | None, *, deletes: bool = False) -> int:
    try:
        return parse_duration(text, bare, deletes=deletes)
    except ValueError as error:
        raise ValueError(
            f"{text!r} is not a duration{_reason_suffix(error)}: write {DURATION_FORMS}"
        ) from None


def size(text: str) -> int:
    """Parse a size in bytes, with an optional unit as in `10GB`."""
    try:
        return parse_size(text)
    except ValueError as error:
        raise ValueError(f"{text!r} is not a size{_reason_suffix(error)}: write {SIZE_FORMS}") from None


def _reason_suffix(error: ValueError) -> str:
    return f" ({error})" if str(error) else ""


def parse_time(text: str, now: datetime) -> datetime:
    """Parse `now`, a duration followed by `ago`, or an ISO 8601 time (local unless it has a zone)."""
    if text == "now":
        return now
    if ago := _AGO.fullmatch(text):
        try:
            return now - duration(ago[1])
        except OverflowError:
            raise ValueError(f"{text!r} is too far in the past") from None
    try:
        found = datetime.fromisoformat(re.sub(r"[zZ]$", "+00:00", text))
        return found.astimezone() if found.tzinfo is None else found
    except (ValueError, OverflowError):
        raise ValueError(f"{text!r} is not a time: write {TIME_FORMS}") from None


def unix_time(text: str) -> Timestamp:
    """Parse `@` followed by a Unix time.

    The number is in seconds and may have a fraction. An integer that is too large to be seconds is taken as
    milliseconds, microseconds or nanoseconds.
    """
    found = _UNIX.fullmatch(text)
    if found is None:
        raise ValueError(f"{text!r} is not a Unix time: write @ and seconds, such as @1772366400")
    number = int(found[1])
    fraction = found[2]
    units = ((10**17, NANOSECOND), (10**14, MICROSECOND), (10**11, MILLISECOND))
    unit = next((unit for least, unit in units if number >= least), SECOND)
    nanoseconds = number * unit + int((fraction or "0").ljust(9, "0"))
    if nanoseconds > INT64_MAX or (fraction and unit != SECOND):
        raise ValueError(f"{text!r} is too large for a Unix time")
    return lc.Timestamp(nanoseconds)


def time_value(text: str) -> datetime | Timestamp:
    """Parse a time in any of the forms in `TIME_FORMS`."""
    if text.startswith("@"):
        return unix_time(text)
    return _in_range(text, parse_time(text, datetime.now(timezone.utc)))


def _in_range(text: str, found: _Position) -> _Position:
    if isinstance(found, datetime) and not _FIRST_TIME <= found <= _LAST_TIME:
        raise ValueError(
            f"{text!r} is outside the range of message timestamps: write a year from "
            f"{_FIRST_TIME.year} to {_LAST_TIME.year - 1}"
        )
    return found


def start_position(text: str) -> StartPosition:
    """Parse a start position: `new`, `earliest`, `latest`, an offset or a time."""
    words: dict[str, StartPosition] = {"new": "new", "earliest": "earliest", "latest": "latest"}
    if text in words:
        return words[text]
    return _in_range(text, _offset_or_time(text, "new, earliest, latest, an offset"))


def read_position(text: str) -> StartPosition:
    """Parse a start position for reading messages, which may also be `latest-per-key`."""
    return "latest_per_key" if text.replace("-", "_") == "latest_per_key" else start_position(text)


def after_offset(text: str) -> int | None:
    """Parse the condition of an append: an offset, or `none` for a key without messages."""
    if text != "none" and not (_OFFSET.fullmatch(text) and int(text) <= MAX_OFFSET):
        raise ValueError(f"{text!r} is neither an offset nor none")
    return None if text == "none" else int(text)


def stop_position(text: str) -> StopPosition:
    """Parse a stop position: `latest`, an offset or a time. A year such as 9999 stands for no limit."""
    if text == "latest":
        return "latest"
    found = _offset_or_time(text, "latest, an offset")
    return _in_range(text, min(found, _LAST_TIME) if isinstance(found, datetime) else found)


def purge_limit(text: str) -> int | datetime | Timestamp:
    """Parse the offset or time before which messages will be deleted."""
    if ago := _AGO.fullmatch(text):
        duration(ago[1], deletes=True)
    if text in ("new", "earliest", "latest"):
        raise ValueError(f"{text!r} is neither an offset nor a time; --all removes all messages")
    return _in_range(text, _offset_or_time(text, "an offset"))


def _offset_or_time(text: str, words: str) -> int | datetime | Timestamp:
    if text.startswith("@"):
        return unix_time(text)
    if _OFFSET.fullmatch(text):
        if int(text) > MAX_OFFSET:
            raise ValueError(f"{text!r} is greater than any offset")
        return int(text)
    try:
        return parse_time(text, datetime.now(timezone.utc))
    except ValueError:
        raise ValueError(f"{text!r} is not a position: write {words}, or {TIME_FORMS}") from None


def header(text: str) -> tuple[str, bytes]:
    """Parse a header written as `NAME=VALUE`."""
    name, sign, value = text.partition("=")
    if not name or not sign:
        raise ValueError(f"{text!r} is not a header: write NAME=VALUE")
    return check_text(name), raw_bytes(value)


def message_headers(pairs: Iterable[tuple[str, bytes]]) -> dict[str, bytes]:
    """Return the headers of a message to publish. Raises ValueError for one that would not be stored."""
    headers: dict[str, bytes] = {}
    for name, value in pairs:
        if not name.strip():
            raise ValueError("a header has no name: give it one, or remove it")
        if name in ADDED_HEADERS:
            raise ValueError(f"the server sets the header {name!r} itself: choose another name")
        if headers.setdefault(name, value) != value:
            raise ValueError(f"the header {name!r} has two values, but a message stores only one: join them")
    return headers


def raw_bytes(text: str) -> bytes:
    """Return the original bytes of a command-line argument, even if they are not valid UTF-8."""
    return text.encode(errors="surrogateescape")


def check_text(text: str) -> str:
    """Return `text`, or raise ValueError if it is not valid UTF-8, which the API requires."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{text!r} is not valid UTF-8") from None
    return text


def subject_list(text: str) -> list[str]:
    """Parse a comma-separated list of NATS subjects, as the `nats` command does."""
    check_text(text)
    return [subject.strip() for subject in text.split(",")] if "," in text else [text]


def reset_target(text: str) -> ResetTarget:
    """Parse the position to which a consumer group or a work queue is reset."""
    found = start_position(text)
    if isinstance(found, str):  # for a reset, `new` means the same as `latest`
        return "earliest" if found == "earliest" else "latest"
    return found
