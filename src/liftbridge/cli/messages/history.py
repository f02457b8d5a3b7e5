"""`liftbridge history`: prints the messages of one key of a keyed stream."""

from __future__ import annotations

import argparse

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.values import MAX_OFFSET, check_text, raw_bytes
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_client_action, completes
from liftbridge.cli.messages.formats import add_format_flags, formatter_of

PAGE_MESSAGES = 1000


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge history",
        description="Print the messages of one key of a keyed stream, oldest first.",
        epilog=f"If there is no such message, the exit status is {ExitStatus.NOT_FOUND.value}.",
    )
    completes(top.add_argument("stream", type=argument(check_text), help="name of the stream"), "stream")
    top.add_argument("key", help="the key of the messages")
    top.add_argument(
        "--from", dest="start", type=integer(0, MAX_OFFSET), metavar="OFFSET", help="begin at this offset"
    )
    top.add_argument("--count", "-n", type=integer(1), metavar="N", help="stop after N messages")
    top.add_argument("--reverse", action="store_true", help="read from newest to oldest")
    top.add_argument("--resume", action="store_true", help="resume the partition if it is paused")
    add_format_flags(top)
    add_client_action(top, _history)
    return top


async def _history(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    form = formatter_of(options, several=False)
    key = raw_bytes(options.key)
    start = options.start
    printed = 0
    while printed != options.count and start != -1:
        limit = min(PAGE_MESSAGES, options.count - printed) if options.count else PAGE_MESSAGES
        try:
            page = await client.history(
                options.stream, key, start=start, limit=limit, reverse=options.reverse, resume=options.resume
            )
        except ValueError as error:
            raise CommandError(str(error), ExitStatus.USAGE) from error
        if not page and not printed:
            raise _not_found(options, page)
        await output.stream(b"".join(map(form, page)))
        if page.truncated:
            where = f" before offset {min(each.offset for each in page)}" if page else ""
            output.note(
                f"the history is incomplete: messages of this key{where} were removed; `liftbridge stream "
                f"info {options.stream}` shows what the stream keeps"
            )
        if len(page) < limit:
            break
        start = page[-1].offset + (-1 if options.reverse else 1)
        printed = printed + limit


def _not_found(options: argparse.Namespace, page: lc.KeyHistory) -> CommandError:
    text = f"stream {options.stream!r} has no message with the key {options.key!r}"
    if options.start is not None:
        text += f" {'up to' if options.reverse else 'from'} offset {options.start}"
    if page.truncated is not False:
        text += ", but earlier ones " + ("were removed" if page.truncated else "may have been removed")
    return CommandError(f"{text}; `liftbridge append` adds one", ExitStatus.NOT_FOUND)
