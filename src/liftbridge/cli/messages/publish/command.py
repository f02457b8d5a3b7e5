"""`liftbridge publish`: publishes one message, or all messages in a file or a pipe.

By default the name is a NATS subject, and every stream that records the subject gets the message. With
`--stream` it is a stream name, which allows choosing partitions and keeping many messages in flight; a
message without an ack is then resent and stored only once. With `--nats` the command sends plain
messages to NATS and bypasses the Liftbridge server.

The first failure stops the command, once the acks of earlier messages have arrived. The error names the
failed message and counts the messages that were stored, were refused, or have an unknown outcome.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from functools import partial

from liftbridge.admin.deferred import lc, trio
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.publishing.csv_input import separator_value
from liftbridge.admin.publishing.input_formats import INPUT_FORMATS
from liftbridge.admin.publishing.text_input import known_encoding
from liftbridge.admin.values import MAX_OFFSET, check_text, duration, header, message_headers, time_value
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_connection, completes, run, run_local
from liftbridge.cli.messages.publish.to_nats import publish_to_nats
from liftbridge.cli.messages.publish.to_stream import PARTITIONERS, publish_to_stream
from liftbridge.cli.messages.publish.to_subject import publish_to_subject

_ACKS = ("leader", "all", "none")


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge publish",
        description="Publish a message on a NATS subject or to a stream. Without VALUE, publish each line "
        "of standard input.",
    )
    top.add_argument("name", type=argument(check_text), help="NATS subject, or a stream name with --stream")
    top.add_argument("value", nargs="?", help="the message; if omitted, messages are read from the input")
    top.add_argument(
        "--stream", "-s", action="store_true", help="treat NAME as a stream instead of a subject"
    )
    where = top.add_argument_group("to a stream")
    where.add_argument(
        "--partition",
        "-p",
        type=integer(0),
        metavar="N",
        help="partition to publish to (default: that of the key, or 0 without a key)",
    )
    where.add_argument(
        "--partitioner",
        choices=PARTITIONERS,
        help="choose each message's partition by key (default) or round-robin",
    )
    where.add_argument(
        "--expected-offset",
        type=integer(0, MAX_OFFSET),
        metavar="N",
        help="store the message only if it gets this offset",
    )
    where.add_argument(
        "--at-least-once",
        action="store_true",
        help="also resend messages that were refused for a temporary reason",
    )
    what = top.add_argument_group("messages")
    what.add_argument("--key", "-k", metavar="KEY", help="message key")
    what.add_argument(
        "--key-separator",
        metavar="TEXT",
        help="split each line into key and value at this text; \\t is a tab",
    )
    what.add_argument(
        "--key-column",
        metavar="NAME",
        help="the column of the key with --input csv (default: key, if it exists); with --input json, "
        "publish each object unchanged, with the key in this field",
    )
    what.add_argument(
        "--separator",
        type=argument(separator_value),
        metavar="CHARACTER",
        help="what separates cells with --input csv; \\t is a tab (default: the comma, semicolon, tab or "
        "vertical bar in the first row)",
    )
    what.add_argument(
        "--unescape",
        action="store_true",
        help="with --input csv, remove the apostrophes that `liftbridge table` puts before formulas",
    )
    what.add_argument(
        "--header",
        action="append",
        default=[],
        type=argument(header),
        metavar="NAME=VALUE",
        help="add this header; may be repeated",
    )
    completes(
        what.add_argument("--file", metavar="FILE", help="read messages from FILE; - is standard input"),
        "file",
    )
    what.add_argument(
        "--input",
        choices=INPUT_FORMATS,
        help="input format: lines (default), NUL-terminated records, JSON objects as printed by `subscribe "
        "--json`, CSV with a header row, or the whole input as one message",
    )
    text = what.add_mutually_exclusive_group()
    text.add_argument(
        "--encoding",
        type=argument(known_encoding),
        metavar="NAME",
        help="encoding of the input, such as windows-1252; messages are published as UTF-8 (default: UTF-8)",
    )
    text.add_argument(
        "--exact",
        action="store_true",
        help="publish lines byte for byte, keeping byte order marks, carriage returns and blank lines",
    )
    later = top.add_argument_group("jobs of work queues").add_mutually_exclusive_group()
    later.add_argument(
        "--delay",
        type=argument(_delay),
        metavar="DURATION",
        help="deliver the job to workers after this delay, such as 10m",
    )
    later.add_argument(
        "--deliver-at",
        type=argument(_time),
        dest="delay",
        metavar="TIME",
        help="deliver the job to workers at this time",
    )
    what.add_argument("--rate", type=float, metavar="N", help="publish at most N messages per second")
    what.add_argument("--ack", choices=_ACKS, default="all", help="ack policy (default: all)")
    what.add_argument(
        "--verbose", "-v", action="store_true", help="print the offset of each stored message, even in a pipe"
    )
    plain_nats = top.add_argument_group("without a Liftbridge server")
    plain_nats.add_argument("--nats", metavar="URL", help="send plain messages to this NATS server")
    login = "NATS credentials file, or a file with a line USER:PASSWORD"
    completes(plain_nats.add_argument("--nats-creds", metavar="FILE", help=login), "file")
    add_connection(top)
    top.set_defaults(run=_command)
    return top


def _delay(text: str) -> Mapping[str, bytes]:
    return lc.delayed(duration(text))


def _time(text: str) -> Mapping[str, bytes]:
    return lc.delayed(time_value(text))


def _command(options: argparse.Namespace) -> int:
    return run_local(options, partial(_check, options)) or _publish(options)


def _publish(options: argparse.Namespace) -> int:
    if options.nats is not None:
        # A KeyboardInterrupt inside an asyncio task would end the bridge's loop, and the command would hang.
        return run_local(
            options,
            lambda: trio.run(publish_to_nats, options, restrict_keyboard_interrupt_to_checkpoints=True),
        )
    # Reading input needs worker threads that Ctrl-C can abandon, and therefore Trio.
    action = publish_to_stream if options.stream else publish_to_subject
    return run(options, action, short=options.value is not None, streaming=True)


def _check(options: argparse.Namespace) -> None:
    for name in ("partition", "partitioner", "expected_offset", "at_least_once"):
        given = options.expected_offset is not None if name == "expected_offset" else getattr(options, name)
        if given and not options.stream:
            flag = "--" + name.replace("_", "-")
            raise CommandError(f"{flag} requires --stream: a subject has no partitions", ExitStatus.USAGE)
    wrong = ""
    if options.value is not None and (options.file is not None or options.input is not None):
        wrong = "a VALUE on the command line cannot be combined with --file or --input"
    elif options.value is not None and (options.encoding is not None or options.exact):
        wrong = "--encoding and --exact apply to input that is read, not to a VALUE on the command line"
    elif options.exact and options.input in ("json", "csv"):
        wrong = f"--exact applies to lines, and cannot be combined with --input {options.input}"
    elif options.key_column is not None and (options.input not in ("csv", "json") or options.key is not None):
        wrong = "--key-column requires --input csv or json, and cannot be combined with --key"
    elif (options.separator or options.unescape) and options.input != "csv":
        wrong = "--separator and --unescape require --input csv"
    elif options.key_separator is not None and options.input == "csv":
        wrong = "--key-separator applies to lines: name the key of CSV with --key-column"
    elif options.expected_offset is not None and options.value is None and options.input != "whole":
        wrong = "--expected-offset applies to one message: give its VALUE, or --input whole"
    elif options.partition is not None and options.partitioner is not None:
        wrong = "--partition cannot be combined with --partitioner: choose one"
    elif options.rate is not None and not options.rate > 0:
        wrong = f"--rate {options.rate:g}: the rate must be more than 0"
    elif options.key_separator is not None and (not options.key_separator or options.key is not None):
        wrong = "--key-separator must not be empty, and cannot be combined with --key"
    elif options.nats is not None and (options.stream or options.key is not None or options.header):
        wrong = "--nats sends plain messages, and cannot be combined with --stream, --key or --header"
    elif options.nats is not None and options.delay:
        wrong = "a job delay is stored in a header, and --nats sends no headers: leave --nats out"
    elif options.nats is not None and "@" in options.nats:
        wrong = "everybody on this machine can see a secret in --nats: put it into a file for --nats-creds"
    if wrong:
        raise CommandError(wrong, ExitStatus.USAGE)
    try:
        message_headers(options.header)
    except ValueError as error:
        raise CommandError(f"--header: {error}", ExitStatus.USAGE) from None
