"""Set operations on ranges of offsets, such as the holes of a log."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

OffsetRanges = tuple[tuple[int, int], ...]
"""Half-open ranges as (first offset, next offset). They are ascending, not empty and not adjacent."""

# The maximum number of ranges that a message lists.
MAX_NAMED = 3


def joined(ranges: Iterable[tuple[int, int]]) -> OffsetRanges:
    """Return the union of ranges, which may be empty, adjacent or in any order."""
    union: list[tuple[int, int]] = []
    for first, next_offset in sorted(each for each in ranges if each[0] < each[1]):
        if union and first <= union[-1][1]:
            union[-1] = union[-1][0], max(union[-1][1], next_offset)
        else:
            union.append((first, next_offset))
    return tuple(union)


def without(ranges: Iterable[tuple[int, int]], removed: Iterable[tuple[int, int]]) -> OffsetRanges:
    """Return the offsets of `ranges` that are not in `removed`."""
    cuts = joined(removed)
    left = []
    for first, next_offset in joined(ranges):
        place = first
        at = bisect_right(cuts, first, key=lambda cut: cut[1])
        while at < len(cuts) and cuts[at][0] < next_offset:
            left.append((place, cuts[at][0]))
            place = cuts[at][1]
            at = at + 1
        left.append((place, next_offset))
    return joined(left)


def overlap(ranges: Sequence[tuple[int, int]], others: Iterable[tuple[int, int]]) -> OffsetRanges:
    """Return the offsets that are in both `ranges` and `others`."""
    return without(ranges, without(ranges, others)) if ranges else ()


def named_ranges(ranges: OffsetRanges) -> str:
    """Format the first `MAX_NAMED` ranges for a message."""
    names = [f"{first} to {next_offset - 1}" for first, next_offset in ranges[:MAX_NAMED]]
    more = f" and {len(ranges) - MAX_NAMED} more ranges" if len(ranges) > MAX_NAMED else ""
    return ", ".join(names) + more
