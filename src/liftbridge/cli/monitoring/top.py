"""`liftbridge top`: shows a live table of streams and their message rates.

A rate is computed from the change in the newest offsets between two updates, so it counts all stored messages
regardless of how they were published or what retention removes. If the server is temporarily unavailable, the
command shows the error and keeps polling.
"""

from __future__ import annotations

import argparse
import shutil
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from liftbridge.admin.deferred import lc, trio
from liftbridge.admin.formatting import plain, rate_text
from liftbridge.admin.streams.contents import (
    PartitionSummary,
    count_cell,
    fetch_contents,
    offset_count,
    partitions_of,
    problem_of,
    state_of,
    sum_messages,
)
from liftbridge.admin.values import seconds
from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_connection, run
from liftbridge.protocol.names import RESERVED_NAMES
from liftbridge.util.formatting import time_as_text

_ENTER_ALTERNATE_SCREEN = "\x1b[?1049h\x1b[?25l"
_LEAVE_ALTERNATE_SCREEN = "\x1b[?25h\x1b[?1049l"
_CURSOR_HOME = "\x1b[H"
_CLEAR_LINE = "\x1b[K"
_CLEAR_BELOW = "\x1b[J"
_HEADINGS = ("STREAM", "PARTITIONS", "OFFSETS", "MSG/S", "STATE", "LAST RECEIVED", "PROBLEM")

# The partitions of each stream, keyed by the stream's name and creation time.
PartitionsByStream: TypeAlias = Mapping[tuple[str, int], Sequence[PartitionSummary]]


class StreamTableRow(NamedTuple):
    """One stream's row in the table. The field names are the JSON keys."""

    stream: str
    partitions: int
    offsets: int | None
    """The number of stored offsets, or None if it is unknown."""
    rate: float
    state: str
    last_received: int
    """The time at which the last message arrived, or 0 if none has."""
    problem: str | None
    messages: int | None
    messages_exact: bool


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge top", description="Show streams and their message rates until interrupted."
    )
    top.add_argument(
        "--interval",
        "-i",
        type=argument(seconds),
        default=1.0,
        metavar="SECONDS",
        help="time between updates (default: 1)",
    )
    top.add_argument("--count", "-n", type=integer(1), metavar="N", help="stop after N updates")
    top.add_argument(
        "--sort", choices=("rate", "offsets", "name"), default="rate", help="sort order (default: rate)"
    )
    top.add_argument("--all", action="store_true", help="include the server's internal streams")
    add_connection(top)
    top.set_defaults(run=lambda options: run(options, _top, endless=options.count is None))
    return top


async def _top(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    live = output.terminal and not output.as_json
    if live:
        output.write(_ENTER_ALTERNATE_SCREEN.encode())
    try:
        await _poll(options, client, output, live=live)
    finally:
        if live:
            output.write(_LEAVE_ALTERNATE_SCREEN.encode())


async def _poll(options: argparse.Namespace, client: lc.Client, output: CommandOutput, *, live: bool) -> None:
    before = await _partitions(client)
    seen = trio.current_time()
    updates = 0
    problem = ""
    rows: list[StreamTableRow] = []
    while options.count is None or updates < options.count:
        await trio.sleep(options.interval)
        try:
            streams = await _partitions(client)
        except (lc.UnavailableError, lc.DeadlineExceededError) as error:
            problem = f"no response: {error.message}"
            if not live:
                note(problem)
        else:
            problem = ""
            now = trio.current_time()
            rows = [
                _row(key[0], partitions, before.get(key, ()), now - seen)
                for key, partitions in streams.items()
                if options.all or key[0] not in RESERVED_NAMES
            ]
            rows.sort(key=_order(options.sort))
            before = streams
            seen = now
            updates += 1
            if not live:
                await _print(output, rows)
        if live:
            await output.stream(_screen(output, options, rows, problem).encode(errors="backslashreplace"))


async def _partitions(client: lc.Client) -> PartitionsByStream:
    streams = (await client.metadata()).streams.values()
    contents = await fetch_contents(client)
    return {(info.name, info.creation_timestamp): partitions_of(info, contents) for info in streams}


def _row(
    name: str, partitions: Sequence[PartitionSummary], before: Sequence[PartitionSummary], elapsed: float
) -> StreamTableRow:
    earlier = {partition.info.id: partition.newest for partition in before}
    grown = 0
    for partition in partitions:
        newest = partition.newest
        then = earlier.get(partition.info.id, -1)
        if newest is not None and then is not None:
            grown += max(0, newest - then)
    return StreamTableRow(
        name,
        len(partitions),
        offset_count(partitions),
        grown / elapsed,
        state_of(partitions),
        max((partition.received for partition in partitions), default=0),
        problem_of(partitions) or None,
        *sum_messages(partition.total for partition in partitions),
    )


def _order(word: str) -> Callable[[StreamTableRow], Any]:
    if word == "rate":
        return lambda row: (-row.rate, row.stream)
    if word == "offsets":
        return lambda row: (-(row.offsets or 0), row.stream)
    return lambda row: row.stream


def _cells(row: StreamTableRow) -> tuple[object, ...]:
    rate = rate_text(row.rate)
    received = time_as_text(row.last_received)
    problem = row.problem or "-"
    return row.stream, row.partitions, count_cell(row.offsets), rate, row.state, received, problem


async def _print(output: CommandOutput, rows: list[StreamTableRow]) -> None:
    if output.as_json:
        for row in rows:
            output.document(row._asdict() | {"rate": round(row.rate, 3)})
    else:
        await output.stream(output.table_text(_HEADINGS, [_cells(row) for row in rows]).encode())


def _screen(
    output: CommandOutput, options: argparse.Namespace, rows: list[StreamTableRow], problem: str
) -> str:
    """Render one screen, with as many rows as fit and each row cut to the terminal's width."""
    size = shutil.get_terminal_size()
    total = sum(row.rate for row in rows)
    head = problem or f"{len(rows)} streams, {total:.0f} messages a second, every {options.interval:g} s"
    shown = rows[: max(1, size.lines - 4)]
    lines = [plain(head)[: size.columns], ""]
    table = output.table_text(_HEADINGS, [_cells(row) for row in shown]).splitlines()
    # The heading is not cut, because it may contain escape sequences for bold text.
    lines += [table[0], *(line[: size.columns] for line in table[1:])]
    if len(shown) < len(rows):
        lines.append(f"... and {len(rows) - len(shown)} more")
    return _CURSOR_HOME + "".join(f"{line}{_CLEAR_LINE}\r\n" for line in lines) + _CLEAR_BELOW
