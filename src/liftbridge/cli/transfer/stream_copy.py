"""`liftbridge stream copy`: copies a stream within its cluster or to another one.

Invariant: the other cluster gets no token and no certificate of the source. Its connection has settings of
its own.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.output import Output, counted, plain
from liftbridge.cli.common.session import PREFIX, add_connection, completes, run, target
from liftbridge.cli.common.values import argument, check_text, subject_list
from liftbridge.cli.streams.settings import add_settings

_CREDENTIALS = ("tls", "tls_ca", "tls_cert", "tls_key", "token_file")


def add_copy(parser: argparse.ArgumentParser) -> None:
    completes(parser.add_argument("name", type=argument(check_text), help="the stream to copy"), "stream")
    parser.add_argument("copy", type=argument(check_text), help="the name of the new stream")
    parser.add_argument(
        "--subject",
        action="extend",
        type=argument(subject_list),
        help="NATS subject that the copy records; may be repeated (default: its name if new, else the same)",
    )
    parser.add_argument(
        "--without-positions", action="store_true", help="leave out cursors, groups and work queues"
    )
    add_settings(parser, text="What is left out is as it is in effect for the stream.", create=True)
    other = parser.add_argument_group("another cluster")
    completes(other.add_argument("--to-context", metavar="NAME", help="that of this context"), "context")
    other.add_argument("--to-server", action="append", metavar="HOST:PORT", help="that of this server")
    add_connection(parser)
    parser.set_defaults(run=lambda options: run(options, _copy))


@asynccontextmanager
async def _destination(options: argparse.Namespace, source: lc.Client) -> AsyncIterator[lc.Client]:
    if not options.to_context and not options.to_server:
        yield source
        return
    flags = argparse.Namespace(
        context=options.to_context,
        server=options.to_server,
        timeout=options.timeout,
        **dict.fromkeys(_CREDENTIALS),
    )
    where = target(flags, {name: text for name, text in os.environ.items() if not name.startswith(PREFIX)})
    settings = lc.Options(timeout=where.timeout)
    async with lc.connect(
        *where.servers, tls=where.tls, token=where.token, options=settings, fail_fast=True
    ) as client:
        yield client


async def _copy(options: argparse.Namespace, source: lc.Client, output: Output) -> None:
    # The other actions of `liftbridge stream` need none of these.
    from liftbridge.backup.copy import copy_stream
    from liftbridge.backup.plan import Choices
    from liftbridge.broker.stream_state.state import stream_settings
    from liftbridge.cli.transfer.backup import Terminal

    choices = Choices(
        name=None if options.copy == options.name else options.copy,
        subjects=options.subject,
        settings=stream_settings(vars(options)),
        consumers=not options.without_positions,
        what="copy",
    )
    async with _destination(options, source) as destination:
        restore = await copy_stream(source, options.name, destination, choices, Terminal(), options.timeout)
    output.result(
        f"{counted(restore.messages, 'message')} of stream {plain(options.name)} copied to "
        f"{plain(options.copy)}, read again and complete",
        {"stream": options.name, "copy": options.copy, "messages": restore.messages},
    )
