"""Sends the copies of all partitions that this server leads.

One task works in *rounds*. A round writes at most a window of copies, and waits until NATS has confirmed
them. Partitions that had caught up go first, and those with a backlog take turns. A slow subscriber makes
NATS read the connection slowly, which shrinks the window, so other traffic waits for only one short round.

A partition that has nothing to send costs nothing until its next commit calls `CopyReader.wake`.

Invariants:
- Only committed messages are sent, in the order of their partition.
- Nothing is sent again while its connection lasts, however slow that is, unless another stream has missed it.
- A copy is written only under a lease, and only if no erasure or purge was applied since it was read. So a
  removal that has returned is respected (`reading/erasure_guard.py`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice

import trio

from liftbridge.broker.partitions.copies.interest import InterestWatcher
from liftbridge.broker.partitions.copies.reader import Chunk, CopyReader, has_copies
from liftbridge.broker.partitions.copies.recorders import RecorderWatcher
from liftbridge.broker.partitions.copies.report import CopyReport
from liftbridge.broker.partitions.copies.rounds import Round
from liftbridge.broker.partitions.nats.publisher import NatsPublisher
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.broker.replication.replica import isolated, key_of
from liftbridge.broker.requests import RequestRouter
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.state import ClusterState
from liftbridge.log import CorruptBatchError, LogError
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.link import NatsLink
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.adaptive_window import MIN_BYTES, AdaptiveWindow
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.util.containment import retrying
from liftbridge.util.wakeup import Wakeup

MAX_WINDOW = 4 << 20
READ_BYTES = 256 << 10
# NATS clients reconnect after two seconds, and would miss a backlog that is sent or skipped earlier.
RECONNECT_GRACE = 3.0
# The pause after a round that has left no backlog, so that later commits share a round. It grows for as long
# as rounds follow each other.
FIRST_PAUSE = 0.001
STEADY_PAUSE = 0.01
PAUSE_GROWTH = 1.2
PAUSE_PER_PARTITION = 0.0001
MAX_ROUND_PAUSE = 0.05
POLL_INTERVAL = 0.1  # for a usable connection
TURNS_PER_SLICE = 64  # other tasks run between slices
MAX_BACKLOG_TURNS = 256  # in one round
READ_RETRY_DELAY = 1.0
REFUSED_RETRY_DELAY = 5.0
# How long a pause or a shutdown waits for the copies that are owed. The rest stays owed.
LAST_COPIES_TIMEOUT = 2.0
DRAIN_POLL_INTERVAL = 0.002


class NatsCopier:
    """The copier of a server. Its owner runs the task `run`.

    Arguments:
        ingest: the connection that receives the messages of partitions, which has no echo.

    Attributes:
        readers: one for each partition that this server leads.
    """

    def __init__(
        self,
        publisher: NatsPublisher,
        ingest: NatsConnection,
        state: ClusterState,
        requests: RequestRouter,
        read_cycle: ReadCycle,
        *,
        embeds_nats: bool,
    ) -> None:
        self._connection = connection = publisher.connection
        self._ingest = ingest
        self._state = state
        self._read_cycle = read_cycle
        self.readers: dict[PartitionKey, CopyReader] = {}
        self.report = CopyReport(self.readers.values(), connection)
        self._recorders = RecorderWatcher(state, publisher.paths, requests, connection, self.report)
        self._interest = InterestWatcher(
            publisher.tracer, connection, self._recorders, self.report, read_cycle, self._wait_usable
        )
        self._window = AdaptiveWindow(MIN_BYTES, MAX_WINDOW)
        self._fresh: dict[CopyReader, None] = {}
        self._backlogged: dict[CopyReader, None] = {}
        self._has_due = Wakeup()
        self._refused: set[str] = set()  # the subjects that NATS has refused in this round
        publisher.on_copy_refused = ingest.refused_publishes.on_refused = self._refused.add
        self._started_at = math.inf
        self._nats_started_ns = time.time_ns() if embeds_nats else 0

    @contextmanager
    def copying(self, partition: PartitionReplica, role: LeaderRole) -> Iterator[None]:
        """Copy a partition during the block, which must begin before its leader stores a message."""
        reader = CopyReader(partition, role, self._schedule, self._connection.interruptions)
        self.readers[key := key_of(partition)] = reader
        # NATS may have restarted together with this server, and an embedded one has.
        if reader.checked_interruptions < 0 or partition.stream.creation_ns < self._nats_started_ns:
            self._postpone(reader, min(self._started_at - trio.current_time(), 0) + RECONNECT_GRACE)
        self._schedule(reader)
        try:
            yield
        finally:
            reader.is_closed = True
            reader.replica.on_commit = None
            self._fresh.pop(reader, None)
            self._backlogged.pop(reader, None)
            self._interest.forget(reader)
            self._recorders.forget(reader)
            del self.readers[key]

    def drops_copies(self, server: str) -> bool:
        """Return whether a server never sends what its predecessor owes, as with release 0.9.0."""
        broker = self._state.brokers.get(server)
        return broker is not None and broker.feature_level < FeatureLevel.RECORDED_COPIES

    def check_leader(self, replica: ReplicaLog) -> None:
        """Report the copies that are owed as lost, if the partition's leader will drop them."""
        owed = range(replica.copied, replica.high_watermark + 1)
        if (
            owed
            and replica.is_open
            and self.drops_copies(replica.metadata.leader)
            and has_copies(replica.stream)
        ):
            self.report.add_loss(replica, owed, "a server of release 0.9.0 took over before they were copied")
            replica.set_copied(owed.stop)

    def will_send(self, key: PartitionKey) -> bool:
        """Return whether a partition owes copies that NATS can take."""
        reader = self.readers.get(key)
        return reader is not None and self._will_send(reader, reader.end)

    def _will_send(self, reader: CopyReader, end: int) -> bool:
        is_owing = reader.is_active and reader.replica.copied < end
        return is_owing and self._connection.is_intact and not reader.is_refused

    async def drain(self, keys: Iterable[PartitionKey], seconds: float) -> None:
        """Wait up to `seconds` for the copies of what is committed now, unless NATS cannot take them."""
        ends = {reader: reader.end for key in keys if (reader := self.readers.get(key)) is not None}
        with trio.move_on_after(seconds):
            while ends := {reader: end for reader, end in ends.items() if self._will_send(reader, end)}:
                self._interest.hurry()
                self._recorders.hurry()
                await trio.sleep(DRAIN_POLL_INTERVAL if self._is_usable() else POLL_INTERVAL)

    async def drain_before_rollback(self, seconds: float) -> None:
        """Drain the partitions in which a replica would drop the copies if it became the leader."""
        old = set(filter(self.drops_copies, self._state.brokers))
        keys = [key for key, reader in self.readers.items() if old.intersection(reader.replica.metadata.isr)]
        await self.drain(keys, seconds)

    # -- which partitions are due

    def _schedule(self, reader: CopyReader) -> None:
        if self._is_due(reader) and reader not in self._backlogged:
            self._fresh[reader] = None
            self._has_due.set()

    def _is_due(self, reader: CopyReader) -> bool:
        """Return whether to read a partition now. Otherwise, something will wake it when that changes."""
        now = trio.current_time()
        if not reader.is_active or now < reader.retry_at:
            return False
        reader.advance(reader.replica.copied)  # a restore may have moved it
        if reader.sent >= reader.end:
            reader.replica.on_commit = reader.wake
            return False
        return not (self._interest.defer(reader, now) or self._recorders.defer(reader))

    def _postpone(self, reader: CopyReader, seconds: float) -> None:
        async def wake_later() -> None:
            await trio.sleep_until(reader.retry_at)
            reader.wake()

        if seconds > 0:
            reader.retry_at = trio.current_time() + seconds
            reader.role.spawn(wake_later)

    # -- the connection

    def _is_usable(self) -> bool:
        return (
            self._connection.is_intact
            and trio.current_time() >= self._connection.resumed_at + RECONNECT_GRACE
        )

    async def _wait_usable(self) -> None:
        while not self._is_usable():  # noqa: ASYNC110 (a link has no event for its silence)
            await trio.sleep(POLL_INTERVAL)

    # -- rounds

    async def run(self) -> None:
        """Copy until cancelled."""
        self._started_at = trio.current_time()
        if not self._connection.connected:
            await self._connection.wait_connected()
            self._connection.resumed_at = trio.current_time()  # subscribers may have been waiting too
        async with trio.open_nursery() as tasks:
            for work in (self._send_rounds, self._interest.run, self._recorders.run):
                tasks.start_soon(retrying, "nats_copies", work)

    async def _send_rounds(self) -> None:
        least_pause = FIRST_PAUSE
        while True:
            while not (self._fresh or self._backlogged):
                least_pause = FIRST_PAUSE
                await self._has_due.wait()
            await self._wait_usable()
            began = trio.current_time()
            this_round = Round(self._window)
            self._refused.clear()
            try:
                await self._fill(this_round)
                await this_round.finish()
                with self._read_cycle:  # so that each follower gets all positions in one frame
                    for chunk, is_received in this_round.outcomes():
                        self._on_outcome(chunk, is_received, began)
            finally:
                for reader in this_round.readers:
                    self._schedule(reader)
            pause = min(least_pause + PAUSE_PER_PARTITION * len(this_round.readers), MAX_ROUND_PAUSE)
            least_pause = min(least_pause * PAUSE_GROWTH, STEADY_PAUSE)
            await trio.sleep_until(began if self._backlogged else began + pause)

    async def _fill(self, this_round: Round) -> None:
        """Write about a window of copies."""
        room = self._window.size
        smallest_first = sorted(self._fresh, key=lambda reader: reader.end - reader.sent)
        oldest_first = list(islice(self._backlogged, MAX_BACKLOG_TURNS))
        for queue, readers in ((self._fresh, smallest_first), (self._backlogged, oldest_first)):
            room = max(room, MIN_BYTES)  # a backlog makes progress in every round
            for number, reader in enumerate(readers, 1):
                if room <= 0:
                    break
                if number % TURNS_PER_SLICE == 0:
                    await trio.lowlevel.checkpoint()
                share = max(room // max(len(queue), 1), MIN_BYTES)
                queue.pop(reader, None)
                if reader not in this_round.readers:
                    this_round.readers[reader] = None
                    if self._is_due(reader):
                        room -= await self._take_turn(this_round, reader, share)
        # Those for which there was no room must not be passed over again and again.
        for reader in smallest_first:
            if reader in self._fresh and reader not in this_round.readers:
                del self._fresh[reader]
                self._backlogged[reader] = None
        self._backlogged |= this_round.behind

    async def _take_turn(self, this_round: Round, reader: CopyReader, share: int) -> int:
        """Write about `share` bytes of a partition, and return how much that has cost.

        Each read is written at once, so that NATS works on it during the next one.
        """
        offset = began = reader.sent
        end = reader.end
        cost = last_cost = 0
        first_link = None
        while offset < end:
            if cost + last_cost > share:  # reads return whole batches, so the next may be as large
                this_round.behind[reader] = None
                break
            # NATS logs each message that it refuses.
            size = 1 if reader.is_refused else min(share, READ_BYTES)
            if (chunk := await self._read(reader, offset, size)) is None:
                break
            link = await self._link_for(chunk)
            first_link = first_link or link
            if link is None or link is not first_link or reader.sent != began:
                break
            if not (reader.is_active and reader.removals == chunk.removals and reader.has_lease):
                break
            this_round.write(link, chunk)
            offset = chunk.end
            # A read of records that need no copies has a cost too.
            last_cost = len(chunk.commands) or (size if offset < end else 0)
            cost += last_cost
            if reader.is_refused:
                break
        return cost

    async def _read(self, reader: CopyReader, offset: int, size: int) -> Chunk | None:
        """Return the copies of a partition from `offset` on, or None if it has to wait."""
        with isolated(reader.replica, "nats_copies"):
            try:
                chunk = await reader.read(offset, size, self._connection.max_payload)
            except CorruptBatchError as error:
                if offset == reader.sent:  # otherwise its next turn begins with the damage
                    reader.retry_at = math.inf
                    reader.role.spawn(partial(self._pass_damage, reader, error))
            except (OSError, LogError):  # the replica reports a log that has failed
                self._postpone(reader, READ_RETRY_DELAY)
            else:
                if offset == reader.sent:
                    self.report.check_overtaken(reader)
                elif reader.is_active and offset < reader.replica.log.start_offset:
                    return None
                return chunk
        return None

    async def _pass_damage(self, reader: CopyReader, error: CorruptBatchError) -> None:
        """Continue when damaged messages are repaired, or else behind them."""
        first = max(reader.sent, error.first_offset)
        if not await reader.partition.repaired(first, "reader") and error.next_offset > first:
            self.report.add_loss(reader.replica, range(first, error.next_offset), "they are damaged")
            reader.advance(error.next_offset)
            self._recorders.confirm_when_stored(reader, 0, trio.current_time())
        self._postpone(reader, POLL_INTERVAL)

    async def _link_for(self, chunk: Chunk) -> NatsLink | None:
        connection = self._connection
        # Only one NATS server keeps the order of two connections.
        if (
            not chunk.needs_echo
            and self._ingest.is_intact
            and self._ingest.server_name == connection.server_name
        ):
            connection = self._ingest
        await connection.migrator.wait_switched()
        return connection.links.current if self._is_usable() else None

    def _on_outcome(self, chunk: Chunk, is_received: bool, sent_at: float) -> None:
        reader = chunk.reader
        if not is_received:
            self.report.repeated += chunk.messages
            return
        if not reader.is_active or reader.sent < chunk.first:  # it was rewound, or an earlier chunk refused
            return
        if chunk.commands and self._refused and reader.subject in self._refused:
            reader.is_refused = True
            self._postpone(reader, REFUSED_RETRY_DELAY)
            return
        if chunk.commands:
            reader.is_refused = False
        if chunk.unfit >= 0:
            cause = "NATS cannot carry some of them, because of its max_payload or their headers"
            self.report.add_loss(reader.replica, range(chunk.first, chunk.unfit + 1), cause)
        self.report.sent += chunk.messages
        reader.advance(chunk.end, len(chunk.commands))
        self._recorders.confirm_when_stored(reader, len(chunk.commands), sent_at)
