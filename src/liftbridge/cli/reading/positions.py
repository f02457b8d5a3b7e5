"""Where reading begins and ends: the flags of `liftbridge subscribe` and `liftbridge events`, and their
checks.

A number is an offset. A Unix time looks like one, so an offset far beyond the end of a partition is refused
with a word on how to write a time. The server would wait for it, in silence and for ever.
"""

from __future__ import annotations

import argparse
import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.values import argument, start_position, stop_position, whole

if TYPE_CHECKING:
    from liftbridge.client import StartPosition, StopPosition, StreamInfo

_NEWEST = re.compile(r"-[0-9]{1,10}")
_UNIX_TIMES = 10**9
"""Greater numbers may be Unix times: this one was in 2001."""


@dataclass(frozen=True)
class Last:
    """The position of the first of the newest messages."""

    count: int


def add_positions(parser: argparse.ArgumentParser) -> None:
    """The flags that say where to begin and to end."""
    group = parser.add_argument_group("positions")
    begin = group.add_mutually_exclusive_group()
    begin.add_argument(
        "--from",
        dest="start",
        type=argument(_start),
        metavar="POSITION",
        help="begin there: an offset, a time, -N for the newest N messages, earliest, latest or new "
        "(default: earliest)",
    )
    begin.add_argument(
        "--last",
        dest="start",
        type=lambda text: Last(whole(1)(text)),
        metavar="N",
        help="begin with the newest N messages",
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
        help="end there, inclusive: an offset, a time, or latest, the newest message there is now",
    )
    end.add_argument(
        "--until-end", action="store_const", const="latest", dest="stop", help="the same as --to latest"
    )
    end.add_argument(
        "--follow", "-f", action="store_true", help="wait for servers that are away for as long as it takes"
    )


def check_positions(
    options: argparse.Namespace, *, reverse: bool = False
) -> tuple[StartPosition | Last, StopPosition]:
    """Where to begin and to end. Raises CommandError when it makes no sense."""
    start: StartPosition | Last = options.start
    if start is None:
        start = "latest" if reverse else "earliest"
    stop: StopPosition = options.stop
    wrong = ""
    if reverse and options.follow:
        wrong = "--reverse ends at the oldest message, so there is nothing to --follow"
    elif reverse and stop == "latest":
        wrong = "--reverse ends at older messages: give --to an offset or a time, or leave it out"
    elif start == "new" and stop == "latest":
        wrong = "between new messages and the newest one there is none; leave one of --from and --to out"
    elif _comparable(start, stop):
        begin, end = _number(start), _number(stop)
        wrong = "--to lies before --from" if (begin < end if reverse else begin > end) else ""
    if is_time(stop) and _number(stop) > time.time_ns():
        wrong = "--to lies in the future: wait for it with a subscription that you end, or give an offset"
    if wrong:
        raise CommandError(wrong, Exit.USAGE)
    return start, stop


def _start(text: str) -> StartPosition | Last:
    """Where to begin: a position, or -N for the newest N messages."""
    if not _NEWEST.fullmatch(text):
        return start_position(text)
    if not int(text):
        raise ValueError(f"{text!r} is no position: --new-only begins with the next message")
    return Last(-int(text))


def is_time(position: object) -> bool:
    return isinstance(position, datetime) or (
        not isinstance(position, (str, int, Last, type(None))) and isinstance(position, lc.Timestamp)
    )


def _comparable(start: object, stop: object) -> bool:
    return (isinstance(start, int) and isinstance(stop, int)) or (is_time(start) and is_time(stop))


def _number(position: object) -> int:
    """An offset, or the nanoseconds of a time."""
    if isinstance(position, int):
        return position
    from liftbridge.client.values import nanoseconds_of

    return nanoseconds_of(position)  # type: ignore[arg-type]


def check_offsets(start: object, stop: object, ends: Mapping[int, int], tell: Callable[[str], None]) -> None:
    """Refuse what can only be a Unix time, and tell of an offset to begin with that is still to come.

    `ends` is from `ends_of`. Raises CommandError.
    """
    end = max(ends.values(), default=-1)
    for flag, position in (("--from", start), ("--to", stop)):
        if not isinstance(position, int) or position <= end + 1:
            continue
        shown = f"the newest message has offset {end}" if end >= 0 else "there is no message yet"
        # A reader may wait for an offset that is near.
        if position >= _UNIX_TIMES and position > 2 * end:
            text = f"{flag} {position}: {shown}; if this is a Unix time, write {flag} @{position}"
            raise CommandError(text, Exit.USAGE)
        if flag == "--from":
            tell(f"offset {position} is still to come: {shown}")


async def ends_of(client: lc.Client, info: StreamInfo, partitions: Sequence[int]) -> dict[int, int]:
    """Return the newest offset of each partition, -1 for none. Raises RpcError if a leader is silent."""
    newest = {}
    for number in partitions:
        partition = info.partitions.get(number)
        if partition is None:
            continue  # reading it says so
        # The leader of a paused partition does not answer for it, and who may read need not be allowed to
        # ask.
        with suppress(lc.PermissionDeniedError):
            if not partition.paused:
                partition = await client.partition(info.name, number)
        newest[number] = partition.newest_offset
    return newest
