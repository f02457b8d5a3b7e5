"""Sequence numbers, with which a server stores each message once and in order, however often it is resent.

A producer is a random id whose messages to one partition are numbered 0, 1, 2 and so on. The leader stores a
message only after all lower numbers that may still be resent. It acks a duplicate with the offset of the
stored message, and rejects a message if earlier ones are missing. After such a rejection, the client resends
all unacknowledged messages in order.

Invariant: a message keeps its producer and sequence number. Even a rejected message may be stored, because
the rejecting server may not know yet that a new leader has it. With a new number, it would be stored twice.
"""

from __future__ import annotations

import math
import secrets
import struct
from collections import deque
from collections.abc import Callable

from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.per_message import number_messages, split_into_batches

# The protobuf encoding of `producer`, `number`, `unacked` and `age`, which is alike in all requests.
_FIELDS = struct.Struct("<HQHQHIHI")
_TAGS = (0x3EC9, 0x3ED1, 0x3EDD, 0x3EE5)

# Seconds that an idle producer is reused. Servers remember a producer for at least two minutes.
_MAX_IDLE_SECONDS = 60.0
_MAX_POOLED_PARTITIONS = 10_000
_MAX_TRANSIT_SECONDS = 30.0  # the longest that a message is assumed to be in transit to the leader


class ProducerSequenceCounter:
    """A producer id, and the next sequence number for its messages to one partition."""

    __slots__ = ("id", "next", "used")

    def __init__(self) -> None:
        self.id = secrets.randbits(64) or 1
        self.next = 0
        self.used = -math.inf

    def next_fields(self) -> Callable[[float], bytes]:
        """Reserve the next sequence number for one message.

        Return a function that takes the current time and encodes the sequence number fields for a send
        attempt.
        """
        number = self.next
        first = math.inf
        self.next += 1

        def fields(now: float) -> bytes:
            nonlocal first
            first = min(first, now)
            return self.fields(number, 0, now - first)

        return fields

    def fields(self, number: int, unacked: int, age: float) -> bytes:
        """Encode the sequence number fields that are appended to a message's request.

        Args:
            unacked: The number of earlier messages that may still be resent.
            age: Seconds since the message was first sent, or 0 on the first attempt.
        """
        producer_tag, number_tag, unacked_tag, age_tag = _TAGS
        age_ms = min(int((age + _MAX_TRANSIT_SECONDS) * 1000), 0xFFFFFFFF) if age else 0
        return _FIELDS.pack(producer_tag, self.id, number_tag, number, unacked_tag, unacked, age_tag, age_ms)


class ProducerPool:
    """The idle producers of a client.

    Each producer has one message in flight at a time, so concurrent publishes do not wait for each other.
    """

    def __init__(self) -> None:
        self._idle: dict[tuple[str, int], list[ProducerSequenceCounter]] = {}

    def take(self, stream: str, partition: int, now: float) -> ProducerSequenceCounter:
        """Return a producer for one message."""
        idle = self._idle.get((stream, partition))
        if idle:
            producer = idle.pop()
            if producer.used + _MAX_IDLE_SECONDS > now:
                return producer
            idle.clear()  # the remaining producers have been idle even longer
        return ProducerSequenceCounter()

    def put_back(self, stream: str, partition: int, producer: ProducerSequenceCounter, now: float) -> None:
        """Put a producer back into the pool after its message was acknowledged, or had a conflict.

        Do not call this after another failure: it is then unknown which number the server expects next.
        """
        producer.used = now
        if len(self._idle) >= _MAX_POOLED_PARTITIONS:
            self._idle.clear()
        self._idle.setdefault((stream, partition), []).append(producer)


class PartitionSendQueue:
    """A publisher's send queue for one partition, which keeps messages in sequence number order.

    When a message has to be resent, the queue stops sending until its last sent message has a response.
    Otherwise responses to the old attempt could be mistaken for responses to the new one. It stops in the
    same way before it switches servers, so that messages are not reordered.

    Attributes:
        leader: The leader connection that its messages use, or None for the connection to any server.
        stopped: Whether the queue is waiting to resend a message or to switch servers.
        held: The messages that are held back while the queue is stopped.
        behind_gap: The messages from the first gap in the numbers on, which a failed message has left. The
            leader accepts a gap only if no earlier message may be resent, so they wait for those results.
        retry_until: One retry timeout after the last ack. Until then no message fails because of a gap.
    """

    __slots__ = (
        "_acked",
        "_early",
        "_last",
        "_producer",
        "behind_gap",
        "held",
        "leader",
        "retry_until",
        "stopped",
    )

    def __init__(self) -> None:
        self._producer = ProducerSequenceCounter()
        self._acked = 0  # all messages with lower sequence numbers were acknowledged or have failed
        self._early: set[int] = set()  # sequence numbers above `_acked` that already have a result
        self._last: PublishFuture | None = None
        self.leader: GrpcClientConnection | None = None
        self.stopped = False
        self.held: deque[PublishFuture] = deque()
        self.behind_gap: deque[PublishFuture] = deque()
        self.retry_until = -math.inf

    def hold_behind_gap(self, futures: list[PublishFuture], now: float) -> list[PublishFuture]:
        """Move the messages that have to wait to `behind_gap`, and return the others."""
        waiting = self.behind_gap
        if not waiting and futures[0].number < 0:  # nothing is being resent
            return futures
        for index, future in enumerate(futures):
            is_ahead = (
                0 <= future.number < waiting[0].number if waiting else not self._follows_gap(future, now)
            )
            if not is_ahead:
                waiting += futures[index:]
                return futures[:index]
        return futures

    def pass_gap(self, now: float) -> list[PublishFuture]:
        """Dequeue the messages between this gap and the next, if all earlier ones have their results."""
        waiting = self.behind_gap
        futures = []
        if waiting[0].number == self._acked:
            while waiting and not self._follows_gap(waiting[0], now):
                futures.append(waiting.popleft())
        return futures

    def _follows_gap(self, future: PublishFuture, now: float) -> bool:
        # Expired messages make their last attempt together, instead of waiting for a timeout at each gap.
        return future.number - 1 in self._early and now < max(future.give_up, self.retry_until)

    def fields(self, future: PublishFuture, now: float) -> bytes:
        """Return the sequence number fields for a message that is being sent, numbering it if necessary."""
        self._begin([future], now)
        return self._fields_of(future, now)

    def batches(
        self, futures: list[PublishFuture], now: float, max_messages: int
    ) -> list[tuple[list[PublishFuture], bytes]]:
        """Like `fields` for many messages: return them in batches, each with the fields of its first message.

        The server derives the fields of the others, so a batch has consecutive numbers and only one age.
        """
        self._begin(futures, now)
        return [(each, self._fields_of(each[0], now)) for each in split_into_batches(futures, max_messages)]

    def _begin(self, futures: list[PublishFuture], now: float) -> None:
        self._producer.next = number_messages(futures, self._producer.next, now)
        self._last = futures[-1]

    def _fields_of(self, future: PublishFuture, now: float) -> bytes:
        assert future.sent is not None
        return self._producer.fields(future.number, future.number - self._acked, now - future.sent)

    def settle(self, future: PublishFuture) -> None:
        """Record that a message has its result and will not be resent."""
        number = future.number
        if number != self._acked:
            if number > self._acked:
                self._early.add(number)
            return
        self._advance_to(number + 1)

    def settle_all(self, futures: list[PublishFuture]) -> None:
        """Like `settle` for messages in the order of their numbers."""
        end = self._acked + len(futures)
        if futures[-1].number == end - 1:
            self._advance_to(end)
        else:
            for future in futures:
                self.settle(future)

    def _advance_to(self, number: int) -> None:
        while number in self._early:
            self._early.remove(number)
            number += 1
        self._acked = number

    @property
    def answered(self) -> bool:
        """Whether the last sent message has a response, so that a stopped queue may continue."""
        return self._last is None or self._last.done or self._last.refused

    @property
    def settled(self) -> bool:
        """Whether no sent message is still waiting for its ack."""
        return self._acked == self._producer.next

    def restart(self, unsettled: list[PublishFuture]) -> list[PublishFuture]:
        """Resume the queue, and return the messages to send: unacknowledged ones first, then held ones."""
        self.stopped = False
        self._last = None
        for future in unsettled:
            future.refused = False
        held = self.held
        self.held = deque()
        return [*unsettled, *held]
