"""The stored value of a cursor: an offset, and the stream that it belongs to.

Clients store a position under a stream's name, but a later stream can have the same name, and the old
position would skip its first messages. Each position therefore includes the UUID of its stream, which a fetch
compares with that of the current stream. Deleting a stream thus needs to remove no positions: none can be
missed if a server dies or the leader of `__cursors` changes during the deletion, and the cost is independent
of other streams' positions.

A position without a UUID was set before its stream existed, and belongs to the next stream with that name. It
stores the index of the last deletion of that name, or 0, so that the next deletion invalidates it. Positions
stored by version 0.1 have neither value and count as set before any deletion. That is correct, because
deletions are recorded by name only once no server of that version remains.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto import internal_pb2
from liftbridge.protocol.names import GROUP_CURSORS


class CursorKey(NamedTuple):
    """The components of a cursor's message key."""

    cursor_id: str
    stream: str
    partition: int


def parse_key(key: bytes) -> CursorKey | None:
    """Parse the key of a cursor. Returns None for any other key, since anyone may publish to the stream."""
    try:
        # A cursor id may contain commas, but a stream name cannot.
        cursor_id, stream, partition = key.decode().rsplit(",", 2)
        return CursorKey(cursor_id, stream, int(partition))
    except ValueError:
        return None


class CursorPosition(NamedTuple):
    """The value of a cursor: an offset and the identity of its stream.

    Attributes:
        offset: the position, any int64.
        stream_id: the UUID of the stream, or empty if the stream did not exist yet.
        after_deletion: used if `stream_id` is empty. The index of the metadata operation that last deleted a
            stream of the same name, or 0.
        copied: whether a mirror copied the position from its source, and may therefore replace it.
        stored_ns: the timestamp of the cursor's message, or 0 before it is stored.
    """

    offset: int
    stream_id: bytes = b""
    after_deletion: int = 0
    copied: bool = False
    stored_ns: int = 0


@lru_cache(maxsize=1024)
def _shared(stream_id: bytes) -> bytes:
    """Intern a UUID, because many positions may belong to the same stream."""
    return stream_id


def new_position(state: ClusterState, stream: str, offset: int) -> CursorPosition:
    """Return a position that is tied to the stream named `stream`.

    If no such stream exists, the position is tied to the next stream that is created with that name.
    """
    record = state.streams.get(stream)
    if record is None:
        return CursorPosition(offset, after_deletion=state.deletion_of(stream))
    return CursorPosition(offset, _shared(record.stream_id.bytes))


def is_current(state: ClusterState, stream: str, position: CursorPosition) -> bool:
    """Return whether a position is still valid. Deleting its stream makes it invalid."""
    if not position.stream_id:
        return position.after_deletion >= state.deletion_of(stream)
    record = state.streams.get(stream)
    return record is not None and record.stream_id.bytes == position.stream_id


def is_obsolete(state: ClusterState, stream: str, cursor_id: str) -> bool:
    """Return whether a position that is about to be stored belongs to a deleted stream.

    A group member stores its position when it loses a partition, including when the stream is deleted. Groups
    read only existing streams, so such a position must not carry over to a new stream of the same name.
    """
    if not cursor_id.startswith(GROUP_CURSORS) or stream in state.streams:
        return False
    return state.deletion_of(stream) > 0


def encode(stream: str, partition: int, cursor_id: str, position: CursorPosition) -> bytes:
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


def decode(value: bytes, stored_ns: int = 0) -> CursorPosition:
    """Decode a position stored by any version. Raises DecodeError."""
    cursor = internal_pb2.Cursor.FromString(value)
    return CursorPosition(
        cursor.offset, _shared(cursor.stream_id), cursor.after_deletion, cursor.copied, stored_ns
    )
