"""The start and stop position flags of `liftbridge subscribe` and `liftbridge events`.

A plain number is an offset. Because a Unix time looks the same, an offset far beyond the end of a partition
is rejected with a hint on how to write a time. Otherwise the server would silently wait for that
offset forever.
"""

from __future__ import annotations

import argparse
import re
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.reading.subscriptions import LastNStartPosition, is_time
from liftbridge.admin.values import read_position, stop_position
from liftbridge.cli.common.parsing import argument, integer

if TYPE_CHECKING:
    from liftbridge.client import StartPosition, StopPosition

_NEWEST = re.compile(r"-[0-9]{1,10}")
_MIN_UNIX_TIME = 10**9
"""The smallest number that is suspected to be a Unix time (September 2001)."""


def add_positions(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("positions")
    begin = group.add_mutually_exclusive_group()
    begin.add_argument(
        "--from",
        dest="start",
        type=argument(_start),
        metavar="POSITION",
        help="start position: an offset, a time, -N for the newest N messages, earliest, latest, new, or "
        "latest-per-key in a keyed stream (default: earliest)",
    )
    begin.add_argument(
        "--last",
        dest="start",
        type=lambda text: LastNStartPosition(integer(1)(text)),
        metavar="N",
        help="start with the newest N messages",
    )
    begin.add_argument(
        "--new-only", action="store_const", const="new", dest="start", help="the same as --from new"
    )
    end = group.add_mutually_exclusive_group()
    end.add_argument(
        "--to",
        dest="stop",
        type=argument(stop_position),
        metavar="POSITION",
        help="stop position, inclusive: an offset, a time, or latest for the currently newest message",
    )
    end.add_argument(
        "--until-end", action="store_const", const="latest", dest="stop", help="the same as --to latest"
    )
    end.add_argument(
        "--follow",
        "-f",
        action="store_true",
        help="keep reconnecting however long the servers are unavailable",
    )


def check_positions(
    options: argparse.Namespace, *, reverse: bool = False
) -> tuple[StartPosition | LastNStartPosition, StopPosition]:
    """Return the start and stop positions. Raises CommandError if the flags contradict each other."""
    start: StartPosition | LastNStartPosition = options.start
    if start is None:
        start = "latest" if reverse else "earliest"
    stop: StopPosition = options.stop
    wrong = ""
    if start == "latest_per_key" and (
        reverse or stop not in (None, "latest") or getattr(options, "read_replica", False)
    ):
        wrong = "--from latest-per-key allows no --reverse, no --read-replica, and no --to but latest"
    elif reverse and options.follow:
        wrong = "--reverse ends at the oldest message, so there is nothing to --follow"
    elif reverse and stop == "latest":
        wrong = "--reverse ends at older messages: give --to an offset or a time, or leave it out"
    elif start == "new" and stop == "latest":
        wrong = "no message lies between --from new and --to latest; omit one of them"
    elif _comparable(start, stop):
        begin = _number(start)
        end = _number(stop)
        wrong = "--to is before --from" if (begin < end if reverse else begin > end) else ""
    if is_time(stop) and _number(stop) > time.time_ns():
        wrong = "--to is in the future: omit it and interrupt the command later, or give an offset"
    if wrong:
        raise CommandError(wrong, ExitStatus.USAGE)
    return start, stop


def _start(text: str) -> StartPosition | LastNStartPosition:
    """Parse a start position, or -N for the newest N messages."""
    if not _NEWEST.fullmatch(text):
        return read_position(text)
    if not int(text):
        raise ValueError(
            f"{text!r} is not a position: --new-only begins with the next message, so use that instead"
        )
    return LastNStartPosition(-int(text))


def _comparable(start: object, stop: object) -> bool:
    return (isinstance(start, int) and isinstance(stop, int)) or (is_time(start) and is_time(stop))


def _number(position: object) -> int:
    """Convert a position to an integer: an offset stays as it is, and a time becomes nanoseconds."""
    if isinstance(position, int):
        return position
    from liftbridge.client.values import nanoseconds_of

    return nanoseconds_of(position)  # type: ignore[arg-type]


def check_offsets_name_partition(
    options: argparse.Namespace, start: object, stop: object, count: int
) -> None:
    """Reject an offset that would apply to `count` partitions without being meant to. Raises CommandError."""
    has_offset = isinstance(stop, int) or (isinstance(start, int) and start != 0)
    if has_offset and count > 1 and options.partition is None and not options.all_partitions:
        raise CommandError(
            f"stream {options.stream!r} has several partitions, each with its own offsets; name the "
            "partition of the offset with --partition, or apply it to each with --all-partitions",
            ExitStatus.USAGE,
        )


def check_offsets(start: object, stop: object, ends: Mapping[int, int], warn: Callable[[str], None]) -> None:
    """Reject an offset that looks like a Unix time, and warn if the start offset does not exist yet.

    `ends` has the newest offset of each partition. Raises CommandError.
    """
    end = max(ends.values(), default=-1)
    for flag, position in (("--from", start), ("--to", stop)):
        if not isinstance(position, int) or position <= end + 1:
            continue
        shown = f"the newest message has offset {end}" if end >= 0 else "there is no message yet"
        # Waiting for an offset shortly after the end is legitimate.
        if position >= _MIN_UNIX_TIME and position > 2 * end:
            text = f"{flag} {position}: {shown}; if this is a Unix time, write {flag} @{position}"
            raise CommandError(text, ExitStatus.USAGE)
        if flag == "--from":
            warn(f"offset {position} does not exist yet: {shown}")
