"""`liftbridge backup`: writes streams to a file or to object storage while the cluster runs.

With --all, a stream that is deleted during the backup does not make the backup incomplete.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from liftbridge.admin.access_backups import saved_access
from liftbridge.admin.backup_files import write_backup, write_backup_file
from liftbridge.admin.deferred import lc, trio
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.values import check_text, duration
from liftbridge.backup import is_url
from liftbridge.backup.reporting import BackupError
from liftbridge.cli.common.output import CommandOutput, TerminalReporter
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_connection, completes, run
from liftbridge.protocol.names import RESERVED_NAMES
from liftbridge.util.formatting import counted

if TYPE_CHECKING:
    from liftbridge.backup.file_format import BinaryDestination


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge backup",
        description="Back up streams to a file or to object storage, including their messages, settings, "
        "consumer positions, work queues and dead letters.",
        epilog="`liftbridge restore FILE` restores a backup.",
    )
    streams = top.add_argument(
        "streams", metavar="STREAM", nargs="*", type=argument(check_text), help="stream name"
    )
    completes(streams, "stream")
    top.add_argument("--all", action="store_true", help="back up all streams, and the tokens and grants")
    text = "the file to write, - for standard output, or s3://BUCKET/PATH for incremental backups"
    completes(top.add_argument("--output", "-o", metavar="FILE", required=True, help=text), "file")
    top.add_argument(
        "--no-encryption",
        action="store_true",
        help="store encrypted streams as plain text; without this, their backup is refused",
    )
    stored = top.add_argument_group("object storage")
    stored.add_argument(
        "--keep", type=integer(1), metavar="N", help="afterwards delete all but the newest N complete backups"
    )
    stored.add_argument(
        "--keep-for",
        type=argument(_positive_duration),
        metavar="DURATION",
        help="afterwards delete the backups that are older than this, such as 400d, unless --keep keeps them",
    )
    stored.add_argument(
        "--full", action="store_true", help="upload all messages, not only those since the last backup"
    )
    add_connection(top)
    top.set_defaults(run=lambda options: run(options, _backup))
    return top


def _positive_duration(text: str) -> timedelta:
    if (age := duration(text, deletes=True)) <= timedelta(0):
        raise ValueError(f"{text!r} would delete all older backups; if you want that, write --keep 1")
    return age


async def _backup(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    from liftbridge.backup.file_format import BackupFileError

    names = await _selected_streams(options, client)
    if is_url(options.output):
        await _to_storage(options, client, output, names)
        return
    if options.keep or options.keep_for:
        flag = "--keep" if options.keep else "--keep-for"
        raise CommandError(f"{flag} is for object storage, such as -o s3://BUCKET/PATH", ExitStatus.USAGE)
    path = Path(options.output)
    if options.output == "-":
        await _to_output(options, client, output, names)
        return
    if path.is_dir():
        raise CommandError(f"{path} is a directory; name a file in it with -o", ExitStatus.USAGE)
    try:
        if path.exists() and not path.is_file():
            await _to_device(options, client, path, names)
            return
        backup, kept = await write_backup_file(
            client,
            names,
            path,
            TerminalReporter(),
            deletions=not options.all,
            plain_text=options.no_encryption,
            access=await _access(options, client),
        )
    except (OSError, BackupFileError) as error:
        if isinstance(error, lc.LiftbridgeError):  # some client errors are also OSErrors
            raise
        why = error.strerror if isinstance(error, OSError) else None
        raise CommandError(f"{path} was not written: {why or error}") from error
    if fault := backup.fault(deletions=not options.all):
        raise BackupError(f"{fault}; everything else is in {kept}", fault.failure)
    count = backup.messages
    size = path.stat().st_size
    amount = f"{counted(count, 'message')} of {counted(len(backup.saved), 'stream')}"
    output.result(
        f"{amount} {'is' if count == 1 else 'are'} in {plain(str(path))}, read again and complete",
        {"file": str(path), "streams": backup.saved, "messages": count, "bytes": size},
    )


async def _to_storage(
    options: argparse.Namespace, client: lc.Client, output: CommandOutput, names: Sequence[str]
) -> None:
    from liftbridge.backup.objects.pruning import KeepPolicy
    from liftbridge.backup.objects.upload import back_up

    keep = KeepPolicy(options.keep or 1, options.keep_for) if options.keep or options.keep_for else None
    upload = await back_up(
        options.output,
        client,
        names,
        TerminalReporter(),
        full=options.full,
        keep=keep,
        deletions=not options.all,
        plain_text=options.no_encryption,
        access=await _access(options, client),
    )
    made = upload.summary
    store = upload.store
    deleted = upload.deleted
    redacted = upload.redacted.objects
    where = f"{store}#{made.number}"
    output.result(
        f"{counted(made.messages, 'message')} of {counted(made.streams, 'stream')} "
        f"{'is' if made.messages == 1 else 'are'} in {plain(where)}; "
        f"sent {counted(upload.messages, 'message')}, {store.sent} bytes in "
        f"{counted(store.requests, 'request')}"
        + (f"; deleted {counted(len(deleted), 'older backup')}" if deleted else "")
        + (f"; removed erased messages from {counted(redacted, 'object')}" if redacted else ""),
        {
            "file": where,
            "backup": made.number,
            "streams": upload.saved,
            "messages": made.messages,
            "bytes": made.bytes,
            "sent_messages": upload.messages,
            "missed_messages": upload.missed,
            "sent_bytes": store.sent,
            "requests": store.requests,
            "deleted_backups": deleted,
            "redacted_objects": redacted,
            "erased_in_versions": upload.redacted.in_versions,
        },
    )


async def _to_device(
    options: argparse.Namespace, client: lc.Client, path: Path, names: Sequence[str]
) -> None:
    """Write a backup directly to a named pipe or a device, without the usual temporary file and rename."""

    def opened() -> BinaryIO:
        return path.open("wb")

    # Opening a named pipe blocks until it has a reader.
    with await trio.to_thread.run_sync(opened, abandon_on_cancel=True) as file:
        await _write_unverified(options, client, file, names)
        await trio.to_thread.run_sync(file.flush)


async def _to_output(
    options: argparse.Namespace, client: lc.Client, output: CommandOutput, names: Sequence[str]
) -> None:
    """Write a backup to standard output, which may be a pipe to another machine."""
    if output.terminal:
        text = "a backup cannot be written to a terminal; name a file with -o, or use a pipe"
        raise CommandError(text, ExitStatus.USAGE)
    try:
        await _write_unverified(options, client, output, names)
    except BrokenPipeError as error:
        # Other commands treat a closed pipe as success, but here that would hide an incomplete backup.
        text = "the reader of standard output exited before the backup was complete"
        raise CommandError(text) from error


async def _write_unverified(
    options: argparse.Namespace, client: lc.Client, file: BinaryDestination, names: Sequence[str]
) -> None:
    """Write a backup to an output that cannot be read back. Raises BackupError if it is incomplete."""
    access = await _access(options, client)
    backup = await write_backup(
        client, file, names, TerminalReporter(), plain_text=options.no_encryption, access=access
    )
    if fault := backup.fault(deletions=not options.all):
        raise BackupError(f"{fault}; everything else is in the backup", fault.failure)


async def _access(options: argparse.Namespace, client: lc.Client) -> bytes:
    return await saved_access(client, CommandOutput(as_json=options.json).note) if options.all else b""


async def _selected_streams(options: argparse.Namespace, client: lc.Client) -> Sequence[str]:
    if bool(options.streams) == options.all:
        raise CommandError("name the streams to back up, or give --all", ExitStatus.USAGE)
    for name in options.streams:
        if name in RESERVED_NAMES:
            text = f"stream {name!r} belongs to the servers; the backup of a stream includes its positions"
            raise CommandError(text, ExitStatus.USAGE)
    known = (await client.metadata()).streams
    missing = [name for name in options.streams if name not in known]
    if missing:
        text = f"there is no stream {missing[0]!r}; `liftbridge stream list` shows the existing streams"
        raise CommandError(text, ExitStatus.NOT_FOUND)
    return list(dict.fromkeys(options.streams)) or sorted(known.keys() - RESERVED_NAMES)
