"""The leader epochs of a log: which epoch starts at which offset.

An epoch starts at the first offset that can belong to it. That is where the log ended when the epoch's leader
took over, and where that leader wrote a control batch. The list of epochs is derived from the batches,
segment by segment. Index files only cache it, so there is no separate epoch file that could contradict the
log. A hole in the log therefore hides the epochs that began in it.

Invariant: epochs increase, and their start offsets never decrease.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Protocol

Epochs = tuple[tuple[int, int], ...]


class DamagedOffsets(Protocol):
    """A hole in a log. `log.DamagedLogRange` implements it, and describes the attributes."""

    @property
    def first_offset(self) -> int: ...

    @property
    def next_offset(self) -> int: ...

    @property
    def last_epoch(self) -> int: ...


def epochs_of(segments: Iterable[Epochs], start_offset: int) -> Epochs:
    """Join the epochs of consecutive segments of a log that begins at `start_offset`.

    The last epoch that began before `start_offset` is kept as if it began there. An epoch that begins at the
    same offset as a later one is empty, but is kept because followers may ask for it.
    """
    joined: list[tuple[int, int]] = []
    for entries in segments:
        for epoch, start in entries:
            if not joined or epoch > joined[-1][0]:
                joined.append((epoch, max(start, start_offset)))
    first = 0
    while first + 1 < len(joined) and joined[first + 1][1] <= start_offset:
        first += 1
    return tuple(joined[first:])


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


def hole_before(damage: Iterable[DamagedOffsets], offset: int) -> tuple[int, int]:
    """Return the first offset and the `last_epoch` of the hole that ends at `offset`, or `offset` and 0.

    Adjacent holes count as one, because damage can continue across segments.
    """
    holes = {each.next_offset: each for each in damage if each.first_offset < each.next_offset}
    first = offset
    while first in holes:
        first = holes[first].first_offset
    return first, holes[offset].last_epoch if first < offset else 0
