"""Remembers how far a log is compacted, and since when.

Below the clean offset, no key has more than one record. After each run, the offset moves up, and the time is
recorded. The age of a tombstone counts from that time, because only then no older record of its key is left
that could reappear without it.

The file `compaction` in the log's directory, little-endian:

    0   8s  magic, "LBCLEAN1"
    8  i64  clean offset
   16  u32  number of points, at most 1024
   20  ...  points, the oldest first: i64 offset, i64 time (ns since the epoch), u64 tombstones that this
            run left for a later one
  end  u32  CRC-32C of everything before

Invariant: the file may be lost. Then everything is dirty and every tombstone is new, so the next run has more
work.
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
class CleanPoint:
    """At `time_ns`, the log was clean below `offset`. `tombstones` of them became clean in this run."""

    offset: int
    time_ns: int
    tombstones: int


@dataclass(frozen=True)
class CleanState:
    """The clean offset, and the points that are still needed for tombstones, the oldest first."""

    offset: int = 0
    points: tuple[CleanPoint, ...] = ()

    def tombstones_below(self, since_ns: int) -> int:
        """Return the offset below which tombstones have been clean since a time (ns)."""
        return max((point.offset for point in self.points if point.time_ns <= since_ns), default=0)

    def has_tombstones(self, since_ns: int) -> bool:
        """Return whether there may be a tombstone that has been clean since a time (ns)."""
        below = self.tombstones_below(since_ns)
        return any(point.tombstones and point.offset <= below for point in self.points)

    def after(self, point: CleanPoint, since_ns: int) -> CleanState:
        """Return the state after a run that has removed the tombstones that were clean since a time (ns)."""
        below = self.tombstones_below(since_ns)
        points = [each for each in self.points if each.offset > below]
        if len(points) >= MAX_POINTS:
            # Merge pairs of points. The tombstones of the older one count as clean since the newer one.
            points = [
                replace(second, tombstones=first.tombstones + second.tombstones)
                for first, second in zip(points[::2], points[1::2], strict=True)
            ]
        return CleanState(point.offset, (*points, point))

    def truncated(self, offset: int) -> CleanState:
        points = tuple(replace(point, offset=min(point.offset, offset)) for point in self.points)
        return CleanState(min(self.offset, offset), points)


def read_state(directory: Path) -> CleanState:
    """Return the state of a log. It is empty if the file is missing or damaged. Raises OSError."""
    try:
        content = (directory / STATE_NAME).read_bytes()
    except FileNotFoundError:
        return CleanState()
    body, checksum = content[: -_CHECKSUM.size], content[-_CHECKSUM.size :]
    if len(body) < _HEADER.size or checksum != _CHECKSUM.pack(crc32c(body)):
        return CleanState()
    magic, offset, count = _HEADER.unpack_from(body)
    if magic != _MAGIC or len(body) != _HEADER.size + count * _POINT.size:
        return CleanState()
    return CleanState(offset, tuple(CleanPoint(*each) for each in _POINT.iter_unpack(body[_HEADER.size :])))


def write_state(directory: Path, state: CleanState) -> None:
    """Replace the file durably. Raises OSError, and the old file stays then."""
    body = _HEADER.pack(_MAGIC, state.offset, len(state.points))
    body += b"".join(_POINT.pack(each.offset, each.time_ns, each.tombstones) for each in state.points)
    replace_log_file(directory / STATE_NAME, body + _CHECKSUM.pack(crc32c(body)))


def truncate_state(directory: Path, offset: int) -> None:
    """Record that nothing from an offset on is clean, before new records come there. Raises OSError."""
    state = read_state(directory)
    if state.offset > offset:
        write_state(directory, state.truncated(offset))
