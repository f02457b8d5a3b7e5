"""Stores a log's producer table as of an offset, so that it outlives the messages from which it was learned.

The file `producers` in the log's directory has the magic "LBPRODS1", the stream's UUID, the partition as u32,
the integers of `SavedProducers` as i64, the table (`native/log/saved_producers.h`), and a CRC-32C of
everything before. Integers are little-endian. Replicas send each other the same bytes.

Invariants:
- A table is used only if the log still has the history that it describes, and all later messages. A
  truncation removes the file, because that history cannot be verified once the log begins after it.
- Without the file, retries are refused where it would have allowed them. Nothing is stored twice.

Tests: tests/native/test_wire_removed_numbers.py.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from liftbridge._log import crc32c
from liftbridge.core.epochs import epoch_before, epochs_of
from liftbridge.log.files import replace_log_file
from liftbridge.log.state import LogState, SegmentSnapshot

PRODUCERS_NAME = "producers"

_MAGIC = b"LBPRODS1"
_HEADER = struct.Struct("<8s16sI5q")
_CHECKSUM = struct.Struct("<I")


class SavedProducers(NamedTuple):
    """What the messages below the offset `end` say about their producers.

    Attributes:
        epoch: the leader epoch of the last of these messages.
        complete_since, removed_end, removed_until: what the table lacks, as in `native/log/producers.h`.
    """

    end: int
    epoch: int
    complete_since: int
    removed_end: int
    removed_until: int
    table: bytes

    def describes(self, segments: SegmentSnapshot) -> bool:
        """Return whether the log has or had the same messages below `end`."""
        if self.end <= segments.start:
            return self.end == segments.start
        return self.end <= segments.active.next_offset and self.epoch == epoch_below(segments, self.end)


def epoch_below(segments: SegmentSnapshot, offset: int) -> int:
    """Return the leader epoch of the last message below an offset."""
    epochs = [*(segment.summary.epochs for segment in segments.sealed), segments.active.epochs]
    return epoch_before(epochs_of(epochs, segments.start), offset)


def encode_producers(state: LogState, saved: SavedProducers) -> bytes:
    body = _HEADER.pack(_MAGIC, state.stream_id.bytes, state.partition, *saved[:-1]) + saved.table
    return body + _CHECKSUM.pack(crc32c(body))


def decode_producers(state: LogState, content: bytes) -> SavedProducers | None:
    """Return None if `content` is damaged, or belongs to another log."""
    body = content[: -_CHECKSUM.size]
    if len(body) < _HEADER.size or content[len(body) :] != _CHECKSUM.pack(crc32c(body)):
        return None
    fields = _HEADER.unpack_from(body)
    if fields[:3] != (_MAGIC, state.stream_id.bytes, state.partition):
        return None
    return SavedProducers._make((*fields[3:], body[_HEADER.size :]))


def read_producers(state: LogState) -> SavedProducers | None:
    """Return the content of the file, or None if it cannot be read. Blocks."""
    try:
        return decode_producers(state, (state.directory / PRODUCERS_NAME).read_bytes())
    except OSError:
        return None


def truncate_producers(state: LogState, offset: int) -> None:
    """Remove the file if it describes messages from `offset` on. The caller syncs the directory."""
    if (saved := read_producers(state)) is not None and offset < saved.end:
        (state.directory / PRODUCERS_NAME).unlink()


def write_producers(state: LogState, saved: SavedProducers) -> None:
    """Replace the file durably. Raises OSError, in which case the old one stays."""
    replace_log_file(state.directory / PRODUCERS_NAME, encode_producers(state, saved))
