"""`liftbridge restore`: brings back the streams that `liftbridge backup` has saved, into a running cluster.

`--dry-run` is also how a backup is verified, on a machine without a server or beside the cluster that still
has the streams. So it reports an unreachable server, a missing right and a name that is taken as notes. Every
other reason for which the restore would fail makes the dry run fail too.
"""

from __future__ import annotations

import argparse
import os
import stat
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import datetime, timezone
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from liftbridge.backup import is_url
from liftbridge.cli.common.deferred import backup_pb2, lc, trio
from liftbridge.cli.common.exits import CommandError, Exit, explain
from liftbridge.cli.common.output import Output, plain, time_as_text
from liftbridge.cli.common.session import Parser, add_connection, completes, connect, ending, run
from liftbridge.cli.common.values import argument, check_text, moment, subject_list, unix_time
from liftbridge.cli.streams.info import more_subjects
from liftbridge.cli.streams.settings import add_settings
from liftbridge.cli.transfer.backup import Terminal

if TYPE_CHECKING:
    from liftbridge.backup.plan import Choices, NextBlock, Plan


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="liftbridge restore",
        description="Create the streams in a backup again, with the same offsets, timestamps and positions.",
    )
    completes(
        top.add_argument(
            "file",
            metavar="FILE",
            help="what `liftbridge backup` wrote: a file, - for standard input, s3://BUCKET/PATH for the "
            "newest backup there, or s3://BUCKET/PATH#NUMBER",
        ),
        "file",
    )
    top.add_argument(
        "--stream",
        "-s",
        action="append",
        default=[],
        type=argument(check_text),
        metavar="NAME",
        help="only this stream and its dead letters; may be repeated (default: all in the file)",
    )
    top.add_argument(
        "--as",
        dest="name",
        type=argument(check_text),
        metavar="NAME",
        help="a new name for the stream, and for the NATS subject that it records",
    )
    top.add_argument(
        "--subject",
        action="extend",
        type=argument(subject_list),
        metavar="SUBJECT",
        help="record this NATS subject; may be repeated (default: as in the backup, with --as the new name)",
    )
    top.add_argument(
        "--without-positions", action="store_true", help="leave out cursors, groups and work queues"
    )
    top.add_argument(
        "--until",
        type=argument(_nanoseconds),
        metavar="TIME",
        help="only the messages up to this time, such as 2026-03-01T12:00:00Z or '2h ago'",
    )
    top.add_argument(
        "--list", action="store_true", help="show the backups in object storage; needs no server"
    )
    top.add_argument(
        "--dry-run",
        action="store_true",
        help="run the checks of the restore and show what the backup has; works without a server",
    )
    add_settings(top, text="What is left out stays as it was in effect.", create=True)
    add_connection(top)
    top.set_defaults(run=_run)
    return top


def _nanoseconds(text: str) -> int:
    from liftbridge.client.values import nanoseconds_of

    return nanoseconds_of(
        unix_time(text) if text.startswith("@") else moment(text, datetime.now(timezone.utc))
    )


def _run(options: argparse.Namespace) -> int:
    if not options.dry_run and not options.list:
        return run(options, _restore)
    output = Output(as_json=options.json)
    return ending(
        options, lambda: _list(options, output) if options.list else trio.run(_dry_run, options, output)
    )


def _list(options: argparse.Namespace, output: Output) -> None:
    """Show the backups in object storage."""
    if not is_url(options.file):
        raise CommandError("--list is for object storage; --dry-run shows what a file has", Exit.USAGE)
    from liftbridge.backup.objects.reading import Reader

    reader, rows = Reader(options.file, output.note), []
    for each in reversed(list(reader.summaries())):
        row = {
            "backup": each.number,
            "time": time_as_text(each.created),
            "state": "complete" if each.complete else "incomplete",
            "streams": each.streams,
            "messages": each.messages,
            "bytes": each.bytes,
            "new_bytes": each.new_bytes,
        }
        output.document(row)
        rows.append(list(row.values()))
    headings = ("BACKUP", "TIME", "STATE", "STREAMS", "MESSAGES", "BYTES", "NEW BYTES")
    output.table(headings, rows, f"{plain(str(reader.store))} has no backups")


@contextmanager
def _blocks(options: argparse.Namespace) -> Iterator[NextBlock]:
    """Open the backup."""
    with (_stored_blocks if is_url(options.file) else _file_blocks)(options) as blocks:
        # Whoever writes a pipe may take long, and an interrupted restore has to clean up meanwhile.
        yield lambda: trio.to_thread.run_sync(next, blocks, abandon_on_cancel=True)


@contextmanager
def _stored_blocks(options: argparse.Namespace) -> Iterator[Iterator[backup_pb2.Block]]:
    from liftbridge.backup.objects.reading import Reader

    with closing(Reader(options.file, Output(as_json=options.json).note)) as reader:
        yield reader.blocks(options.stream, options.until)


@contextmanager
def _file_blocks(options: argparse.Namespace) -> Iterator[Iterator[backup_pb2.Block]]:
    """The blocks of the file. An incomplete file is refused at once, if it is no pipe."""
    from liftbridge.backup.file_format import check_complete

    if options.file == "-":
        # Without a buffer, whose lock would keep the process alive when it is interrupted while it waits.
        with open(0, "rb", 0, closefd=False) as given:  # it has no path
            yield _readable(given, "standard input")
        return
    try:
        file = Path(options.file).open("rb")  # noqa: SIM115  # closed below
    except OSError as error:
        raise _unreadable(options.file, error) from error
    with file:
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            check_complete(file, options.file)
        yield _readable(file, options.file)


def _readable(file: BinaryIO, name: str) -> Iterator[backup_pb2.Block]:
    from liftbridge.backup.file_format import read_blocks

    try:
        yield from read_blocks(file, name)
    except OSError as error:
        raise _unreadable(name, error) from error


def _unreadable(name: str, error: OSError) -> CommandError:
    return CommandError(f"{name} cannot be read: {error.strerror or error}", Exit.USAGE)


def _choices(options: argparse.Namespace) -> Choices:
    from liftbridge.backup.plan import Choices
    from liftbridge.broker.stream_state.state import stream_settings

    settings, consumers = stream_settings(vars(options)), not options.without_positions
    return Choices(options.stream, options.name, options.subject, settings, options.until, consumers)


async def _dry_run(options: argparse.Namespace, output: Output) -> None:
    from liftbridge.backup.restore import DryRun

    dry_run = DryRun(_choices(options), Terminal(output.note))
    with _blocks(options) as next_block:
        block = await dry_run.plan.read(next_block)
        await _check_cluster(options, output, dry_run.plan)
        await dry_run.read_messages(block, next_block)
    rows = []
    for name, stream in dry_run.streams.items():
        subjects = dry_run.plan.subjects_in_backup(name)
        for number, partition in sorted(stream.partitions.items()):
            if partition.next_offset is None:
                continue
            rows.append((name, number, partition.messages, partition.next_offset))
            output.document(
                {
                    "stream": name,
                    "partition": number,
                    "messages": partition.messages,
                    "next_offset": partition.next_offset,
                    "positions": stream.plan.source.count("cursor"),
                    "subject": subjects[0],
                    **more_subjects(subjects),
                }
            )
    output.table(("STREAM", "PARTITION", "MESSAGES", "NEXT OFFSET"), rows)


async def _check_cluster(options: argparse.Namespace, output: Output, plan: Plan) -> None:
    try:
        async with connect(options) as client:
            await plan.check_target(client)
            await plan.check_names(client)
    except Exception as error:  # it may be a group
        status, text = explain(error) or (Exit.FAILED, "")
        if status is Exit.EXISTS:
            output.note(f"a restore into this cluster would be refused now: {text}")
        elif status in (Exit.UNAVAILABLE, Exit.TIMED_OUT, Exit.DENIED):
            output.note(f"only the backup is checked, and not whether a cluster would take it: {text}")
        else:
            raise


async def _restore(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    from liftbridge.backup.restore import Restore

    restore = Restore(_choices(options), Terminal(), client, options.timeout)
    with _blocks(options) as next_block:
        await restore.run(next_block)
    state_time, streams = restore.plan.state_time, restore.streams.values()
    if (
        state_time is not None
        and not output.as_json
        and any(each.plan.source.has_consumers for each in streams)
    ):
        output.note(
            f"cursors, groups and queues continue as of {time_as_text(state_time)}, and repeat later work"
        )
    output.result(
        f"{restore.messages} messages of {len(streams)} streams are restored, read again and complete",
        {
            "streams": [each.name for each in streams],
            "messages": restore.messages,
            "consumer_state_time": state_time,
        },
    )
