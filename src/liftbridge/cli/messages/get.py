"""`liftbridge get`: prints the newest message of a key or subject.

With compaction, this reads a stream as a key-value store. A pipe receives the value unchanged; on a terminal,
control characters are escaped.
"""

from __future__ import annotations

import argparse

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import bytes_as_text
from liftbridge.admin.values import check_text, raw_bytes
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_client_action, completes
from liftbridge.cli.messages.filters import add_header_filter, check_filter, headers_of
from liftbridge.cli.messages.formats import add_format_flags, formatter_of


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge get",
        description="Print the value of the newest message that matches a key, a subject or headers.",
        epilog="Without a filter, print the newest message of the stream. If no message matches, the exit "
        f"status is {ExitStatus.NOT_FOUND.value}.",
    )
    completes(top.add_argument("stream", type=argument(check_text), help="name of the stream"), "stream")
    top.add_argument("key", nargs="?", help="the key of the message")
    top.add_argument(
        "--subject",
        type=argument(check_text),
        metavar="SUBJECT",
        help="subject of the message; wildcards are allowed",
    )
    add_header_filter(top)
    top.add_argument(
        "--partition", "-p", type=integer(0), metavar="N", help="search only this partition (default: all)"
    )
    top.add_argument("--resume", action="store_true", help="resume paused partitions")
    add_format_flags(top)
    add_client_action(top, _get)
    return top


async def _get(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    key = None if options.key is None else raw_bytes(options.key)
    headers = headers_of(options)
    check_filter(None if options.subject is None else [options.subject], None, headers)
    message = None
    if headers is not None:
        message = await client.latest(
            options.stream,
            key=key,
            subject=options.subject,
            headers=headers,
            partition=options.partition,
            resume=options.resume,
        )
    if message is None:
        raise CommandError(_missing(options), ExitStatus.NOT_FOUND)
    if options.json or options.raw or options.null or options.verbose or options.format is not None:
        output.write(formatter_of(options, several=False)(message))
    elif output.terminal:
        output.line(bytes_as_text(message.value))
    else:
        output.write(message.value + b"\n")


def _missing(options: argparse.Namespace) -> str:
    where = f"stream {options.stream!r}"
    if options.partition is not None:
        where = f"partition {options.partition} of {where}"
    named = [
        ("key", options.key),
        ("subject", options.subject),
        *(("header", text) for text in options.header),
    ]
    criteria = " and ".join(f"the {kind} {text!r}" for kind, text in named if text is not None)
    if not criteria:
        return f"{where} has no messages; `liftbridge publish` adds one"
    return f"{where} has no message with {criteria}; `liftbridge subscribe --verbose` shows what it has"
