"""Compares published plain NATS messages with a stream and the gaps that servers have logged."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

DAY = 86400
_TIME = r"(?:\d{4}-\d\d-\d\d )?(\d\d):(\d\d):(\d\d\.\d)"
_GAP = re.compile(rf"WARN.* between {_TIME} and {_TIME} UTC may be missing from (\S+)/\d+: ")

Period = tuple[float, float]


def logged_gaps(log: str, stream: str) -> list[Period]:
    """Return the gaps of a stream in seconds of the day."""

    def seconds(hours: str, minutes: str, rest: str) -> float:
        return int(hours) * 3600 + int(minutes) * 60 + float(rest)

    return [
        (seconds(*found[:3]), seconds(*found[3:6]) + 0.1) for found in _GAP.findall(log) if found[6] == stream
    ]


def gap_reports(log: str) -> list[str]:
    """Return the lines that report a gap, whether of one partition or of all."""
    return [line for line in log.splitlines() if " UTC may be missing" in line]


def with_clock_errors(gaps: Sequence[Period], errors: Collection[float]) -> list[Period]:
    """Return what the gaps may be in true time. Their ends can come from different clocks."""
    return [
        (begin - one, end - other)
        for begin, end in gaps
        for one in errors
        for other in errors
        if (end - other - begin + one) % DAY < DAY / 2
    ]


def touches(period: Period, gap: Period) -> bool:
    return (period[1] - gap[0]) % DAY <= (gap[1] - gap[0]) % DAY + period[1] - period[0]


def check_losses(
    published: Mapping[bytes, Period], stored: Sequence[bytes], gaps: Sequence[Period]
) -> list[str]:
    """Check that each message is stored, or that the period in which it was sent touches a gap."""
    lost = sorted(published.keys() - set(stored), key=published.__getitem__)
    lost = [value for value in lost if not any(touches(published[value], gap) for gap in gaps)]
    return (
        [f"{len(lost)} plain messages are lost without a report: {lost[0]!r} to {lost[-1]!r}"] if lost else []
    )


def check_once_and_in_order(stored: Sequence[bytes]) -> list[str]:
    """Check distinct messages of the form PUBLISHER-NUMBER."""
    if repeated := [value for value, count in Counter(stored).items() if count > 1]:
        return [f"{len(repeated)} plain messages are stored more than once, such as {repeated[0]!r}"]
    newest: dict[bytes, int] = {}
    for value in stored:
        publisher, number = value.split(b"-")
        if int(number) < newest.get(publisher, 0):
            return [f"the plain message {value!r} is stored after number {newest[publisher]}"]
        newest[publisher] = int(number)
    return []
