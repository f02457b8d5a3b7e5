"""`liftbridge append`: stores messages of one key atomically, optionally on a condition."""

from __future__ import annotations

import argparse

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.values import after_offset, check_text, header, message_headers, raw_bytes
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument
from liftbridge.cli.common.session import add_client_action, completes
from liftbridge.cli.messages.publish.results import print_ack


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge append",
        description="Store messages of one key in a keyed stream: all of them, or none. Print the offset of "
        "the last one.",
        epilog=f"If --after does not hold, the exit status is {ExitStatus.CONFLICT.value}.",
    )
    completes(top.add_argument("stream", type=argument(check_text), help="name of the stream"), "stream")
    top.add_argument("key", type=raw_bytes, help="the key of the messages")
    top.add_argument("values", nargs="+", type=raw_bytes, metavar="value", help="a message")
    top.add_argument(
        "--after",
        type=argument(after_offset),
        default=argparse.SUPPRESS,
        metavar="OFFSET",
        help="the offset that the newest message of the key must have, or none if it must have no messages",
    )
    top.add_argument(
        "--header",
        action="append",
        default=[],
        type=argument(header),
        metavar="NAME=VALUE",
        help="add this header to each message; may be repeated",
    )
    top.add_argument("--ack", choices=("leader", "all"), default="all", help="ack policy (default: all)")
    add_client_action(top, _append)
    return top


async def _append(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    if b"-" in options.values:
        output.note('the message is a dash; write "$(cat)" instead to append standard input')
    try:
        ack = await client.append(
            options.stream,
            options.key,
            options.values,
            after=getattr(options, "after", lc.ANY_OFFSET),
            headers=message_headers(options.header),
            ack_policy=lc.AckPolicy[options.ack.upper()],
        )
    except ValueError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from error
    print_ack(output, ack, options.stream, verbose=True)
