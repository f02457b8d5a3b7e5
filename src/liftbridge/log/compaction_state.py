"""Stores how far a log has been compacted, and when.

Below the clean offset, no key has more than one record. Each run advances the clean offset and records the
time. A tombstone's retention period starts at that time, because the older records of its key are then gone,
and removing the tombstone cannot bring them back.

The file `compaction` in the log's directory, little-endian:

    0   8s  magic, "LBCLEAN1"
    8  i64  clean offset
   16  u32  number of points, at most 1024
   20  ...  points, the oldest first: i64 offset, i64 time (ns since the epoch), u64 tombstones that this
            run left for a later one
  end  u32  CRC-32C of everything before

Invariant: losing the file is safe. The next run then compacts the whole log again, and the retention period
of every tombstone starts over.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, replace
from pathlib import Path

from liftbridge._log import crc32c
from liftbridge.log.files import replace_log_file

STATE_NAME = "compaction"
MAX_POINTS = 1024

_MAGIC = b"LBCLEAN1"
_HEADER = struct.Struct("<8sqI")
_POINT = struct.Struct("<qqQ")
_CHECKSUM = struct.Struct("<I")


@dataclass(frozen=True)
class CompactionCheckpoint:
    """A compaction checkpoint: at `time_ns`, the log was compacted below `offset`.

    `tombstones` is the number of tombstones that entered the clean part in that run.
    """

    offset: int
    time_ns: int
    tombstones: int


@dataclass(frozen=True)
class CompactionState:
    """How far a log has been compacted (`offset`), and checkpoints of earlier runs, oldest first.

    The checkpoints are used to determine when tombstones are old enough to be removed.
    """

    offset: int = 0
    points: tuple[CompactionCheckpoint, ...] = ()

    def tombstones_below(self, since_ns: int) -> int:
        """Return the offset below which the log was already compacted at `since_ns`."""
        return max((point.offset for point in self.points if point.time_ns <= since_ns), default=0)

    def has_tombstones(self, since_ns: int) -> bool:
        """Return whether the part that was already compacted at `since_ns` may contain tombstones."""
        below = self.tombstones_below(since_ns)
        return any(point.tombstones and point.offset <= below for point in self.points)

    def after(self, point: CompactionCheckpoint, since_ns: int) -> CompactionState:
        """Return the state after a compaction run, with the run's checkpoint `point` added.

        Checkpoints from `since_ns` or earlier are dropped, because the run has removed their tombstones.
        """
        below = self.tombstones_below(since_ns)
        points = [each for each in self.points if each.offset > below]
        if len(points) >= MAX_POINTS:
            # Too many checkpoints: merge them in pairs. Each pair keeps the later time, so its tombstones are
            # kept longer rather than shorter.
            points = [
                replace(second, tombstones=first.tombstones + second.tombstones)
                for first, second in zip(points[::2], points[1::2], strict=True)
            ]
        return CompactionState(point.offset, (*points, point))

    def truncated(self, offset: int) -> CompactionState:
        points = tuple(replace(point, offset=min(point.offset, offset)) for point in self.points)
        return CompactionState(min(self.offset, offset), points)


def read_state(directory: Path) -> CompactionState:
    """Return the state of a log. It is empty if the file is missing or damaged. Raises OSError."""
    try:
        content = (directory / STATE_NAME).read_bytes()
    except FileNotFoundError:
        return CompactionState()
    body, checksum = content[: -_CHECKSUM.size], content[-_CHECKSUM.size :]
    if len(body) < _HEADER.size or checksum != _CHECKSUM.pack(crc32c(body)):
        return CompactionState()
    magic, offset, count = _HEADER.unpack_from(body)
    if magic != _MAGIC or len(body) != _HEADER.size + count * _POINT.size:
        return CompactionState()
    return CompactionState(
        offset, tuple(CompactionCheckpoint(*each) for each in _POINT.iter_unpack(body[_HEADER.size :]))
    )


def write_state(directory: Path, state: CompactionState) -> None:
    """Replace the state file durably. Raises OSError, in which case the old file stays."""
    body = _HEADER.pack(_MAGIC, state.offset, len(state.points))
    body += b"".join(_POINT.pack(each.offset, each.time_ns, each.tombstones) for each in state.points)
    replace_log_file(directory / STATE_NAME, body + _CHECKSUM.pack(crc32c(body)))


def truncate_state(directory: Path, offset: int) -> None:
    """Mark the log as dirty from `offset` on, before those offsets are reused. Raises OSError."""
    state = read_state(directory)
    if state.offset > offset:
        write_state(directory, state.truncated(offset))
