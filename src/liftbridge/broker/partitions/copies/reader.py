"""Reads the committed messages of one partition as NATS commands, and moves its position.

Invariants:
- `replica.copied` <= `sent`, and neither passes a message that a subscriber may still be owed.
- A read covers one leader epoch. The epoch is part of the identity of a copy, because an unclean election or
  a power failure can give an offset to another message.
- A reader whose leadership has ended leaves the position to the next leader.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import trio

from liftbridge.broker.partitions.reading.read_limits import read_soon
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.core.epochs import Epochs, end_of_epoch, epoch_before
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.native._wire import CopyEncoder
from liftbridge.protocol.names import CURSORS_STREAM

# A NATS server or a leader that has hung delivers its copies when it wakes, long after they were sent again.
# Other streams are therefore asked to remember each copy for one to two such periods.
REPEAT_SECONDS = 120.0
# A partition is busy with this much traffic in a second, where each message and each KiB counts as 1. Below
# that, its copies cost less than asking who listens.
BUSY_TRAFFIC = 50
# A copy above a newly lowered `max_payload` ends its connection, which must not be the one that receives.
MAX_ECHO_FREE_BYTES = 8192


def has_copies(stream: StreamRecord) -> bool:
    """Return whether a stream has copies. Otherwise its positions only follow the high watermarks."""
    return (
        stream.settings.nats_copies is not False and stream.mirror is None and stream.name != CURSORS_STREAM
    )


class Chunk(NamedTuple):
    """The copies of the offsets from `first` to before `end`.

    Attributes:
        needs_echo: whether they must be sent so that this server's own subscriptions get them.
        removals: the erasures and the purge that the read has respected.
        unfit: the offset of the last message that NATS cannot carry, or -1.
    """

    reader: CopyReader
    first: int
    end: int
    commands: bytes
    messages: int
    needs_echo: bool
    removals: object
    unfit: int


class CopyReader:
    """The copies of one partition during one leadership. `on_due` is called when it may have work.

    Attributes:
        sent: the offset below which NATS has the copies. Other streams may still have to confirm them.
        began_at: when the leadership began.
        retry_at: it is not read before this time.
        is_refused: whether NATS does not permit its subject.
        checked_interruptions: the `interruptions` of the NATS connection when the other streams were last
            known to listen. -1 for a leadership that has inherited a backlog.
        unheard_interruptions: that count at the last trace if nobody listened then, and otherwise -1.
        echo_free_end: a trace has shown that no other stream needs the copies below this offset. -1 if the
            last one has not.
        next_trace, trace_delay: the backoff of traces that find a subscriber.
    """

    __slots__ = (
        "_epochs",
        "_floors",
        "_floors_at",
        "_on_due",
        "_owes_above",
        "_period_at",
        "_traffic",
        "_was_busy",
        "began_at",
        "checked_interruptions",
        "echo_free_end",
        "is_closed",
        "is_refused",
        "next_trace",
        "partition",
        "replica",
        "retry_at",
        "role",
        "sent",
        "trace_delay",
        "unheard_interruptions",
    )

    def __init__(
        self,
        partition: PartitionReplica,
        role: LeaderRole,
        on_due: Callable[[CopyReader], None],
        interruptions: int,
    ) -> None:
        self.partition = partition
        self.role = role
        self.replica = replica = partition.replica_log
        self._on_due = on_due
        end = replica.log.next_offset
        replica.set_copied(min(replica.copied, end))
        self.sent = replica.copied
        self.began_at = self._floors_at = self._period_at = trio.current_time()
        self.is_closed = False
        self.retry_at = self.next_trace = -math.inf
        self.is_refused = False
        self.checked_interruptions = interruptions if self.sent == end else -1
        self.unheard_interruptions = self.echo_free_end = -1
        self.trace_delay = 0.0
        self._owes_above = replica.counts.messages_direct if self.sent == end else -1
        self._floors = self.sent, self.sent  # the position at the start of the last two periods
        self._epochs: Epochs = ()  # the log has to visit all its segments for them
        self._traffic = 0
        self._was_busy = False

    @property
    def is_active(self) -> bool:
        return not (self.is_closed or self.role.ended)

    @property
    def is_copied(self) -> bool:
        return has_copies(self.replica.stream)

    @property
    def may_owe(self) -> bool:
        """Whether this leader has inherited a backlog or received gRPC messages. No others are copied."""
        return self.is_active and self.is_copied and self.replica.counts.messages_direct > self._owes_above

    @property
    def has_lease(self) -> bool:
        lease = self.replica.services.replicator.lease
        now = trio.current_time()
        return now < lease.until or lease.is_valid(now, [self.replica.followed_at])

    @property
    def subject(self) -> str:
        """The subject of the copies. The plain ones of all partitions have that of the stream."""
        stream = self.replica.stream
        return stream.partition_subject(0 if stream.settings.nats_plain else self.replica.metadata.id)

    @property
    def end(self) -> int:
        """The offset after the committed messages."""
        return self.replica.high_watermark + 1

    @property
    def removals(self) -> object:
        return self.replica.metadata.erasures, self.replica.metadata.purged

    def wake(self) -> None:
        self._on_due(self)

    def is_busy(self, now: float) -> bool:
        """Return whether the current or the previous second has much traffic, including the backlog."""
        if (seconds := now - self._period_at) >= 1:
            self._was_busy = self._traffic >= BUSY_TRAFFIC * seconds
            self._period_at = now
            self._traffic = 0
        return self._was_busy or self._traffic + self.end - self.sent >= BUSY_TRAFFIC

    # -- the position

    def advance(self, end: int, size: int = 0) -> None:
        """Continue at `end`, after `size` bytes of copies."""
        if end > self.sent:
            self._traffic += end - self.sent + size // 1024
            self.sent = end

    def confirm(self, end: int) -> None:
        """Move the position to `end`, and tell the followers."""
        if self.is_active and end > self.replica.copied:
            self.replica.set_copied(end)
            if self.role.followers is not None:
                self.role.followers.offer()

    def rewind(self) -> None:
        """Send again what is not confirmed."""
        self.sent = self.replica.copied

    def overtaken(self) -> range:
        """Return the offsets that retention has removed before they were sent."""
        replica = self.replica
        return range(max(self.sent, replica.copied, replica.metadata.purged), replica.log.start_offset)

    # -- reading

    async def read(self, first: int, max_bytes: int, max_payload: int) -> Chunk:
        """Read whole batches from `first` on, of about `max_bytes`. Raises OSError and LogError."""
        replica = self.replica
        removals = self.removals
        offset = max(first, replica.start_offset)
        if offset >= self.end or not self.may_owe:
            return Chunk(self, first, self.end, b"", 0, False, removals, -1)
        if not self._epochs or self._epochs[-1][0] != replica.log.last_epoch:
            self._epochs = replica.log.epochs
        epoch = epoch_before(self._epochs, offset + 1)
        _, epoch_end = end_of_epoch(self._epochs, epoch, replica.log.next_offset)
        stream = replica.stream
        encoder = CopyEncoder(
            stream.stream_id.bytes,
            replica.metadata.id,
            epoch,
            stream=stream.name.encode(),
            subject=self.subject.encode(),
            is_plain=bool(stream.settings.nats_plain),
            max_payload=max_payload,
            repeats_from=self._repeats_from(),
        )
        is_traced = offset < self.echo_free_end
        limit = min(self.echo_free_end if is_traced else self.end, epoch_end)
        commands, end = await read_soon(
            partial(replica.log.reader.read_frames, offset, limit, encoder, max_bytes)
        )
        needs_echo = not is_traced or encoder.largest > MAX_ECHO_FREE_BYTES
        return Chunk(self, first, end, commands, encoder.messages, needs_echo, removals, encoder.unfit)

    def _repeats_from(self) -> int:
        """Return the lowest offset whose copy may still arrive again, also from another leader."""
        if (now := trio.current_time()) >= self._floors_at + REPEAT_SECONDS:
            self._floors = self._floors[1], self.replica.copied
            self._floors_at = now
        return self._floors[0]
