"""Parsing of command line values and formatting of output, without a server."""

from datetime import datetime, timedelta, timezone

import pytest

from liftbridge.admin.formatting import bytes_as_text, plain
from liftbridge.admin.values import (
    duration,
    header,
    message_headers,
    parse_time,
    purge_limit,
    seconds,
    size,
    start_position,
    stop_position,
    time_value,
)
from liftbridge.util.formatting import time_as_text

NOW = datetime(2026, 3, 1, 12, tzinfo=timezone.utc)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("90s", timedelta(seconds=90)),
        ("1h30m", timedelta(minutes=90)),
        ("1.5h", timedelta(minutes=90)),
        ("250ms", timedelta(milliseconds=250)),
        ("1w1d", timedelta(days=8)),
        ("0s", timedelta()),
        ("0", timedelta()),
        ("5ns", timedelta(microseconds=1)),
    ],
)
def test_valid_durations_are_parsed(text, found):
    assert duration(text) == found


@pytest.mark.parametrize("text", ["", "5", "h", "-5m", "5 m", "1y", "1h30", "9" * 30 + "w"])
def test_invalid_duration_is_rejected(text):
    with pytest.raises(ValueError, match="duration"):
        duration(text)


def test_valid_sizes_are_parsed():
    assert [size(text) for text in ("1024", "10GB", "10GiB", "0")] == [1024, 10**10, 10 << 30, 0]
    for wrong in ("10G", "-1", "9000000TiB", "ten"):
        with pytest.raises(ValueError, match=r"is not a size.*10GB"):
            size(wrong)


@pytest.mark.parametrize(("text", "found"), [("5", 5.0), ("0.5", 0.5), ("1m", 60.0)])
def test_seconds_may_have_a_unit(text, found):
    assert seconds(text) == found


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("now", NOW),
        ("5m ago", NOW - timedelta(minutes=5)),
        ("1d12h ago", NOW - timedelta(hours=36)),
        ("2026-02-28T23:59:59Z", datetime(2026, 2, 28, 23, 59, 59, tzinfo=timezone.utc)),
        ("2026-02-28T23:59:59.5+01:00", datetime(2026, 2, 28, 22, 59, 59, 500000, tzinfo=timezone.utc)),
        ("2026-02-28", datetime(2026, 2, 28).astimezone()),
        ("2026-02-28 10:00", datetime(2026, 2, 28, 10).astimezone()),
    ],
)
def test_valid_times_are_parsed(text, found):
    # Python 3.10 reads fractions of three or six digits only.
    assert parse_time(text.replace(".5", ".500"), NOW) == found


@pytest.mark.parametrize(
    "text", ["", "5m", "ago", "5x ago", "2026-13-01", "tomorrow", "9999w9999w9999w9999w ago"]
)
def test_invalid_time_is_rejected(text):
    with pytest.raises(ValueError, match=r"not a time|not a duration|too far in the past|longer than any"):
        parse_time(text, datetime(1, 1, 2, tzinfo=timezone.utc))


def test_valid_positions_are_parsed():
    assert [start_position(word) for word in ("new", "earliest", "latest", "0", "17")] == [
        *("new", "earliest", "latest"),
        *(0, 17),
    ]
    assert [stop_position(word) for word in ("latest", "3")] == ["latest", 3]
    assert isinstance(start_position("1m ago"), datetime)
    for wrong in ("new", "earliest", "-1", "1.5", "²"):
        with pytest.raises(ValueError, match="is not a position"):
            stop_position(wrong)


@pytest.mark.parametrize("parse", [start_position, purge_limit, time_value])
@pytest.mark.parametrize("text", ["0450-01-01T00:00:00Z", "9000-01-01T00:00:00Z"])
def test_time_that_no_timestamp_can_hold_is_rejected(parse, text):
    with pytest.raises(ValueError, match="write a year from 1678 to 2261"):
        parse(text)


def test_read_may_stop_in_the_far_future():
    assert stop_position("9999-12-30T00:00:00Z").timestamp() * 1e9 < 2**63


@pytest.mark.parametrize(
    ("names", "text"),
    [(["a", "a"], "two values"), ([" "], "no name"), (["subject"], "itself"), (["reply"], "itself")],
)
def test_header_that_would_not_be_stored_is_rejected(names, text):
    with pytest.raises(ValueError, match=text):
        message_headers((name, b"%d" % number) for number, name in enumerate(names))


def test_header_is_split_at_the_first_equals_sign():
    assert header("a=b=c") == ("a", b"b=c")
    assert header("a=") == ("a", b"")
    assert header("a=\udcff") == ("a", b"\xff")
    for wrong in ("a", "=b", ""):
        with pytest.raises(ValueError, match="NAME=VALUE"):
            header(wrong)


def test_control_characters_are_escaped():
    nasty = "\x1b]0;title\x07\u202e\x9b2J\r\n\t\x00"
    assert plain(nasty).isprintable()
    assert plain("ümlaut 漢字 🙂") == "ümlaut 漢字 🙂"
    assert bytes_as_text(b"\xff\x1b") == "\\xff\\x1b"


def test_times_are_printed_in_utc():
    assert time_as_text(0) == "-"
    assert time_as_text(1_772_366_400_123_456_789) == "2026-03-01T12:00:00.123Z"
    assert time_as_text(2**63 - 1) == "2262-04-11T23:47:16.854Z"
