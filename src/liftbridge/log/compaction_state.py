"""Stores how far a log has been compacted, and which deletions that has left.

The file `compaction` in the log's directory has the magic "LBCLEAN2", the fields of `CompactionState` as
little-endian i64 (four for each segment), and a CRC-32C of everything before. Releases before 0.6.0 have
another magic, so each version ignores the file of the other.

Invariant: losing the file loses no record. The next run then compacts the whole log again.
"""

from __future__ import annotations

import struct
from pathlib import Path
from typing import NamedTuple

from liftbridge._log import crc32c
from liftbridge.log.files import replace_log_file
from liftbridge.log.segments import SealedSegment
from liftbridge.util.quantities import INT64_MAX

STATE_NAME = "compaction"

_MAGIC = b"LBCLEAN2"
_BODY = struct.Struct("<8s7q")
_SEGMENT = struct.Struct("<4q")
_CHECKSUM = struct.Struct("<I")


class CompactedSegment(NamedTuple):
    """A segment as compaction has left it. All versions of its file have the same creation time."""

    base_offset: int
    created: int
    next_offset: int
    records: int

    @classmethod
    def of(cls, sealed: SealedSegment) -> CompactedSegment:
        return cls(sealed.base_offset, sealed.created, sealed.next_offset, sealed.summary.count)


class CompactionState(NamedTuple):
    """The result of the last compaction run. A deletion is a tombstone or an expired record.

    Attributes:
        offset: the clean offset, below which no key has more than one record.
        deletions_end: the offset after the last deletion in that part, or 0 if there is none.
        next_expiry: when the first of the other records in that part expires (ns).
        removed_below, expired_ns: the `DeletionRemoval` that the run has applied.
        compacted_end: how far the log has been compacted. Unlike `offset`, a repair does not lower it.
        tombstones: 1 if records without a value counted as deletions.
        segments: the rewritten segments, by which `old_segments.py` recognizes earlier versions.
    """

    offset: int = 0
    deletions_end: int = 0
    next_expiry: int = INT64_MAX
    removed_below: int = 0
    expired_ns: int = 0
    compacted_end: int = 0
    tombstones: int = 0
    segments: tuple[CompactedSegment, ...] = ()


def read_state(directory: Path) -> CompactionState:
    """Return the state of a log. It is empty if the file is missing or damaged. Raises OSError."""
    try:
        content = (directory / STATE_NAME).read_bytes()
    except FileNotFoundError:
        return CompactionState()
    body = content[: -_CHECKSUM.size]
    checksum = content[-_CHECKSUM.size :]
    if not body.startswith(_MAGIC) or checksum != _CHECKSUM.pack(crc32c(body)):
        return CompactionState()
    segments = tuple(map(CompactedSegment._make, _SEGMENT.iter_unpack(body[_BODY.size :])))
    return CompactionState(*_BODY.unpack_from(body)[1:])._replace(segments=segments)


def write_state(directory: Path, state: CompactionState) -> None:
    """Replace the state file durably. Raises OSError, in which case the old file stays."""
    body = _BODY.pack(_MAGIC, *state[:-1]) + b"".join(_SEGMENT.pack(*each) for each in state.segments)
    replace_log_file(directory / STATE_NAME, body + _CHECKSUM.pack(crc32c(body)))


def truncate_state(directory: Path, offset: int, *, is_repair: bool = False) -> None:
    """Mark the log as dirty from `offset` on, before it gets other records there. Raises OSError."""
    state = read_state(directory)
    lowered = state._replace(
        offset=min(offset, state.offset),
        deletions_end=min(offset, state.deletions_end),
        compacted_end=state.compacted_end if is_repair else min(offset, state.compacted_end),
        segments=tuple(each for each in state.segments if each.next_offset <= offset),
    )
    # The file of an earlier release reads as empty, and would be wrong after a rollback.
    if lowered != state or (not state.offset and (directory / STATE_NAME).exists()):
        write_state(directory, lowered)
