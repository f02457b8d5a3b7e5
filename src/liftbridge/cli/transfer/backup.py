"""`liftbridge backup`: writes streams to a file or to object storage, while the cluster runs.

A new file gets its name when it is complete and was read again, so an interrupted backup leaves an older one
untouched. A file that lacks something gets another name, so that it never replaces one that has more. With
--all, a stream that was deleted meanwhile does not count as lacking.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from liftbridge.backup import is_url
from liftbridge.backup.reporting import BackupError
from liftbridge.cli.common.deferred import lc, trio
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, counted, note, plain
from liftbridge.cli.common.session import Parser, add_connection, completes, run
from liftbridge.cli.common.values import argument, check_text, whole
from liftbridge.util.private_files import open_private
from liftbridge.util.progress import ProgressBar
from liftbridge.util.words import RESERVED_NAMES

if TYPE_CHECKING:
    from liftbridge.backup.export import Export
    from liftbridge.backup.file_format import Writable


class Terminal:
    """The `Reporter` of the commands. It writes to standard error."""

    def __init__(self, write_note: Callable[[str], None] = note) -> None:
        self._write_note = write_note

    def note(self, text: str) -> None:
        self._write_note(text)

    @contextmanager
    def progress(self, total: int, label: str) -> Iterator[Callable[[int], None]]:
        done = 0

        def advance(count: int) -> None:
            nonlocal done
            done += count
            bar.update(done)

        with ProgressBar(
            total, label, tell=lambda done, of: self.note(f"{done} of {of} messages are done")
        ) as bar:
            yield advance


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="liftbridge backup",
        description="Write streams to a file or to object storage: messages, settings, positions of "
        "consumers and groups, work queues and dead letters.",
        epilog="`liftbridge restore FILE` brings them back.",
    )
    completes(
        top.add_argument(
            "streams", metavar="STREAM", nargs="*", type=argument(check_text), help="name of a stream"
        ),
        "stream",
    )
    top.add_argument("--all", action="store_true", help="all streams")
    completes(
        top.add_argument(
            "--output",
            "-o",
            metavar="FILE",
            required=True,
            help="the file to write, - for standard output, or s3://BUCKET/PATH for incremental backups",
        ),
        "file",
    )
    stored = top.add_argument_group("object storage")
    stored.add_argument(
        "--keep", type=whole(1), metavar="N", help="afterwards delete all but the newest N complete backups"
    )
    stored.add_argument("--full", action="store_true", help="send everything, not only what is new")
    add_connection(top)
    top.set_defaults(run=_run)
    return top


def _run(options: argparse.Namespace) -> int:
    return run(options, _backup)


async def _backup(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    from liftbridge.backup.file_format import BackupFileError

    names = await _chosen(options, client)
    if is_url(options.output):
        await _to_storage(options, client, output, names)
        return
    if options.keep is not None:
        raise CommandError("--keep is for object storage, such as -o s3://BUCKET/PATH", Exit.USAGE)
    path = Path(options.output)
    if options.output == "-":
        await _to_output(options, client, output, names)
        return
    if path.is_dir():
        raise CommandError(f"{path} is a directory; name a file in it with -o", Exit.USAGE)
    try:
        if path.exists() and not path.is_file():
            await _to_device(options, client, path, names)
            return
        # Whoever has a link to the newest backup keeps it.
        written = Path(os.path.realpath(path)) if path.is_symlink() else path
        unfinished = written.with_name(f"{written.name}.unfinished")
        with open_private(unfinished, replaced=written) as file:
            try:
                backup = await _write(client, file, names)
                await trio.to_thread.run_sync(_sync_and_check, file, unfinished)
                fault = backup.fault(deletions=not options.all)
                kept = written if fault is None else written.with_name(f"{written.name}.incomplete")
                unfinished.replace(kept)
            except BaseException:
                with suppress(OSError):
                    unfinished.unlink()
                raise
    except (OSError, BackupFileError) as error:
        if isinstance(error, lc.LiftbridgeError):  # some of them are OSErrors, too
            raise
        why = error.strerror if isinstance(error, OSError) else None
        raise CommandError(f"{path} was not written: {why or error}") from error
    if fault is not None:
        raise BackupError(f"{fault}; everything else is in {kept}", fault.failure)
    count, size = backup.messages, path.stat().st_size
    output.result(
        f"{count} messages of {len(backup.saved)} streams are in {plain(str(path))}, read again and complete",
        {"file": str(path), "streams": backup.saved, "messages": count, "bytes": size},
    )


async def _to_storage(
    options: argparse.Namespace, client: lc.Client, output: Output, names: Sequence[str]
) -> None:
    from liftbridge.backup.objects.upload import back_up

    upload = await back_up(
        options.output,
        client,
        names,
        Terminal(),
        full=options.full,
        keep=options.keep,
        deletions=not options.all,
    )
    made, store, deleted = upload.summary, upload.store, upload.deleted
    where = f"{store}#{made.number}"
    output.result(
        f"{counted(made.messages, 'message')} of {counted(made.streams, 'stream')} are in {plain(where)}; "
        f"sent {counted(upload.messages, 'message')}, {store.sent} bytes in "
        f"{counted(store.requests, 'request')}"
        + (f"; deleted {counted(len(deleted), 'older backup')}" if deleted else ""),
        {
            "file": where,
            "backup": made.number,
            "streams": upload.saved,
            "messages": made.messages,
            "bytes": made.bytes,
            "sent_messages": upload.messages,
            "sent_bytes": store.sent,
            "requests": store.requests,
            "deleted_backups": deleted,
        },
    )


async def _to_device(
    options: argparse.Namespace, client: lc.Client, path: Path, names: Sequence[str]
) -> None:
    """Write a backup to a named pipe or a device. A file with its name would replace it."""

    def opened() -> BinaryIO:
        return path.open("wb")

    # A pipe waits for its reader.
    with await trio.to_thread.run_sync(opened, abandon_on_cancel=True) as file:
        await _write_once(options, client, file, names)
        await trio.to_thread.run_sync(file.flush)


async def _to_output(
    options: argparse.Namespace, client: lc.Client, output: Output, names: Sequence[str]
) -> None:
    """Write a backup to standard output, which may be a pipe to another machine."""
    if output.terminal:
        text = "a backup is no text for a terminal; name a file with -o, or use a pipe"
        raise CommandError(text, Exit.USAGE)
    try:
        await _write_once(options, client, output, names)
    except BrokenPipeError as error:
        # Other commands may end so. This one would pass half a backup for a whole one.
        text = "whoever reads standard output has ended before the backup was complete"
        raise CommandError(text) from error


async def _write_once(
    options: argparse.Namespace, client: lc.Client, file: Writable, names: Sequence[str]
) -> None:
    """Write a backup to what cannot be read again. Raises BackupError if it lacks something."""
    backup = await _write(client, file, names)
    if fault := backup.fault(deletions=not options.all):
        raise BackupError(f"{fault}; everything else is in the backup", fault.failure)


async def _write(client: lc.Client, file: Writable, names: Sequence[str]) -> Export:
    from liftbridge.backup.export import Export
    from liftbridge.backup.file_format import BackupWriter

    writer = BackupWriter(file)
    backup = Export(client, names, lambda block: trio.to_thread.run_sync(writer.write, block), Terminal())
    await backup.run()
    await trio.to_thread.run_sync(writer.end)
    return backup


async def _chosen(options: argparse.Namespace, client: lc.Client) -> Sequence[str]:
    if bool(options.streams) == options.all:
        raise CommandError("name the streams to back up, or give --all", Exit.USAGE)
    for name in options.streams:
        if name in RESERVED_NAMES:
            text = f"stream {name!r} belongs to the servers; positions are in the backups of their streams"
            raise CommandError(text, Exit.USAGE)
    known = (await client.metadata()).streams
    missing = [name for name in options.streams if name not in known]
    if missing:
        text = f"there is no stream {missing[0]!r}; `liftbridge stream list` shows what there is"
        raise CommandError(text, Exit.NOT_FOUND)
    return list(dict.fromkeys(options.streams)) or sorted(known.keys() - RESERVED_NAMES)


def _sync_and_check(file: BinaryIO, path: Path) -> None:
    """Read a new file completely when it is on the disk. Raises OSError and BackupFileError."""
    from liftbridge.backup.file_format import read_blocks

    file.flush()
    os.fsync(file.fileno())
    file.seek(0)
    for _ in read_blocks(file, str(path)):
        pass
