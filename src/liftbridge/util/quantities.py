"""Parses and formats durations and sizes as people write them: `1h30m`, `7d`, `10GB`, `512MiB`.

The configuration file, the environment and the command line use this module, so a text has the same meaning
everywhere. Only a duration without a unit differs. It means nanoseconds in the configuration files of the
original server, means seconds in `--timeout 5`, and is invalid elsewhere, so the
caller specifies the unit.

Invariants:
- A text is read exactly, or refused with a ValueError that says why. Nothing silently becomes 0, which means
  "no limit" for many settings.
- Units are case-insensitive, so `1M` is a minute, although systemd and others write a month that way. Only
  `ambiguity` decides which texts are in doubt. Commands that delete data refuse them, and the server warns.

Tests: tests/broker/config/test_config_values.py.
"""

from __future__ import annotations

import re

NANOSECOND = 1
MICROSECOND = 1_000
MILLISECOND = 1_000_000
SECOND = 1_000_000_000
MINUTE = 60 * SECOND
HOUR = 60 * MINUTE
DAY = 24 * HOUR

INT64_MAX = 2**63 - 1

DURATION_FORMS = "numbers with units, such as 90s, 1h30m or 7d"
SIZE_FORMS = "a number of bytes such as 1048576, 512MiB or 10GB"

_TIME_UNITS = {
    "ns": NANOSECOND,
    "us": MICROSECOND,
    "\u00b5s": MICROSECOND,  # micro sign
    "\u03bcs": MICROSECOND,  # Greek mu
    "ms": MILLISECOND,
    "s": SECOND,
    "m": MINUTE,
    "h": HOUR,
    "d": DAY,
    "w": 7 * DAY,
}
# The limit of 30 digits exceeds every valid value, and keeps int() cheap.
_NUMBER = r"(?=\.?[0-9])([0-9]{0,30})(?:\.([0-9]{0,30}))?"
_BARE = re.compile(_NUMBER)
_PART = re.compile(_NUMBER + "(" + "|".join(sorted(_TIME_UNITS, key=len, reverse=True)) + ")")
# Beside hours or seconds, as in 1H30M or 5M30S, nobody means months.
_MINUTES_OR_MONTHS = re.compile(r"\+?([0-9]+\.?[0-9]*|\.[0-9]+)M(?:[0-9.]+[wWdD])*")
_WORDS = re.compile(r"(?<=[0-9])(week|day|hour|minute|min|second|sec)s?")

_WHOLE = re.compile(r"[+-]?(0|[1-9][0-9]*(_[0-9]+)*|0x[0-9a-f]+|0o[0-7]+|0b[01]+)", re.IGNORECASE)
_SIZE = re.compile(r"\+?" + _NUMBER + "([kmgt])(i?)b", re.IGNORECASE)


def parse_duration(text: str, bare: int | None = None, *, deletes: bool = False) -> int:
    """Parse a duration such as "1h30m", "1.5d" or "250MS", and return it in nanoseconds.

    `bare` is the unit, in nanoseconds, of a number without a unit; with None, only 0 may lack a unit.
    `deletes` says that older data will be deleted. Raises ValueError if the text is not a duration, is
    negative, exceeds 292 years, or is ambiguous although it `deletes`.
    """
    if deletes and (doubt := ambiguity(text)):
        raise ValueError(doubt)
    body = (text[1:] if text[:1] in ("+", "-") else text).lower()
    if number := _BARE.fullmatch(body):
        total, rest = _times(number, bare or NANOSECOND)
        if bare is None and (total or rest):
            raise ValueError("it needs a unit")
        if rest:
            raise ValueError("a fraction of a nanosecond")
    else:
        total = _sum_of_parts(body)
    if total > INT64_MAX:
        raise ValueError("too long")
    if total and text.startswith("-"):
        raise ValueError("negative")
    return total


def ambiguity(text: str) -> str:
    """Return why the writer of a duration may mean a much longer one, and what to write instead, or ""."""
    if not (match := _MINUTES_OR_MONTHS.fullmatch(text)) or not float(number := match[1]):
        return ""
    return (
        f"M could mean minutes or months; write {number}m for minutes, or {float(number) * 30:g}d for months"
    )


def _sum_of_parts(body: str) -> int:
    total = 0
    position = 0
    zero = True
    while part := _PART.match(body, position):
        total += _times(part, _TIME_UNITS[part[3]])[0]
        zero = zero and not (part[1] + (part[2] or "")).strip("0")
        position = part.end()
    if position == 0 or position < len(body):
        raise ValueError(_hint(body))
    if not total and not zero:
        raise ValueError("shorter than a nanosecond")
    return total


def _times(number: re.Match[str], unit: int) -> tuple[int, int]:
    """Multiply a decimal number by a unit. Return the integer part, and a remainder that is 0 if exact."""
    fraction = number[2] or ""
    more, rest = divmod(int(fraction or "0") * unit, 10 ** len(fraction))
    return int(number[1] or "0") * unit + more, rest


def _hint(body: str) -> str:
    """Suggest the correct spelling of a near miss such as `3 days`. Return "" for anything else."""
    likely = _WORDS.sub(lambda word: word[1][0], re.sub(r"[\s_]", "", body))
    parts = list(_PART.finditer(likely))
    written = "".join(part[0] for part in parts)
    return f"write {likely}" if parts and written == likely != body and len(likely) < 40 else ""


def parse_whole(text: str) -> int:
    """Return a whole number: decimal, which may have `_` between digits, or with 0x, 0o or 0b.

    Raises ValueError for anything else.
    """
    if len(text) > 70 or not _WHOLE.fullmatch(text):
        raise ValueError
    return int(text, 0)


def parse_size(text: str) -> int:
    """Parse a size in bytes: an integer, or a number with a case-insensitive unit.

    KB, MB, GB and TB are powers of 1000; KiB, MiB, GiB and TiB are powers of 1024. Raises ValueError for
    anything else, a fraction of a byte, a negative number, and one beyond 64 bits.
    """
    if size := _SIZE.fullmatch(text):
        power = "kmgt".index(size[3].lower()) + 1
        number, rest = _times(size, (1024 if size[4] else 1000) ** power)
        if rest:
            raise ValueError("not a whole number of bytes")
    else:
        number = parse_whole(text)
    if not 0 <= number <= INT64_MAX:
        raise ValueError("negative" if number < 0 else "too large")
    return number
