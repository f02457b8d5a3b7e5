"""Exports and imports the state of a stream: its cursors, work queues and erasures (`kinds.py`).

A server responds to `ExportStream` with `read_page`, and `export_stream` collects these pages for a backup or
a mirror. `import_state` stores items, for `RestoreState` or for a mirror. `__init__.py` lists everything that
a stream consists of.

Tests: tests/cli/transfer/test_cli_backup_state.py, tests/system/server/test_server_mirror_state.py.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import trio

from liftbridge import client as lc
from liftbridge.client.lowlevel import requested
from liftbridge.proto import backup_pb2
from liftbridge.proto.backup_pb2 import State
from liftbridge.protocol.stream_settings import SETTINGS, StreamSettings
from liftbridge.stream_state.kinds import (
    KINDS,
    PAGE_BYTES,
    ConsumerStateSource,
    ConsumerStateStoreSet,
    ErasureHistoryHandler,
    StreamStateExportPage,
    StreamStateHandler,
    kind_of,
    known_pieces,
)
from liftbridge.util.concurrency import MAX_CONCURRENT_VISITS

if TYPE_CHECKING:
    from liftbridge.core.metadata.model import StreamRecord

# How many state items are written concurrently during an import, so that they share disk syncs.
WRITES_AT_ONCE = MAX_CONCURRENT_VISITS

ItemKey = tuple[str, int, str]
"""The kind, the partition and the name of an item."""


@dataclass
class ExportedStream:
    """A stream's description and state, without messages. `problem` says why any state is missing."""

    description: backup_pb2.Stream
    items: list[State] = field(default_factory=list)
    problem: str = ""

    def count(self, kind: str) -> int:
        return sum(item.WhichOneof("kind") == kind for item in self.items)

    @property
    def has_consumers(self) -> bool:
        return any((kind := kind_of(item)) and kind.of_consumers for item in self.items)

    def has(self, kind: str) -> bool:
        return self.count(kind) > 0


# -- in a server -----------------------------------------------------------------------------------------


async def read_page(
    stores: ConsumerStateSource, stream: StreamRecord, after: bytes, known: bytes = b""
) -> StreamStateExportPage:
    """Return a page of items of all kinds, except for the `known_pieces` in `known`.

    The first byte of the token `after` is an index into `KINDS`.
    """
    kinds = list({**KINDS, ErasureHistoryHandler.name: ErasureHistoryHandler(known)}.values())
    items = list[State]()
    size = 0
    problem = ""
    position, after = (after[0], after[1:]) if after else (0, b"")
    while position < len(kinds):
        if size >= PAGE_BYTES:
            return StreamStateExportPage(items, bytes([position]) + after, problem)
        page = await kinds[position].read(stores, stream, after)
        items += page.items
        size += sum(each.ByteSize() for each in page.items)
        problem = problem or page.problem
        after = page.after
        # After a read failure, skip the remaining kinds of consumer state. Cursors and queues are both stored
        # in `__cursors`, so reading them would only time out again.
        while not after and (position := position + 1) < len(kinds):
            if not (problem and kinds[position].of_consumers):
                break
    return StreamStateExportPage(items, b"", problem)


async def import_state(stores: ConsumerStateStoreSet, stream: StreamRecord, items: Iterable[State]) -> None:
    """Store items in a stream. Raises the first error of `stores` after all writes have ended."""
    groups: defaultdict[tuple[StreamStateHandler, str, int | None], list[State]] = defaultdict(list)
    for item in items:
        if (kind := kind_of(item)) is not None:
            groups[kind, item.name, None if kind.writes_partitions_together else item.partition].append(item)
    waiting = list(groups.items())
    errors = list[Exception]()

    async def write() -> None:
        while waiting and not errors:
            (kind, _, _), some = waiting.pop()
            try:
                await kind.write(stores, stream, some)
            except Exception as error:  # raised below, outside of an exception group
                errors.append(error)

    async with trio.open_nursery() as nursery:
        for _ in range(min(WRITES_AT_ONCE, len(waiting))):
            nursery.start_soon(write)
    if errors:
        raise errors[0]


# -- in a client -----------------------------------------------------------------------------------------


async def export_stream(client: lc.Client, name: str, earlier: Iterable[State] = ()) -> ExportedStream:
    """Read the description and the state of a stream. Raises LiftbridgeError.

    `earlier` has the items of an earlier export of the same stream. Its erasure history is not fetched again.
    """
    history = [each for each in earlier if each.HasField("erasure_history")]
    exported = await _export(client, name, known_pieces(history))
    if history:
        fetched = by_key(exported.items)
        exported.items += (item for key, item in by_key(history).items() if key not in fetched)
    return exported


async def _export(client: lc.Client, name: str, known: bytes) -> ExportedStream:
    began = time.time_ns()
    page = await client.cluster.export_stream(name, partial=True, all_state=True, known_pieces=known)
    exported = ExportedStream(backup_pb2.Stream.FromString(page.description))
    exported.description.state_time = min(began, exported.description.state_time or began)
    while True:
        exported.problem = exported.problem or page.problem
        exported.items += map(State.FromString, page.state)
        if not page.last:
            return exported
        page = await client.cluster.export_stream(
            name, after=page.last, partial=True, all_state=True, known_pieces=known
        )
        if backup_pb2.Stream.FromString(page.description).created != exported.description.created:
            exported.problem = "the stream was replaced"
            return exported


def stream_settings(arguments: Mapping[str, object]) -> StreamSettings:
    """Convert keyword arguments of `create_stream` to stream settings."""
    return StreamSettings(**{SETTINGS[name].field: value for name, value in requested(arguments).items()})


def _cursor_item(cursor: backup_pb2.Cursor) -> State:
    return State(name=cursor.cursor_id, partition=cursor.partition, cursor=cursor.offset)


# -- items -----------------------------------------------------------------------------------------------


def by_key(items: Iterable[State]) -> dict[ItemKey, State]:
    return {(item.WhichOneof("kind") or "", item.partition, item.name): item for item in items}


def limited(items: Iterable[State], ends: Mapping[int, int]) -> list[State]:
    """Return the items with their positions clamped to `ends`, the end offsets of a copy's partitions."""
    result = []
    for item in items:
        if (kind := kind_of(item)) is not None and item.partition in ends:
            item = _copy(item)
            kind.limit(item, ends[item.partition])
        result.append(item)
    return result


def changes(before: Mapping[ItemKey, State], after: Mapping[ItemKey, State]) -> list[State]:
    """Return the items that must be imported to turn the state `before` into `after`."""
    changed = [item for key, item in after.items() if (old := before.get(key)) is not item and old != item]
    for key in before.keys() - after.keys():
        removal = _copy(before[key])
        kind = kind_of(before[key])
        if kind is not None and kind.clear(removal) and removal != before[key]:
            changed.append(removal)
    return changed


def _copy(item: State) -> State:
    copy = State()
    copy.CopyFrom(item)
    return copy


def in_batches(items: Iterable[State], max_bytes: int) -> Iterator[list[State]]:
    """Group items into batches of at most `max_bytes`, splitting a queue's item if it exceeds that size."""
    batch = list[State]()
    size = 0
    for whole in items:
        for item in _split(whole, max_bytes):
            if batch and size + item.ByteSize() > max_bytes:
                yield batch
                batch = []
                size = 0
            batch.append(item)
            size += item.ByteSize()
    if batch:
        yield batch


def _split(item: State, max_bytes: int) -> Iterator[State]:
    if item.ByteSize() <= max_bytes or not item.HasField("queue"):
        yield item
        return
    piece = _copy(item)
    piece.queue.parts.clear()
    empty = _copy(piece)
    size = 0
    for name, part in sorted(item.queue.parts.items()):
        if size and size + len(part) > max_bytes:
            yield piece
            piece = _copy(empty)
            size = 0
            piece.queue.continues = True
        piece.queue.parts[name] = part
        size += len(name) + len(part)
    yield piece


# -- blocks ----------------------------------------------------------------------------------------------


def state_blocks(stream: str, items: Sequence[State]) -> Iterator[backup_pb2.Block]:
    """Yield the backup blocks for state items. Cursors and ordered queues have forms of their own."""
    for batch in in_batches((each for each in items if each.HasField("cursor")), PAGE_BYTES):
        cursors = [
            {"cursor_id": each.name, "partition": each.partition, "offset": each.cursor} for each in batch
        ]
        yield backup_pb2.Block(cursors={"stream": stream, "cursors": cursors})
    for item in items:
        if item.queue.ordered:
            item = State(partition=item.partition, name=item.name, ordered_queue=item.queue)
        if not item.HasField("cursor"):
            yield backup_pb2.Block(states=backup_pb2.States(stream=stream, items=[item]))


def items_in(block: backup_pb2.Block) -> tuple[str, Sequence[State]] | None:
    """Return the stream name and items of a block from `state_blocks`, or None for any other block."""
    if block.HasField("cursors"):
        return block.cursors.stream, [_cursor_item(each) for each in block.cursors.cursors]
    if not block.HasField("states"):
        return None
    return block.states.stream, [
        State(partition=each.partition, name=each.name, queue=each.ordered_queue)
        if each.HasField("ordered_queue")
        else each
        for each in block.states.items
    ]
