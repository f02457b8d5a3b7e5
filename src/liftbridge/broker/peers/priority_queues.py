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
from enum import IntEnum

import trio

from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_prefix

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


_MAX_MESSAGE_BYTES = {
    MessagePriority.CONSENSUS: link_limits.MAX_RAFT_BYTES,
    MessagePriority.REQUESTS: link_limits.MAX_REQUEST_BYTES,
    MessagePriority.ENTRIES: link_limits.MAX_RAFT_BYTES,
    MessagePriority.SNAPSHOTS: link_limits.MAX_RAFT_BYTES,
}


# The header byte of a message piece, indexed as [is the last piece][priority].
_FIRST_BYTES = [[bytes([priority | last]) for priority in MessagePriority] for last in (0, _LAST)]


class PrioritySendQueues:
    """The outgoing messages of a control link, by priority. `waiting` is set while any are queued."""

    def __init__(self) -> None:
        self.waiting = trio.Event()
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
        self.waiting.set()
        return True

    async def put_when_there_is_room(self, priority: MessagePriority, message: bytes) -> None:
        """Queue a message, and wait for space if necessary. The message must not be too long."""
        assert len(message) <= _MAX_MESSAGE_BYTES[priority], len(message)
        while not self.put(priority, message):
            await self._room.park()

    def take(self) -> bytes:
        """Remove and return about MAX_PIECE bytes of queued messages, the most urgent first."""
        parts: list[bytes] = []
        room = link_limits.MAX_PIECE
        for priority, queue in enumerate(self._queues):
            while queue and room > 0:
                message = queue[0]
                begin = self._sent[priority]
                end = min(len(message), begin + room)
                last = end == len(message)
                parts.append(message_prefix(1 + end - begin))
                parts.append(_FIRST_BYTES[last][priority])
                parts.append(message[begin:end])
                room -= end - begin + PREFIX_SIZE + 1
                if last:
                    queue.popleft()
                    self._sizes[priority] -= len(message)
                    self._sent[priority] = 0
                    self._room.unpark_all()
                else:
                    self._sent[priority] = end
        if not any(self._queues):
            self.waiting = trio.Event()
        return b"".join(parts)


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
