"""`liftbridge top`: shows a live table of streams and their growth.

A rate is the difference of the newest offsets between two updates. So it counts all stored messages, however
they were published and whatever retention removes. An update takes two calls. If a server is unavailable for
a while, the table says so, and the command continues.
"""

from __future__ import annotations

import argparse
import shutil
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from liftbridge.cli.common.deferred import lc, trio
from liftbridge.cli.common.output import Output, note, plain, time_as_text
from liftbridge.cli.common.session import Parser, add_connection, run
from liftbridge.cli.common.values import argument, seconds, whole
from liftbridge.cli.streams.contents import (
    Partition,
    count_cell,
    fetch,
    offset_count,
    partitions_of,
    problem_of,
    state_of,
)
from liftbridge.util.words import RESERVED_NAMES

_ALTERNATE, _MAIN = "\x1b[?1049h\x1b[?25l", "\x1b[?25h\x1b[?1049l"
_HOME, _REST_OF_LINE, _REST = "\x1b[H", "\x1b[K", "\x1b[J"
_HEADINGS = ("STREAM", "PARTITIONS", "OFFSETS", "MSG/S", "STATE", "LAST RECEIVED", "PROBLEM")

# The partitions of each stream, by its name and when it was created.
PartitionsByStream: TypeAlias = Mapping[tuple[str, int], Sequence[Partition]]


class Row(NamedTuple):
    """A stream in one look, with the names that it has in JSON."""

    stream: str
    partitions: int
    messages: int | None
    """Offsets that it has, None when that is not known."""
    rate: float
    state: str
    last_received: int
    """0 for never."""
    problem: str | None


def parser() -> argparse.ArgumentParser:
    top = Parser(prog="liftbridge top", description="Show streams and how fast they grow, until Ctrl-C.")
    top.add_argument(
        "--interval", "-i", type=argument(seconds), default=1.0, metavar="SECONDS", help="(default: 1)"
    )
    top.add_argument("--count", "-n", type=whole(1), metavar="N", help="stop after so many looks")
    top.add_argument("--sort", choices=("rate", "offsets", "name"), default="rate", help="(default: rate)")
    top.add_argument("--all", action="store_true", help="the server's own streams, too")
    add_connection(top)
    top.set_defaults(run=lambda options: run(options, _top, endless=options.count is None))
    return top


async def _top(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    live = output.terminal and not output.as_json
    if live:
        output.write(_ALTERNATE.encode())
    try:
        await _look(options, client, output, live=live)
    finally:
        if live:
            output.write(_MAIN.encode())


async def _look(options: argparse.Namespace, client: lc.Client, output: Output, *, live: bool) -> None:
    before = await _partitions(client)
    seen = trio.current_time()
    looks = 0
    problem = ""
    rows: list[Row] = []
    while options.count is None or looks < options.count:
        await trio.sleep(options.interval)
        try:
            streams = await _partitions(client)
        except (lc.UnavailableError, lc.DeadlineExceededError) as error:
            problem = f"no answer: {error.message}"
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
            before, seen = streams, now
            looks += 1
            if not live:
                await _print(output, rows)
        if live:
            await output.stream(_screen(output, options, rows, problem).encode(errors="backslashreplace"))


async def _partitions(client: lc.Client) -> PartitionsByStream:
    streams = (await client.metadata()).streams.values()
    contents = await fetch(client)
    return {(info.name, info.creation_timestamp): partitions_of(info, contents) for info in streams}


def _row(name: str, partitions: Sequence[Partition], before: Sequence[Partition], elapsed: float) -> Row:
    earlier = {partition.info.id: partition.newest for partition in before}
    grown = 0
    for partition in partitions:
        newest, then = partition.newest, earlier.get(partition.info.id, -1)
        if newest is not None and then is not None:
            grown += max(0, newest - then)
    return Row(
        name,
        len(partitions),
        offset_count(partitions),
        grown / elapsed,
        state_of(partitions),
        max((partition.received for partition in partitions), default=0),
        problem_of(partitions) or None,
    )


def _order(word: str) -> Callable[[Row], Any]:
    if word == "rate":
        return lambda row: (-row.rate, row.stream)
    if word == "offsets":
        return lambda row: (-(row.messages or 0), row.stream)
    return lambda row: row.stream


def _cells(row: Row) -> tuple[object, ...]:
    rate = f"{row.rate:.1f}" if 0 < row.rate < 10 else f"{row.rate:.0f}"
    received, problem = time_as_text(row.last_received), row.problem or "-"
    return row.stream, row.partitions, count_cell(row.messages), rate, row.state, received, problem


async def _print(output: Output, rows: list[Row]) -> None:
    if output.as_json:
        for row in rows:
            output.document(row._asdict() | {"rate": round(row.rate, 3)})
    else:
        await output.stream(output.table_text(_HEADINGS, [_cells(row) for row in rows]).encode())


def _screen(output: Output, options: argparse.Namespace, rows: list[Row], problem: str) -> str:
    """What a terminal is to show: as many rows as fit, each cut off at its edge."""
    size = shutil.get_terminal_size()
    total = sum(row.rate for row in rows)
    head = problem or f"{len(rows)} streams, {total:.0f} messages a second, every {options.interval:g} s"
    shown = rows[: max(1, size.lines - 4)]
    lines = [plain(head)[: size.columns], ""]
    table = output.table_text(_HEADINGS, [_cells(row) for row in shown]).splitlines()
    # The heading's first characters may be those that make it bold.
    lines += [table[0], *(line[: size.columns] for line in table[1:])]
    if len(shown) < len(rows):
        lines.append(f"... and {len(rows) - len(shown)} more")
    return _HOME + "".join(f"{line}{_REST_OF_LINE}\r\n" for line in lines) + _REST
