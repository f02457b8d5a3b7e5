"""The stored value of a cursor: an offset, and the stream that it belongs to.

Clients store a position under the name of a stream, but a later stream can have the same name. In that
stream, the position would skip the first messages. Each position therefore has the UUID of its stream. A
fetch compares it with the UUID of the stream that has the name now. Deleting a stream removes no positions,
so none can be missed, even if a server dies during the deletion or the leader of `__cursors` changes. A
deletion also costs nothing for the positions of other streams.

A position without a UUID was set before its stream existed. It belongs to the next stream with that name. It
stores the index of the last deletion of that name, or 0, and the next deletion invalidates it. Positions of
the released version have neither value. They count as set before any deletion. That is correct, because
deletions are recorded with the name only when no server of that version runs any more.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto import internal_pb2
from liftbridge.util.words import GROUP_CURSORS


class CursorKey(NamedTuple):
    """What the key of a cursor names."""

    cursor_id: str
    stream: str
    partition: int


def parse_key(key: bytes) -> CursorKey | None:
    """Parse the key of a cursor. None if it is no such key, because anybody may store messages."""
    try:
        # The cursor id may have commas. The name of a stream has none.
        cursor_id, stream, partition = key.decode().rsplit(",", 2)
        return CursorKey(cursor_id, stream, int(partition))
    except ValueError:
        return None


class Position(NamedTuple):
    """A position and its stream.

    Attributes:
        offset: the position, any int64.
        stream_id: the UUID of the stream. Empty if it did not exist.
        after_deletion: in that case the index of the operation that deleted the last stream with the name, or
            0.
        copied: whether a mirror has copied the position from its source, and may replace it.
    """

    offset: int
    stream_id: bytes = b""
    after_deletion: int = 0
    copied: bool = False


@lru_cache(maxsize=1024)
def _shared(stream_id: bytes) -> bytes:
    """Return the same object for equal UUIDs, because many positions may belong to one stream."""
    return stream_id


def new_position(state: ClusterState, stream: str, offset: int) -> Position:
    """Return a new position in the stream that has a name now, or in the next one with that name."""
    found = state.streams.get(stream)
    if found is None:
        return Position(offset, after_deletion=state.deletion_of(stream))
    return Position(offset, _shared(found.stream_id.bytes))


def is_current(state: ClusterState, stream: str, position: Position) -> bool:
    """Whether a stored position belongs to the stream that has its name now, or to the next one."""
    if not position.stream_id:
        return position.after_deletion >= state.deletion_of(stream)
    found = state.streams.get(stream)
    return found is not None and found.stream_id.bytes == position.stream_id


def is_obsolete(state: ClusterState, stream: str, cursor_id: str) -> bool:
    """Whether a new position belongs to a deleted stream.

    Group members store their positions when they lose their partitions, which also happens after the stream
    was deleted. Groups read only existing streams, so such a position never belongs to the next stream.
    """
    if not cursor_id.startswith(GROUP_CURSORS) or stream in state.streams:
        return False
    return state.deletion_of(stream) > 0


def encode(stream: str, partition: int, cursor_id: str, position: Position) -> bytes:
    """Encode the value of the message that stores a position."""
    return internal_pb2.Cursor(
        stream=stream,
        partition=partition,
        cursor_id=cursor_id,
        offset=position.offset,
        stream_id=position.stream_id,
        after_deletion=position.after_deletion,
        copied=position.copied,
    ).SerializeToString()


def decode(value: bytes) -> Position:
    """Decode a position of this version or the released one. Raises DecodeError."""
    cursor = internal_pb2.Cursor.FromString(value)
    return Position(cursor.offset, _shared(cursor.stream_id), cursor.after_deletion, cursor.copied)
