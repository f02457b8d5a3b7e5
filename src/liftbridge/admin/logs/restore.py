"""Restores a stream from its log files (`liftbridge log restore`), through the import that backups use.

The files are turned into the blocks of a backup. If the data directory around them has metadata, those are
all that a stream consists of (`stream_state`). Otherwise they are the messages, and what these show of
the stream: its subject, its partitions, and whether it is encrypted or keyed.

A stream that is in use cannot get the old offsets, so the messages are published to it instead.

Invariants: the files are only read, and encrypted messages are stored as plain text only on request.

Tests: tests/cli/logs/test_cli_log_restore.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import trio

from liftbridge import client as lc
from liftbridge._log import ErasedKeys
from liftbridge.admin.errors import CommandError, ExitStatus, explain
from liftbridge.admin.logs.files import is_encrypted, partition_directory, read_records
from liftbridge.admin.logs.stored_consumers import StoredConsumerState
from liftbridge.backup.export import BLOCK_BYTES, is_unfinished
from liftbridge.backup.plan import RestoreOptions
from liftbridge.backup.reporting import BackupError, BackupFailureKind, BackupReporter
from liftbridge.backup.restore import StreamRestorer
from liftbridge.broker.metadata.stored_state import StoredStateError, read_stored_state
from liftbridge.broker.offline.directory import OfflineDirectory
from liftbridge.broker.offline.promises import promise_of
from liftbridge.core.metadata.erasures import erased_keys
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord, StreamSettings
from liftbridge.core.metadata.state import ClusterState
from liftbridge.log.inspect import InspectionFinding, LogInspector
from liftbridge.log.layout import HAS_LINK
from liftbridge.proto import api_pb2
from liftbridge.proto.backup_pb2 import Block, Gap, State, Stream
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX, MESSAGE_ID_HEADER, is_condition_header
from liftbridge.stream_state.description import definition_of, describe, subjects_of
from liftbridge.stream_state.messages import stored_form
from liftbridge.stream_state.state import export_stream, read_page, state_blocks
from liftbridge.util.concurrency import visit_all

_MAX_CONCURRENT_APPENDS = 64  # each holds an open file and a block of messages


class LogRestorer:
    """A restore of partition directories of one stream, from `offset` on."""

    def __init__(
        self, data_dir: OfflineDirectory, partitions: Sequence[Path], offset: int, reporter: BackupReporter
    ) -> None:
        self._logs = {int(partition_directory(each).name): each.absolute() for each in partitions}
        self._directory = partition_directory(partitions[0]).parent
        self._data_dir = data_dir
        self._offset = offset
        self._reporter = reporter
        self._read: Mapping[PartitionKey, int] = {}

    async def run(self, client: lc.Client, choices: RestoreOptions, call_timeout: float | None) -> int:
        """Restore the stream `choices.name`, and return the number of messages.

        Raises CommandError, BackupError and LiftbridgeError.
        """
        assert choices.name is not None
        inferred = self._infer_stream(choices.name)  # this also fails early without the master key
        metadata, stream = self._find_stream()
        stream = stream or inferred
        others = dict((await client.metadata()).streams)
        existing = others.pop(choices.name, None)
        replaces = existing is not None and not is_unfinished(existing)
        if replaces and any(
            each.next_offset > 0 for each in (await client.cluster.contents([choices.name])).values()
        ):
            return await self._append(client, stream, choices.name)
        description = _description_of(stream, self._logs)
        sources = [(stream, self._logs, self._offset)]
        blocks = list[Block]()
        if (dead := metadata.streams.get(stream.name + DEAD_LETTER_SUFFIX)) is not None:
            directory = self._directory.with_name(str(dead.stream_id)) / "0"
            letters = {0: directory} if directory.is_dir() else {}
            sources.append((dead, letters, 0))
            blocks.append(Block(stream=_description_of(dead, letters)))
        consumers = StoredConsumerState(self._data_dir.path, metadata, self._reporter.note)
        self._read = consumers.read_offsets(self._report_incomplete(stream))
        for source, _, _ in sources:
            blocks += state_blocks(source.name, await _state_of(source, consumers))

        if replaces:
            # The stream was created for this restore, to choose its subjects and settings.
            definition = definition_of((await export_stream(client, choices.name)).description)
            definition.partitions = max(definition.partitions, len(stream.partitions))
            description.definition = definition.SerializeToString()
        # While it is being restored, a stream would refuse the messages of others that record its subject.
        is_free = not any(each.subject in subjects_of(description) for each in others.values())
        subjects = choices.subjects or (subjects_of(description) if is_free or replaces else None)
        choices = replace(choices, streams=[stream.name], subjects=subjects, replaces_empty=replaces)
        all_blocks = self._blocks([Block(stream=description), *blocks], sources)
        restore = StreamRestorer(choices, self._reporter, client, call_timeout)
        await restore.run(lambda: trio.to_thread.run_sync(next, all_blocks, abandon_on_cancel=True))
        restored = restore.streams[stream.name]
        self._reporter.note(
            f"stream {restored.name} was created and records {', '.join(restored.plan.subjects)}"
        )
        return sum(each.messages for each in restored.partitions.values())

    async def _append(self, client: lc.Client, source: StreamRecord, name: str) -> int:
        """Publish the messages to a stream that has had others."""
        target = (await client.cluster.streams([name]))[name].settings
        is_exposed = not (target and target.encryption) and any(map(is_encrypted, self._logs.values()))
        if is_exposed or source.settings.is_keyed:
            loss = "be stored as plain text" if is_exposed else "lose the offsets that conditions refer to"
            text = f"stream {name!r} is in use, and the messages would {loss}; choose a new name"
            raise BackupError(text, BackupFailureKind.EXISTS)
        self._reporter.note(
            f"stream {name} is in use, so the messages are appended with new offsets and timestamps, and "
            f"without the header {MESSAGE_ID_HEADER}, cursors, groups and queues; a new name keeps these"
        )
        failures: dict[int, CommandError] = {}

        async def append(partition: PartitionRecord) -> int:
            count = 0
            log = self._logs[partition.id]
            for block in self._messages(source, partition, log, self._offset):
                messages = [*map(api_pb2.Message.FromString, block.messages.messages)]
                acks = await publisher.send_batch([_outgoing(each, partition.id) for each in messages])
                for message, ack in zip(messages, acks, strict=True):
                    try:
                        await ack
                    except lc.LiftbridgeError as error:  # noqa: PERF203
                        again = f"liftbridge log restore {log} {name} --offset {message.offset}"
                        status, text = explain(error) or (ExitStatus.FAILED, str(error))
                        text = f"offset {message.offset} was not stored: {text}. Continue with `{again}`"
                        failures[partition.id] = CommandError(text, status)
                        return count
                count += len(messages)
            return count

        async with client.publisher(name) as publisher:
            given = [each for each in source.partitions if each.id in self._logs]
            counts = await visit_all(append, given, _MAX_CONCURRENT_APPENDS)
            if failures:  # each partition is either complete, or says where to continue
                errors = [failures[number] for number in sorted(failures)]
                raise CommandError("; ".join(map(str, errors)), errors[0].status)
        return sum(counts)

    def _find_stream(self) -> tuple[ClusterState, StreamRecord | None]:
        """Return the metadata of the data directory, and the stream if that knows it."""
        try:
            _, metadata = read_stored_state(self._data_dir.path)
            if (stream := metadata.stream_by_id(uuid.UUID(self._directory.name))) is not None:
                return metadata, stream
        except (FileNotFoundError, ValueError):
            pass  # the files are not in a data directory
        except StoredStateError as error:
            self._reporter.note(str(error))
        self._reporter.note(
            f"no metadata describes {self._directory}, so its settings, cursors, groups and queues are left "
            "out, and messages that were purged or erased only recently may return"
        )
        return ClusterState(), None

    def _report_incomplete(self, stream: StreamRecord) -> list[PartitionKey]:
        """Report and return the partitions in which the server of these files was not in sync."""
        server = self._data_dir.server_id
        given = (each for each in stream.partitions if each.id in self._logs and each.epoch)
        behind = [each.id for each in given if server and server not in (*each.isr, *each.elr)]
        for number in behind:
            self._reporter.note(f"{self._logs[number]} was not in sync, and may lack the newest messages")
        return [(stream.stream_id, number) for number in behind]

    def _infer_stream(self, name: str) -> StreamRecord:
        """Return a stream with one replica, whose subject and kind are those of the first message."""
        subject = name
        settings = StreamSettings()
        for number, log in self._logs.items():
            if first := next(read_records(LogInspector(log, live=True), lambda _: None), None):
                subject = first.subject.decode(errors="replace").removesuffix(f".{number}" if number else "")
                settings = StreamSettings(keyed=bool(first.flags & HAS_LINK) or None)
                break
        partitions = tuple(PartitionRecord(each, ("",), (), "", 0, 0) for each in range(max(self._logs) + 1))
        return StreamRecord(name, subject, "", uuid.UUID(int=0), 0, settings, partitions)

    def _blocks(
        self, first: Sequence[Block], sources: Sequence[tuple[StreamRecord, Mapping[int, Path], int]]
    ) -> Iterator[Block]:
        yield from first
        gaps = []
        for stream, logs, offset in sources:
            for partition in stream.partitions:
                if partition.id in logs:
                    yield from self._messages(stream, partition, logs[partition.id], offset)
            if missing := [each.id for each in stream.partitions if each.id not in logs]:
                gaps.append(Gap(stream=stream.name, partitions=missing, reason="their files are not here"))
        yield Block(end={"gaps": gaps})

    def _messages(
        self, stream: StreamRecord, partition: PartitionRecord, log: Path, offset: int
    ) -> Iterator[Block]:
        def on_damage(finding: InspectionFinding) -> None:
            self._reporter.note(f"{finding.path}: {finding.text}; the damaged messages are skipped")

        inspector = LogInspector(
            log, promised=promise_of(log), live=True, first_offset=max(offset, partition.purged)
        )
        where = {"stream": stream.name, "partition": partition.id}
        erased = set(partition.erasures.offsets)
        keys = ErasedKeys(erased_keys(partition.erasures))
        pending = list[bytes]()
        size = 0
        for record in read_records(inspector, on_damage):
            if record.offset in erased or keys.covers(record.key or b"", record.offset):
                continue
            message = api_pb2.Message(
                offset=record.offset,
                key=record.key,
                value=record.value,
                timestamp=record.timestamp,
                subject=record.subject.decode(errors="replace"),
                replySubject=record.reply.decode(errors="replace"),
                headers=dict(record.headers),
                continued=record.continued,
            )
            pending.append(stored_form(message.SerializeToString()))
            size += len(pending[-1])
            if size >= BLOCK_BYTES and not record.continued:
                yield Block(messages={**where, "messages": pending})
                pending = []
                size = 0
        yield Block(messages={**where, "messages": pending})
        read = self._read.get((stream.stream_id, partition.id), 0)
        end = max(inspector.next_offset or 0, partition.purged, partition.erasures.end, read)
        yield Block(partition_end={**where, "next_offset": end})


def _outgoing(message: api_pb2.Message, partition: int) -> lc.Outgoing:
    """Return a message without its id and conditions, for which the stream might drop or refuse it."""
    headers = {
        name: value
        for name, value in message.headers.items()
        if name != MESSAGE_ID_HEADER and not is_condition_header(name)
    }
    return lc.Outgoing(message.value, message.key, headers, partition)


def _description_of(stream: StreamRecord, logs: Mapping[int, Path]) -> Stream:
    """Describe a stream. Encryption and keys count as in effect, so they hold for any other definition."""
    is_secret = any(map(is_encrypted, logs.values()))  # this may have been a default of its server
    return describe(stream, StreamSettings(encryption=is_secret, keyed=stream.settings.is_keyed or None))


async def _state_of(stream: StreamRecord, consumers: StoredConsumerState) -> list[State]:
    page = await read_page(consumers, stream, b"")
    items = list(page.items)
    while page.after:
        page = await read_page(consumers, stream, page.after)
        items += page.items
    return items
