"""`liftbridge restore`: restores streams from a backup into a running cluster.

`--dry-run` is also used to verify a backup, either without a server or against the cluster that the backup
came from. An unreachable server, a missing permission and a stream that already exists therefore cause only
warnings. Any other reason for which the restore would fail also fails the dry run.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from liftbridge.admin.access_backups import access_in, counts_of, restore_access
from liftbridge.admin.backup_files import open_backup_file
from liftbridge.admin.deferred import backup_pb2, lc, trio
from liftbridge.admin.errors import CommandError, ExitStatus, explain
from liftbridge.admin.formatting import more_subjects, plain
from liftbridge.admin.values import check_text, subject_list, time_value
from liftbridge.backup import is_url
from liftbridge.cli.common.output import CommandOutput, TerminalReporter
from liftbridge.cli.common.parsing import CommandParser, argument
from liftbridge.cli.common.session import add_connection, completes, connect, fail, run, run_local
from liftbridge.cli.streams.settings import add_settings
from liftbridge.protocol.coverage import (
    EARLIEST,
    LATEST,
    Period,
    UncoveredPeriod,
    by_partition,
    describe_uncovered,
    find_uncovered,
)
from liftbridge.util.formatting import counted, time_as_text

if TYPE_CHECKING:
    from liftbridge.backup.plan import NextBlock, RestoreOptions, RestorePlanner

_Report = Callable[[list[UncoveredPeriod]], None]


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge restore",
        description="Restore the streams in a backup, with the same offsets, timestamps and consumer "
        "positions.",
    )
    text = (
        "the backup: a file, - for standard input, s3://BUCKET/PATH for the newest backup there, or "
        "s3://BUCKET/PATH#NUMBER"
    )
    completes(top.add_argument("file", metavar="FILE", help=text), "file")
    top.add_argument(
        "--stream",
        "-s",
        action="append",
        default=[],
        type=argument(check_text),
        metavar="NAME",
        help="restore only this stream and its dead letters; may be repeated (default: all)",
    )
    top.add_argument(
        "--as",
        dest="name",
        type=argument(check_text),
        metavar="NAME",
        help="restore under this name, which also becomes the stream's NATS subject",
    )
    top.add_argument(
        "--from",
        dest="since",
        type=argument(_nanoseconds),
        default=EARLIEST,
        metavar="TIME",
        help="restore only the messages from this time on, from all backups in object storage that have some",
    )
    top.add_argument(
        "--until",
        type=argument(_nanoseconds),
        default=LATEST,
        metavar="TIME",
        help="restore only the messages up to this time, such as 2026-03-01T12:00:00Z or '2h ago'",
    )
    top.add_argument(
        "--list", action="store_true", help="list the backups in object storage; no server is needed"
    )
    top.add_argument(
        "--dry-run",
        action="store_true",
        help="verify the backup and show its contents without restoring it; no server is needed",
    )
    top.add_argument(
        "--access", action="store_true", help="add the backup's tokens and grants, and restore no streams"
    )
    add_overrides(top, "as in the backup, or the name given with --as")
    add_connection(top)
    top.set_defaults(run=_run)
    return top


def add_overrides(parser: argparse.ArgumentParser, default_subject: str) -> None:
    """Add the flags that make a restored stream differ from its original."""
    parser.add_argument(
        "--subject",
        action="extend",
        type=argument(subject_list),
        metavar="SUBJECT",
        help=f"record this NATS subject; may be repeated (default: {default_subject})",
    )
    parser.add_argument(
        "--without-positions", action="store_true", help="do not restore cursors, groups and work queues"
    )
    add_settings(parser, text="Settings that are not given keep the values of the original.", create=True)


def _nanoseconds(text: str) -> int:
    from liftbridge.client.values import nanoseconds_of

    return nanoseconds_of(time_value(text))


def _run(options: argparse.Namespace) -> int:
    if options.until < options.since:
        return fail(options, ExitStatus.USAGE, "--until is before --from")
    if options.access and (options.list or not _choices(options).are_defaults):
        return fail(
            options, ExitStatus.USAGE, "--access restores no streams, so leave out the flags for them"
        )
    if not options.dry_run and not options.list:
        return run(options, _restore_access if options.access else _restore)
    output = CommandOutput(as_json=options.json)
    if options.access:
        return run_local(options, lambda: trio.run(_restore_access, options, None, output))
    return run_local(
        options, lambda: _list(options, output) if options.list else trio.run(_dry_run, options, output)
    )


def _list(options: argparse.Namespace, output: CommandOutput) -> None:
    """Show the backups in object storage."""
    if not is_url(options.file):
        raise CommandError(
            "--list is for object storage; --dry-run lists the contents of a file", ExitStatus.USAGE
        )
    from liftbridge.backup.objects.reading import ObjectBackupReader

    reader = ObjectBackupReader(options.file, output.note)
    rows = []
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
def _blocks(options: argparse.Namespace, uncovered: list[UncoveredPeriod]) -> Iterator[NextBlock]:
    """Open the backup, and yield an async function that returns its next block.

    The parts of the period that the backup lacks are printed, and added to `uncovered`.
    """

    def report(periods: list[UncoveredPeriod]) -> None:
        uncovered.extend(periods)
        for text, described in describe_uncovered(periods):
            CommandOutput(as_json=options.json).note(text, list(map(asdict, described)))

    with (_stored_blocks if is_url(options.file) else _file_blocks)(options, report) as blocks:
        # A read from a pipe can block indefinitely, so abandon its thread on Ctrl-C and let the restore clean
        # up.
        yield lambda: trio.to_thread.run_sync(next, blocks, abandon_on_cancel=True)


@contextmanager
def _stored_blocks(options: argparse.Namespace, report: _Report) -> Iterator[Iterator[backup_pb2.Block]]:
    from liftbridge.backup.objects.reading import ObjectBackupReader

    with closing(ObjectBackupReader(options.file, CommandOutput(as_json=options.json).note)) as reader:
        yield reader.blocks(options.stream, Period(options.since, options.until), report)


@contextmanager
def _file_blocks(options: argparse.Namespace, report: _Report) -> Iterator[Iterator[backup_pb2.Block]]:
    from liftbridge.backup.file_inventory import BackupFileInventory

    def checked(blocks: Iterator[backup_pb2.Block]) -> Iterator[backup_pb2.Block]:
        period = Period(options.since, options.until)
        inventory = BackupFileInventory()
        for block in blocks:
            inventory.add(block)
            if block.HasField("end"):
                report(
                    [
                        each
                        for some in inventory.of_streams(options.stream)
                        for each in find_uncovered(some, period)
                    ]
                )
            yield block

    with open_backup_file(options.file) as blocks:
        yield checked(blocks)


def restore_choices(options: argparse.Namespace, **others: Any) -> RestoreOptions:
    """Return the options of a restore, from the flags of `add_overrides` and further attributes."""
    from liftbridge.backup.plan import RestoreOptions
    from liftbridge.stream_state.state import stream_settings

    settings = stream_settings(vars(options))
    consumers = not options.without_positions
    return RestoreOptions(subjects=options.subject, settings=settings, consumers=consumers, **others)


def _choices(options: argparse.Namespace) -> RestoreOptions:
    period = Period(options.since, options.until)
    return restore_choices(options, streams=options.stream, name=options.name, period=period)


async def _dry_run(options: argparse.Namespace, output: CommandOutput) -> None:
    from liftbridge.backup.restore import RestoreDryRun

    dry_run = RestoreDryRun(_choices(options), TerminalReporter(output.note))
    uncovered = list[UncoveredPeriod]()
    with _blocks(options, uncovered) as next_block:
        block = await dry_run.plan.read(next_block)
        await _check_cluster(options, output, dry_run.plan)
        await dry_run.read_messages(block, next_block)
    uncovered_in = by_partition(uncovered)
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
                    "uncovered": list(map(asdict, uncovered_in[name, number])),
                }
            )
    output.table(("STREAM", "PARTITION", "MESSAGES", "NEXT OFFSET"), rows)


async def _check_cluster(options: argparse.Namespace, output: CommandOutput, plan: RestorePlanner) -> None:
    try:
        async with connect(options) as client:
            await plan.check_target(client)
            await plan.check_names(client)
    except Exception as error:  # may be an exception group
        status, text = explain(error) or (ExitStatus.FAILED, "")
        if status is ExitStatus.EXISTS:
            output.note(f"a restore into this cluster would be refused now: {text}")
        elif status in (ExitStatus.UNAVAILABLE, ExitStatus.TIMED_OUT, ExitStatus.DENIED):
            output.note(f"only the backup is checked, and not whether a cluster would take it: {text}")
        else:
            raise


async def _restore_access(
    options: argparse.Namespace, client: lc.Client | None, output: CommandOutput
) -> None:
    """Add the tokens and grants of a backup to a cluster. Without a client, only count them."""
    with _blocks(options, []) as next_block:
        access = access_in((await next_block()).header)
    amount, document = counts_of(access)
    if client is None:
        output.result(f"the backup has {amount}", document)
        return
    for warning in await restore_access(client, access):
        output.note(warning)
    output.result(f"{amount} are restored, except for tokens that this cluster has revoked", document)


async def _restore(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    from liftbridge.backup.restore import StreamRestorer

    restore = StreamRestorer(_choices(options), TerminalReporter(output.note), client, options.timeout)
    uncovered = list[UncoveredPeriod]()
    with _blocks(options, uncovered) as next_block:
        await restore.run(next_block)
    state_time = restore.plan.state_time
    streams = restore.streams.values()
    if (
        state_time is not None
        and not output.as_json
        and any(each.plan.source.has_consumers for each in streams)
    ):
        output.note(f"cursors, groups and queues continue from where they were at {time_as_text(state_time)}")
    outcome = (
        " and read again, but a part of the period is not covered"
        if uncovered
        else ", read again and complete"
    )
    amount = f"{counted(restore.messages, 'message')} of {counted(len(streams), 'stream')}"
    output.result(
        f"{amount} {'is' if restore.messages == 1 else 'are'} restored{outcome}",
        {
            "streams": [each.name for each in streams],
            "messages": restore.messages,
            "consumer_state_time": state_time,
            "uncovered": list(map(asdict, uncovered)),
        },
    )
