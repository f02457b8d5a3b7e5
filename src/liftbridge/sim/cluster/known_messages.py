"""The deduplication tables of a simulated replica, which keep a retried message from being stored twice.

A producer marks its messages either with a unique id, or with a sequence number, which also reveals that an
earlier message is missing. A *lane* is the numbered sequence of one producer. Each replica has one table for
ids and one for sequence numbers. The tables are filled from the batches of the log, truncated with it, and
rebuilt at startup. A run is too short for entries to expire, so times are ignored.

Invariant: the tables contain exactly the messages of the log.
"""

from __future__ import annotations

from typing import Final, NamedTuple

NEXT: Final = -1
"""The message is new, and may be stored."""
GAP: Final = -2
"""An earlier message of the same producer is missing, and the producer still waits for its ack."""


class SequencePosition(NamedTuple):
    """The position of a message in the numbered sequence of its producer.

    Attributes:
        producer: the random id of the sequence.
        number: the sequence number, from 0.
        unacked: how many earlier messages were still waiting for an ack when this attempt was sent.
    """

    producer: int
    number: int
    unacked: int


class MessageIdTable:
    """The ids of the messages in a log, with their offsets."""

    __slots__ = ("_offsets",)

    def __init__(self) -> None:
        self._offsets: dict[int, int] = {}  # message id -> offset, in log order

    def find(self, message_id: int, now: int) -> int:
        """Return the offset of the message with this id, or NEXT if the log does not have it."""
        return self._offsets.get(message_id, NEXT)

    def add(self, message_id: int, offset: int, timestamp: int) -> None:
        """Record a message that was appended to the log."""
        self._offsets[message_id] = offset

    def truncate(self, offset: int) -> None:
        """Forget the messages from an offset on."""
        _truncate(self._offsets, offset)


class ProducerSequenceTable:
    """The offsets of the numbered messages in a log, by producer and sequence number."""

    __slots__ = ("_lanes",)

    def __init__(self) -> None:
        self._lanes: dict[int, dict[int, int]] = {}  # producer -> sequence number -> offset, in log order

    def find(self, producer: int, number: int, unacked: int, now: int) -> int:
        """Return the offset of an already stored message, NEXT for a new one, or GAP if it is out of order.

        Skipped sequence numbers are not a gap if the producer has no earlier unacked message. In that case it
        will never resend the skipped messages: it gave up on them, or a leader acked and then lost them.
        """
        lane = self._lanes.get(producer)
        if lane is None:
            return GAP if number and unacked else NEXT
        offset = lane.get(number)
        if offset is not None:
            return offset
        last = next(reversed(lane))
        return NEXT if number == last + 1 or (number > last and not unacked) else GAP

    def add(self, producer: int, number: int, unacked: int, offset: int, timestamp: int) -> None:
        """Record a message that was appended to the log."""
        self._lanes.setdefault(producer, {})[number] = offset

    def truncate(self, offset: int) -> None:
        """Forget the messages from an offset on."""
        for producer, lane in list(self._lanes.items()):
            _truncate(lane, offset)
            if not lane:
                del self._lanes[producer]


def _truncate(offsets: dict[int, int], offset: int) -> None:
    """Remove the entries whose offset is at least `offset`. They are the last ones in `offsets`."""
    while offsets:
        key, last = offsets.popitem()
        if last < offset:
            offsets[key] = last
            return
