"""`liftbridge stream copy`: a backup whose blocks go straight into a restore, in this cluster or another one.

Invariants:

- A copy that would lack something fails, and is deleted again.
- The other cluster gets no token and no certificate of the source: its connection has settings of its own.

Tests: tests/cli/test_cli_stream_copy.py.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from liftbridge.cli.deferred import backup_pb2, lc, trio
from liftbridge.cli.exits import CommandError, Exit
from liftbridge.cli.output import Output, counted, plain
from liftbridge.cli.session import PREFIX, add_connection, completes, run, target
from liftbridge.cli.values import argument, check_text, duration, subject_list
from liftbridge.metadata.words import RESERVED_NAMES

_WAITING_BLOCKS = 2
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
        "--retention-max-age",
        type=argument(duration),
        metavar="DURATION",
        help="the copy keeps messages for so long; 0s for ever (default: as the stream)",
    )
    parser.add_argument(
        "--without-positions", action="store_true", help="leave out the positions of consumers and groups"
    )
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
    # The other actions of `liftbridge stream` need neither these nor zstd.
    from liftbridge.cli.backup import Backup
    from liftbridge.cli.restore import Choices, Restore

    sending, blocks = trio.open_memory_channel[backup_pb2.Block](_WAITING_BLOCKS)

    async def pass_on(block: backup_pb2.Block) -> None:
        if options.without_positions:
            backup.lost_positions.clear()
            if block.HasField("end"):
                del block.end.gaps[:]  # those of messages are a fault below
        if fault := backup.fault(deletions=True):
            raise fault
        if not (options.without_positions and block.HasField("cursors")):
            await sending.send(block)

    backup = Backup(source, [options.name], pass_on, "copy")
    new_name = None if options.copy == options.name else options.copy
    choices = Choices((), new_name, options.subject, options.retention_max_age, "copy")
    async with _destination(options, source) as destination:
        await _check_names(options, source, destination)
        restore = Restore(choices, destination, options.timeout)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(backup.run)
            await restore.run(blocks.receive)
    output.result(
        f"{counted(restore.messages, 'message')} of stream {plain(options.name)} copied to "
        f"{plain(options.copy)}, read again and complete",
        {"stream": options.name, "copy": options.copy, "messages": restore.messages},
    )


async def _check_names(options: argparse.Namespace, source: lc.Client, destination: lc.Client) -> None:
    from liftbridge.cli.backup import is_unfinished

    if options.name in RESERVED_NAMES:
        raise CommandError(
            f"stream {options.name!r} belongs to the servers, and cannot be copied", Exit.USAGE
        )
    original = await source.stream(options.name)
    existing = (await destination.metadata([options.copy])).streams.get(options.copy)
    # A restore replaces what an interrupted one has left. That must not be the stream that is copied.
    if existing and (
        not is_unfinished(existing) or existing.creation_timestamp == original.creation_timestamp
    ):
        text = f"there is a stream {options.copy!r}; delete it first, or choose another name for the copy"
        raise CommandError(text, Exit.EXISTS)
