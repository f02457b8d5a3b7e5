"""`liftbridge cursor`: reads and sets the stored positions of consumers."""

from __future__ import annotations

import argparse

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, plain
from liftbridge.cli.common.session import Parser, add_call, completes
from liftbridge.cli.common.values import MAX_OFFSET, argument, check_text, whole


def parser() -> argparse.ArgumentParser:
    top = Parser(prog="liftbridge cursor", description="Read and set stored positions.")
    actions = top.add_subparsers(metavar="ACTION", required=True)
    get = actions.add_parser("get", help="print the offset that was stored last")
    _add_place(get)
    add_call(get, _get)
    put = actions.add_parser("set", help="store an offset")
    _add_place(put)
    put.add_argument("offset", type=whole(-MAX_OFFSET - 1, MAX_OFFSET))
    add_call(put, _set)
    return top


def _add_place(action: argparse.ArgumentParser) -> None:
    action.add_argument("cursor", type=argument(check_text), help="name of the cursor")
    completes(action.add_argument("stream", type=argument(check_text)), "stream")
    action.add_argument("--partition", "-p", type=whole(0), default=0, metavar="N", help="(default: 0)")


async def _get(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    offset = await client.fetch_cursor(options.cursor, options.stream, options.partition)
    if offset == -1:
        text = (
            f"there is no cursor {options.cursor!r} for partition {options.partition} of stream "
            f"{options.stream!r}; `liftbridge cursor set` makes one"
        )
        raise CommandError(text, Exit.NOT_FOUND)
    output.result(str(offset), _document(options, offset))


async def _set(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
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
