"""Replaces several segment files by one. After any crash, either the old files are there or the new one.

The new file is written and synced as `<base>.log.cleaned`. Renaming it to `<base>.log.swap` makes it valid:
it holds all surviving records of the offset range in its header, and all other files in that range are
obsolete. Then the old files are deleted, and finally the new one gets its own name.

Invariants:

- No old file is changed before the `.swap` is durable, and none is needed afterwards. Recovery therefore
  deletes a `.cleaned` file and completes a `.swap` file.
- No index, summary or keys file of an old segment remains beside the new one: the deletions are durable
  before the last rename.
"""

from __future__ import annotations

import os
import re
import uuid
from collections.abc import Callable
from pathlib import Path

from liftbridge._log import SEGMENT_HEADER_BYTES
from liftbridge.log.errors import LogDamagedError, LogIdentityMismatchError
from liftbridge.log.files import index_path, remove_derived, segment_path
from liftbridge.log.header import SegmentHeader
from liftbridge.util.durable_files import sync_directory

CLEANED_SUFFIX = ".cleaned"
SWAP_SUFFIX = ".swap"
_SEGMENT_FILE = re.compile(r"[0-9]{20}\.(?:log|index|summary|keys)")


def cleaned_path(segment: Path) -> Path:
    """Return the temporary name that a new segment has while it is being written."""
    return segment.with_name(segment.name + CLEANED_SUFFIX)


def swap_path(segment: Path) -> Path:
    """Return the temporary name that a new segment has while it replaces the old files."""
    return segment.with_name(segment.name + SWAP_SUFFIX)


def swap_steps(segment: Path, end_offset: int) -> list[Callable[[], object]]:
    """Return the steps that install the `.cleaned` file of a segment. They block.

    The file must be synced already. It replaces all segments from its base offset up to `end_offset`. The
    steps raise OSError. If one fails after the first has run, only `finish_swaps` can restore a consistent
    state.
    """
    return [
        lambda: cleaned_path(segment).rename(swap_path(segment)),
        lambda: sync_directory(segment.parent),
        *_finishing_steps(segment, end_offset),
    ]


def _finishing_steps(segment: Path, end_offset: int) -> list[Callable[[], object]]:
    return [
        lambda: _remove_range(segment, end_offset),
        lambda: sync_directory(segment.parent),
        lambda: swap_path(segment).rename(segment),
        lambda: sync_directory(segment.parent),
    ]


def _remove_range(segment: Path, end_offset: int) -> None:
    """Delete the old files in the new segment's offset range, except the one that the rename overwrites."""
    base_offset = int(segment.name.partition(".")[0])
    index_path(segment).unlink(missing_ok=True)
    remove_derived(segment)
    # A log may have thousands of files, so compare their names, which sort as their offsets do.
    first, end = f"{base_offset + 1:020d}", f"{end_offset:020d}"
    for name in sorted(name for name in os.listdir(segment.parent) if first <= name < end):  # noqa: PTH208
        if _SEGMENT_FILE.fullmatch(name):
            (segment.parent / name).unlink(missing_ok=True)


def finish_swaps(directory: Path, stream_id: uuid.UUID, partition: int) -> None:
    """Complete the replacements that a crash has interrupted. Blocks.

    Call this before anything else reads the directory. Raises OSError, LogDamagedError if a `.swap` file is
    damaged, or LogIdentityMismatchError if it belongs to another log. In the last two cases, the old files
    are kept.
    """
    names = sorted(entry.name for entry in directory.iterdir())
    for name in names:
        if name.endswith(CLEANED_SUFFIX):
            (directory / name).unlink()
    for name in names:
        if name.endswith(SWAP_SUFFIX):
            segment, end_offset = _validate_swap(directory / name, stream_id, partition)
            for step in _finishing_steps(segment, end_offset):
                step()


def _validate_swap(swap: Path, stream_id: uuid.UUID, partition: int) -> tuple[Path, int]:
    """Return the path of the segment in a `.swap` file, and the end of its range."""
    fd = os.open(swap, os.O_RDONLY | os.O_CLOEXEC)
    try:
        header = SegmentHeader.decode(os.pread(fd, SEGMENT_HEADER_BYTES, 0))
    except ValueError as error:
        raise LogDamagedError(swap, 0, str(error)) from None
    finally:
        os.close(fd)
    segment = swap.with_suffix("")
    if header is None or header.end_offset < 0 or segment != segment_path(swap.parent, header.base_offset):
        raise LogDamagedError(swap, 0, "its header does not match the compacted segment in its name")
    if (header.stream_id, header.partition) != (stream_id, partition):
        raise LogIdentityMismatchError(
            f"{swap} belongs to stream {header.stream_id} partition {header.partition}, not to stream "
            f"{stream_id} partition {partition}; move the file away"
        )
    return segment, header.end_offset
