"""`liftbridge cursor`: reads and sets the stored positions of consumers."""

from __future__ import annotations

import argparse

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.values import MAX_OFFSET, check_text
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_client_action, completes


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge cursor", description="Read and set cursors (stored consumer positions)."
    )
    actions = top.add_subparsers(metavar="ACTION", required=True)
    get = actions.add_parser("get", help="print the stored offset")
    _add_place(get)
    add_client_action(get, _get)
    put = actions.add_parser("set", help="store an offset")
    _add_place(put)
    put.add_argument("offset", type=integer(-MAX_OFFSET - 1, MAX_OFFSET), help="the offset to store")
    add_client_action(put, _set)
    return top


def _add_place(action: argparse.ArgumentParser) -> None:
    action.add_argument("cursor", type=argument(check_text), help="name of the cursor")
    completes(action.add_argument("stream", type=argument(check_text), help="name of the stream"), "stream")
    action.add_argument(
        "--partition",
        "-p",
        type=integer(0),
        default=0,
        metavar="N",
        help="partition of the stream (default: 0)",
    )


async def _get(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    offset = await client.fetch_cursor(options.cursor, options.stream, options.partition)
    if offset == -1:
        text = (
            f"there is no cursor {options.cursor!r} for partition {options.partition} of stream "
            f"{options.stream!r}; `liftbridge cursor set` creates one"
        )
        raise CommandError(text, ExitStatus.NOT_FOUND)
    output.result(str(offset), _document(options, offset))


async def _set(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    await client.set_cursor(options.cursor, options.stream, options.partition, options.offset)
    place = f"partition {options.partition} of stream {plain(options.stream)}"
    output.result(
        f"cursor {plain(options.cursor)} is at offset {options.offset} of {place}",
        _document(options, options.offset),
    )


def _document(options: argparse.Namespace, offset: int) -> dict[str, object]:
    return {
        "cursor": options.cursor,
        "stream": options.stream,
        "partition": options.partition,
        "offset": offset,
    }
