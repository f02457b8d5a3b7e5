"""Checks that the committed log of a partition has each message once, whatever was sent again.

Only messages with an id or a place count, and those that a leader has stored directly; others may be stored
as often as they are sent. The messages of a lane are in order, and none is missing that its publisher waited
for. What retention has removed may come again, because a replica that is filled later cannot know it.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.sim.cluster.replica_log import Stored
from liftbridge.sim.world import Violation


class Committed:
    """The committed messages of a partition that must be there once.

    Attributes:
        removed: offset before which retention has removed messages on some replica.
        direct: the first records of the messages that a leader has stored directly.
    """

    def __init__(self) -> None:
        self.removed = 0
        self.direct: set[int] = set()
        self._batches: list[Stored] = []
        self._offsets: dict[int, int] = {}  # by the first record of a message
        self._numbers: dict[int, int] = {}  # of the last message, by lane

    def add(self, batches: Iterable[Stored]) -> None:
        """Add batches that are committed now. Raises Violation."""
        for batch in batches:
            if not (batch.message_id or batch.place or self.direct.intersection(batch.records[:1])):
                continue
            record, place = batch.records[0], batch.place
            before = self._offsets.get(record, -1)
            if before >= self.removed:
                raise Violation(f"J-08: {record} is stored at {before}, and again at {batch.first}")
            if place is not None:
                last = self._numbers.get(place.producer, -1)
                follows = place.number == last + 1 or (place.number > last and not place.unacked)
                if before < 0 and not follows:
                    raise Violation(
                        f"J-09: {place} is at {batch.first}, behind the number {last} of its lane"
                    )
                self._numbers[place.producer] = place.number
            self._offsets[record] = batch.first
            self._batches.append(batch)

    def truncate(self, offset: int) -> None:
        """Forget what an unclean election has removed, from an offset on."""
        kept = [batch for batch in self._batches if batch.first < offset]
        self._batches, self._offsets, self._numbers = [], {}, {}
        for batch in kept:
            self._batches.append(batch)
            self._offsets[batch.records[0]] = batch.first
            if batch.place is not None:
                self._numbers[batch.place.producer] = batch.place.number
