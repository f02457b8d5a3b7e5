"""`liftbridge backup`: writes streams to a file, while the cluster runs.

The file has messages with offsets, timestamps, keys and headers, the settings of the streams, and the
positions of consumers and groups. It is consistent: positions are read first, then the ends of all
partitions, and then the messages up to there. So no position is behind a message that is missing.

A new file gets its name when it is complete and was read again. An interrupted backup leaves an older one
untouched.

Streams may be deleted, and servers may fail, while a backup runs. That costs the backup only what cannot be
read any more. It names each gap, in the file too. With --all, a stream that was deleted is no fault. With any
other gap the file gets another name, so that it never replaces one that has more.

`object_backups/` builds on `Backup` for backups in object storage.

Tests: tests/cli/test_cli_backup.py.
"""

from __future__ import annotations

import argparse
import os
import time
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from liftbridge.bench.progress import ProgressBar
from liftbridge.cli.backup_file import BackupFileError, BackupWriter, Writable, gap_text, read_blocks
from liftbridge.cli.deferred import api_pb2, backup_pb2, lc, trio
from liftbridge.cli.exits import CommandError, Exit
from liftbridge.cli.object_backups import is_url
from liftbridge.cli.output import Output, note, plain
from liftbridge.cli.session import Parser, add_connection, completes, run
from liftbridge.cli.values import argument, check_text, whole
from liftbridge.metadata.words import ADDED_HEADERS, RESERVED_NAMES
from liftbridge.private_files import open_private

if TYPE_CHECKING:
    from liftbridge.client import PartitionContents

BLOCK_BYTES = 1 << 20
QUIET_SECONDS = 5.0
"""Without a message for so long, the stream may be another one by now."""
ELECTION_SECONDS = 5.0
AGAIN_SECONDS = 0.1


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="liftbridge backup",
        description="Write streams to a file or to object storage: messages, settings, and positions of "
        "consumers and groups.",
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
    names = await _chosen(options, client)
    if is_url(options.output):
        from liftbridge.cli.object_backups.upload import back_up

        await back_up(options, client, output, names)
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
        raise CommandError(f"{fault}; everything else is in {kept}", fault.status)
    count, size = backup.messages, path.stat().st_size
    output.result(
        f"{count} messages of {len(backup.saved)} streams are in {plain(str(path))}, read again and complete",
        {"file": str(path), "streams": backup.saved, "messages": count, "bytes": size},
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
    """Write a backup to what cannot be read again. Raises CommandError if it lacks something."""
    backup = await _write(client, file, names)
    if fault := backup.fault(deletions=not options.all):
        raise CommandError(f"{fault}; everything else is in the backup", fault.status)


async def _write(client: lc.Client, file: Writable, names: Sequence[str]) -> Backup:
    writer = BackupWriter(file)
    backup = Backup(client, names, lambda block: trio.to_thread.run_sync(writer.write, block))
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
    file.flush()
    os.fsync(file.fileno())
    file.seek(0)
    for _ in read_blocks(file, str(path)):
        pass


class Backup:
    """Turns some streams into blocks, and gives each to `write`. Call `run`. Notes call the result `what`.

    Attributes:
        messages: the number of messages that were written.
        gaps: the messages that could not be read, by stream.
        lost_positions: the same for the positions of consumers and groups.
    """

    def __init__(
        self,
        client: lc.Client,
        names: Sequence[str],
        write: Callable[[backup_pb2.Block], Awaitable[None]],
        what: str = "backup",
    ) -> None:
        self.messages = 0
        self.gaps: dict[str, backup_pb2.Gap] = {}
        self.lost_positions: dict[str, backup_pb2.Gap] = {}
        self._client = client
        self._names = names
        self._write = write
        self._what = what
        self._created: dict[str, int] = {}
        """When each stream was created: another one may get its name."""

    @property
    def saved(self) -> list[str]:
        """The streams that the backup has completely."""
        return [name for name in self._names if name not in self.gaps and name not in self.lost_positions]

    @property
    def _all_gaps(self) -> list[backup_pb2.Gap]:
        return [*self.gaps.values(), *self.lost_positions.values()]

    def fault(self, *, deletions: bool) -> CommandError | None:
        """The error for what is missing, None if nothing is. `deletions` says whether a stream that was
        deleted should be there."""
        faults = [gap for gap in self._all_gaps if deletions or not gap.deleted]
        if not faults:
            return None
        others = len({gap.stream for gap in faults}) - 1
        more = f", and {others} more streams lack something" if others else ""
        status = Exit.NOT_FOUND if all(gap.deleted for gap in faults) else Exit.FAILED
        return CommandError(
            f"the {self._what} is incomplete: {gap_text(faults[0], self._what)}{more}", status
        )

    async def run(self) -> None:
        """Write everything."""
        status = await self._client.cluster.status()
        header = backup_pb2.Header(created=time.time_ns(), cluster_id=status.cluster_id, streams=self._names)
        await self._write(backup_pb2.Block(header=header))
        known = await self._client.metadata()
        for name in self._names:
            with self._noting_deletion(name):
                await self._write_stream(name, await self._same_stream(name, known))
        contents = await self._contents()
        total = sum(each.high_watermark + 1 - each.first_offset for each in contents.values())
        progress = Progress(total, self._what)
        with progress:
            for (name, number), found in sorted(contents.items()):
                if name not in self.gaps or not self.gaps[name].deleted:
                    with self._noting_deletion(name):
                        await self._write_partition(name, number, found, progress)
        end = backup_pb2.End(messages=self.messages, gaps=self._all_gaps)
        await self._write(backup_pb2.Block(end=end))

    @contextmanager
    def _noting_deletion(self, name: str) -> Iterator[None]:
        """Go on with the other streams if this one does not exist any more."""
        try:
            yield
        except lc.NotFoundError:
            self.gaps[name] = backup_pb2.Gap(stream=name, reason="it was deleted meanwhile", deleted=True)
            self.lost_positions.pop(name, None)
            note(gap_text(self.gaps[name], self._what))

    def _note_unreadable(self, name: str, number: int, reason: str) -> None:
        gap = self.gaps.setdefault(name, backup_pb2.Gap(stream=name, reason=reason))
        gap.partitions.append(number)
        note(gap_text(backup_pb2.Gap(stream=name, partitions=[number], reason=reason), self._what))

    async def _same_stream(self, name: str, known: lc.Metadata | None = None) -> lc.StreamInfo:
        """The stream of that name, if it is still the one that the backup has begun with.

        `known` is what a server has told of all streams just now; None asks for this one. Raises
        NotFoundError.
        """
        found = await self._client.stream(name) if known is None else known.streams.get(name)
        if found is None or found.creation_timestamp != self._created.setdefault(
            name, found.creation_timestamp
        ):
            raise lc.StreamDeletedError(lc.StatusCode.NOT_FOUND, f"stream {name!r} was deleted")
        return found

    async def _write_stream(self, name: str, info: lc.StreamInfo) -> None:
        """Write the settings of a stream and its cursors."""
        if is_unfinished(info):
            note(f"stream {name} is what an interrupted restore has left, and lacks messages")
        found = await self._client.cluster.export_stream(name, partial=True)
        stream = backup_pb2.Stream(name=name, definition=found.definition, readonly=found.readonly)
        await self._write(backup_pb2.Block(stream=stream))
        while True:
            cursors = backup_pb2.Cursors(stream=name)
            for each in found.cursors:
                cursors.cursors.add(cursor_id=each.cursor_id, partition=each.partition, offset=each.offset)
            if found.cursors:
                await self._write(backup_pb2.Block(cursors=cursors))
            if found.problem and name not in self.lost_positions:
                gap = backup_pb2.Gap(stream=name, reason=found.problem, positions=True)
                self.lost_positions[name] = gap
                note(gap_text(gap, self._what))
            if not found.last:
                return
            found = await self._client.cluster.export_stream(name, after=found.last, partial=True)

    async def _contents(self) -> dict[tuple[str, int], PartitionContents]:
        """What the partitions have now. Paused ones are resumed, because their leaders have closed them."""
        partitions: dict[str, list[int]] = {}
        known = await self._client.metadata()
        for name in [name for name in self._names if name not in self.gaps]:
            with self._noting_deletion(name):
                found = (await self._same_stream(name, known)).partitions
                for number in [number for number, info in found.items() if info.paused]:
                    note(
                        f"partition {number} of stream {name} is paused, and is resumed for the {self._what}"
                    )
                    await self._resume(name, number)
                partitions[name] = sorted(found)
        contents, known = await self._answers_of_leaders(partitions)
        readable = {}
        for name, numbers in partitions.items():
            with self._noting_deletion(name):
                await self._same_stream(name, known)
                for number in numbers:
                    each = contents.get((name, number))
                    if each is not None and each.next_offset >= 0:
                        readable[name, number] = each
                        continue
                    problem = None if each is None else each.problem
                    self._note_unreadable(name, number, str(problem or "its leader does not answer"))
        return readable

    async def _answers_of_leaders(
        self, partitions: Mapping[str, Sequence[int]]
    ) -> tuple[dict[tuple[str, int], PartitionContents], lc.Metadata]:
        """Ask the leaders of partitions what they have, and then which streams there still are. A leader that
        has just been elected, as in a new stream, may need a moment."""
        found: dict[tuple[str, int], PartitionContents] = {}
        silent = list(partitions)
        until = trio.current_time() + ELECTION_SECONDS
        while True:
            if silent:
                found |= await self._client.cluster.contents(silent)
            known = await self._client.metadata()
            silent = [
                name
                for name in silent
                if name in known.streams
                and any(_is_silent(found.get((name, each))) for each in partitions[name])
            ]
            if not silent or trio.current_time() >= until:
                return found, known
            await trio.sleep(AGAIN_SECONDS)

    async def _resume(self, name: str, number: int) -> None:
        try:
            async with self._client.subscribe(name, number, resume=True):
                pass
        except lc.NotFoundError:
            raise
        except lc.LiftbridgeError:
            return  # what the partition has is not known then, and the reason is

    async def _write_partition(
        self, name: str, number: int, found: PartitionContents, progress: Progress
    ) -> None:
        end = backup_pb2.PartitionEnd(stream=name, partition=number, next_offset=found.high_watermark + 1)
        pending, size, done = list[bytes](), 0, 0

        async def write() -> None:
            # Each block is a new object, because a refilled one would keep all that it ever had.
            block = backup_pb2.Block()
            block.messages.stream, block.messages.partition = name, number
            block.messages.messages.extend(pending)
            end.messages += len(pending)
            pending.clear()
            await self._write(block)

        try:
            if found.first_offset <= found.high_watermark:
                async with aclosing(self._messages(name, number, found)) as batches:
                    async for batch in batches:
                        for message in batch:
                            encoded = stored_form(message)
                            end.checksum = zlib.crc32(encoded, end.checksum)
                            pending.append(encoded)
                            size += len(encoded)
                            if size >= BLOCK_BYTES:
                                await write()
                                size = 0
                        done += len(batch)
                        progress.update(done)
        except lc.InvalidArgumentError:
            pass  # retention has removed everything up to the end
        except lc.NotFoundError:
            raise
        except lc.LiftbridgeError as error:
            # Without any server, there is nothing to go on with. A deletion closes the log first.
            await self._same_stream(name)
            self._note_unreadable(name, number, str(error))
        if pending:
            await write()
        await self._write(backup_pb2.Block(partition_end=end))
        self.messages += end.messages
        progress.finish(found.high_watermark + 1 - found.first_offset)

    async def _messages(
        self, name: str, number: int, found: PartitionContents
    ) -> AsyncGenerator[Sequence[bytes], None]:
        """The messages of a partition. Raises NotFoundError when the stream is not there any more."""
        await self._same_stream(name)
        wanted = partial(self._client.subscribe, name, number, resume=True)
        async with wanted(start=found.first_offset, stop=found.high_watermark) as messages:
            while True:
                with trio.move_on_after(QUIET_SECONDS) as limit:
                    batch = await messages.encoded_batch()
                if limit.cancelled_caught:
                    # A new stream of the same name may not reach these offsets for years.
                    await self._same_stream(name)
                elif batch:
                    yield batch
                else:
                    break
        await self._same_stream(name)


def _is_silent(partition: PartitionContents | None) -> bool:
    """Whether the leader has not answered, and no problem tells why."""
    return partition is None or (partition.next_offset < 0 and not partition.problem)


def is_unfinished(stream: lc.StreamInfo) -> bool:
    """Whether a restore has created the stream, and has not ended. `broker/api/restoring.py` explains it."""
    times = (each.readonly_changes for each in stream.partitions.values() if each.readonly)
    untouched = [each for each in times if each.first == each.latest == stream.creation_timestamp]
    return len(untouched) == len(stream.partitions) > 0


def stored_form(received: bytes) -> bytes:
    """A message as it is in a backup: without what the server adds, and without the name of its stream."""
    message = api_pb2.Message.FromString(received)
    message.stream = ""
    message.partition = 0
    headers = message.headers
    for name in ADDED_HEADERS:
        if name in headers:  # `pop` is written in Python, and takes a quarter of the time here
            del headers[name]
    return message.SerializeToString(deterministic=True)


class Progress(ProgressBar):
    """Shows how many messages of all partitions are done, on a bar or in lines."""

    def __init__(self, total: int, label: str) -> None:
        super().__init__(total, label, tell=lambda done, of: note(f"{done} of {of} messages are done"))
        self._before = 0  # in the partitions that are done

    def update(self, done: int, total: int | None = None) -> None:
        """So many offsets of the current partition are done."""
        super().update(self._before + done, total)

    def finish(self, done: int) -> None:
        """The current partition is done."""
        self.update(done)
        self._before += done
