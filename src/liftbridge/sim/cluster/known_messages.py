"""The tables that tell a leader which messages its log has, so that a copy is not stored again.

A publisher marks its messages in one of two ways. An *id* names a message. A *place* is a number in a lane of
the publisher, which also shows that an earlier message is missing. Each replica has both tables. They are
filled from the batches of its log, truncated with it, and built again when a process reads it.

A run is too short to forget what is old, so times have no effect.

Invariant: the tables have what the log has, and nothing else.
"""

from __future__ import annotations

from typing import Final, NamedTuple

NEXT: Final = -1
"""The message is new, and may be stored."""
GAP: Final = -2
"""An earlier message of the lane is missing, and its publisher waits for an ack of it."""


class Place(NamedTuple):
    """The place of a message in a lane of its publisher.

    Attributes:
        producer: a random number that names the lane.
        number: of the message, from 0 on.
        unacked: how many older messages of the lane waited for an ack when this copy was sent.
    """

    producer: int
    number: int
    unacked: int


class MessageIds:
    """The ids of the messages in a log, with their offsets."""

    __slots__ = ("_offsets",)

    def __init__(self) -> None:
        self._offsets: dict[int, int] = {}  # by id, in the order of the log

    def find(self, message_id: int, now: int) -> int:
        """Return the offset of the message with an id, or NEXT."""
        return self._offsets.get(message_id, NEXT)

    def add(self, message_id: int, offset: int, timestamp: int) -> None:
        """Add a message that follows all others."""
        self._offsets[message_id] = offset

    def truncate(self, offset: int) -> None:
        """Forget the messages from an offset on."""
        _truncate(self._offsets, offset)


class Producers:
    """The lanes that have messages in a log, with the offsets of these messages."""

    __slots__ = ("_lanes",)

    def __init__(self) -> None:
        self._lanes: dict[int, dict[int, int]] = {}  # offsets by number, in the order of the log

    def find(self, producer: int, number: int, unacked: int, now: int) -> int:
        """Return the offset of a message, or NEXT or GAP.

        Missing messages are no gap if their publisher waits for none of them. They were acked by a leader
        that lost them, or given up, and are never stored behind a later one.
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
        """Add a message that follows all others."""
        self._lanes.setdefault(producer, {})[number] = offset

    def truncate(self, offset: int) -> None:
        """Forget the messages from an offset on."""
        for producer, lane in list(self._lanes.items()):
            _truncate(lane, offset)
            if not lane:
                del self._lanes[producer]


def _truncate(offsets: dict[int, int], offset: int) -> None:
    """Remove the last offsets down to the given one."""
    while offsets:
        key, last = offsets.popitem()
        if last < offset:
            offsets[key] = last
            return
