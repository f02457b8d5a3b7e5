"""Writes and reads backup files.

A new file gets its final name only after it is complete and has been read back, so an interrupted backup
leaves an older backup at that path untouched. A backup that lacks some of its data gets the suffix
`.incomplete`, so that it never replaces a complete one.

Blocks are read back and synced while later ones arrive, so that little of this work is left at the end.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from liftbridge.admin.deferred import backup_pb2, lc, trio
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.backup.reporting import BackupReporter
from liftbridge.util.durable_files import sync_file
from liftbridge.util.private_files import open_private

if TYPE_CHECKING:
    from liftbridge.backup.export import StreamExporter
    from liftbridge.backup.file_format import BinaryDestination

_SYNC_INTERVAL = 1.0


async def write_backup_file(
    client: lc.Client,
    names: Sequence[str],
    path: Path,
    reporter: BackupReporter,
    *,
    deletions: bool,
    plain_text: bool = False,
    access: bytes = b"",
) -> tuple[StreamExporter, Path]:
    """Back up streams to a regular file, and return the finished exporter and the file's final path.

    If `deletions` is true, the backup counts as incomplete when a stream is deleted while it runs. Without
    `plain_text`, an encrypted stream raises BackupError.
    """
    from liftbridge.backup.tasks import open_tasks

    # Write through a symlink, so that a link to the newest backup stays a link.
    written = Path(os.path.realpath(path)) if path.is_symlink() else path
    unfinished = written.with_name(f"{written.name}.unfinished")
    with open_private(unfinished, replaced=written) as file:
        try:
            async with open_tasks() as tasks:
                tasks.start_soon(_keep_syncing, file)
                backup = await write_backup(
                    client,
                    file,
                    names,
                    reporter,
                    _block_checker(file, unfinished),
                    plain_text=plain_text,
                    access=access,
                )
                tasks.cancel_scope.cancel()
            await trio.to_thread.run_sync(sync_file, file.fileno())
            complete = backup.fault(deletions=deletions) is None
            kept = written if complete else written.with_name(f"{written.name}.incomplete")
            unfinished.replace(kept)
        except BaseException:
            with suppress(OSError):
                unfinished.unlink()
            raise
    return backup, kept


async def write_backup(
    client: lc.Client,
    file: BinaryDestination,
    names: Sequence[str],
    reporter: BackupReporter,
    after_block: Callable[[], None] = lambda: None,
    *,
    plain_text: bool = False,
    access: bytes = b"",
) -> StreamExporter:
    """Write a backup of the named streams to an open file. `after_block` is called in a worker thread."""
    from liftbridge.backup.export import StreamExporter
    from liftbridge.backup.file_format import BackupWriter

    writer = BackupWriter(file)

    def write(block: backup_pb2.Block) -> None:
        writer.write(block)
        if block.HasField("end"):
            writer.end()
        after_block()

    backup = StreamExporter(
        client,
        names,
        lambda block: trio.to_thread.run_sync(write, block),
        reporter,
        plain_text=plain_text,
        access=access,
    )
    await backup.run()
    return backup


async def _keep_syncing(file: BinaryIO) -> None:
    while True:
        await trio.sleep(_SYNC_INTERVAL)
        await trio.to_thread.run_sync(sync_file, file.fileno())


def _block_checker(file: BinaryIO, path: Path) -> Callable[[], None]:
    """Return a function that flushes and reads back the newest block. It raises OSError, BackupFileError."""
    from liftbridge.backup.file_format import read_blocks

    blocks = read_blocks(file, str(path))
    checked = 0

    def check() -> None:
        nonlocal checked
        file.flush()
        file.seek(checked)
        if next(blocks).HasField("end"):
            next(blocks, None)  # reads the mark after the last block
        checked = file.seek(0, os.SEEK_END)

    return check


@contextmanager
def open_backup_file(name: str) -> Iterator[Iterator[backup_pb2.Block]]:
    """Open a backup file, or standard input for `-`, and yield its blocks. A truncated file fails at once."""
    from liftbridge.backup.file_format import check_complete

    if name == "-":
        # Unbuffered, because a blocked read would hold the buffer's lock and keep the process from exiting.
        with open(0, "rb", 0, closefd=False) as given:
            yield _read_blocks(given, "standard input")
        return
    try:
        file = Path(name).open("rb")  # noqa: SIM115  # closed below
    except OSError as error:
        raise _unreadable(name, error) from error
    with file:
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            check_complete(file, name)
        yield _read_blocks(file, name)


def _read_blocks(file: BinaryIO, name: str) -> Iterator[backup_pb2.Block]:
    from liftbridge.backup.file_format import read_blocks

    try:
        yield from read_blocks(file, name)
    except OSError as error:
        raise _unreadable(name, error) from error


def _unreadable(name: str, error: OSError) -> CommandError:
    return CommandError(f"{name} cannot be read: {error.strerror or error}", ExitStatus.USAGE)
