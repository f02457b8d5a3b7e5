"""Writes the entries of the write-ahead log back into their segments, or finds out whether that is needed.

Invariant: an entry goes only into the file that it was copied from. That file has the same partition, base
offset and creation time in its header, and is not sparse, as the results of compaction, erasure and repair
are. A replay creates no file, so it does not bring back a removed segment.

The functions block, and raise OSError.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from pathlib import Path

from liftbridge._log import SEGMENT_HEADER_BYTES
from liftbridge.log.files import LogKey, mark_failed_sync, segment_path, sync_data
from liftbridge.log.header import SegmentHeader
from liftbridge.log.write_ahead_file import SegmentBytes
from liftbridge.util.durable_files import write_all


def replay(directory: Path, key: LogKey, pieces: Iterable[SegmentBytes]) -> bool:
    """Write and sync the entries of a log. Returns False if a segment with a damaged header lacks some."""
    is_complete = True
    for fd, header, own in _open_segments(directory, key, pieces, os.O_RDWR):
        if header is None:
            is_complete = is_complete and _contains(fd, own)
        else:
            # Write even the bytes that the file seems to have: after a failed sync, only the page cache does.
            for piece in own:
                write_all(fd, bytes(piece.data), piece.position)
        try:
            sync_data(fd)
        except OSError:
            mark_failed_sync(directory)
            raise
    return is_complete


def needs_replay(directory: Path, key: LogKey, pieces: Iterable[SegmentBytes]) -> bool:
    """Return whether a replay would change a segment of a log."""
    segments = _open_segments(directory, key, pieces, os.O_RDONLY)
    return any(header is not None and not _contains(fd, own) for fd, header, own in segments)


def _open_segments(
    directory: Path, key: LogKey, pieces: Iterable[SegmentBytes], flags: int
) -> Iterator[tuple[int, SegmentHeader | None, Iterable[SegmentBytes]]]:
    """Yield each segment that has not been replaced, with its header (None if damaged) and its entries."""
    for (base_offset, created), own in groupby(pieces, lambda piece: (piece.base_offset, piece.created)):
        try:
            fd = os.open(segment_path(directory, base_offset), flags | os.O_CLOEXEC)
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            continue
        try:
            header = None
            with suppress(ValueError):  # recovery reports an unknown format
                header = SegmentHeader.decode(os.pread(fd, SEGMENT_HEADER_BYTES, 0))
            if header is None or header == SegmentHeader(*key, base_offset, created):
                yield fd, header, own
        finally:
            os.close(fd)


def _contains(fd: int, pieces: Iterable[SegmentBytes]) -> bool:
    return all(os.pread(fd, len(piece.data), piece.position) == piece.data for piece in pieces)
