"""`liftbridge stream copy`: copies a stream within its cluster or to another one.

Invariant: the source cluster's token and certificate are never sent to the destination cluster, whose
connection has its own settings.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import plain
from liftbridge.admin.values import check_text, subject_list
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import argument, integer
from liftbridge.cli.common.session import add_connection, completes, run, target
from liftbridge.cli.streams.settings import add_settings
from liftbridge.protocol.client_variables import ENV_PREFIX
from liftbridge.util.formatting import counted

_CREDENTIALS = ("tls", "tls_ca", "tls_cert", "tls_key", "token_file")


def add_copy(parser: argparse.ArgumentParser) -> None:
    completes(parser.add_argument("name", type=argument(check_text), help="the stream to copy"), "stream")
    parser.add_argument("copy", type=argument(check_text), help="name of the new stream")
    parser.add_argument(
        "--subject",
        action="extend",
        type=argument(subject_list),
        help="NATS subject that the copy records; may be repeated (default: the copy's name if it differs "
        "from the original's, or else the original's subjects)",
    )
    parser.add_argument(
        "--without-positions", action="store_true", help="do not copy cursors, groups and work queues"
    )
    parser.add_argument(
        "--partitions",
        type=integer(1),
        metavar="N",
        help="distribute the messages over N partitions by their keys; they get new offsets, so positions "
        "are not copied",
    )
    add_settings(
        parser,
        text="Settings that are not given keep the values that are in effect for the original.",
        create=True,
    )
    other = parser.add_argument_group("another cluster")
    completes(
        other.add_argument("--to-context", metavar="NAME", help="copy to the cluster of this context"),
        "context",
    )
    other.add_argument(
        "--to-server", action="append", metavar="HOST:PORT", help="copy to the cluster of this server"
    )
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
    where = target(
        flags, {name: text for name, text in os.environ.items() if not name.startswith(ENV_PREFIX)}
    )
    settings = lc.Options(timeout=where.timeout)
    async with lc.connect(
        *where.servers, tls=where.tls, token=where.token, options=settings, fail_fast=True
    ) as client:
        yield client


async def _copy(options: argparse.Namespace, source: lc.Client, output: CommandOutput) -> None:
    # Imported late, since the other `stream` actions do not need these modules.
    from liftbridge.backup.copy import copy_stream
    from liftbridge.backup.plan import RestoreOptions
    from liftbridge.cli.common.output import TerminalReporter
    from liftbridge.stream_state.state import stream_settings

    choices = RestoreOptions(
        name=None if options.copy == options.name else options.copy,
        subjects=options.subject,
        settings=stream_settings(vars(options)),
        consumers=not options.without_positions,
        what="copy",
    )
    async with _destination(options, source) as destination:
        restore = await copy_stream(
            source,
            options.name,
            destination,
            choices,
            TerminalReporter(),
            options.timeout,
            options.partitions,
        )
    output.result(
        f"{counted(restore.messages, 'message')} of stream {plain(options.name)} copied to "
        f"{plain(options.copy)}, read again and complete",
        {"stream": options.name, "copy": options.copy, "messages": restore.messages},
    )
