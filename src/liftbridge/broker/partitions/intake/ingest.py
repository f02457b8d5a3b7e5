"""The NATS connection that receives the messages of all partitions, and its back-pressure.

All partitions that this server leads use one connection. Its reader parses the messages and appends them.
Acks wait in memory until their messages are on disk. If too many wait, this connection stops reading. Then
TCP slows NATS down, and NATS slows the publishers down or drops this connection as a slow consumer. The
connection logs and counts that.

A flood of messages without acks is read in larger pieces: after a read with many messages, the next read is
delayed by a millisecond. Fewer reads leave more CPU time to NATS.
"""

from __future__ import annotations

from collections.abc import Awaitable

import trio

from liftbridge._log import LATENCY_BOUNDS
from liftbridge.broker.partition_health import PartitionHealthProblem
from liftbridge.native._wire import DurationHistogram
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.protocol.conditions import StatusCondition

# After a read with at least this many messages that need no acks, the next read is delayed to batch more.
FLOOD_MESSAGES = 256
FLOOD_PAUSE_SECONDS = 0.001


class IngestConnection:
    """The NATS connection that receives the messages of all partitions, with its back-pressure.

    A partition with too many pending acks calls `pause_reads`, and later `resume_reads`.

    Attributes:
        paused_by: the partitions that have paused the reads.
        acks_awaited: whether a message in the last read needs an ack, in which case the next read
            is not delayed.
        batch_count: how many batches with messages that need an ack all partitions have appended.
        blocked_ack_bytes: the size of the pending acks of all partitions with too few in-sync replicas.
        ack_latency: a histogram of the time from receiving a message to sending its ack.
    """

    def __init__(self, connection: NatsConnection) -> None:
        self.connection = connection
        connection.pace = self._pace
        self.paused_by: set[object] = set()
        self._released = trio.Event()
        self.acks_awaited = False
        self.batch_count = 0
        self.blocked_ack_bytes = 0
        self.ack_latency = DurationHistogram(LATENCY_BOUNDS)
        self._down: PartitionHealthProblem | None = None  # created on demand

    @property
    def problem(self) -> PartitionHealthProblem | None:
        """The problem that all partitions share during an outage of NATS, or None."""
        if self.connection.ready:
            self._down = None
        elif self._down is None:
            reason = self.connection.last_error or "connecting"
            self._down = PartitionHealthProblem(
                StatusCondition.NATS_DOWN, f"the server has no connection to NATS: {reason}", stores=True
            )
        return self._down

    def pause_reads(self, partition: object) -> None:
        """Stop reading until the partition calls `resume_reads`."""
        self.paused_by.add(partition)

    def resume_reads(self, partition: object) -> None:
        """End the pause that a partition has requested, if any."""
        if partition in self.paused_by:
            self.paused_by.remove(partition)
            self._released.set()

    def _pace(self, messages: int) -> Awaitable[None] | None:
        """Return an awaitable that delays the next read, or None in the usual case that no delay
        is needed."""
        flood = messages >= FLOOD_MESSAGES and not self.acks_awaited
        self.acks_awaited = False
        if not (flood or self.paused_by):
            return None
        return self._pause(flood=flood)

    async def _pause(self, *, flood: bool) -> None:
        if flood:
            await trio.sleep(FLOOD_PAUSE_SECONDS)
        while self.paused_by:
            self._released = trio.Event()
            await self._released.wait()
