"""Tracks the holes of an open log, and what is known about the messages that were in them.

Invariant: the log behaves as if its holes were filled. It has their leader epochs, and continues after their
timestamps, so that the batches that repair a hole fit between their neighbours.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from liftbridge._log import SEGMENT_HEADER_BYTES
from liftbridge.core.epochs import Epochs, committed_epochs, ends_of, epochs_of, with_holes
from liftbridge.core.offset_ranges import OffsetRanges, joined, overlap, without
from liftbridge.log.files import sync_data
from liftbridge.log.manifest import UNKNOWN_START, ManifestEntry
from liftbridge.log.recovery import DamagedLogRange, RecoveredLog
from liftbridge.log.state import LogState


class LogHoles:
    """The damage that recovery has found in a log, until it is repaired, truncated or deleted."""

    __slots__ = ("_damage", "_state")

    def __init__(self, state: LogState, recovered: RecoveredLog) -> None:
        self._state = state
        self._damage = tuple(recovered.damage)
        entry = recovered.promised
        active = recovered.active
        holes = self.ranges
        if not holes and (not entry.epochs or entry.epochs[-1][0] <= active.last_epoch):
            return
        known = list(entry.epochs)
        timestamp = entry.timestamp
        unknown = without(holes, [(known[0][1], entry.committed)] if known else [])
        for base, summary in sorted(recovered.indexed.items()):
            timestamp = max(timestamp, summary.last_timestamp)
            # After unknown offsets, an index does not show where its first epoch began.
            if not overlap(unknown, [(base - 1, base)]):
                known += summary.epochs
                unknown = without(unknown, [(base, summary.next_offset)])
        # The marker of an epoch can be lost at either edge of a hole, or alone at the end of the log.
        places = [*holes, (active.next_offset, active.next_offset)]
        state.promise.hidden_epochs = tuple(
            (epoch, start)
            for epoch, start in epochs_of([tuple(sorted(known))], 0)
            if any(first <= max(start, state.segments.start) <= next_offset for first, next_offset in places)
        )
        # Between two batches of the same epoch, there can be no other epoch.
        boundaries = {active.next_offset, *(start for _, start in self._stored_epochs)}
        state.promise.unrecorded = tuple(epoch for epoch in unknown if epoch[1] in boundaries)
        self._continue_after_holes(timestamp)

    @property
    def damage(self) -> tuple[DamagedLogRange, ...]:
        if not self._damage:
            return ()
        start = self._state.segments.start
        return tuple(
            damaged
            for damaged in self._damage
            if damaged.first_offset >= start or damaged.next_offset > start
        )

    @property
    def ranges(self) -> OffsetRanges:
        """The lost offsets."""
        if not self._damage:
            return ()
        start = self._state.segments.start
        return joined((max(start, damaged.first_offset), damaged.next_offset) for damaged in self._damage)

    @property
    def unrecorded(self) -> OffsetRanges:
        """The lost offsets whose leader epochs are unknown (`promise.py`)."""
        return overlap(self._state.promise.unrecorded, self.ranges)

    @property
    def _stored_epochs(self) -> Epochs:
        segments = self._state.segments
        return epochs_of(
            [*(segment.summary.epochs for segment in segments.sealed), segments.active.epochs], segments.start
        )

    @property
    def epochs(self) -> Epochs:
        """The leader epochs of the log, including those in its holes."""
        stored = self._stored_epochs
        promise = self._state.promise
        if not promise.hidden_epochs and not promise.unrecorded:
            return stored
        return with_holes(stored, promise.hidden_epochs, self.unrecorded, self._state.segments.start)

    @property
    def epoch_ends(self) -> Epochs:
        """Each leader epoch with the offset up to which it is known to reach."""
        epochs = self.epochs
        end = self._state.segments.active.next_offset
        if (unrecorded := self.unrecorded) and unrecorded[-1][1] == end:
            # Unless a later epoch has begun since, the last one may have ended anywhere in this hole.
            end = end if epochs and epochs[-1][1] >= unrecorded[-1][0] else unrecorded[-1][0]
        return ends_of(epochs, end) if epochs else ()

    @property
    def doubtful_end(self) -> int:
        """The end of a hole at the start that may be nothing but retention (`promise.py`); 0 for none."""
        if self._state.promise.entry.start != UNKNOWN_START:
            return 0
        start = self._state.segments.start
        return max(
            (damaged.next_offset for damaged in self.damage if damaged.first_offset == start), default=0
        )

    def promise(self, entry: ManifestEntry, committed: int, synced: int, *, trusted: bool) -> ManifestEntry:
        """Return what replaces the log's `entry`, if the offsets below `committed` are committed."""
        segments = self._state.segments
        promise = self._state.promise
        active = segments.active
        start = entry.start
        epochs = entry.epochs
        accepted = entry.accepted
        if start == UNKNOWN_START and not self.doubtful_end:
            start = segments.start
        if promise.unrecorded or accepted or not epochs or epochs[-1][0] != active.last_epoch:
            accepted = overlap(accepted, self.ranges)
            unrecorded = self.unrecorded
            # An epoch that seems to begin with an unrecorded hole may have begun later.
            last_start = min(committed, unrecorded[0][0] - 1) if unrecorded else committed
            committed = min(committed, last_start + 1)
            if committed >= entry.committed:
                epochs = committed_epochs(self.epochs, last_start)
        committed = max(committed, entry.committed)
        synced = min(committed, synced)
        return ManifestEntry(committed, synced, active.last_timestamp, start, trusted, epochs, accepted)

    def truncated(self, end: int) -> None:
        """Forget the damage from the offset `end` on."""
        kept = (damaged for damaged in self._damage if damaged.first_offset < end)
        self._damage = tuple(replace(damaged, next_offset=min(damaged.next_offset, end)) for damaged in kept)
        self._continue_after_holes(self._state.promise.entry.timestamp)

    def repaired(self, segment: Path, left: Iterable[DamagedLogRange]) -> None:
        """Replace the damage of a segment with what is `left` of it."""
        self._damage = (*(damaged for damaged in self.damage if damaged.path != segment), *left)

    @property
    def _ends_in_hole(self) -> bool:
        return bool(ranges := self.ranges) and ranges[-1][1] == self._state.segments.active.next_offset

    def _continue_after_holes(self, timestamp: int) -> None:
        active = self._state.segments.active
        epoch = max(dict(self.epochs), default=0)
        if active.end == SEGMENT_HEADER_BYTES:
            active.follow(epoch, timestamp if self._ends_in_hole else 0)
        elif epoch > active.last_epoch:  # only the marker of that epoch is lost
            active.append_control(epoch, active.last_timestamp)
            sync_data(active.fileno())
