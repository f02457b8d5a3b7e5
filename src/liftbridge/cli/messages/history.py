"""`liftbridge history`: prints the messages of one key of a keyed stream."""

from __future__ import annotations

import argparse

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.values import check_text, raw_bytes
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument
from liftbridge.cli.common.session import add_client_action, completes
from liftbridge.cli.messages.formats import add_format_flags, formatter_of


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge history",
        description="Print the messages of one key of a keyed stream, oldest first.",
        epilog=f"If the key has no messages, the exit status is {ExitStatus.NOT_FOUND.value}.",
    )
    completes(top.add_argument("stream", type=argument(check_text), help="name of the stream"), "stream")
    top.add_argument("key", help="the key of the messages")
    top.add_argument("--resume", action="store_true", help="resume the partition if it is paused")
    add_format_flags(top)
    add_client_action(top, _history)
    return top


async def _history(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    form = formatter_of(options, several=False)
    try:
        messages = await client.history(options.stream, raw_bytes(options.key), resume=options.resume)
    except ValueError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from error
    if not messages:
        text = f"stream {options.stream!r} has no message with the key {options.key!r}"
        raise CommandError(f"{text}; `liftbridge append` adds one", ExitStatus.NOT_FOUND)
    output.write(b"".join(map(form, messages)))
