"""Numbers messages, so that a server stores each of them once and in order, however often it is sent.

A producer is a random id with messages to one partition, which have the numbers 0, 1, 2 and so on. The leader
stores a number only behind all lower ones that may still be sent again. It acks a number that it has with the
offset of the stored message, and refuses one if earlier ones are missing. After such a refusal, the client
sends again what has no ack, in order.

Invariant: a message keeps its producer and its number. With another one it could be stored twice, because a
server that refuses it may not know yet that another one leads and has stored it.

Tests: tests/client/test_client_lost_answers.py, tests/system/clustering/test_exactly_once.py.
"""

from __future__ import annotations

import math
import secrets
import struct
from collections import deque
from collections.abc import Callable

from liftbridge.client._connections.connection import Connection
from liftbridge.client._publish.future import PublishFuture
from liftbridge.client.errors import Reason, RpcError

# The fields `producer`, `number`, `unacked` and `age` of a PublishRequest with their tags, at its end.
_FIELDS = struct.Struct("<HQHQHIHI")
_TAGS = (0x3EC9, 0x3ED1, 0x3EDD, 0x3EE5)
FIELDS_SIZE = _FIELDS.size

# Servers know a producer for at least two minutes after its last message.
_LONGEST_IDLE = 60.0
_MOST_PARTITIONS = 10_000
_LONGEST_WAY = 30.0  # from the client to the leader, for example through a server that was stopped


def lacks_earlier(error: RpcError) -> bool:
    """Whether a server has refused a message because it lacks earlier ones."""
    return error.reason == Reason.EARLIER_MESSAGES_MISSING


def is_forgotten(error: RpcError) -> bool:
    """Whether a server cannot say any more if it has stored a message."""
    return error.reason == Reason.PRODUCER_FORGOTTEN


class Producer:
    """An id, and the next number of its messages to one partition."""

    __slots__ = ("id", "next", "used")

    def __init__(self) -> None:
        self.id = secrets.randbits(64) or 1
        self.next = 0
        self.used = -math.inf

    def next_fields(self) -> Callable[[float], bytes]:
        """Give its number to a message that is sent alone. The result is called for each attempt, with the
        time."""
        number, first = self.next, math.inf
        self.next += 1

        def fields(now: float) -> bytes:
            nonlocal first
            first = min(first, now)
            return self.fields(number, 0, now - first)

        return fields

    def fields(self, number: int, unacked: int, age: float) -> bytes:
        """Encode the number of a message, to be added to its request.

        Args:
            number: that of the message.
            unacked: how many older messages may be sent again.
            age: seconds since it was sent for the first time; 0 if this is the first time.
        """
        producer, place, older, since = _TAGS
        told = min(int((age + _LONGEST_WAY) * 1000), 0xFFFFFFFF) if age else 0
        return _FIELDS.pack(producer, self.id, place, number, older, unacked, since, told)


class Producers:
    """The idle producers of a client. Each has one message on its way at a time, so concurrent publishes do
    not wait for each other."""

    def __init__(self) -> None:
        self._idle: dict[tuple[str, int], list[Producer]] = {}

    def take(self, stream: str, partition: int, now: float) -> Producer:
        """Return a producer for one message."""
        idle = self._idle.get((stream, partition))
        if idle:
            producer = idle.pop()
            if producer.used + _LONGEST_IDLE > now:
                return producer
            idle.clear()  # the others are older
        return Producer()

    def put_back(self, stream: str, partition: int, producer: Producer, now: float) -> None:
        """Its message was acked. After an error, nobody knows its next number, so it is not used again."""
        producer.used = now
        if len(self._idle) >= _MOST_PARTITIONS:
            self._idle.clear()
        self._idle.setdefault((stream, partition), []).append(producer)


class PartitionQueue:
    """The messages of a publisher to one partition. They are sent in the order of their numbers.

    When the server refuses one that is to be sent again, the queue stops. It continues when the last message
    that was sent has an answer, so that no later answer belongs to an earlier attempt. It stops in the
    same way before it changes servers, so that no message overtakes another one.

    Attributes:
        leader: the connection that its messages take; None for that to any server.
        stopped: whether a message is to be sent again, or the queue changes servers.
        held: messages that wait while the queue is stopped.
    """

    __slots__ = ("_acked", "_early", "_last", "_producer", "held", "leader", "stopped")

    def __init__(self) -> None:
        self._producer = Producer()
        self._acked = 0  # all messages with a lower number are settled
        self._early: set[int] = set()  # settled as well
        self._last: PublishFuture | None = None
        self.leader: Connection | None = None
        self.stopped = False
        self.held: deque[PublishFuture] = deque()

    def fields(self, future: PublishFuture, now: float) -> bytes:
        """Return what to add to the request of a message that is sent now."""
        self._last = future
        if future.number < 0:
            future.number = self._producer.next
            future.sent = now
            self._producer.next += 1
        return self._producer.fields(future.number, future.number - self._acked, now - future.sent)

    def settle(self, future: PublishFuture) -> None:
        """A message is not sent again."""
        number = future.number
        if number != self._acked:
            if number > self._acked:
                self._early.add(number)
            return
        number += 1
        while number in self._early:
            self._early.remove(number)
            number += 1
        self._acked = number

    @property
    def answered(self) -> bool:
        """Whether the last message has an answer, so that the queue may continue."""
        return self._last is None or self._last.done or self._last.refused

    @property
    def settled(self) -> bool:
        """Whether no message that was sent waits for its ack."""
        return self._acked == self._producer.next

    def restart(self, unsettled: list[PublishFuture]) -> list[PublishFuture]:
        """Return what to send, in order: the messages without an ack, then the held ones."""
        self.stopped = False
        self._last = None
        for future in unsettled:
            future.refused = False
        held, self.held = self.held, deque()
        return [*unsettled, *held]
