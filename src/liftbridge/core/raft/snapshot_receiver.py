"""Collects the chunks of a snapshot until it is complete.

Chunks may be lost, delayed, duplicated, or belong to another snapshot. Only the chunk that continues the
received part is accepted, and each answer says how much was received. The complete snapshot must have the
length and the checksum that every chunk names.
"""

from __future__ import annotations

import zlib

from liftbridge.core.raft.messages import SnapshotChunk


class SnapshotReceiver:
    """Reassembles a snapshot from its chunks. A chunk of another snapshot discards the partial one."""

    def __init__(self) -> None:
        self._first: SnapshotChunk | None = None
        self._data = bytearray()

    @property
    def received(self) -> int:
        """The number of contiguous bytes received so far."""
        return len(self._data)

    def take(self, chunk: SnapshotChunk) -> bytes | None:
        """Add a chunk. Return the snapshot data if it is now complete, and None otherwise.

        Data with a wrong checksum is discarded, so that the leader resends it from the beginning.
        """
        if self._first is None or not _same_snapshot(self._first, chunk):
            self._first = chunk
            self._data = bytearray()
        if chunk.offset == len(self._data):
            self._data += chunk.data
        if len(self._data) < chunk.total:
            return None
        state = bytes(self._data)
        self.clear()
        whole = len(state) == chunk.total and zlib.crc32(state) == chunk.checksum
        return state if whole else None

    def clear(self) -> None:
        self._first = None
        self._data = bytearray()

    def clear_up_to(self, index: int) -> None:
        """Discard the partial snapshot unless it covers entries beyond `index`."""
        if self._first is not None and self._first.meta.index <= index:
            self.clear()


def _same_snapshot(first: SnapshotChunk, other: SnapshotChunk) -> bool:
    return (
        first.source == other.source
        and first.incarnation == other.incarnation
        and (first.meta, first.total, first.checksum) == (other.meta, other.total, other.checksum)
    )
