"""Imports the blocks of a backup into a running cluster, following the plan of `plan.py`.

Messages keep their offsets, timestamps, keys and headers, so the state of consumers still fits. Each stream
is read-only, and refuses workers, until it has all its messages and its state, and has been read back for
verification. If the restore fails, the streams that it has created are deleted. If it is killed, the next
restore replaces them.

No step waits a round trip for each partition or block: `pipeline.py` overlaps the requests with messages, and
the other steps visit partitions and streams concurrently.

Tests: tests/cli/transfer/test_cli_backup.py, tests/cli/transfer/test_cli_restore.py,
    tests/cli/transfer/test_cli_backup_state.py.
"""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta

import trio

from liftbridge import client as lc
from liftbridge.backup.export import Advance
from liftbridge.backup.file_format import gap_text
from liftbridge.backup.file_inventory import BackupFileInventory
from liftbridge.backup.pipeline import RestorePipeline, open_pipeline
from liftbridge.backup.plan import (
    NextBlock,
    PlannedStream,
    RestoreOptions,
    RestorePlanner,
    fewer_replicas_text,
)
from liftbridge.backup.reporting import BackupError, BackupFailureKind, BackupReporter
from liftbridge.backup.selection import RestoreMessageFilter
from liftbridge.core.metadata.model import decode_queues
from liftbridge.proto import backup_pb2
from liftbridge.proto.backup_pb2 import State
from liftbridge.protocol.coverage import Cause, Period
from liftbridge.protocol.queue_settings import client_values
from liftbridge.stream_state.kinds import PAGE_BYTES, kind_of
from liftbridge.stream_state.messages import (
    checksum_of,
    current_form,
    decode_stored,
    offset_of,
    stored_form,
    whole_appends,
    without_append,
)
from liftbridge.stream_state.state import ItemKey, by_key, changes, in_batches, limited
from liftbridge.util.concurrency import visit_all
from liftbridge.util.formatting import counted, duration_text
from liftbridge.util.printable import printable

# The controller commits one change at a time, so more streams would only make each call wait longer.
STREAMS_AT_ONCE = 32
CLEANUP_TIMEOUT = 30.0
# How long the restore waits for a restarting server. Giving up would discard what may be hours of work.
RESTART_TIMEOUT = 120.0
# An upper bound for the bytes of a request besides its messages, and for the framing of each message.
_REQUEST_OVERHEAD = 320
_MESSAGE_OVERHEAD = 6


@dataclass
class RestoredPartition:
    """The count and checksum of a partition's restored messages, and its next offset once known."""

    messages: int = 0
    checksum: int = 0
    next_offset: int | None = None


@dataclass
class RestoredStream:
    """A stream that is being restored.

    Attributes:
        restore_id: distinguishes it from a stream that another restore has put in its place.
        created: its creation time in ns since the epoch, for the same purpose. 0 while it does not exist.
        imported: the state that has been imported so far.
    """

    plan: PlannedStream
    selection: RestoreMessageFilter
    restore_id: bytes = field(default_factory=lambda: secrets.token_bytes(16))
    created: int = 0
    partitions: defaultdict[int, RestoredPartition] = field(
        default_factory=lambda: defaultdict(RestoredPartition)
    )
    imported: dict[ItemKey, State] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return self.plan.name


class RestoreDryRun:
    """A restore that reads the backup and runs all checks, but changes nothing.

    `streams` is keyed by the names in the backup.
    """

    def __init__(self, choices: RestoreOptions, reporter: BackupReporter) -> None:
        self.plan = RestorePlanner(choices, reporter)
        self.streams: dict[str, RestoredStream] = {}
        self._reporter = reporter
        self._inventory = BackupFileInventory()

    @property
    def messages(self) -> int:
        return sum(each.messages for stream in self.streams.values() for each in stream.partitions.values())

    async def read_messages(self, block: backup_pb2.Block, next_block: NextBlock) -> None:
        """Process the rest of the backup, from the block that the planning returned. Raises BackupError."""
        for name, planned in self.plan.streams.items():
            period = self.plan.choices.period
            if planned.parent is not None:
                period = Period(until=period.until)  # queues may refer to dead letters of any age
            selection = RestoreMessageFilter(period, planned.letters_end, compacted=planned.may_be_compacted)
            self.streams[name] = RestoredStream(planned, selection)
            self._inventory.add(backup_pb2.Block(stream=planned.source.description))
        await self._begin()
        while not block.HasField("end"):
            self._inventory.add(block)
            if (stream := self.streams.get(block.messages.stream)) is not None:
                await self._take_messages(stream, block.messages.partition, block.messages.messages)
            elif (stream := self.streams.get(block.partition_end.stream)) is not None:
                number = block.partition_end.partition
                end = block.partition_end.next_offset
                if block.partition_end.cut:
                    stream.selection.cuts.setdefault(number, end)
                await self._end_partition(stream, number, stream.selection.cuts.get(number, end))
            block = await next_block()
        for gap in block.end.gaps:
            chosen = self.plan.choices.streams
            if not chosen or gap.stream in chosen or gap.stream in self.streams:
                self._reporter.note(gap_text(gap))
                await self._handle_gap(gap)

    async def _take_messages(self, stream: RestoredStream, number: int, messages: Sequence[bytes]) -> None:
        messages = list(map(current_form, messages))
        if stream.plan.stops_being_keyed:
            messages = list(map(without_append, messages))
        partition = stream.partitions[number]
        selected, readable = stream.selection.of(number, messages)
        for request in self._requests(stream, number, selected):
            await self._store(stream, number, request)
        partition.messages += len(readable)
        partition.checksum = checksum_of(readable, partition.checksum)

    def _requests(self, stream: RestoredStream, number: int, messages: list[bytes]) -> Iterator[list[bytes]]:
        """Split messages into requests that the target accepts, between appends if possible."""
        limit = self.plan.max_request_bytes
        begin = 0
        size = _REQUEST_OVERHEAD
        for index, message in enumerate(messages) if limit is not None else ():
            assert limit is not None
            if _REQUEST_OVERHEAD + len(message) > limit:
                raise BackupError(
                    f"offset {offset_of(message)} of partition {number} of stream {stream.name!r} has "
                    f"{len(message)} bytes, and the servers take requests of at most {limit}; raise "
                    "limits.request.max.bytes for the restore"
                )
            size += len(message) + _MESSAGE_OVERHEAD
            if size > limit and index > begin:
                end = begin + whole_appends(messages[begin:index])
                rest = _REQUEST_OVERHEAD + sum(
                    len(each) + _MESSAGE_OVERHEAD for each in messages[end : index + 1]
                )
                if rest > limit:  # the append alone is larger than a request
                    end = index
                    rest = _REQUEST_OVERHEAD + len(message) + _MESSAGE_OVERHEAD
                yield messages[begin:end]
                begin = end
                size = rest
        if messages:
            yield messages[begin:]

    async def _begin(self) -> None:
        """Prepare the streams before their messages arrive. A dry run does nothing."""

    async def _store(self, stream: RestoredStream, number: int, messages: Sequence[bytes]) -> None:
        """Begin to store one request's worth of messages. A dry run does nothing."""

    async def _end_partition(self, stream: RestoredStream, number: int, next_offset: int) -> None:
        stream.partitions[number].next_offset = next_offset

    async def _handle_gap(self, gap: backup_pb2.Gap) -> None:
        """Adjust a restored stream for data that the backup lacks. A dry run does nothing."""


class StreamRestorer(RestoreDryRun):
    """A restore of a backup's streams into a cluster. `timeout` is the user's timeout for each call."""

    _pipeline: RestorePipeline  # exists while the messages are restored

    def __init__(
        self, choices: RestoreOptions, reporter: BackupReporter, client: lc.Client, timeout: float | None
    ) -> None:
        super().__init__(choices, reporter)
        self._client = client
        self._timeout = max(RESTART_TIMEOUT, timeout or 0)

    async def run(self, next_block: NextBlock) -> None:
        """Restore everything, or delete what was created. Raises BackupError and LiftbridgeError."""
        block = await self.plan.read(next_block)
        await self.plan.check_names(self._client)
        await self.plan.check_target(self._client)
        try:
            async with open_pipeline() as self._pipeline:
                await self.read_messages(block, next_block)
            # In this order, one of the two reports old messages, whenever retention removes them.
            await visit_all(self._warn_of_retention, (stream.name for stream in self.streams.values()))
            await self._verify()
            await visit_all(
                lambda stream: self._import_state(stream, self._final_state(stream)),
                self.streams.values(),
                STREAMS_AT_ONCE,
            )
            # Each dead-letter stream must be writable before its parent, whose workers may need it at once.
            for streams in reversed(self._generations()):
                await visit_all(self._finish, streams, STREAMS_AT_ONCE)
        except BaseException:
            with trio.move_on_after(CLEANUP_TIMEOUT) as scope:
                scope.shield = True
                await visit_all(self._delete, self.streams.values(), STREAMS_AT_ONCE)
            raise

    def _generations(self) -> list[list[RestoredStream]]:
        """Group the streams so that each dead-letter stream is in a later group than its parent."""
        streams = self.streams.values()
        depths = sorted({stream.plan.depth for stream in streams})
        return [[stream for stream in streams if stream.plan.depth == depth] for depth in depths]

    async def _begin(self) -> None:
        self.streams = {name: each for name, each in self.streams.items() if not each.plan.existing}
        errors = list[Exception]()

        async def create(stream: RestoredStream) -> None:
            # A failure must not cancel the other creations, or the cleanup would not know their streams.
            try:
                if not errors:
                    await self._create(stream)
            except (BackupError, lc.LiftbridgeError) as error:
                errors.append(error)

        for streams in self._generations():
            await visit_all(create, streams, STREAMS_AT_ONCE)
        if errors:
            raise errors[0]

    async def _create(self, stream: RestoredStream) -> None:
        if self.plan.choices.replaces_empty and stream.plan.parent is None:
            await self._delete_empty(stream.name)
        definition = stream.plan.definition
        replicas = await self._client.cluster.begin_restore(
            definition.SerializeToString(), restore_id=stream.restore_id, timeout=self._timeout
        )
        stream.created = (await self._client.stream(stream.name)).creation_timestamp
        if replicas < definition.replicationFactor:
            self._reporter.note(fewer_replicas_text(stream.name, replicas, definition.replicationFactor))
        for group, settings in decode_queues(stream.plan.source.description.queues):
            await self._client.cluster.edit_queue(stream.name, group, **client_values(settings))
        items = stream.plan.source.items
        await self._import_state(
            stream, [each for each in items if (kind := kind_of(each)) and kind.before_messages]
        )

    async def _delete_empty(self, name: str) -> None:
        """Delete a stream that never had a message. Raises BackupError for any other."""

        async def is_empty() -> bool:
            ends = [each.next_offset for each in (await self._client.cluster.contents([name])).values()]
            return ends == [0] * len((await self._client.stream(name)).partitions)

        if await is_empty():
            await self._client.set_readonly(name)
            if await is_empty():
                return await self._client.delete_stream(name)
            await self._client.set_readonly(name, readonly=False)
        text = f"stream {name!r} has just received a message, or has a partition without a leader; try again"
        raise BackupError(text, BackupFailureKind.EXISTS)

    async def _take_messages(self, stream: RestoredStream, number: int, messages: Sequence[bytes]) -> None:
        # Preparing a whole block at once would leave the pipeline empty meanwhile.
        piece = list[bytes]()
        room = self._pipeline.request_bytes
        for message in messages:
            piece.append(message)
            room -= len(message)
            if room <= 0 and not decode_stored(message).continued:
                await super()._take_messages(stream, number, piece)
                piece = []
                room = self._pipeline.request_bytes
        await super()._take_messages(stream, number, piece)

    async def _store(self, stream: RestoredStream, number: int, messages: Sequence[bytes]) -> None:
        call = self._call_for(stream, number, messages)

        async def send(after: int) -> None:
            await call(after)

        end = offset_of(messages[-1]) + 1
        await self._pipeline.add((stream.name, number), send, sum(map(len, messages)), end)

    async def _advance_to(self, stream: RestoredStream, number: int, end: int, *, is_whole: bool) -> None:
        """Let a partition continue at `end`, and tell it what the backup lacks."""
        inventory = self._inventory.of(stream.plan.source.description.name, number)
        missing = [offsets for cause, offsets in inventory.missing if cause is not Cause.REMOVED]
        if not is_whole:
            missing.append(range(inventory.end, end))
        call = self._call_for(stream, number, next_offset=end, missing=missing)

        async def send(after: int) -> None:
            next_offset = await call(after)
            if is_whole and next_offset != end:
                raise BackupError(
                    f"partition {number} of stream {stream.name!r} ends at offset {next_offset}, not "
                    f"{end}: something else has written to it"
                )
            stream.partitions[number].next_offset = next_offset

        await self._pipeline.add((stream.name, number), send, 0, end)

    def _call_for(
        self,
        stream: RestoredStream,
        number: int,
        messages: Sequence[bytes] = (),
        next_offset: int = 0,
        missing: Sequence[range] = (),
    ) -> Callable[[int], Awaitable[int]]:
        """Prepare a `RestoreMessages` call, which takes its `after` and returns the next offset."""
        # Erased offsets belong to the log. Before its start, reads would report them as removed.
        first = offset_of(messages[0]) if messages else next_offset
        inventory = self._inventory.of(stream.plan.source.description.name, number)
        lacked = *missing, *(offsets for _, offsets in inventory.missing)
        ends = (each.stop for each in lacked if each and each.start < first)
        start = max([stream.selection.starts.get(number, 0), *ends])
        return lambda after: self._client.cluster.restore_messages(
            stream.name,
            number,
            messages,
            next_offset=next_offset,
            missing=missing,
            emptied=max(0, first - start),
            after=after,
            restore_id=stream.restore_id,
            timeout=self._timeout,
        )

    async def _end_partition(self, stream: RestoredStream, number: int, next_offset: int) -> None:
        await self._advance_to(stream, number, next_offset, is_whole=True)

    async def _handle_gap(self, gap: backup_pb2.Gap) -> None:
        stream = self.streams.get(gap.stream)
        if stream is None:
            return
        await self._pipeline.drain()
        if gap.deleted and not any(each.messages for each in stream.partitions.values()):
            del self.streams[gap.stream]
            await self._client.delete_stream(stream.name)
            return
        # The backup lacks messages of this stream. Advance each partition past its consumers' cursors, or new
        # messages would get offsets that the consumers skip.
        reached: defaultdict[int, int] = defaultdict(int)
        for item in stream.plan.source.items:
            if item.HasField("cursor") and item.partition < stream.plan.definition.partitions:
                reached[item.partition] = max(reached[item.partition], item.cursor + 1)
        for number, end in reached.items():
            if stream.partitions[number].next_offset is None:
                await self._advance_to(stream, number, end, is_whole=False)

    # -- state -------------------------------------------------------------------------------------------

    def _final_state(self, stream: RestoredStream) -> list[State]:
        """Return the stream's state, clamped to the ends of partitions that were restored in part."""
        items = stream.plan.source.items
        numbers = range(stream.plan.definition.partitions)
        ends = {number: stream.partitions[number].next_offset or 0 for number in numbers}
        # A cursor may legitimately point past the end of its partition, so it is clamped only if `until` has
        # cut the partition short. All other state is clamped to the restored end.
        cursors = limited((each for each in items if each.HasField("cursor")), stream.selection.cuts)
        return cursors + limited((each for each in items if not each.HasField("cursor")), ends)

    async def _import_state(self, stream: RestoredStream, items: Iterable[State]) -> None:
        """Send the changes that make the stream's state equal to `items`."""
        target_state = by_key(items)
        new = changes(stream.imported, target_state)
        stream.imported = target_state
        # Keep requests small so that they finish quickly: the server needs a separate write for each cursor.
        for batch in in_batches(new, min(PAGE_BYTES, self.plan.max_request_bytes or PAGE_BYTES) // 8):
            await self._client.cluster.restore_state(
                stream.name,
                [each.SerializeToString() for each in batch],
                restore_id=stream.restore_id,
                timeout=self._timeout,
            )

    # -- verification and cleanup ------------------------------------------------------------------------

    async def _verify(self) -> None:
        """Read the restored streams back, and compare them with what was sent."""
        names = [stream.name for stream in self.streams.values()]
        label = printable(names[0]) if len(names) == 1 else counted(len(names), "stream")
        partitions = [
            (stream.name, number, sent)
            for stream in self.streams.values()
            for number, sent in stream.partitions.items()
        ]
        with self._reporter.progress(self.messages, f"checking {label}") as advance:
            await visit_all(lambda each: self._verify_partition(*each, advance), partitions)

    async def _verify_partition(
        self, name: str, number: int, sent: RestoredPartition, advance: Advance
    ) -> None:
        if sent.messages and sent.next_offset is not None:
            count, checksum = await self._read(name, number, sent.next_offset, advance)
            where = f"partition {number} of stream {name}"
            if count < sent.messages:
                self._reporter.note(
                    f"{where} has {count} of {sent.messages} messages: its retention has removed the "
                    "others, or they have expired. --retention-max-age 0s keeps all"
                )
            elif (count, checksum) != (sent.messages, sent.checksum):
                raise BackupError(f"{where} differs from the backup; please report this defect")

    async def _read(self, name: str, number: int, end: int, advance: Advance) -> tuple[int, int]:
        """Return the number and the checksum of the messages in a partition."""
        count = 0
        checksum = 0
        try:
            async with self._client.subscribe(
                name, number, start="earliest", stop=end - 1, resume=True
            ) as messages:
                while batch := await messages.encoded_batch():
                    count += len(batch)
                    checksum = checksum_of(map(stored_form, batch), checksum)
                    advance(len(batch))
        except lc.InvalidArgumentError:
            pass  # retention has removed all the restored messages
        return count, checksum

    async def _finish(self, stream: RestoredStream) -> None:
        """Restore the stream's original read-only state, which marks its restore as complete."""
        if not await self._is_ours(stream):
            raise BackupError(f"another restore has replaced stream {stream.name!r}, or it was deleted")
        readonly = stream.plan.source.description.readonly
        writable = [number for number in range(stream.plan.definition.partitions) if number not in readonly]
        await self._client.set_readonly(stream.name, writable or [0], readonly=False)
        if not writable:
            await self._client.set_readonly(stream.name, [0], readonly=True)

    async def _is_ours(self, stream: RestoredStream) -> bool:
        try:
            return (await self._client.stream(stream.name)).creation_timestamp == stream.created
        except lc.NotFoundError:
            return False

    async def _delete(self, stream: RestoredStream) -> None:
        try:
            if not stream.created or not await self._is_ours(stream):
                return
            await self._client.delete_stream(stream.name)
        except lc.LiftbridgeError as error:
            self._reporter.note(
                f"stream {stream.name} is only partly restored, and could not be deleted: {error}"
            )
        else:
            self._reporter.note(
                f"the {self.plan.choices.what} has failed; stream {stream.name} has been deleted"
            )

    async def _warn_of_retention(self, name: str) -> None:
        """Warn if the stream's retention will soon remove restored messages because of their age."""
        try:
            found = (await self._client.cluster.streams([name])).get(name)
        except lc.PermissionDeniedError:
            return  # skip the warning, since a restore must work without the DescribeStreams permission
        age = None if found is None or found.settings is None else found.settings.retention_max_age
        if found is None or not age:
            return
        times = [each.oldest_time for each in found.partitions.values() if each.oldest_time]
        if times and time.time_ns() - min(times) > age / timedelta(microseconds=1) * 1000:
            self._reporter.note(
                f"stream {name} keeps messages for {duration_text(age)}, and will soon remove older ones. To "
                f"keep them: liftbridge stream edit {name} --retention-max-age 0s"
            )
