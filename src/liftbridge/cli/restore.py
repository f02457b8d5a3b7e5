"""`liftbridge restore`: brings back the streams that `liftbridge backup` has saved, into a running cluster.

Messages keep offsets, timestamps, keys and headers, so the positions of consumers and groups still fit. A
stream is created for that, and is read-only until everything is there and was read again. If the restore
fails, the streams that it has created are deleted. If it is killed, the next restore replaces them.

A copy under another name records another subject, too. Otherwise it would get the messages of its original,
and refuse them while it is read-only, which publishers would notice.

Tests: tests/cli/test_cli_backup.py, tests/cli/test_cli_restore.py.
"""

from __future__ import annotations

import argparse
import os
import secrets
import stat
import time
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import BinaryIO

from liftbridge.cli.backup import Progress, is_unfinished, stored_form
from liftbridge.cli.backup_file import check_complete, gap_text, read_blocks
from liftbridge.cli.backup_until import blocks_until
from liftbridge.cli.deferred import api_pb2, backup_pb2, lc, trio
from liftbridge.cli.exits import CommandError, Exit
from liftbridge.cli.object_backups import is_url
from liftbridge.cli.output import Output, note, plain, time_as_text
from liftbridge.cli.session import Parser, add_connection, completes, ending, run
from liftbridge.cli.stream_info import more_subjects
from liftbridge.cli.stream_settings import duration_text
from liftbridge.cli.values import argument, check_text, duration, moment, subject_list, unix_time

CURSORS_AT_ONCE = 64
DELETE_SECONDS = 30.0
RESTART_SECONDS = 120.0
"""So long the restore waits for a server that restarts: hours of work may depend on it."""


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
        help="only this stream; may be repeated (default: all in the file)",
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
        "--retention-max-age",
        type=argument(duration),
        metavar="DURATION",
        help="keep messages for so long, instead of the time in the backup; 0s for ever",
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
        "--dry-run", action="store_true", help="check the backup and show what it has; needs no server"
    )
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
    show = _list if options.list else _show
    return ending(options, lambda: show(options, Output(as_json=options.json)))


def _list(options: argparse.Namespace, output: Output) -> None:
    """Show the backups in object storage."""
    if not is_url(options.file):
        raise CommandError("--list is for object storage; --dry-run shows what a file has", Exit.USAGE)
    from liftbridge.cli.object_backups.reading import Reader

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
def _blocks(options: argparse.Namespace) -> Iterator[Iterator[backup_pb2.Block]]:
    """The blocks of the backup, up to the time that is wanted."""
    with (_stored_blocks if is_url(options.file) else _file_blocks)(options) as blocks:
        yield blocks if options.until is None else blocks_until(blocks, options.until)


@contextmanager
def _stored_blocks(options: argparse.Namespace) -> Iterator[Iterator[backup_pb2.Block]]:
    from liftbridge.cli.object_backups.reading import Reader

    with closing(Reader(options.file, Output(as_json=options.json).note)) as reader:
        yield reader.blocks(options.stream, options.until)


@contextmanager
def _file_blocks(options: argparse.Namespace) -> Iterator[Iterator[backup_pb2.Block]]:
    """The blocks of the file. An incomplete file is refused at once, if it is no pipe."""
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
    try:
        yield from read_blocks(file, name)
    except OSError as error:
        raise _unreadable(name, error) from error


def _unreadable(name: str, error: OSError) -> CommandError:
    return CommandError(f"{name} cannot be read: {error.strerror or error}", Exit.USAGE)


def _show(options: argparse.Namespace, output: Output) -> None:
    """Read the whole file, and show its streams."""
    rows = []
    cursors: Counter[str] = Counter()
    subjects: dict[str, Sequence[str]] = {}
    with _blocks(options) as blocks:
        for block in blocks:
            if block.HasField("cursors"):
                cursors[block.cursors.stream] += len(block.cursors.cursors)
            elif block.HasField("stream"):
                definition = api_pb2.CreateStreamRequest.FromString(block.stream.definition)
                subjects[block.stream.name] = [definition.subject, *definition.moreSubjects]
            elif block.HasField("partition_end"):
                end = block.partition_end
                if not options.stream or end.stream in options.stream:
                    rows.append((end.stream, end.partition, end.messages, end.next_offset))
            elif block.HasField("end"):
                for gap in block.end.gaps:
                    output.note(gap_text(gap))
    for stream, partition, messages, following in rows:
        output.document(
            {
                "stream": stream,
                "partition": partition,
                "messages": messages,
                "next_offset": following,
                "positions": cursors[stream],
                "subject": subjects.get(stream, [""])[0],
                **more_subjects(subjects.get(stream, ())),
            }
        )
    output.table(("STREAM", "PARTITION", "MESSAGES", "NEXT OFFSET"), rows)


async def _restore(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    with _blocks(options) as blocks:
        choices = Choices(options.stream, options.name, options.subject, options.retention_max_age)
        restore = Restore(choices, client, options.timeout)
        # Whoever writes a pipe may take long, and an interrupted restore has to clean up meanwhile.
        await restore.run(lambda: trio.to_thread.run_sync(next, blocks, abandon_on_cancel=True))
    output.result(
        f"{restore.messages} messages of {len(restore.streams)} streams are restored, read again and "
        "complete",
        {"streams": [each.name for each in restore.streams.values()], "messages": restore.messages},
    )


@dataclass(frozen=True)
class Choices:
    """Which streams are restored, none for all, and what changes in them. Notes call the result `what`."""

    streams: Sequence[str]
    name: str | None
    subjects: Sequence[str] | None
    retention_max_age: timedelta | None
    what: str = "restore"


@dataclass
class _Stream:
    """A stream that is being restored.

    Attributes:
        name: its new name.
        restore_id: tells it from the stream of another restore that has replaced it.
        created: its creation in ns since the epoch, for the same purpose.
        readonly: partitions that stay read-only.
        ends: what each partition has to have.
        stored: the number of messages so far.
        positions: the highest stored position in each partition.
    """

    name: str
    restore_id: bytes
    created: int
    readonly: tuple[int, ...]
    partitions: int
    ends: dict[int, backup_pb2.PartitionEnd] = field(default_factory=dict)
    stored: int = 0
    positions: dict[int, int] = field(default_factory=dict)


class Restore:
    """Restores the streams in a file. `streams` has those that were created, by their name in the file."""

    def __init__(self, choices: Choices, client: lc.Client, timeout: float | None) -> None:
        self.streams: dict[str, _Stream] = {}
        self.messages = 0
        self._choices = choices
        self._client = client
        self._patience = max(RESTART_SECONDS, timeout or 0)

    async def run(self, next_block: Callable[[], Awaitable[backup_pb2.Block]]) -> None:
        """Restore everything, or delete what was created. Raises CommandError and LiftbridgeError."""
        try:
            await self._restore_all(next_block)
        except BaseException:
            await self._give_up()
            raise

    async def _restore_all(self, next_block: Callable[[], Awaitable[backup_pb2.Block]]) -> None:
        while True:
            block = await next_block()
            kind = block.WhichOneof("content")
            if kind == "header":
                await self._check_names(block.header)
            elif kind == "stream":
                await self._create(block.stream)
            elif kind == "cursors":
                await self._set_cursors(block.cursors)
            elif kind == "messages":
                await self._store(block.messages)
            elif kind == "partition_end":
                await self._end_partition(block.partition_end)
            elif kind == "end":
                await self._tell_gaps(block.end.gaps)
                break
        for stream in self.streams.values():
            await self._check(stream)
        for stream in self.streams.values():
            await self._finish(stream)
            await self._warn_of_retention(stream.name)

    async def _finish(self, stream: _Stream) -> None:
        """Make the stream as writable as it was. That ends its restore, and nothing replaces it any more."""
        if not await self._is_ours(stream):
            raise CommandError(f"another restore has replaced stream {stream.name!r}, or it was deleted")
        writable = [number for number in range(stream.partitions) if number not in stream.readonly]
        await self._client.set_readonly(stream.name, writable or [0], readonly=False)
        if not writable:
            await self._client.set_readonly(stream.name, [0], readonly=True)

    async def _is_ours(self, stream: _Stream) -> bool:
        try:
            return (await self._client.stream(stream.name)).creation_timestamp == stream.created
        except lc.NotFoundError:
            return False

    async def _tell_gaps(self, gaps: Iterable[backup_pb2.Gap]) -> None:
        """Say what the backup lacks, and forget streams of which it has nothing."""
        for gap in gaps:
            if not self._is_wanted(gap.stream):
                continue
            note(gap_text(gap))
            stream = self.streams.get(gap.stream)
            if stream is None:
                continue
            if gap.deleted and not stream.stored:
                del self.streams[gap.stream]
                await self._client.delete_stream(stream.name)
                continue
            for number in stream.positions.keys() - stream.ends.keys():
                # New messages must not get offsets that consumers have handled already.
                await self._restore_messages(stream, number, next_offset=stream.positions[number] + 1)

    async def _give_up(self) -> None:
        """Delete what was created."""
        with trio.move_on_after(DELETE_SECONDS) as scope:
            scope.shield = True
            for stream in self.streams.values():
                await self._delete(stream)

    async def _delete(self, stream: _Stream) -> None:
        name = stream.name
        try:
            if not await self._is_ours(stream):
                return
            await self._client.delete_stream(name)
        except lc.LiftbridgeError as error:
            note(f"stream {name} is restored in part, and is not deleted: {error}")
        else:
            note(f"the {self._choices.what} has failed; stream {name} is deleted again")

    def _is_wanted(self, name: str) -> bool:
        return not self._choices.streams or name in self._choices.streams

    async def _check_names(self, header: backup_pb2.Header) -> None:
        """Refuse what cannot work before anything is created."""
        wanted = [name for name in header.streams if self._is_wanted(name)]
        missing = [name for name in self._choices.streams if name not in header.streams]
        if missing:
            text = f"the backup has no stream {missing[0]!r}; it has {', '.join(header.streams)}"
            raise CommandError(text, Exit.NOT_FOUND)
        if self._choices.name is not None:
            if len(wanted) != 1:
                raise CommandError("--as renames one stream; choose it with --stream", Exit.USAGE)
            wanted = [self._choices.name]
        existing = (await self._client.metadata()).streams
        for name in wanted:
            if name in existing and not is_unfinished(existing[name]):
                text = f"there is a stream {name!r}; delete it first, or restore under another name with --as"
                raise CommandError(text, Exit.EXISTS)

    async def _create(self, stream: backup_pb2.Stream) -> None:
        from liftbridge.client.stream_subjects import put_subjects, several_subjects

        if not self._is_wanted(stream.name):
            return
        definition = api_pb2.CreateStreamRequest.FromString(stream.definition)
        definition.name = self._choices.name or stream.name
        before = [definition.subject, *definition.moreSubjects]
        subjects = list(self._choices.subjects or ([self._choices.name] if self._choices.name else before))
        put_subjects(definition, subjects)
        if self._choices.retention_max_age is not None:
            # Rounded up: 0 would mean that there is no limit.
            age = -(-self._choices.retention_max_age // timedelta(milliseconds=1))
            definition.retentionMaxAge.SetInParent()
            definition.retentionMaxAge.value = age
        restore_id = secrets.token_bytes(16)
        try:
            with several_subjects(definition):
                replicas = await self._client.cluster.begin_restore(
                    definition.SerializeToString(), restore_id=restore_id
                )
        except lc.InvalidArgumentError as error:
            if subjects == before or not any(subject in error.message for subject in subjects):
                raise
            text = f"{error.message}; choose another name, or another subject with --subject"
            raise CommandError(text) from error
        created = (await self._client.stream(definition.name)).creation_timestamp
        self.streams[stream.name] = _Stream(
            definition.name, restore_id, created, tuple(stream.readonly), definition.partitions
        )
        if replicas < definition.replicationFactor:
            note(f"stream {definition.name} has {replicas} replicas, not {definition.replicationFactor}")
        if subjects != before and not self._choices.subjects:
            note(
                f"stream {definition.name} records subject {subjects[0]}; with --subject {','.join(before)} "
                f"it records what {stream.name} did"
            )

    async def _set_cursors(self, cursors: backup_pb2.Cursors) -> None:
        stream = self.streams.get(cursors.stream)
        if stream is None:
            return
        limiter = trio.CapacityLimiter(CURSORS_AT_ONCE)

        async def store(each: backup_pb2.Cursor) -> None:
            async with limiter:
                await self._client.set_cursor(
                    each.cursor_id, stream.name, each.partition, each.offset, created=stream.created
                )

        for each in cursors.cursors:
            stream.positions[each.partition] = max(each.offset, stream.positions.get(each.partition, -1))
        async with trio.open_nursery() as nursery:
            for each in cursors.cursors:
                nursery.start_soon(store, each)

    async def _store(self, messages: backup_pb2.Messages) -> None:
        stream = self.streams.get(messages.stream)
        if stream is not None:
            await self._restore_messages(stream, messages.partition, messages.messages)
            stream.stored += len(messages.messages)
            self.messages += len(messages.messages)

    async def _restore_messages(
        self, stream: _Stream, partition: int, messages: Sequence[bytes] = (), next_offset: int = 0
    ) -> int:
        return await self._client.cluster.restore_messages(
            stream.name,
            partition,
            messages,
            next_offset=next_offset,
            restore_id=stream.restore_id,
            created=stream.created,
            timeout=self._patience,
        )

    async def _end_partition(self, end: backup_pb2.PartitionEnd) -> None:
        stream = self.streams.get(end.stream)
        if stream is None:
            return
        following = await self._restore_messages(stream, end.partition, next_offset=end.next_offset)
        if following != end.next_offset:
            raise CommandError(
                f"partition {end.partition} of stream {stream.name!r} ends at offset {following}, not "
                f"{end.next_offset}: something else has written to it"
            )
        stream.ends[end.partition] = end

    async def _warn_of_retention(self, name: str) -> None:
        """Say so if messages will soon be removed for their age."""
        found = (await self._client.cluster.streams([name])).get(name)
        age = None if found is None or found.settings is None else found.settings.retention_max_age
        if found is None or not age:
            return
        times = [each.oldest_time for each in found.partitions.values() if each.oldest_time]
        if times and time.time_ns() - min(times) > age / timedelta(microseconds=1) * 1000:
            note(
                f"stream {name} keeps messages for {duration_text(age)}, and will soon remove older ones. To "
                f"keep them: liftbridge stream edit {name} --retention-max-age 0s"
            )

    async def _check(self, stream: _Stream) -> None:
        """Read a stream again, and compare it with the file."""
        total = sum(end.messages for end in stream.ends.values())
        progress = Progress(total, f"checking {plain(stream.name)}")
        with progress:
            for end in stream.ends.values():
                count, checksum = await self._read(stream.name, end, progress)
                progress.finish(count)
                self._compare(stream, end, count, checksum)

    async def _read(self, name: str, end: backup_pb2.PartitionEnd, progress: Progress) -> tuple[int, int]:
        """Return the number and the checksum of the messages in a partition."""
        count, checksum = 0, 0
        if not end.messages:
            return count, checksum
        try:
            async with self._client.subscribe(
                name, end.partition, start="earliest", stop=end.next_offset - 1, resume=True
            ) as messages:
                while batch := await messages.encoded_batch():
                    count += len(batch)
                    for message in batch:
                        checksum = zlib.crc32(stored_form(message), checksum)
                    progress.update(count)
        except lc.InvalidArgumentError:
            pass  # retention has removed everything up to the end
        return count, checksum

    def _compare(self, stream: _Stream, end: backup_pb2.PartitionEnd, count: int, checksum: int) -> None:
        where = f"partition {end.partition} of stream {stream.name}"
        if count < end.messages:
            note(
                f"{where} has {count} of {end.messages} messages: its retention has removed the others, or "
                "they have expired. --retention-max-age 0s keeps all"
            )
        elif (count, checksum) != (end.messages, end.checksum):
            raise CommandError(f"{where} is not as in the backup; please report this defect")
