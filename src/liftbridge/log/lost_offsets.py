"""The file that lists the offsets which `log repair` has discarded from a log without other replicas.

The repaired segments look like compacted ones, so readers of a period could not otherwise tell that messages
were lost. For replicated logs, the cluster's metadata has this list. Each line has a first and a next offset.
Earlier releases ignore the file.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from liftbridge.core.offset_ranges import OffsetRanges, joined
from liftbridge.util.durable_files import replace_file

LOST_OFFSETS_FILE = "lost-offsets"
_LINE = re.compile(rb"^([0-9]{1,19}) ([0-9]{1,19})$", re.MULTILINE)


def read_lost_offsets(directory: Path) -> OffsetRanges:
    """Return the listed offsets of a log. Blocks, and raises OSError."""
    try:
        content = (directory / LOST_OFFSETS_FILE).read_bytes()
    except FileNotFoundError:
        return ()
    return joined((int(first), int(next_offset)) for first, next_offset in _LINE.findall(content))


def add_lost_offsets(directory: Path, lost: Iterable[tuple[int, int]]) -> None:
    """Add offsets to the list, durably. Blocks, and raises OSError."""
    if ranges := joined(lost):
        lines = (b"%d %d\n" % each for each in joined((*read_lost_offsets(directory), *ranges)))
        replace_file(directory / LOST_OFFSETS_FILE, b"".join(lines))
