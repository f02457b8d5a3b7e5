"""A data link connects a broker that has followers with the broker of their leaders. Fetch positions go one
way, batches the other.

The follower grants credit, and the leader sends only as much as it has credit for
(`core/replication/credit.py`). The reading tasks at both ends therefore never wait for the partitions. The
follower holds at most its granted credit and one more batch, and the leader at most one position of each
partition. Heartbeats are therefore not delayed by a slow disk.

`data_link.py` has the code that both ends share. It handles small reads without waking a task.

The leader sends its clock with every heartbeat, and the follower returns the value at once. Leaders therefore
know that their followers are connected, even without new messages and without a controller.

Invariant: a leader that exceeds its credit loses the link.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from itertools import islice

import trio

from liftbridge.broker.time_slices import PARTITIONS_PER_SLICE
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.replication import credit
from liftbridge.core.replication.codec import MAX_ALIASES, CodecError, FollowerCodec, LeaderCodec
from liftbridge.core.replication.messages import NEVER, Answer, Data, FetchPosition, ToFollower
from liftbridge.net.sockets import Turn
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE, PREFIX, message_frame, message_prefix

from . import link_limits
from .call_pipe import HandshakeMessages
from .data_link import DataLink
from .model import LEVEL, LinkError, ServerIdentity


def _joined(records: list[bytes]) -> bytes:
    """Join records to messages of limited size, with their length prefixes."""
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


class FollowLink(DataLink[tuple[PartitionKey, ToFollower, bytes]]):
    """The end of the follower.

    Attributes:
        leader: the server id of the leaders' broker.
        on_batch: gets a batch that comes alone, instead of `on_received`. Its credit is renewed afterwards.
    """

    def __init__(
        self,
        messages: HandshakeMessages,
        own: ServerIdentity,
        other: ServerIdentity,
        window: int,
        turn: Turn,
    ) -> None:
        super().__init__(messages, other, turn)
        self._clock: float | None = None  # the leader's clock value, to be returned
        self.leader = other.server_id
        self.on_batch: Callable[[PartitionKey, Data, bytes], None] | None = None
        self._own = own.server_id
        self._window = window
        self._codec = FollowerCodec(own.server_id)
        self._receipts = credit.Receipts(window)
        self._outstanding = 0  # received bytes whose credit was not renewed
        self._fetches: dict[PartitionKey, FetchPosition] = {}
        self._forgotten: list[PartitionKey] = []
        self._come: list[tuple[PartitionKey, ToFollower, bytes]] = []
        self._described: tuple[PartitionKey, ToFollower] | None = None  # whose batches come next
        self._payload = 0  # their size, 0 for none
        self._due = trio.Event()
        self._writing = False  # the task sends
        self._grant_due = False
        self._send_before_end = self.guarded(self._send_in_turn)
        # The index in `_come` of the latest message of a partition.
        self._newest: dict[PartitionKey, int] = {}
        # Messages of a forgotten partition before this index are dropped.
        self._void: dict[PartitionKey, int] = {}

    def send(self, key: PartitionKey, fetch: FetchPosition) -> None:
        """Send the fetch position of a partition. It replaces an earlier one that still waits."""
        assert fetch.broker == self._own, fetch
        self._fetches[key] = fetch
        if not self.turn.before_end(self._send_before_end):
            self._due.set()

    def forget(self, key: PartitionKey) -> None:
        """Stop using the link for a partition. Messages that still arrive for it are dropped."""
        self._fetches.pop(key, None)
        if not self._codec.knows(key):
            return
        self._forgotten.append(key)
        self._due.set()
        if self._newest.pop(key, None) is not None:
            self._void[key] = len(self._come)
            if 2 * len(self._void) >= len(self._come):
                self._drop_void()  # rarely, so that thousands of partitions can be forgotten at a time

    def _drop_void(self) -> None:
        """Drop the messages of forgotten partitions."""
        void, self._void = self._void, {}
        come, self._come = self._come, []
        for index, item in enumerate(come):
            if index < void.get(item[0], 0):
                self.dealt_with(len(item[2]))
            else:
                self._come.append(item)
        self._newest = {item[0]: index for index, item in enumerate(self._come)}

    def dealt_with(self, size: int) -> None:
        """Renew the credit for batches that were appended or dropped."""
        if self._receipts.dealt_with(size):
            self._grant_due = True
            self._send_soon()

    async def receive(self) -> list[tuple[PartitionKey, ToFollower, bytes]]:
        """Return all received messages in order, at least one, with their batches. Raises LinkError when the
        link is lost."""
        while not (come := await super().receive()):
            pass  # all were of forgotten partitions
        return come

    def _on_messages(self, messages: list[bytes]) -> bool:
        if (
            len(messages) == 2
            and self.on_batch is not None
            and self._receiving
            and not (self._payload or self._come)
            and self._outstanding < self._window
            and self.lost is None
        ):
            description, payload = messages
            size = len(payload)
            found = self._codec.decode_batch(description, size)
            if found is not None:
                self._outstanding += size
                self.turn.linger()  # for the next batch
                self.on_batch(found[0], found[1], payload)
                self.dealt_with(size)
                return True
        return super()._on_messages(messages)

    def _count_received(self) -> int:
        return len(self._come)

    def _take_received(self) -> list[tuple[PartitionKey, ToFollower, bytes]]:
        if self._void:
            self._drop_void()
        come, self._come = self._come, []
        self._newest.clear()
        return come

    def _send_soon(self) -> None:
        """Send what is due, before the turn ends or by the task."""
        if not self.turn.before_end(self._send_before_end):
            self._due.set()

    def _send_in_turn(self) -> None:
        count = len(self._fetches) + len(self._forgotten)
        if self._writing or self._due.is_set() or self._pipe.room < link_limits.MAX_RECORDS:
            self._due.set()
        elif count == 1 and not (self._forgotten or self._grant_due) and self._clock is None:
            record = self._codec.fetch(*self._fetches.popitem())
            self._pipe.send_at_once(PREFIX.pack(0, len(record)) + record)
        elif count > PARTITIONS_PER_SLICE:
            self._due.set()
        elif records := self._records(idle=False):
            self._pipe.send_at_once(_joined(records))

    async def _write(self) -> None:
        while True:
            with trio.move_on_after(link_limits.HEARTBEAT_SECONDS) as scope:
                await self._due.wait()
            self._due = trio.Event()
            records = self._records(idle=scope.cancelled_caught)
            if records or scope.cancelled_caught:
                self._writing = True
                await self._pipe.send(_joined(records) if records else EMPTY_MESSAGE)
                self._writing = False

    def _records(self, *, idle: bool) -> list[bytes]:
        """Return the records to send. `idle` means that nothing has happened for a while."""
        codec = self._codec
        forgotten, self._forgotten = self._forgotten, []
        records = [codec.forget(key) for key in forgotten]
        some = list(islice(self._fetches, link_limits.RECORDS_AT_ONCE))
        records += [codec.fetch(key, self._fetches.pop(key)) for key in some]
        if self._fetches:
            self._due.set()  # send the others next
        granted = self._receipts.grant(idle=idle or bool(records))
        self._grant_due = False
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
            raise LinkError(f"a leader sends {update.payload} bytes at once")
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
                raise LinkError(f"a leader sends beyond its credit: {self._outstanding} of {self._window}")
            self._outstanding += update.payload
            self._payload = update.payload

    def _take_payload(
        self, described: tuple[PartitionKey, ToFollower] | None, size: int, payload: bytes
    ) -> None:
        if len(payload) != size:
            raise LinkError(f"{len(payload)} bytes of batches where {size} were described")
        if described is None:
            self.dealt_with(size)  # the partition was forgotten
        else:
            self._add(*described, payload)

    def _add(self, key: PartitionKey, said: ToFollower, payload: bytes) -> None:
        index = self._newest.get(key)
        if index is not None and isinstance(said, Data) and not said.batches:
            waiting = self._come[index][1]
            if isinstance(waiting, Data) and not waiting.batches and waiting.session == said.session:
                self._come[index] = (key, said, b"")  # it includes the content of the earlier message
                return
        if len(self._come) >= link_limits.MAX_COME:
            raise LinkError(f"{len(self._come)} messages of a leader wait already")
        self._newest[key] = len(self._come)
        self._come.append((key, said, payload))


class LeadLink(DataLink[tuple[PartitionKey, FetchPosition]]):
    """The end of the leader. `receive` returns the latest fetch position of each partition that has sent one,
    and none if there is only new credit, or if partitions were forgotten.

    Attributes:
        broker: the server id of the followers' broker.
        incarnation: identifies the process of that broker.
        turns: the credit, and the partition that may send next. Renewed credit is added when it arrives.
        followed_at: the latest time, on Trio's clock here, at which the other broker had followed all the
            partitions that it has declared. NEVER for none.
        on_position: gets a fetch position that comes alone, instead of `on_received`.
    """

    def __init__(
        self,
        messages: HandshakeMessages,
        other: ServerIdentity,
        window: int,
        quantum: int,
        turn: Turn,
        level: int = LEVEL,
    ) -> None:
        """`level` is the common protocol level."""
        super().__init__(messages, other, turn)
        self.followed_at = NEVER
        self.on_position: Callable[[PartitionKey, FetchPosition], None] | None = None
        self._sends_clock = level >= 1
        self._sent_clock = NEVER
        self.broker = other.server_id
        self.incarnation: uuid.UUID = other.incarnation
        self.turns: credit.Link[PartitionKey] = credit.Link(window, quantum)
        self._on_way = 0  # sent bytes whose credit was not renewed
        self._codec = LeaderCodec(other.server_id)
        self._fetches: dict[PartitionKey, FetchPosition] = {}
        self._forgotten: list[PartitionKey] = []
        self._answers: dict[PartitionKey, Answer] = {}
        self._news = False
        self._due = trio.Event()
        self._sending = trio.Lock()
        self._in_a_row = 0  # bytes sent since other tasks could run

    def _on_messages(self, messages: list[bytes]) -> bool:
        if (
            len(messages) == 1
            and self.on_position is not None
            and self._receiving
            and not (self._news or self._forgotten)
            and self.lost is None
        ):
            found = self._codec.decode_move(messages[0])
            if found is not None:
                self.turn.linger()  # for the other followers, or the publisher
                self.on_position(*found)
                return True
        return super()._on_messages(messages)

    def _has_received(self) -> bool:
        return self._news

    def _count_received(self) -> int:
        return len(self._fetches) + len(self._forgotten)

    def _take_received(self) -> list[tuple[PartitionKey, FetchPosition]]:
        self._news = False
        fetches, self._fetches = self._fetches, {}
        return list(fetches.items())

    def take_forgotten(self) -> list[PartitionKey]:
        """Return the partitions that the follower has forgotten since the last call. They no longer send."""
        forgotten, self._forgotten = self._forgotten, []
        return forgotten

    def send(self, key: PartitionKey, answer: Answer) -> None:
        """Answer a fetch position. The answer replaces an earlier one that still waits. It is dropped if the
        follower has forgotten the partition."""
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
            and self._pipe.room >= 2 * link_limits.INLINE_BYTES  # the descriptions are shorter than batches
        )

    def reserve(self, size: int) -> bool:
        """Use credit for a small batch that needs no turn, because nothing else waits. If this returns True,
        the caller calls `send_batch`."""
        return (
            not self._answers
            and not self._sending.locked()
            and self._pipe.room >= size + link_limits.MAX_RECORDS
            and self.turns.take(size)
        )

    def send_batch(self, key: PartitionKey, data: Data | None, payload: bytes) -> None:
        """Send a batch for which `reserve` has returned True. Without `data` the credit is restored."""
        size = len(payload)
        described = b"" if data is None else self._codec.data(key, data)
        if not described:
            self.turns.grant(size)
            return
        self._on_way += size
        pack = PREFIX.pack
        sent = self._pipe.send_at_once(b"".join((pack(0, len(described)), described, pack(0, size), payload)))
        assert sent, "there was room"

    def send_data_at_once(self, key: PartitionKey, data: Data, payload: bytes) -> None:
        """Do as `send_data` does, without waiting; `takes` has returned True."""
        head, size = self._encoded(key, data, len(payload))
        if head:
            sent = self._pipe.send_at_once(b"".join((head, message_prefix(size), payload)) if size else head)
            assert sent, "there was room"

    async def send_data(self, key: PartitionKey, data: Data, payload: bytes | memoryview) -> None:
        """Send a message with its batches, after the waiting answers. Returns when the connection has
        accepted everything. Other tasks run often, but not after each call. The caller checks the credit and
        calls `turns.sent`.

        If the follower has forgotten the partition, nothing is sent and the credit is restored. A call that
        is cancelled while sending loses the link. Raises LinkError.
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

    def _encoded(self, key: PartitionKey, data: Data, size: int) -> tuple[bytes, int]:
        """Return the waiting answers and the description of batches, and how many bytes of batches follow."""
        records = self._encoded_answers()
        described = self._codec.data(key, data)
        if described:
            records.append(described)
            self._on_way += size
        else:
            self.turns.grant(size)
            size = 0
        return _joined(records) if records else b"", size

    async def _send(self, *parts: bytes | memoryview) -> None:
        if len(parts) == 1 and self._pipe.send_at_once(bytes(parts[0])):
            # Everything that is sent in one pass of the event loop needs one system call, but other tasks
            # have to run too.
            self._in_a_row += link_limits.COST_OF_A_SEND + len(parts[0])
            if self._in_a_row >= link_limits.MAX_IN_A_ROW:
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
                self.lose("sending was ended in the middle")

    def forget(self, key: PartitionKey) -> None:
        """Stop using the link for a partition. Its waiting data and answers are dropped."""
        self.turns.remove(key)
        self._answers.pop(key, None)

    def _encoded_answers(self) -> list[bytes]:
        answers, self._answers = self._answers, {}
        return [self._codec.answer(key, answer) for key, answer in answers.items()]

    async def _write(self) -> None:
        while True:
            with trio.move_on_after(link_limits.HEARTBEAT_SECONDS):
                await self._due.wait()
            self._due = trio.Event()
            async with self._sending:
                records = self._encoded_answers()
                now = trio.current_time()
                if self._sends_clock and now >= self._sent_clock + link_limits.CLOCK_SECONDS:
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
                f"a follower forgets partitions faster than its messages are read: {len(self._forgotten)}"
            )
        self._fetches.update(update.fetches)
        if update.clock is not None:
            self.followed_at = max(self.followed_at, min(update.clock, self._sent_clock))
        if update.granted:
            self._on_way -= update.granted
            if self._on_way < 0:
                raise LinkError(f"a follower gives {-self._on_way} bytes of credit back that it did not get")
            self.turns.grant(update.granted)
        self._news = self._news or bool(update.fetches or update.forgotten or update.granted)
