"""The messages of a publisher that have no result yet.

Invariants:
- Each message is in exactly one place: `unsent`, `in_flight`, or its partition's send queue.
- Messages that must be resent return to the front of `unsent`, and those of a partition keep their order.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from itertools import chain
from operator import itemgetter

from liftbridge.client._publish import per_message
from liftbridge.client._publish.fire_and_forget import FireAndForgetTracker
from liftbridge.client._publish.future import BatchAcks, PublishFuture, UnawaitedFailures
from liftbridge.client._publish.producers import PartitionSendQueue
from liftbridge.client._publish.single import lost_ack, unknown_outcome
from liftbridge.client._util.background import current_clock
from liftbridge.client.errors import LiftbridgeError, RpcError
from liftbridge.client.options import Options
from liftbridge.client.values import Ack, AckPolicy
from liftbridge.util.wakeup import Wakeup


@dataclass(frozen=True, slots=True)
class PublisherSettings:
    """The arguments of `Client.publisher`, with the defaults filled in."""

    stream: str
    options: Options
    policy: AckPolicy
    ack_timeout: float
    retry_timeout: float
    at_least_once: bool


class Outbox:
    """Keeps each message from `Publisher.send` until it is acknowledged or has failed."""

    def __init__(self, settings: PublisherSettings, *, numbered: bool) -> None:
        self._settings = settings
        self._now = current_clock()
        self.numbered = numbered  # whether messages get sequence numbers
        self.unsent: deque[PublishFuture] = deque()
        self.in_flight: dict[str, PublishFuture] = {}  # by correlation id, in sending order
        self.refused: list[PublishFuture] = []  # messages in flight that must be resent
        self.queues: dict[int, PartitionSendQueue] = {}  # by partition; used only with sequence numbers
        self.held = 0  # the number of messages waiting in stopped send queues
        self.moving: set[int] = set()  # partitions whose send queues are stopped for a change of server
        self.fire_and_forget = FireAndForgetTracker(settings.stream)
        self.outstanding = 0  # the number of messages that are neither acknowledged nor failed
        self.bytes = 0  # their size
        self.stranded = 0  # how many of them were for skipped partitions at the last count
        self.stranded_bytes = 0
        self.largest_acked = 0  # in bytes
        self.last_refusal = ""  # why the server last rejected a message; cleared by the next ack
        self.work = Wakeup()  # woken when there is something to send
        self.settled = Wakeup()  # woken when messages get their results
        self.refusal = Wakeup()  # woken when `has_refused` becomes true
        self.failures = UnawaitedFailures(settings.stream)

    def count_stranded(self, skipped: set[int]) -> None:
        """Count the messages for offline partitions, so that they leave room for the other partitions."""
        sizes = []
        if skipped:
            queued = (chain(queue.held, queue.behind_gap) for queue in self.queues.values())
            futures = chain(self.unsent, self.in_flight.values(), *queued)
            sizes = [future.bytes for future in futures if future.partition in skipped]
            self.settled.wake()
        self.stranded = len(sizes)
        self.stranded_bytes = sum(sizes)

    async def wait_for_work(self) -> None:
        if not self.unsent:
            await self.work.wait()

    def queue_of(self, future: PublishFuture) -> PartitionSendQueue:
        queue = self.queues.get(future.partition)
        if queue is None:
            queue = self.queues[future.partition] = PartitionSendQueue()
        return queue

    def put_in_flight(self, futures: list[PublishFuture]) -> None:
        per_message.put_in_flight(futures, self.in_flight)

    # Resending.

    def schedule_resend(self, future: PublishFuture) -> None:
        """Schedule a message for resending on the current call, which is still working."""
        future.deadline = math.inf
        if not self.numbered:
            self.refused.append(future)
        elif not future.refused:
            future.refused = True
            self.queues[future.partition].stopped = True
        self.refusal.wake()

    def has_refused(self) -> bool:
        if self.numbered:
            return any(queue.stopped for queue in self.queues.values())
        return bool(self.refused)

    def requeue_refused(self) -> None:
        """Move the messages that are scheduled for resending back to the front of the send queue."""
        if self.numbered:
            self.restart([key for key, queue in self.queues.items() if queue.stopped and queue.answered])
        else:
            # Skip messages whose ack has arrived in the meantime.
            resend = [future for future in self.refused if self.in_flight.pop(future.correlation_id, None)]
            self.refused = []
            self.unsent.extendleft(reversed(resend))
        self.work.wake()
        self.settled.wake()  # a large message may be waiting until nothing is in flight

    def restart(self, partitions: list[int]) -> None:
        """Resume the queues of `partitions`, starting with their unacknowledged messages."""
        if not partitions:
            return
        unsettled: dict[int, list[PublishFuture]] = {partition: [] for partition in partitions}
        if not all(self.queues[partition].settled for partition in partitions):
            for future in [future for future in self.in_flight.values() if future.partition in unsettled]:
                future.may_be_stored |= not future.refused
                unsettled[future.partition].append(self.in_flight.pop(future.correlation_id))
        resumed = []
        for partition, futures in unsettled.items():
            queue = self.queues[partition]
            self.held -= len(queue.held)
            resumed.append(queue.restart(futures))
        # The partitions alternate. A server stops reading a call while one partition has too much in flight,
        # so sending one partition after the other would take a commit for each.
        ranked = [(rank, future) for futures in resumed for rank, future in enumerate(futures)]
        ranked.sort(key=itemgetter(0))
        self.unsent.extendleft(future for _, future in reversed(ranked))
        self.moving.difference_update(partitions)
        self.work.wake()
        self.settled.wake()  # a large message may be waiting until nothing is in flight

    def requeue_in_flight(self) -> None:
        """Move all messages in flight back to the front of the send queue."""
        if self.numbered:
            self.restart(list(self.queues))
        else:
            for future in set(self.in_flight.values()).difference(self.refused):
                future.may_be_stored |= (
                    self._settings.at_least_once
                )  # otherwise only calls that never ran are repeated
            self.unsent.extendleft(reversed(self.in_flight.values()))
        self.in_flight = {}
        self.refused = []

    # Results.

    def acknowledge(self, batch: list[PublishFuture], acks: Ack | BatchAcks) -> None:
        """Settle the stored messages of a batch of one partition, if they are still in flight."""
        offsets = [0] if isinstance(acks, Ack) else acks.offsets
        futures, size, largest, upload = per_message.acknowledge(batch, self.in_flight, acks, offsets)
        if not futures:
            return
        self.bytes -= size
        self.largest_acked = max(self.largest_acked, largest)
        now = self._now()
        if upload is not None:
            upload.moved_at = now
        self.last_refusal = ""
        self.outstanding -= len(futures)
        if self.numbered:
            queue = self.queues[futures[0].partition]
            queue.retry_until = now + self._settings.retry_timeout
            queue.settle_all(futures)
            self._pass_gap(queue)

    def _pass_gap(self, queue: PartitionSendQueue) -> None:
        if queue.behind_gap:
            self.unsent.extendleft(reversed(queue.pass_gap(self._now())))
            self.work.wake()

    def settle(self, future: PublishFuture, ack: Ack | None, error: LiftbridgeError | None = None) -> None:
        if future.done:  # the publisher was closed while the message had a call of its own
            return
        self.in_flight.pop(future.correlation_id, None)
        self.outstanding -= 1
        self.bytes -= future.bytes
        if future.number >= 0:
            queue = self.queues[future.partition]
            queue.settle(future)
            self._pass_gap(queue)
        per_message.settle(future, ack, error, 0)
        if error is not None:
            self.failures.add(future)

    def refuse_all(self, error: RpcError) -> None:
        """Fail all messages after the server has rejected the whole call without storing any of them."""
        if not self._settings.at_least_once:
            for future in self.in_flight.values():
                future.give_up = math.inf
        self.requeue_in_flight()
        self.fail_all(error)

    def fail_all(self, error: RpcError) -> None:
        for future in list(self.in_flight.values()):
            self.settle(future, None, lost_ack(error))
        for queue in self.queues.values():
            self.unsent.extend(queue.restart([]))
            self.unsent.extend(queue.behind_gap)
            queue.behind_gap.clear()
        self.held = 0
        self.moving.clear()
        for future in self.unsent:
            # A message that was requeued from a lost call may already be stored.
            maybe = (self._settings.at_least_once or self.numbered) and future.give_up != math.inf
            self.settle(future, None, unknown_outcome(error) if maybe else error)
        self.unsent.clear()
        self.refused = []
        self.settled.wake()
