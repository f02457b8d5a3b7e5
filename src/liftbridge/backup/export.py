"""Exports streams as the blocks of a backup, while the cluster runs.

An export is consistent: it reads the state of all streams first, then the ends of all partitions, and then
the messages up to there. So no consumer's state refers to a message or a dead letter that is missing.

Within each of these steps, streams and partitions are read concurrently. `read_ahead.py` puts their blocks in
order, so the result is that of reading one after another.

Streams may be deleted, and servers may fail, during an export. The export then omits only what can no longer
be read. It reports each gap, and records it in the last block.

Invariants:
- An export changes nothing in the cluster.
- Blocks are not encrypted, so an encrypted stream is refused before any message is read, unless the caller
  has asked for plain text.
- The messages of an append are in one block.
- A compacted partition has the current values of one moment. If compaction overtakes the export, that
  moment is later than the end that the export has read at first.

Tests: tests/cli/transfer/test_cli_backup.py, tests/cli/transfer/test_cli_backup_state.py.
"""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from functools import partial

import trio

from liftbridge import client as lc
from liftbridge.backup.file_format import gap_text
from liftbridge.backup.read_ahead import READ_AHEAD_BYTES, Write, write_in_order
from liftbridge.backup.reporting import BackupError, BackupFailureKind, BackupReporter
from liftbridge.backup.tasks import open_tasks
from liftbridge.proto import backup_pb2, cluster_pb2
from liftbridge.protocol.names import CURSORS_STREAM, DEAD_LETTER_SUFFIX
from liftbridge.stream_state.description import has_server_subject, is_encrypted
from liftbridge.stream_state.messages import checksum_of, offset_of, stored_form, whole_appends
from liftbridge.stream_state.state import ExportedStream, export_stream, state_blocks
from liftbridge.util.concurrency import visit_all

BLOCK_BYTES = 1 << 20
# After this long without a message, the export checks that the stream was not deleted and recreated.
IDLE_TIMEOUT = 5.0
# How long the export polls a leader that does not respond, which outlasts a failover with default timeouts.
FAILOVER_TIMEOUT = 10.0
POLL_INTERVAL = 0.1
_MESSAGE_OVERHEAD = 32  # about what a block needs for the offset, the time and the subject of a message

Advance = Callable[[int], None]
"""A callback that advances the progress display by a number of offsets."""


class StreamExporter:
    """An export of some streams and their dead-letter streams, which passes each block to `write`.

    `what` is the word for the result in messages to the user, such as "backup" or "copy". Without
    `plain_text`, `run` raises BackupError for an encrypted stream. `access` goes into the header.

    Attributes:
        messages: the number of messages that were written.
        gaps: the messages that could not be read, by stream.
        lost_positions: the consumer state that could not be read, by stream.
    """

    def __init__(
        self,
        client: lc.Client,
        names: Sequence[str],
        write: Write,
        reporter: BackupReporter,
        what: str = "backup",
        *,
        plain_text: bool = False,
        access: bytes = b"",
    ) -> None:
        self.messages = 0
        self.gaps: dict[str, backup_pb2.Gap] = {}
        self.lost_positions: dict[str, backup_pb2.Gap] = {}
        self._client = client
        self._names = list(names)
        self._added: set[str] = set()  # dead-letter streams that were included automatically
        self._write = write
        self._reporter = reporter
        self._what = what
        self._plain_text = plain_text
        self._access = access
        self._created: dict[str, int] = {}
        """The creation time of each stream, which distinguishes it from a later stream of the same name."""
        # What the next block of each partition has to list.
        self._removed = defaultdict[tuple[str, int], list[backup_pb2.OffsetRange]](list)
        self._checking = defaultdict[str, trio.Lock](trio.Lock)
        self._checks = itertools.count()
        self._last_check: dict[str, int] = {}  # the number that the latest successful check drew as it began

    @property
    def saved(self) -> list[str]:
        """The streams that were exported completely."""
        return [name for name in self._names if name not in self.gaps and name not in self.lost_positions]

    @property
    def _all_gaps(self) -> list[backup_pb2.Gap]:
        return [*self.gaps.values(), *self.lost_positions.values()]

    def fault(self, *, deletions: bool) -> BackupError | None:
        """Return an error that describes the gaps, or None. With `deletions`, deleted streams count too."""
        faults = [
            gap
            for gap in self._all_gaps
            if not gap.denied and not (gap.deleted and (not deletions or gap.stream in self._added))
        ]
        if not faults:
            return None
        others = len({gap.stream for gap in faults}) - 1
        more = f", and {others} more streams are incomplete" if others else ""
        failure = (
            BackupFailureKind.NOT_FOUND if all(gap.deleted for gap in faults) else BackupFailureKind.FAILED
        )
        return BackupError(
            f"the {self._what} is incomplete: {gap_text(faults[0], self._what)}{more}", failure
        )

    async def run(self) -> None:
        """Write all blocks of the export."""
        async with open_tasks() as tasks:
            tasks.start_soon(self._write_header)
            known = await self._client.metadata()
        exported = 0
        while names := self._names[exported:]:  # each round may append dead-letter streams
            exported = len(self._names)
            await write_in_order(
                ((partial(self._write_stream, name, known), 0) for name in names), self._write
            )
            self._names[exported:] = sorted(self._names[exported:])
        contents = await self._contents()
        total = sum(each.high_watermark + 1 - each.first_offset for each in contents.values())
        with self._reporter.progress(total, self._what) as advance:
            await self._write_messages(contents, advance)
        end = backup_pb2.End(messages=self.messages, gaps=self._all_gaps)
        await self._write(backup_pb2.Block(end=end))

    async def _write_header(self) -> None:
        status = await self._client.cluster.status()
        header = backup_pb2.Header(
            created=time.time_ns(), cluster_id=status.cluster_id, streams=self._names, access=self._access
        )
        await self._write(backup_pb2.Block(header=header))

    async def _write_messages(
        self, contents: Mapping[tuple[str, int], lc.PartitionContents], advance: Advance
    ) -> None:
        async def produce(name: str, number: int, found: lc.PartitionContents, write: Write) -> None:
            if not self._is_deleted(name):
                with self._noting_deletion(name):
                    await self._write_partition(name, number, found, write, advance)

        await write_in_order(
            (
                (partial(produce, name, number, found), self._expected_bytes(name, number, found))
                for (name, number), found in sorted(contents.items())
            ),
            self._write,
        )

    def _expected_bytes(self, name: str, number: int, found: lc.PartitionContents) -> int:
        """Estimate the size of a partition's blocks. The estimate is too low for a compressed stream."""
        if found.size_bytes is None:
            return READ_AHEAD_BYTES if found.stored else 0
        return found.size_bytes + _MESSAGE_OVERHEAD * (found.messages or 0)

    def _is_deleted(self, name: str) -> bool:
        return name in self.gaps and self.gaps[name].deleted

    @contextmanager
    def _noting_deletion(self, name: str) -> Iterator[None]:
        """Record a gap, instead of failing, if the `with` body finds that the stream was deleted."""
        try:
            yield
        except lc.NotFoundError:
            if self._is_deleted(name):
                return  # another partition has found that out
            self.gaps[name] = backup_pb2.Gap(stream=name, reason="it was deleted meanwhile", deleted=True)
            self.lost_positions.pop(name, None)
            self._reporter.note(gap_text(self.gaps[name], self._what))

    def _record_unreadable(self, name: str, number: int, error: object) -> None:
        if self._is_deleted(name):
            return
        # A dead-letter stream is included automatically, so the user may lack permission to read it.
        reason = str(error)
        denied = name in self._added and isinstance(error, lc.PermissionDeniedError)
        gap = self.gaps.setdefault(name, backup_pb2.Gap(stream=name, reason=reason, denied=denied))
        gap.partitions.append(number)
        gap.partitions.sort()
        self._reporter.note(
            gap_text(
                backup_pb2.Gap(stream=name, partitions=[number], reason=reason, denied=denied), self._what
            )
        )

    async def _same_stream(self, name: str, known: lc.Metadata | None = None) -> lc.StreamInfo:
        """Return the named stream. Raises NotFoundError if it was deleted or replaced during the export.

        `known` is freshly fetched metadata of all streams. Without it, the server is queried.
        """
        found = await self._client.stream(name) if known is None else known.streams.get(name)
        if found is None or found.creation_timestamp != self._created.setdefault(
            name, found.creation_timestamp
        ):
            raise _deleted(name)
        return found

    async def _check_stream(self, name: str) -> None:
        """Like `_same_stream`, but concurrent callers share a request that begins after they have asked."""
        asked = next(self._checks)
        async with self._checking[name]:
            if self._is_deleted(name):
                raise _deleted(name)
            if self._last_check.get(name, -1) < asked:
                began = next(self._checks)
                # `Client.stream` would empty the cache from which the subscriptions take their leaders.
                await self._same_stream(name, await self._client.metadata([name]))
                self._last_check[name] = began

    async def _write_stream(self, name: str, known: lc.Metadata, write: Write) -> None:
        with self._noting_deletion(name):
            info = await self._same_stream(name, None if name in self._added else known)
            await self._write_state(info, await self._exported(info), known, write)

    async def _exported(self, info: lc.StreamInfo) -> ExportedStream:
        """Read the state of a stream, and tell the user what it lacks."""
        name = info.name
        if is_unfinished(info):
            self._reporter.note(f"stream {name} was left by an interrupted restore, and lacks messages")
        exported = await self._read_state(name)
        if is_encrypted(exported.description) and not self._plain_text:
            raise BackupError(
                f"stream {name!r} is encrypted, and a backup would store it as plain text, so none was made; "
                "choose a place that is protected in another way, and give --no-encryption",
                BackupFailureKind.USAGE,
            )
        return exported

    async def _read_state(self, name: str) -> ExportedStream:
        """Read the state of a stream, and wait for a failover if the server that has it does not respond.

        There is no point in waiting while `__cursors` is offline, or after another stream has timed out.
        """
        until = trio.current_time() + (0 if self.lost_positions else FAILOVER_TIMEOUT)
        while (exported := await export_stream(self._client, name)).problem:
            if trio.current_time() >= until or await self._are_cursors_offline():
                break
            await trio.sleep(POLL_INTERVAL)
        return exported

    async def _are_cursors_offline(self) -> bool:
        """Return whether a partition of the stream that stores cursors and queues has no leader."""
        cursors = (await self._client.metadata([CURSORS_STREAM])).streams.get(CURSORS_STREAM)
        return cursors is not None and not all(each.leader for each in cursors.partitions.values())

    async def _write_state(
        self, info: lc.StreamInfo, exported: ExportedStream, known: lc.Metadata, write: Write
    ) -> None:
        """Write the description and the state of a stream, and add its dead-letter stream to the export."""
        name = info.name
        if exported.problem:
            self.lost_positions[name] = backup_pb2.Gap(stream=name, reason=exported.problem, positions=True)
            self._reporter.note(gap_text(self.lost_positions[name], self._what))
        exported.description.created = info.creation_timestamp
        exported.description.inventory = (await self._inventory(info)).SerializeToString()
        await write(backup_pb2.Block(stream=exported.description))
        for block in state_blocks(name, exported.items):
            await write(block)
        dead = name + DEAD_LETTER_SUFFIX
        has_queues = exported.has("queue")
        if dead in self._names:
            return
        # If the stream has work queues, fetch fresh metadata. The dead-letter stream is created on demand,
        # which may have happened since the export began.
        found = (await self._client.metadata([dead]) if has_queues else known).streams.get(dead)
        if found is not None and (has_queues or has_server_subject(dead, found.subject)):
            self._names.append(dead)
            self._added.add(dead)

    async def _inventory(self, info: lc.StreamInfo) -> cluster_pb2.FetchInventoryResponse:
        """Return an inventory for each partition, which proves nothing if its leader has not answered."""
        inventories = {number: cluster_pb2.PartitionInventory(partition=number) for number in info.partitions}
        with suppress(lc.PermissionDeniedError):  # reading the messages fails too, which is reported
            reported = await self._client.cluster._inventories(info.name, list(info.partitions))
            inventories |= {each.partition: each for each in reported}
        return cluster_pb2.FetchInventoryResponse(partitions=inventories.values())

    async def _contents(self) -> dict[tuple[str, int], lc.PartitionContents]:
        """Return the bounds of the partitions that can be read."""
        partitions: dict[str, list[int]] = {}
        known = await self._client.metadata()
        paused: dict[str, list[int]] = {}
        for name in [name for name in self._names if name not in self.gaps]:
            with self._noting_deletion(name):
                found = (await self._same_stream(name, known)).partitions
                partitions[name] = sorted(found)
                if numbers := [number for number, info in found.items() if info.paused]:
                    paused[name] = numbers
        if paused:
            await self._open_paused(paused)
        partitions = {name: numbers for name, numbers in partitions.items() if not self._is_deleted(name)}
        contents, known = await self._query_leaders(partitions)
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
                    self._record_unreadable(name, number, problem or "its leader does not answer")
        return readable

    async def _query_leaders(
        self, partitions: Mapping[str, Sequence[int]]
    ) -> tuple[dict[tuple[str, int], lc.PartitionContents], lc.Metadata]:
        """Query the partition leaders for their offsets, and then fetch the current metadata.

        Retries for a while, because a leader may be about to be replaced, or may not be ready yet.
        """
        found: dict[tuple[str, int], lc.PartitionContents] = {}
        silent = list(partitions)
        until = trio.current_time() + FAILOVER_TIMEOUT
        while True:
            if silent:
                found |= await self._client.cluster.contents(silent)
            known = await self._client.metadata()
            silent = [
                name
                for name in silent
                if name in known.streams
                and any(
                    _is_silent(known.streams[name], each, found.get((name, each)))
                    for each in partitions[name]
                )
            ]
            if not silent or trio.current_time() >= until:
                return found, known
            await trio.sleep(POLL_INTERVAL)

    async def _open_paused(self, paused: Mapping[str, Sequence[int]]) -> None:
        """Subscribe once to paused partitions, so that their leaders open the logs and know the offsets."""

        async def open_log(name: str, number: int) -> None:
            # After other errors the bounds stay unknown, and `_contents` reports the partition's problem.
            with suppress(lc.LiftbridgeError), self._noting_deletion(name):
                async with self._client.subscribe(name, number, resume=True, keep_paused=True):
                    pass

        places = [(name, number) for name, numbers in paused.items() for number in numbers]
        await visit_all(lambda place: open_log(*place), places)

    async def _write_partition(
        self, name: str, number: int, found: lc.PartitionContents, write: Write, advance: Advance
    ) -> None:
        removed = self._removed[name, number]
        if found.first_offset:
            removed.append(backup_pb2.OffsetRange(next=found.first_offset))
        end = backup_pb2.PartitionEnd(stream=name, partition=number, next_offset=found.high_watermark + 1)
        pending = list[bytes]()
        size = 0
        left = found.high_watermark + 1 - found.first_offset

        async def flush() -> None:
            # Each block is a new object, because a reused protobuf message never frees its old content.
            block = backup_pb2.Block()
            block.messages.stream = name
            block.messages.partition = number
            block.messages.messages.extend(pending)
            block.messages.removed.extend(removed)
            removed.clear()
            end.messages += len(pending)
            end.next_offset = max(end.next_offset, offset_of(pending[-1]) + 1)
            end.checksum = checksum_of(pending, end.checksum)
            pending.clear()
            await write(block)

        try:
            if found.first_offset <= found.high_watermark:
                await self._check_stream(name)
                async with aclosing(self._messages(name, number, found)) as batches:
                    async for batch in batches:
                        for message in batch:
                            encoded = stored_form(message)
                            pending.append(encoded)
                            size += len(encoded)
                            if size >= BLOCK_BYTES and whole_appends([encoded]):
                                await flush()
                                size = 0
                        advance(min(left, len(batch)))
                        left = max(0, left - len(batch))
                await self._check_stream(name)
        except lc.NotFoundError:
            raise
        except lc.LiftbridgeError as error:
            # `_check_stream` raises if no server is reachable or the stream was deleted. Otherwise only this
            # partition is unreadable.
            await self._check_stream(name)
            self._record_unreadable(name, number, error)
            del pending[whole_appends(pending) :]
        if pending:
            await flush()
        end.removed.extend(removed)
        await write(backup_pb2.Block(partition_end=end))
        self.messages += end.messages
        advance(left)

    def _record_overtaken(self, gap: lc.Gap) -> None:
        """Take note of messages that were removed during the export. The client has logged a warning."""
        self._removed[gap.stream, gap.partition].append(
            backup_pb2.OffsetRange(first=gap.first, next=gap.next)
        )

    async def _messages(
        self, name: str, number: int, found: lc.PartitionContents
    ) -> AsyncGenerator[Sequence[bytes], None]:
        """Yield the messages of a partition in batches. Raises NotFoundError if the stream is deleted.

        They may be those of a later stream with the same name, unless `_check_stream` succeeds afterwards.
        """
        async with self._client.subscribe(
            name,
            number,
            start=found.first_offset,
            stop=found.high_watermark,
            resume=True,
            keep_paused=True,
            for_copy=True,
            on_gap=self._record_overtaken,
        ) as messages:
            while True:
                with trio.move_on_after(IDLE_TIMEOUT) as limit:
                    batch = await messages.encoded_batch()
                if limit.cancelled_caught:
                    # The stream may have been deleted and recreated. The subscription would then wait
                    # indefinitely for offsets that the new stream does not have.
                    await self._check_stream(name)
                elif batch:
                    yield batch
                else:
                    break


def _deleted(name: str) -> lc.RpcError:
    return lc.StreamDeletedError.of(lc.Reason.STREAM_DELETED, f"stream {name!r} was deleted")


def _is_silent(stream: lc.StreamInfo, number: int, contents: lc.PartitionContents | None) -> bool:
    """Return whether a partition has a leader, but no server has reported its offsets."""
    partition = stream.partitions.get(number)
    return partition is not None and bool(partition.leader) and (contents is None or contents.next_offset < 0)


def is_unfinished(stream: lc.StreamInfo) -> bool:
    """Return whether a stream was created by a restore that has not finished."""
    times = (each.readonly_changes for each in stream.partitions.values() if each.readonly)
    untouched = [each for each in times if each.first == each.latest == stream.creation_timestamp]
    return len(untouched) == len(stream.partitions) > 0
