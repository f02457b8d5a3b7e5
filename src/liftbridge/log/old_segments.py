"""Recognizes a segment file from before its last compaction, such as one that an operator has put back.

Such a file is intact, but has records that compaction had removed. If their deletions may be gone too, it is
set aside, and its offsets become a hole. Otherwise it only has to be compacted again.

Invariant: damage, an erasure or an interrupted compaction never makes a file look old, because none of them
adds records to a segment or shortens the range in its header.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from liftbridge._log import SEGMENT_HEADER_BYTES
from liftbridge.log.compaction_state import STATE_NAME, CompactedSegment, read_state, truncate_state
from liftbridge.log.erasure import forget_erased_keys
from liftbridge.log.files import remove_segment
from liftbridge.log.header import SegmentHeader
from liftbridge.log.recovery import DamagedLogRange
from liftbridge.log.segments import SealedSegment
from liftbridge.log.set_aside import set_aside


def reject_old_segments(directory: Path, sealed: Sequence[SealedSegment]) -> list[DamagedLogRange]:
    """Check the segments of a recovered log. Blocks. Raises OSError.

    Returns a description of each file that was set aside. If there is any, recover the log again.
    """
    state, rejected = read_state(directory), []
    compacted = {(each.base_offset, each.created): each for each in state.segments}
    old = [each for each in sealed if _is_older(each, compacted.get((each.base_offset, each.created)))]
    for each in old:
        if each.base_offset < state.removed_below:
            kept = set_aside(directory, each.base_offset, [each.path])
            remove_segment(each.path)
            reason = (
                f"it is from before a compaction and may have deleted values, so it is now in {kept.name}; "
                f"to use it anyway, stop the server, move it back and delete the file `{STATE_NAME}`"
            )
            rejected.append(DamagedLogRange(each.path, 0, each.base_offset, each.base_offset, reason))
    if usable := old[len(rejected) :]:
        forget_erased_keys(directory)
        truncate_state(directory, usable[0].base_offset, is_repair=True)
    return rejected


def _is_older(sealed: SealedSegment, compacted: CompactedSegment | None) -> bool:
    if compacted is None or (not sealed.damaged and CompactedSegment.of(sealed) == compacted):
        return False
    with sealed.path.open("rb") as file:
        header = SegmentHeader.decode(file.read(SEGMENT_HEADER_BYTES))
    if header is None or header.end_offset > compacted.next_offset:
        return False
    return sealed.summary.count > (compacted.records if header.end_offset == compacted.next_offset else 0)
