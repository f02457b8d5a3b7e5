"""The kinds of state that a stream has besides its messages, and how each is read, rewound and written.

The state of a stream is a set of `State` items (proto/backup.proto). Files, manifests, restores and
mirrors treat all items alike, and leave the differences between kinds to this module. `write`
runs in a server, and `read` also on the files of one.

Invariants:
- State is read before the end offsets of the partitions, so it never refers to a message that
  the export lacks.
- If a copy ends earlier than its original, `limit` rewinds the state to that end. New messages will reuse the
  following offsets, and no consumer may treat them as already handled.
- In a mirror, `write` does not replace what the mirror's own consumers have stored.

Tests: tests/cli/transfer/test_cli_backup_state.py, tests/system/server/test_server_mirror_state.py.
"""

from __future__ import annotations

import struct
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from liftbridge.core.metadata.erasures import EARLIER_OFFSET, WHOLE_KEY, end_of_keys, ids_at
from liftbridge.core.queues import transfer
from liftbridge.proto import backup_pb2, positions_pb2, queue_state_pb2
from liftbridge.proto.backup_pb2 import State
from liftbridge.protocol.metadata_errors import invalid
from liftbridge.protocol.names import (
    BEGUN_CURSORS,
    CURSORS_STREAM,
    DEAD_LETTER_SUFFIX,
    FROM_OLDEST,
    GROUP_CURSORS,
)
from liftbridge.util.concurrency import visit_all

if TYPE_CHECKING:
    from liftbridge.core.metadata.model import StreamRecord
    from liftbridge.core.metadata.state import ClusterState

# A page of state items ends once it has reached this size.
PAGE_BYTES = 1 << 20
# The size of a piece of an erasure history. Pieces never change once they are full.
HISTORY_PIECE_BYTES = 1000 * WHOLE_KEY.size
# The partition, the number and the size of a piece. A piece only grows, so these identify its content.
_KNOWN_PIECE = struct.Struct("<III")
_NO_POSITION = -1
# Those that no longer fit into the page are read in vain, and a queue with many open jobs is large.
_QUEUES_AT_ONCE = 32


class UnreadableStateError(Exception):
    """The state of the queues cannot be read. An export continues without it and reports the problem."""


class ConsumerStateSource(Protocol):
    """Read access to the state of streams. Methods raise RpcFailedError and MetadataError."""

    @property
    def metadata(self) -> ClusterState:
        """The cluster's metadata."""

    async def cursor_page(self, stream: str, partition: int, after: bytes) -> positions_pb2.CursorList:
        """Return a page of a stream's cursors from one partition of `__cursors`, starting after a key."""

    async def queue_names(self, stream: str) -> Sequence[queue_state_pb2.Name]:
        """Return the queues of a stream. Raises UnreadableStateError."""

    async def ask_queues(self, request: queue_state_pb2.StoreRequest) -> queue_state_pb2.StoreAnswer:
        """Send a request to the queue state store in `__cursors`."""


class ConsumerStateStoreSet(ConsumerStateSource, Protocol):
    """Read and write access to the state of streams in a cluster."""

    async def put_cursors(self, stream: StreamRecord, cursor_id: str, offsets: Mapping[int, int]) -> None:
        """Store the positions of one cursor id, by partition."""

    async def erase(
        self,
        stream: StreamRecord,
        partition: int,
        offsets: Sequence[int],
        ids: Sequence[bytes] = (),
        keys: Sequence[bytes] = (),
        *,
        only_stored: bool = False,
    ) -> None:
        """Erase the messages at committed offsets, skipping offsets that were already erased.

        `ids` and `keys` are as in `ErasedOffsetList`. With `only_stored`, empty offsets are skipped too.
        """

    async def erase_keys(self, stream: StreamRecord, partition: int, whole_keys: bytes) -> None:
        """Erase keys up to committed offsets. `whole_keys` is as in `ErasedOffsetList`."""


class StreamStateExportPage(NamedTuple):
    """One page of state items.

    Attributes:
        after: the token for the next page, or empty on the last page.
        problem: why items are missing, if any are.
    """

    items: Sequence[State]
    after: bytes = b""
    problem: str = ""


class StreamStateHandler(ABC):
    """One kind of stream state, with the operations that export and import it.

    Attributes:
        name: the name of its field in `State`.
        of_consumers: whether it records the progress of consumers, which a copy may omit.
        before_messages: whether a restore writes it before the messages as well as after them.
        writes_partitions_together: whether one `write` stores the items of all partitions in one step.
    """

    name: str
    of_consumers = True
    before_messages = False
    writes_partitions_together = False

    @abstractmethod
    async def read(
        self, stores: ConsumerStateSource, stream: StreamRecord, after: bytes
    ) -> StreamStateExportPage:
        """Return one page of items. `after` is the previous page's token, or empty for the first page."""

    @abstractmethod
    def limit(self, item: State, end: int) -> None:
        """Clamp the positions in an item, in place, to a partition whose next offset is `end`."""

    @abstractmethod
    def clear(self, item: State) -> bool:
        """Change an item in place so that importing it deletes that state. Returns False if unsupported."""

    @abstractmethod
    async def write(
        self, stores: ConsumerStateStoreSet, stream: StreamRecord, items: Sequence[State]
    ) -> None:
        """Store items that all have the same name. This is idempotent."""


class CursorStateHandler(StreamStateHandler):
    """The cursors of a stream, including the positions of consumer groups."""

    name = "cursor"
    before_messages = True  # otherwise a group that joins during the restore would start from scratch
    writes_partitions_together = True

    async def read(
        self, stores: ConsumerStateSource, stream: StreamRecord, after: bytes
    ) -> StreamStateExportPage:
        # The page token is a 4-byte partition number of `__cursors`, followed by the last key that was read.
        cursors = stores.metadata.streams.get(CURSORS_STREAM)
        count = 0 if cursors is None else len(cursors.partitions)
        number = int.from_bytes(after[:4], "big")
        if number >= count:
            return StreamStateExportPage(())
        page = await stores.cursor_page(stream.name, number, after[4:])
        items = [
            State(name=cursor.cursor_id, partition=cursor.partition, cursor=cursor.offset)
            for cursor in page.cursors
        ]
        number += not page.last
        return StreamStateExportPage(
            items, number.to_bytes(4, "big") + page.last if number < count else b"", page.problem
        )

    def limit(self, item: State, end: int) -> None:
        # Cursors with the prefix BEGUN_CURSORS hold partition counts, not offsets, so they are not rewound.
        if item.cursor >= end and not item.name.startswith(BEGUN_CURSORS):
            item.cursor = FROM_OLDEST if end == 0 and item.name.startswith(GROUP_CURSORS) else end - 1

    def clear(self, item: State) -> bool:
        item.cursor = _NO_POSITION
        return True

    async def write(
        self, stores: ConsumerStateStoreSet, stream: StreamRecord, items: Sequence[State]
    ) -> None:
        await stores.put_cursors(stream, items[0].name, {item.partition: item.cursor for item in items})


class QueueStateHandler(StreamStateHandler):
    """The work queues of a stream: finished, open, delayed and dead jobs, delivery counts and settings."""

    name = "queue"

    async def read(
        self, stores: ConsumerStateSource, stream: StreamRecord, after: bytes
    ) -> StreamStateExportPage:
        def key(name: queue_state_pb2.Name) -> bytes:
            return name.partition.to_bytes(4, "big") + name.group.encode()

        try:
            names = sorted(
                (name for name in await stores.queue_names(stream.name) if key(name) > after), key=key
            )
        except UnreadableStateError as error:
            return StreamStateExportPage((), problem=str(error))

        async def read_queue(name: queue_state_pb2.Name) -> backup_pb2.Queue | None:
            answer = await stores.ask_queues(transfer.read_request(name, stream.stream_id.bytes))
            return transfer.exported(answer.parts, _dead_stream_id(stores, stream))

        items = list[State]()
        size = 0
        for first in range(0, len(names), _QUEUES_AT_ONCE):
            some = names[first : first + _QUEUES_AT_ONCE]
            for name, queue in zip(some, await visit_all(read_queue, some), strict=True):
                if queue is not None:
                    items.append(State(name=name.group, partition=name.partition, queue=queue))
                    size += queue.ByteSize()
                if size >= PAGE_BYTES:
                    return StreamStateExportPage(items, key(name))
        return StreamStateExportPage(items)

    def limit(self, item: State, end: int) -> None:
        transfer.limit(item.queue, end)

    def clear(self, item: State) -> bool:
        item.queue.CopyFrom(backup_pb2.Queue())
        return True

    async def write(
        self, stores: ConsumerStateStoreSet, stream: StreamRecord, items: Sequence[State]
    ) -> None:
        for item in items:
            fence = queue_state_pb2.Fence(
                name=queue_state_pb2.Name(stream=stream.name, partition=item.partition, group=item.name),
                stream_id=stream.stream_id.bytes,
                epoch=stream.partitions[item.partition].leader_epoch,
            )
            await stores.ask_queues(transfer.copy_request(fence, item.queue, _dead_stream_id(stores, stream)))


def _dead_stream_id(stores: ConsumerStateSource, stream: StreamRecord) -> bytes:
    dead = stores.metadata.streams.get(stream.name + DEAD_LETTER_SUFFIX)
    return b"" if dead is None else dead.stream_id.bytes


class ErasureStateHandler(StreamStateHandler):
    """The most recently erased offsets.

    A copy of the stream uses them to erase messages that it copied before the erasure. They also prevent an
    erased job from being retried from its dead letter, and their ids keep a publisher from storing the
    messages again.
    """

    name = "erasures"
    of_consumers = False

    async def read(
        self, stores: ConsumerStateSource, stream: StreamRecord, after: bytes
    ) -> StreamStateExportPage:
        items = list[State]()
        size = 0
        for partition in stream.partitions[int(after or 0) :]:
            if size >= PAGE_BYTES:
                return StreamStateExportPage(items, b"%d" % partition.id)
            if (erased := partition.erasures).offsets:
                ids = ids_at(erased.ids, (offset for offset in erased.offsets if offset >= partition.purged))
                erasures = backup_pb2.Erasures(
                    offsets=erased.offsets, forgotten=erased.forgotten, ids=ids, keys=erased.keys
                )
                items.append(State(partition=partition.id, erasures=erasures))
                size += erasures.ByteSize()
        return StreamStateExportPage(items)

    def limit(self, item: State, end: int) -> None:
        item.erasures.offsets[:] = [offset for offset in item.erasures.offsets if offset < end]

    def clear(self, item: State) -> bool:
        return False

    async def write(
        self, stores: ConsumerStateStoreSet, stream: StreamRecord, items: Sequence[State]
    ) -> None:
        for item in items:
            await stores.erase(
                stream, item.partition, item.erasures.offsets, item.erasures.ids, item.erasures.keys
            )


class ErasureHistoryHandler(StreamStateHandler):
    """The erased keys, and the offsets that `ErasureStateHandler` no longer lists.

    Only the keys are written. The offsets concern those who took messages before the erasure: a mirror
    (`mirrors/state_copier.py`) and the older backups in a bucket (`backup/objects/erasures.py`).

    `read` leaves out the pieces in `known`, which is a result of `known_pieces`.
    """

    name = "erasure_history"
    of_consumers = False

    def __init__(self, known: bytes = b"") -> None:
        if len(known) % _KNOWN_PIECE.size:
            raise invalid("the list of known pieces is malformed")
        self._known = set(_KNOWN_PIECE.iter_unpack(known))

    async def read(
        self, stores: ConsumerStateSource, stream: StreamRecord, after: bytes
    ) -> StreamStateExportPage:
        first, position = map(int, after.split() or (0, 0))
        items = list[State]()
        size = 0
        for partition in stream.partitions[first:]:
            erased = partition.erasures
            unlisted = erased.forgotten - len(erased.earlier) // EARLIER_OFFSET.size
            lengths = len(erased.earlier), len(erased.whole_keys), len(erased.inherited)
            for start in range(position, max(lengths), HISTORY_PIECE_BYTES):
                number = start // HISTORY_PIECE_BYTES
                piece_size = sum(
                    min(length - start, HISTORY_PIECE_BYTES) for length in lengths if length > start
                )
                if (partition.id, number, piece_size) in self._known:
                    continue
                if size >= PAGE_BYTES:
                    return StreamStateExportPage(items, b"%d %d" % (partition.id, start))
                piece = backup_pb2.ErasureHistory(
                    first=unlisted + start // EARLIER_OFFSET.size,
                    offsets=erased.earlier[start : start + HISTORY_PIECE_BYTES],
                    keys=erased.whole_keys[start : start + HISTORY_PIECE_BYTES],
                    inherited=erased.inherited[start : start + HISTORY_PIECE_BYTES],
                )
                items.append(State(partition=partition.id, name=str(number), erasure_history=piece))
                size += piece.ByteSize()
            position = 0
        return StreamStateExportPage(items)

    def limit(self, item: State, end: int) -> None:
        if end_of_keys(item.erasure_history.keys) > end:
            keys = WHOLE_KEY.iter_unpack(item.erasure_history.keys)
            item.erasure_history.keys = b"".join(WHOLE_KEY.pack(*key) for key in keys if key[0] < end)

    def clear(self, item: State) -> bool:
        return False

    async def write(
        self, stores: ConsumerStateStoreSet, stream: StreamRecord, items: Sequence[State]
    ) -> None:
        for item in items:
            await stores.erase_keys(stream, item.partition, item.erasure_history.keys)


def known_pieces(items: Iterable[State]) -> bytes:
    """Describe these pieces of an erasure history, so that an export can leave out the unchanged ones."""

    def size(piece: backup_pb2.ErasureHistory) -> int:
        return len(piece.offsets) + len(piece.keys) + len(piece.inherited)

    return b"".join(
        _KNOWN_PIECE.pack(each.partition, int(each.name), size(each.erasure_history)) for each in items
    )


def erased_since(items: Iterable[State], count: int) -> tuple[list[int], bool]:
    """Return the offsets of the erasures that came after the first `count`, in their order.

    `items` is the state of one partition. The second result is false if a release before 0.9.0 has forgotten
    some.
    """
    numbered = dict[int, int]()
    end = 0
    for item in items:
        piece = item.erasure_history
        numbered.update(
            enumerate((each for (each,) in EARLIER_OFFSET.iter_unpack(piece.offsets)), piece.first)
        )
        numbered.update(enumerate(item.erasures.offsets, item.erasures.forgotten))
        end = max(end, item.erasures.forgotten + len(item.erasures.offsets))
    # The history is read after the list, and may already have later erasures.
    offsets = [numbered[number] for number in range(count, end) if number in numbered]
    return offsets, len(offsets) >= end - count


KINDS: Mapping[str, StreamStateHandler] = {
    kind.name: kind
    for kind in (CursorStateHandler(), QueueStateHandler(), ErasureStateHandler(), ErasureHistoryHandler())
}
"""All kinds by name. Page tokens contain a kind's position in this mapping, so add new kinds at the end."""


def kind_of(item: State) -> StreamStateHandler | None:
    """Return the kind of an item, or None if it comes from a newer version."""
    return KINDS.get(item.WhichOneof("kind") or "")
