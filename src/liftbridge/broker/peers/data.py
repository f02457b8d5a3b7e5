"""Data links, which carry replication from a server with partition leaders to a server with their followers.

Fetch positions travel from follower to leader, and batches from leader to follower.

The follower grants credit, and the leader sends only as much as it has credit for
(`core/replication/credit.py`). The reading tasks at both ends therefore never wait for the partitions. The
follower holds at most its granted credit and one more batch, and the leader at most one position of each
partition. Heartbeats are therefore not delayed by a slow disk.

`data_link.py` has the code that both ends share. Small messages are handled without waking a task.

The leader sends a timestamp with every heartbeat, and the follower echoes it at once. Leaders therefore
know that their followers are connected, even without new messages and without a controller.

Invariant: if a leader exceeds its credit, the follower closes the link.
"""

from __future__ import annotations

import uuid
from itertools import islice

import trio

from liftbridge.broker.time_slices import PARTITIONS_PER_SLICE
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.replication import credit
from liftbridge.core.replication.codec import MAX_ALIASES, CodecError, FollowerCodec, LeaderCodec
from liftbridge.core.replication.messages import (
    NEVER,
    FetchPosition,
    FetchResponse,
    ReplicationDataMessage,
    ToFollower,
)
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE, PREFIX, message_frame, message_prefix

from . import link_limits
from .call_pipe import HandshakeChannel
from .data_link import ReplicationLink
from .model import LEVEL, LinkError, ServerIdentity


def _joined(records: list[bytes]) -> bytes:
    """Pack records into length-prefixed messages of at most MAX_RECORDS bytes each."""
    whole = b"".join(records)
    if len(whole) <= link_limits.MAX_RECORDS:
        return message_frame(whole)
    messages: list[bytes] = []
    some: list[bytes] = []
    size = 0
    for record in records:
        if some and size + len(record) > link_limits.MAX_RECORDS:
            messages.append(message_frame(b"".join(some)))
            some, size = [], 0
        some.append(record)
        size += len(record)
    messages.append(message_frame(b"".join(some)))
    return b"".join(messages)


class LinkToLeader(ReplicationLink[tuple[PartitionKey, ToFollower, bytes]]):
    """The follower's end of a replication link.

    Attributes:
        leader: the id of the server that leads the partitions.
    """

    def __init__(
        self,
        messages: HandshakeChannel,
        own: ServerIdentity,
        other: ServerIdentity,
        window: int,
        read_cycle: ReadCycle,
    ) -> None:
        super().__init__(messages, other, read_cycle)
        self._clock: float | None = None  # the leader's timestamp, to be echoed
        self.leader = other.server_id
        self._own = own.server_id
        self._window = window
        self._codec = FollowerCodec(own.server_id)
        self._receipts = credit.FlowCreditReturner(window)
        self._outstanding = 0  # bytes received for which no credit has been returned to the leader yet
        self._fetches: dict[PartitionKey, FetchPosition] = {}
        self._forgotten: list[PartitionKey] = []
        self._inbox: list[tuple[PartitionKey, ToFollower, bytes]] = []
        self._described: tuple[PartitionKey, ToFollower] | None = None  # the header of the next payload
        self._payload = 0  # the size of the next payload; 0 if none is expected
        self._due = trio.Event()
        self._writing = False  # the writer task is in the middle of a send
        self._send_before_end = self.guarded(self._send_in_turn)
        # The index in `_inbox` of the latest message of a partition.
        self._newest: dict[PartitionKey, int] = {}
        # For each partition passed to `forget`: its messages before this index in `_inbox` are dropped.
        self._drop_before: dict[PartitionKey, int] = {}

    def send(self, key: PartitionKey, fetch: FetchPosition) -> None:
        """Queue a partition's fetch position for sending, replacing any unsent one."""
        assert fetch.broker == self._own, fetch
        self._fetches[key] = fetch
        if not self.read_cycle.before_end(self._send_before_end):
            self._due.set()

    def forget(self, key: PartitionKey) -> None:
        """Stop using the link for a partition. Messages that still arrive for it are dropped."""
        self._fetches.pop(key, None)
        if not self._codec.knows(key):
            return
        self._forgotten.append(key)
        self._due.set()
        if self._newest.pop(key, None) is not None:
            self._drop_before[key] = len(self._inbox)
            if 2 * len(self._drop_before) >= len(self._inbox):
                self._drop_forgotten()  # batched, because one inbox scan per partition would be quadratic

    def _drop_forgotten(self) -> None:
        """Drop the queued messages of the partitions that were passed to `forget`."""
        void, self._drop_before = self._drop_before, {}
        items, self._inbox = self._inbox, []
        for index, item in enumerate(items):
            if index < void.get(item[0], 0):
                self.dealt_with(len(item[2]))
            else:
                self._inbox.append(item)
        self._newest = {item[0]: index for index, item in enumerate(self._inbox)}

    def dealt_with(self, size: int) -> None:
        """Return `size` bytes of flow-control credit to the leader, for appended or dropped batches."""
        if self._receipts.dealt_with(size):
            self._send_soon()

    async def receive(self) -> list[tuple[PartitionKey, ToFollower, bytes]]:
        """Return all received messages in order, at least one, with their batches. Raises LinkError when the
        link is lost."""
        while not (items := await super().receive()):
            pass  # all messages were for partitions that are no longer followed
        return items

    def _count_received(self) -> int:
        return len(self._inbox)

    def _take_received(self) -> list[tuple[PartitionKey, ToFollower, bytes]]:
        if self._drop_before:
            self._drop_forgotten()
        items, self._inbox = self._inbox, []
        self._newest.clear()
        return items

    def _send_soon(self) -> None:
        """Schedule pending records to be sent at the end of the read cycle or, outside one, by
        the writer task."""
        if not self.read_cycle.before_end(self._send_before_end):
            self._due.set()

    def _send_in_turn(self) -> None:
        many = len(self._fetches) + len(self._forgotten) > PARTITIONS_PER_SLICE
        if many or self._writing or self._due.is_set() or self._pipe.room < link_limits.MAX_RECORDS:
            self._due.set()
        elif records := self._records(idle=False):
            self._pipe.send_at_once(_joined(records))

    async def _write(self) -> None:
        while True:
            with trio.move_on_after(link_limits.HEARTBEAT_INTERVAL) as scope:
                await self._due.wait()
            self._due = trio.Event()
            records = self._records(idle=scope.cancelled_caught)
            if records or scope.cancelled_caught:
                self._writing = True
                await self._pipe.send(_joined(records) if records else EMPTY_MESSAGE)
                self._writing = False

    def _records(self, *, idle: bool) -> list[bytes]:
        """Return the records to send. `idle` means that nothing was sent for a heartbeat interval."""
        codec = self._codec
        forgotten, self._forgotten = self._forgotten, []
        records = [codec.forget(key) for key in forgotten]
        some = list(islice(self._fetches, link_limits.MAX_POSITIONS_PER_SEND))
        records += [codec.fetch(key, self._fetches.pop(key)) for key in some]
        if self._fetches:
            self._due.set()  # send the remaining positions next
        granted = self._receipts.grant(idle=idle or bool(records))
        if granted:
            self._outstanding -= granted
            records.append(codec.grant(granted))
        if self._clock is not None:
            records.append(codec.return_clock(self._clock))
            self._clock = None
        return records

    def _take(self, message: bytes) -> None:
        if self._payload:
            described, size = self._described, self._payload
            self._described, self._payload = None, 0
            self._take_payload(described, size, message)
        elif message:
            self._take_description(message)

    def _take_description(self, message: bytes) -> None:
        try:
            update = self._codec.decode(message)
        except CodecError as error:
            raise LinkError(str(error)) from error
        if update.payload > link_limits.MAX_PAYLOAD_BYTES:
            raise LinkError(f"a leader sends {update.payload} bytes at once, more than MAX_PAYLOAD_BYTES")
        if update.clock is not None:
            self._clock = update.clock
            self._send_soon()
        if update.payload_for is not None:
            assert update.payload_for == len(update.messages) - 1, "nothing follows a description"
            self._described = update.messages.pop()
        for key, said in update.messages:
            self._add(key, said, b"")
        if update.payload:
            if self._outstanding >= self._window:
                raise LinkError(
                    f"a leader sends beyond its credit: {self._outstanding} of {self._window} bytes used"
                )
            self._outstanding += update.payload
            self._payload = update.payload

    def _take_payload(
        self, described: tuple[PartitionKey, ToFollower] | None, size: int, payload: bytes
    ) -> None:
        if len(payload) != size:
            raise LinkError(f"received {len(payload)} bytes of batches where {size} were announced")
        if described is None:
            self.dealt_with(size)  # the partition is no longer followed, so drop the payload
        else:
            self._add(*described, payload)

    def _add(self, key: PartitionKey, said: ToFollower, payload: bytes) -> None:
        index = self._newest.get(key)
        if index is not None and isinstance(said, ReplicationDataMessage) and not said.batches:
            waiting = self._inbox[index][1]
            if (
                isinstance(waiting, ReplicationDataMessage)
                and not waiting.batches
                and waiting.session == said.session
            ):
                self._inbox[index] = (key, said, b"")  # the new message supersedes the earlier one
                return
        if len(self._inbox) >= link_limits.MAX_QUEUED_MESSAGES:
            raise LinkError(f"too many messages from a leader are queued: {len(self._inbox)}")
        self._newest[key] = len(self._inbox)
        self._inbox.append((key, said, payload))


class LinkToFollower(ReplicationLink[tuple[PartitionKey, FetchPosition]]):
    """The leader's end of a replication link.

    `receive` returns the latest fetch position of each partition that has sent one. The list is empty if the
    follower has only renewed credit or stopped following partitions.

    Attributes:
        broker: the id of the server that hosts the followers.
        incarnation: identifies the current process of that server.
        turns: the remaining credit, and the round-robin order in which partitions may send.
        followed_at: the latest time, on this server's Trio clock, at which the other server is known to have
            been following all partitions that it has announced on this link. Initially NEVER.
    """

    def __init__(
        self,
        messages: HandshakeChannel,
        other: ServerIdentity,
        window: int,
        quantum: int,
        read_cycle: ReadCycle,
        level: int = LEVEL,
    ) -> None:
        super().__init__(messages, other, read_cycle)
        self.followed_at = NEVER
        self._sends_clock = level >= 1
        self._sent_clock = NEVER
        self.broker = other.server_id
        self.incarnation: uuid.UUID = other.incarnation
        self.turns: credit.CreditScheduler[PartitionKey] = credit.CreditScheduler(window, quantum)
        self._in_flight = 0  # bytes sent for which the follower has not returned credit yet
        self._codec = LeaderCodec(other.server_id)
        self._fetches: dict[PartitionKey, FetchPosition] = {}
        self._forgotten: list[PartitionKey] = []
        self._answers: dict[PartitionKey, FetchResponse] = {}
        self._has_updates = False
        self._due = trio.Event()
        self._sending = trio.Lock()
        self._in_a_row = 0  # bytes sent since the last yield to the event loop

    def _has_received(self) -> bool:
        return self._has_updates

    def _count_received(self) -> int:
        return len(self._fetches) + len(self._forgotten)

    def _take_received(self) -> list[tuple[PartitionKey, FetchPosition]]:
        self._has_updates = False
        fetches, self._fetches = self._fetches, {}
        return list(fetches.items())

    def take_forgotten(self) -> list[PartitionKey]:
        """Return the partitions that the follower has stopped fetching since the last call."""
        forgotten, self._forgotten = self._forgotten, []
        return forgotten

    def send(self, key: PartitionKey, answer: FetchResponse) -> None:
        """Queue the response to a fetch position, replacing any unsent response for the partition. It is
        dropped if the follower has stopped fetching the partition."""
        if self._codec.knows(key):
            self._answers.pop(key, None)
            self._answers[key] = answer
            self._due.set()

    def takes(self, size: int) -> bool:
        """Whether `send_data_at_once` can send batches of this size."""
        return (
            size <= link_limits.INLINE_BYTES
            and len(self._answers) <= PARTITIONS_PER_SLICE
            and not self._sending.locked()
            and self._pipe.room >= 2 * link_limits.INLINE_BYTES  # leaves room for the headers
        )

    def reserve(self, size: int) -> bool:
        """Reserve credit for a small batch if no other partition is waiting to send.

        If this returns True, the caller must call `send_batch`.
        """
        return (
            not self._answers
            and not self._sending.locked()
            and self._pipe.room >= size + link_limits.MAX_RECORDS
            and self.turns.take(size)
        )

    def send_batch(self, key: PartitionKey, data: ReplicationDataMessage | None, payload: bytes) -> None:
        """Send a batch for which `reserve` has returned True. If `data` is None, only release
        the reserved credit."""
        size = len(payload)
        described = b"" if data is None else self._codec.data(key, data)
        if not described:
            self.turns.grant(size)
            return
        self._in_flight += size
        pack = PREFIX.pack
        sent = self._pipe.send_at_once(b"".join((pack(0, len(described)), described, pack(0, size), payload)))
        assert sent, "`reserve` has checked that the batch fits"

    def send_data_at_once(self, key: PartitionKey, data: ReplicationDataMessage, payload: bytes) -> None:
        """Send like `send_data`, but without waiting. `takes` must have returned True."""
        head, size = self._encoded(key, data, len(payload))
        if head:
            sent = self._pipe.send_at_once(b"".join((head, message_prefix(size), payload)) if size else head)
            assert sent, "`takes` has checked that the batches fit"

    async def send_data(
        self, key: PartitionKey, data: ReplicationDataMessage, payload: bytes | memoryview
    ) -> None:
        """Send a message with its batches, after any queued responses, and wait until the
        connection accepts it.

        This is not always a checkpoint. The caller must check the credit and call `turns.sent`.

        If the follower has stopped fetching the partition, nothing is sent and the credit is restored.
        Cancellation during the send closes the link. Raises LinkError.
        """
        size = len(payload)
        assert size == sum(batch.size for batch in data.batches), "the batches do not match their description"
        assert size <= link_limits.MAX_PAYLOAD_BYTES, size
        if self._sending.locked():
            await self._sending.acquire()
        else:
            self._sending.acquire_nowait()  # `acquire` would always yield to the event loop
        try:
            self._check_open()
            head, size = self._encoded(key, data, size)
            if size > link_limits.INLINE_BYTES:
                # Two writes avoid copying the batches.
                await self._send(head + message_prefix(size), payload)
            elif head:
                await self._send(b"".join((head, message_prefix(size), payload)) if size else head)
        finally:
            self._sending.release()

    def _encoded(self, key: PartitionKey, data: ReplicationDataMessage, size: int) -> tuple[bytes, int]:
        """Encode the queued responses and the header for `data`. Also return the size of the payload
        that must follow."""
        records = self._encoded_answers()
        described = self._codec.data(key, data)
        if described:
            records.append(described)
            self._in_flight += size
        else:
            self.turns.grant(size)
            size = 0
        return _joined(records) if records else b"", size

    async def _send(self, *parts: bytes | memoryview) -> None:
        if len(parts) == 1 and self._pipe.send_at_once(bytes(parts[0])):
            # Sends within one event loop iteration share a system call, so yield to other tasks only
            # occasionally.
            self._in_a_row += link_limits.SEND_OVERHEAD_BYTES + len(parts[0])
            if self._in_a_row >= link_limits.MAX_BYTES_WITHOUT_YIELD:
                self._in_a_row = 0
                await trio.lowlevel.checkpoint()
            return
        self._in_a_row = 0
        whole = False
        try:
            for part in parts:
                await self._pipe.send(part)
            whole = True
        finally:
            if not whole:
                self.lose("sending was interrupted in the middle of a message")

    def forget(self, key: PartitionKey) -> None:
        """Stop replicating a partition over this link, and drop its unsent data and responses."""
        self.turns.remove(key)
        self._answers.pop(key, None)

    def _encoded_answers(self) -> list[bytes]:
        answers, self._answers = self._answers, {}
        return [self._codec.answer(key, answer) for key, answer in answers.items()]

    async def _write(self) -> None:
        while True:
            with trio.move_on_after(link_limits.HEARTBEAT_INTERVAL):
                await self._due.wait()
            self._due = trio.Event()
            async with self._sending:
                records = self._encoded_answers()
                now = trio.current_time()
                if self._sends_clock and now >= self._sent_clock + link_limits.CLOCK_INTERVAL:
                    self._sent_clock = now
                    records.append(self._codec.clock(now))
                await self._pipe.send(_joined(records) if records else EMPTY_MESSAGE)

    def _take(self, message: bytes) -> None:
        if not message:
            return
        try:
            update = self._codec.decode(message)
        except CodecError as error:
            raise LinkError(str(error)) from error
        for key in update.forgotten:
            self._fetches.pop(key, None)
            self.forget(key)
        self._forgotten += update.forgotten
        if len(self._forgotten) > MAX_ALIASES:
            raise LinkError(
                f"too many requests to stop fetching are queued; a follower forgets partitions faster than "
                f"its messages are read: {len(self._forgotten)}"
            )
        self._fetches.update(update.fetches)
        if update.clock is not None:
            self.followed_at = max(self.followed_at, min(update.clock, self._sent_clock))
        if update.granted:
            self._in_flight -= update.granted
            if self._in_flight < 0:
                raise LinkError(
                    f"a follower returns {-self._in_flight} bytes of credit for data that it was never sent"
                )
            self.turns.grant(update.granted)
        self._has_updates = self._has_updates or bool(update.fetches or update.forgotten or update.granted)
