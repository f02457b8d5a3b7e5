"""Exports a stream as if it had another number of partitions, for `liftbridge stream copy --partitions`.

A message goes to the partition of its key. Without a key, it goes to its former partition modulo the new
number. The partitions are merged by time, so that searches by time and age limits work in the copy. Offsets
begin anew, and all state that refers to the former ones is left out.

Invariants:
- Messages that shared a partition keep their order.
- The messages of an append have one timestamp, so the merge keeps them together. They stay in one block.

Tests: tests/cli/streams/test_cli_stream_copy.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Mapping
from contextlib import AsyncExitStack, aclosing

from liftbridge import client as lc
from liftbridge.backup.export import BLOCK_BYTES, Advance, StreamExporter
from liftbridge.backup.read_ahead import Write
from liftbridge.backup.reporting import BackupReporter
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.coverage import Cause
from liftbridge.protocol.keys import partition_of_key
from liftbridge.protocol.subjects import matches
from liftbridge.stream_state.description import definition_of, settings_in_effect
from liftbridge.stream_state.messages import stored_form
from liftbridge.stream_state.state import ExportedStream
from liftbridge.util.time_order import in_time_order

# The blocks of all partitions are written when they have this size together.
_PENDING_BYTES = 4 * BLOCK_BYTES


class RepartitioningExporter(StreamExporter):
    """An export of one stream into that many partitions. With `consumers`, it reports omitted positions."""

    def __init__(
        self,
        client: lc.Client,
        name: str,
        write: Write,
        reporter: BackupReporter,
        partitions: int,
        *,
        consumers: bool,
    ) -> None:
        super().__init__(client, [name], write, reporter, "copy", plain_text=True)
        self._name = name
        self._partitions = partitions
        self._consumers = consumers
        self._has_suffixes = True
        self._subjects: list[list[str]] = []  # their tokens, if partition 0 also records them with a suffix
        self._pending = defaultdict[int, list[bytes]](list)
        self._pending_bytes = 0
        self._next_offsets = list[int]()

    async def _write_state(
        self, info: lc.StreamInfo, exported: ExportedStream, known: lc.Metadata, write: Write
    ) -> None:
        if self._consumers and (exported.problem or exported.has("cursor") or exported.has("queue")):
            self._reporter.note(
                f"the messages get new offsets, so the cursors, groups, work queues and dead letters of "
                f"stream {info.name} are not copied; `liftbridge group reset` can start a group at a time"
            )
        reported = (await self._inventory(info)).partitions
        if any(lacked.cause == Cause.LOST.label for each in reported for lacked in each.missing):
            self._reporter.note(
                f"stream {info.name} has lost messages. The copy gets new offsets, so reads of it cannot say "
                "which periods are incomplete; a copy without --partitions keeps that knowledge"
            )
        description = exported.description
        definition = definition_of(description)
        settings = settings_in_effect(description)
        is_readonly = len(description.readonly) == definition.partitions
        self._has_suffixes = not settings.key_from_subject
        if settings.nats_zero_suffix and definition.partitions > 1:
            self._subjects = [f"{each}.0".split(".") for each in info.subjects]
        definition.partitions = self._partitions
        description.definition = definition.SerializeToString()
        description.readonly[:] = range(self._partitions) if is_readonly else ()
        await write(backup_pb2.Block(stream=description))

    async def _write_messages(
        self, contents: Mapping[tuple[str, int], lc.PartitionContents], advance: Advance
    ) -> None:
        # If the original has lost its beginning, so has the copy, or `history` would call its keys whole.
        first = 1 if any(each.first_offset > 0 for each in contents.values()) else 0
        self._next_offsets = [first] * self._partitions
        last: api_pb2.Message | None = None
        await self._check_stream(self._name)
        async with AsyncExitStack() as stack:
            sources = {
                number: await stack.enter_async_context(aclosing(self._decoded(number, found)))
                for (_, number), found in contents.items()
                if found.first_offset <= found.high_watermark
            }
            async for batch in await stack.enter_async_context(aclosing(in_time_order(sources))):
                for message in batch:
                    if last is not None:
                        is_adjacent = (message.partition, message.offset) == (last.partition, last.offset + 1)
                        await self._add(last, has_successor=is_adjacent)
                    last = message
                advance(len(batch))
        await self._check_stream(self._name)
        if last is not None:
            await self._add(last, has_successor=False)
        await self._flush()
        for number in range(self._partitions):
            end = backup_pb2.PartitionEnd(
                stream=self._name, partition=number, next_offset=self._next_offsets[number]
            )
            await self._write(backup_pb2.Block(partition_end=end))

    async def _decoded(
        self, number: int, found: lc.PartitionContents
    ) -> AsyncGenerator[list[api_pb2.Message], None]:
        async with aclosing(self._messages(self._name, number, found)) as batches:
            async for batch in batches:
                yield list(map(api_pb2.Message.FromString, batch))

    async def _add(self, message: api_pb2.Message, *, has_successor: bool) -> None:
        """Move a message to its new partition. Its append ends with it if the next message was removed."""
        count = self._partitions
        number = partition_of_key(message.key, count) if message.key else message.partition % count
        if self._has_suffixes:  # filters ignore only the suffix of the message's own partition
            message.subject = self._without_suffix(message) + (f".{number}" if number else "")
        message.offset = self._next_offsets[number]
        message.continued &= has_successor
        self._pending[number].append(encoded := stored_form(message.SerializeToString()))
        self._pending_bytes += len(encoded)
        self._next_offsets[number] += 1
        self.messages += 1
        if self._pending_bytes >= _PENDING_BYTES and not message.continued:
            await self._flush()

    def _without_suffix(self, message: api_pb2.Message) -> str:
        if message.partition or any(matches(each, message.subject.split(".")) for each in self._subjects):
            return message.subject.removesuffix(f".{message.partition}")
        return message.subject

    async def _flush(self) -> None:
        for number, encoded in self._pending.items():
            messages = backup_pb2.Messages(stream=self._name, partition=number, messages=encoded)
            await self._write(backup_pb2.Block(messages=messages))
        self._pending.clear()
        self._pending_bytes = 0
