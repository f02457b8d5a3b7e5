"""The leader epochs of a log: which epoch starts at which offset.

An epoch starts at the first offset that can belong to it. That is where the log ended when the epoch's leader
took over, and where that leader wrote a control batch. The list of epochs is derived from the batches,
segment by segment. The epochs that began in a hole come from the manifest (`log/promise.py`).

Invariants:
- Epochs increase, and their start offsets never decrease.
- No epoch seems to end later than it did. Two logs that share an epoch are therefore equal up to the lower of
  its two ends.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import zip_longest

from liftbridge.core.offset_ranges import OffsetRanges

Epochs = tuple[tuple[int, int], ...]


def epochs_of(segments: Iterable[Epochs], start_offset: int) -> Epochs:
    """Join the epochs of consecutive segments of a log that begins at `start_offset`.

    The last epoch that began before `start_offset` is kept as if it began there. An epoch that begins at the
    same offset as a later one is empty, but is kept because followers may ask for it.
    """
    epochs: list[tuple[int, int]] = []
    for entries in segments:
        for epoch, start in entries:
            if not epochs or epoch > epochs[-1][0]:
                epochs.append((epoch, max(start, start_offset)))
    first = 0
    while first + 1 < len(epochs) and epochs[first + 1][1] <= start_offset:
        first += 1
    return tuple(epochs[first:])


def end_of_epoch(epochs: Sequence[tuple[int, int]], epoch: int, next_offset: int) -> tuple[int, int]:
    """Return the largest epoch that is not above `epoch`, and the offset at which it ends.

    An epoch ends where the next one begins, and the last one ends at `next_offset`. Followers use this to
    find where their log diverges from the leader's, repeating the query until both agree (KIP-279). If all
    epochs are above `epoch`, the result is -1 and the log's first offset.
    """
    at = bisect_right(epochs, epoch, key=lambda entry: entry[0])
    if at == 0:
        return -1, epochs[0][1] if epochs else next_offset
    return epochs[at - 1][0], epochs[at][1] if at < len(epochs) else next_offset


def epoch_before(epochs: Iterable[tuple[int, int]], offset: int) -> int:
    """Return the epoch of the last message below `offset`, or 0 if there is none."""
    return max((epoch for epoch, start in epochs if start < offset), default=0)


def is_superseded(committed: Epochs, epoch: int, offset: int) -> bool:
    """Return whether the `committed` epochs show that a message of `epoch` at `offset` was truncated.

    They say nothing about offsets before their first one, or about epochs that they do not outlast.
    """
    if not committed or offset < committed[0][1] or epoch >= committed[-1][0]:
        return False
    matching_epoch, end = end_of_epoch(committed, epoch, offset)
    return matching_epoch != epoch or offset >= end


def with_holes(stored: Epochs, hidden: Epochs, unrecorded: OffsetRanges, start_offset: int) -> Epochs:
    """Return the epochs of a log with holes.

    Arguments:
        stored: the epochs according to its batches.
        hidden: the epochs that are known to have begun in holes.
        unrecorded: the holes about which nothing is known. Each is attributed to the first epoch after it.
    """
    firsts = {next_offset: first for first, next_offset in unrecorded}
    starts = {epoch: firsts.pop(start, start) for epoch, start in stored}
    for epoch, start in hidden:  # an index also lists an epoch that began before its segment
        starts[epoch] = min(start, starts.get(epoch, start))
    return epochs_of([tuple(sorted(starts.items(), key=lambda entry: entry[::-1]))], start_offset)


def committed_epochs(epochs: Epochs, last_start: int) -> Epochs:
    """Return the epochs that begin at or before `last_start`, without empty ones other than the last."""
    return tuple(
        (epoch, start)
        for start, epoch in {start: epoch for epoch, start in epochs if start <= last_start}.items()
    )


def ends_of(epochs: Epochs, end: int) -> Epochs:
    """Return each epoch of a log with the offset at which it ends. The last one ends at `end`."""
    ends = (start for _, start in epochs[1:])
    return tuple(zip_longest((epoch for epoch, _ in epochs), ends, fillvalue=end))


def agreed_end(ends: Epochs, other_ends: Epochs) -> int:
    """Return the offset below which two logs are known to be equal, given the ends of their epochs."""
    others = dict(other_ends)
    return max((min(end, others[epoch]) for epoch, end in ends if epoch in others), default=0)
