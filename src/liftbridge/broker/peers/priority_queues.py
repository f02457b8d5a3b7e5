"""Sends the messages of a control link by priority, so that urgent messages overtake large ones.

A long message is split into pieces, and more urgent messages are sent between them. A Raft heartbeat
therefore waits for at most one piece, however large a snapshot is. Messages of the same priority stay in
order. A piece is a gRPC message. Its first byte holds the priority and a flag that marks the last piece.

Invariants:
- At the sender, the queue of each priority has a size limit, but it always accepts one message.
- At the receiver, each priority has at most one incomplete message.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from enum import IntEnum

import trio

from . import link_limits
from .model import LinkError

_LAST = 0x80


class MessagePriority(IntEnum):
    """The priority of a message on a control link. Lower values are more urgent."""

    CONSENSUS = 0
    """Raft messages without entries or snapshots."""
    REQUESTS = 1
    ENTRIES = 2
    SNAPSHOTS = 3
    BULK_ANSWERS = 4


_MAX_MESSAGE_BYTES = {
    MessagePriority.CONSENSUS: link_limits.MAX_RAFT_BYTES,
    MessagePriority.REQUESTS: link_limits.MAX_REQUEST_BYTES,
    MessagePriority.ENTRIES: link_limits.MAX_RAFT_BYTES,
    MessagePriority.SNAPSHOTS: link_limits.MAX_RAFT_BYTES,
    MessagePriority.BULK_ANSWERS: link_limits.MAX_REQUEST_BYTES,
}
# These have to stay within the link's window. Raft would take entries that wait for it for lost.
BULK = (MessagePriority.SNAPSHOTS, MessagePriority.BULK_ANSWERS)
URGENT = tuple(priority for priority in MessagePriority if priority not in BULK)


def last_piece(priority: int, message: bytes) -> bytes:
    """Return the piece that ends a message."""
    return b"%c%s" % (priority | _LAST, message)


class PrioritySendQueues:
    """The outgoing messages of a control link, by priority. `on_put` is called after one is queued."""

    def __init__(self, on_put: Callable[[], None]) -> None:
        self._on_put = on_put
        self._queues: list[deque[bytes]] = [deque() for _ in MessagePriority]
        self._sizes = [0] * len(MessagePriority)
        self._sent = [0] * len(MessagePriority)  # bytes already sent of each queue's first message
        self._room = trio.lowlevel.ParkingLot()

    def put(self, priority: MessagePriority, message: bytes) -> bool:
        """Queue a message. Returns False if the queue is full or the message is too long."""
        size = len(message)
        if size > _MAX_MESSAGE_BYTES[priority] or (
            self._queues[priority] and self._sizes[priority] + size > link_limits.QUEUE_BYTES[priority]
        ):
            return False
        self._queues[priority].append(message)
        self._sizes[priority] += size
        self._on_put()
        return True

    async def put_when_there_is_room(self, priority: MessagePriority, message: bytes) -> None:
        """Queue a message, and wait for space if necessary. The message must not be too long."""
        assert len(message) <= _MAX_MESSAGE_BYTES[priority], len(message)
        while not self.put(priority, message):
            await self._room.park()

    @property
    def has_bulk(self) -> bool:
        return any(self._queues[priority] for priority in BULK)

    def take(self, priorities: Iterable[int] = MessagePriority, size: int = link_limits.MAX_PIECE) -> bytes:
        """Remove and return the next piece of the most urgent message, or no bytes if there is none."""
        for priority in priorities:
            if queue := self._queues[priority]:
                message = queue[0]
                begin = self._sent[priority]
                end = self._sent[priority] = begin + min(size, link_limits.MAX_PIECE)
                if end < len(message):
                    return b"%c%s" % (priority, message[begin:end])
                queue.popleft()
                self._sizes[priority] -= len(message)
                self._sent[priority] = 0
                if self._room:
                    self._room.unpark_all()
                return last_piece(priority, message[begin:])
        return b""


class MessageReassembler:
    """A buffer that reassembles control link messages from their pieces."""

    def __init__(self) -> None:
        self._parts: list[bytearray | None] = [None] * len(MessagePriority)

    def add(self, piece: bytes) -> tuple[MessagePriority, bytes] | None:
        """Add a piece. Returns the message that it completes, or None. Raises LinkError."""
        number = piece[0] & ~_LAST
        if number >= len(MessagePriority) or len(piece) > link_limits.MAX_PIECE + 1:
            raise LinkError(f"received a piece of {len(piece)} bytes of priority {number}, which is invalid")
        priority = MessagePriority(number)
        part = self._parts[priority]
        if part is None:
            if piece[0] & _LAST:
                return priority, piece[1:]
            part = self._parts[priority] = bytearray()
        with memoryview(piece) as view:
            part += view[1:]
        if len(part) > _MAX_MESSAGE_BYTES[priority]:
            raise LinkError(
                f"a message of priority {priority.name} has more than {_MAX_MESSAGE_BYTES[priority]} bytes"
            )
        if not piece[0] & _LAST:
            return None
        self._parts[priority] = None
        return priority, bytes(part)
