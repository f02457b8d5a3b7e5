"""Checks that the committed log of a partition has each message only once, despite retries.

This applies to messages with an id or a producer sequence number, and to those that a leader received over
gRPC instead of NATS (`direct.py`). Other messages may be stored as often as they are sent. A producer's
sequence numbers must increase, and may skip a message only if the producer no longer waits for its ack. A
message that retention has removed may be stored again, because a replica that copied the log after the
removal has never seen it.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.sim.cluster.replica_log import SimulatedBatch
from liftbridge.sim.world import InvariantViolation


class MessageUniquenessChecker:
    """Checks that a partition commits each deduplicated message only once.

    Attributes:
        removed: offset before which retention has removed messages on some replica.
        direct: the messages that a leader received over gRPC, each identified by its first record number.
    """

    def __init__(self) -> None:
        self.removed = 0
        self.direct: set[int] = set()
        self._batches: list[SimulatedBatch] = []
        self._offsets: dict[int, int] = {}  # a message's first record number -> its offset
        self._numbers: dict[int, int] = {}  # the last sequence number of each producer

    def add(self, batches: Iterable[SimulatedBatch]) -> None:
        """Record newly committed batches. Raises InvariantViolation for a duplicate or a sequence gap."""
        for batch in batches:
            if not (batch.message_id or batch.place or self.direct.intersection(batch.records[:1])):
                continue
            record, place = batch.records[0], batch.place
            before = self._offsets.get(record, -1)
            if before >= self.removed:
                raise InvariantViolation(
                    f"J-08: {record} is stored at {before}, and again at {batch.first}, so it is a duplicate"
                )
            if place is not None:
                last = self._numbers.get(place.producer, -1)
                follows = place.number == last + 1 or (place.number > last and not place.unacked)
                if before < 0 and not follows:
                    raise InvariantViolation(
                        f"J-09: {place} is at {batch.first}, but its producer's previous number is {last}"
                        ", so the sequence has a gap or is out of order"
                    )
                self._numbers[place.producer] = place.number
            self._offsets[record] = batch.first
            self._batches.append(batch)

    def truncate(self, offset: int) -> None:
        """Forget the messages from `offset` on, which an unclean election has removed."""
        kept = [batch for batch in self._batches if batch.first < offset]
        self._batches, self._offsets, self._numbers = [], {}, {}
        for batch in kept:
            self._batches.append(batch)
            self._offsets[batch.records[0]] = batch.first
            if batch.place is not None:
                self._numbers[batch.place.producer] = batch.place.number
