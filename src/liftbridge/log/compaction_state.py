"""Stores how far a log has been compacted, and which deletions that has left.

The file `compaction` in the log's directory has the magic "LBCLEAN2", the fields of `CompactionState` as
little-endian i64, and a CRC-32C of everything before. Releases before 0.6.0 have another magic, so each
version ignores the file of the other.

Invariant: losing the file is safe. The next run then compacts the whole log again.
"""

from __future__ import annotations

import struct
from pathlib import Path
from typing import NamedTuple

from liftbridge._log import crc32c
from liftbridge.log.files import replace_log_file
from liftbridge.util.quantities import INT64_MAX

STATE_NAME = "compaction"

_MAGIC = b"LBCLEAN2"
_BODY = struct.Struct("<8s7q")
_CHECKSUM = struct.Struct("<I")


class CompactionState(NamedTuple):
    """The result of the last compaction run. A deletion is a tombstone or an expired record.

    Attributes:
        offset: the clean offset, below which no key has more than one record.
        deletions_end: the offset after the last deletion in that part, or 0 if there is none.
        next_expiry: when the first of the other records in that part expires (ns).
        removed_below, expired_ns: the `DeletionRemoval` that the run has applied.
        reached: how far the log has been compacted. Unlike `offset`, a repair does not lower it.
        tombstones: 1 if records without a value counted as deletions.
    """

    offset: int = 0
    deletions_end: int = 0
    next_expiry: int = INT64_MAX
    removed_below: int = 0
    expired_ns: int = 0
    reached: int = 0
    tombstones: int = 0


def read_state(directory: Path) -> CompactionState:
    """Return the state of a log. It is empty if the file is missing or damaged. Raises OSError."""
    try:
        content = (directory / STATE_NAME).read_bytes()
    except FileNotFoundError:
        return CompactionState()
    body, checksum = content[: _BODY.size], content[_BODY.size :]
    if not body.startswith(_MAGIC) or checksum != _CHECKSUM.pack(crc32c(body)):
        return CompactionState()
    return CompactionState(*_BODY.unpack(body)[1:])


def write_state(directory: Path, state: CompactionState) -> None:
    """Replace the state file durably. Raises OSError, in which case the old file stays."""
    body = _BODY.pack(_MAGIC, *state)
    replace_log_file(directory / STATE_NAME, body + _CHECKSUM.pack(crc32c(body)))


def truncate_state(directory: Path, offset: int, *, is_repair: bool = False) -> None:
    """Mark the log as dirty from `offset` on, before it gets other records there. Raises OSError."""
    state = read_state(directory)
    # The file of an earlier release reads as empty, and would be wrong after a rollback.
    if max(state.offset, state.reached) > offset or (not state.offset and (directory / STATE_NAME).exists()):
        clean, reached = min(offset, state.offset), state.reached if is_repair else min(offset, state.reached)
        write_state(
            directory,
            state._replace(offset=clean, deletions_end=min(state.deletions_end, clean), reached=reached),
        )
