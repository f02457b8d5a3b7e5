"""`liftbridge get`: prints the newest message of a key or subject.

With compaction, this reads a stream as a key-value store. The value goes into a pipe as it is. A terminal
gets it with escapes, because a value may contain control characters.
"""

from __future__ import annotations

import argparse

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, bytes_as_text
from liftbridge.cli.common.session import Parser, add_call, completes
from liftbridge.cli.common.values import argument, check_text, raw_bytes, whole
from liftbridge.cli.reading.message_format import add_forms
from liftbridge.cli.reading.messages import add_header_filter, check_filter, form_of, headers_of


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="liftbridge get",
        description="Print the value of the newest message with a key, a subject or headers.",
        epilog="Without any of them it is the newest message of the stream. If there is none, the status is "
        f"{Exit.NOT_FOUND.value}.",
    )
    completes(top.add_argument("stream", type=argument(check_text)), "stream")
    top.add_argument("key", nargs="?", help="the key of the message")
    top.add_argument(
        "--subject", type=argument(check_text), metavar="SUBJECT", help="its subject; may have wildcards"
    )
    add_header_filter(top)
    top.add_argument("--partition", "-p", type=whole(0), metavar="N", help="only this one (default: all)")
    top.add_argument("--resume", action="store_true", help="resume partitions that are paused")
    add_forms(top)
    add_call(top, _get)
    return top


async def _get(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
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
        raise CommandError(_missing(options), Exit.NOT_FOUND)
    if options.json or options.raw or options.null or options.verbose or options.format is not None:
        output.write(form_of(options, several=False)(message))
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
    wanted = " and ".join(f"the {kind} {text!r}" for kind, text in named if text is not None)
    if not wanted:
        return f"{where} has no messages; `liftbridge publish` adds one"
    return f"{where} has no message with {wanted}; `liftbridge subscribe --verbose` shows what it has"
