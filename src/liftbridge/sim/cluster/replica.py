"""One partition on one simulated broker: its log, and the state machine of its role.

The replica makes no decisions. The metadata determines its role, and the state machines of `core.replication`
determine what to append, truncate, send and ack. The replica executes that on a simulated log and network.

Messages between a follower and its leader travel in one of two ways. A *stream* behaves like a connection:
messages arrive in order, or the link breaks, which the follower notices by silence. With *datagrams*, each
message may be late, duplicated or lost. Then a follower starts a new session after some time without a useful
message.

Invariants: a role ends before the next one begins. While the log is truncated and synced, nothing else uses
it.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from liftbridge.core.metadata.model import DurabilitySettings, PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.replica_operations import AlterIsrOperation
from liftbridge.core.metadata.replicas import ClusterOperationResult, PartitionChangeResult
from liftbridge.core.replication.follower import (
    FailReplicaAction,
    FollowerStateMachine,
    ResetLogAction,
    RestartSessionAction,
    TruncateLogAction,
    WaitForMetadataAction,
)
from liftbridge.core.replication.isr import UnknownProposalOutcome
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.core.replication.messages import (
    FenceReason,
    FetchFencedResponse,
    FetchPosition,
    ReplicationDataMessage,
    ToFollower,
)
from liftbridge.native._replication import AppendBatchesAction
from liftbridge.sim.cluster.checks import follower_state
from liftbridge.sim.cluster.context import BrokerContext
from liftbridge.sim.cluster.messages import (
    CursorRequest,
    CursorResponse,
    FollowerMessage,
    LeaderMessage,
    PublishAck,
    PublishRequest,
    ReadRequest,
    ReadResponse,
)
from liftbridge.sim.cluster.replica_log import SimulatedBatch, SimulatedLog
from liftbridge.sim.disk import DiskFullError
from liftbridge.sim.scheduler import MILLISECOND

RECORDS_PER_PRODUCER = 1_000_000  # producer N numbers its records from N times this value
_MAX_READ_RECORDS = 20  # maximum per read response
_MAX_PENDING_ACKS = 200  # maximum number of messages that wait for an ack
_MAX_CURSOR_READS = 50  # maximum number of cursor requests that wait for a response
_MAX_STASHED = 500  # maximum number of out-of-order messages buffered per link


class _PendingAck(NamedTuple):
    """An ack that waits until `offset` is committed (policy "all") or stored (policy "leader").

    `first` is the offset of the message.
    """

    offset: int
    publish: PublishRequest
    client: int
    first: int


class _ReplicationLink:
    """One end of a simulated replication connection.

    The follower chooses its `number`. `last_received` is the start of the link's silence timeout.
    """

    __slots__ = ("closed", "last_received", "number", "received", "sent", "stash")

    def __init__(self, number: int, now: int) -> None:
        self.number = number
        self.last_received = now
        self.closed = False
        self.sent = 0
        self.received = 0
        self.stash: dict[int, FollowerMessage | LeaderMessage] = {}


class SimulatedReplica:
    """A partition on a running simulated broker.

    Attributes:
        role: the state machine; None without a leader, or while the log is being truncated.
        epoch: the leader epoch of the last role.
        history: the history that the checks keep for the partition.
        fetches: for the checks, the broker epoch, session and offset of each follower's last accepted fetch.
        exposed: for the checks, the last high watermark that this replica had while it was the leader.
    """

    def __init__(
        self, broker: BrokerContext, where: PartitionKey, log: SimulatedLog, high_watermark: int
    ) -> None:
        self.broker = broker
        self.where = where
        self.log = log
        self.history = broker.checks.histories[where]
        self.role: LeaderStateMachine | FollowerStateMachine | None = None
        self.partition: PartitionRecord | None = None
        self.epoch = 0
        self.guarantees = DurabilitySettings()
        self.fetches: dict[str, tuple[int, int, int]] = {}
        self.exposed = -1
        self._high_watermark = high_watermark
        self._busy = False  # true while the log is being truncated and synced
        self._flushing = False
        self._stored_mark = high_watermark
        self._links: dict[str, _ReplicationLink] = {}  # in the leader role: the link to each follower
        self._link: _ReplicationLink | None = None  # in the follower role: the link to the leader
        self._by_leader: deque[_PendingAck] = deque()
        self._by_all: deque[_PendingAck] = deque()
        self._cursors: dict[int, int] = {}
        self._cursors_to = 0
        # Waiting cursor reads: (arrival time, client, request, number of records committed on arrival).
        self._cursor_reads: deque[tuple[int, int, CursorRequest, int]] = deque(maxlen=_MAX_CURSOR_READS)

    # -- roles

    def apply_metadata(
        self, stream: StreamRecord, partition: PartitionRecord, active: dict[str, int]
    ) -> None:
        """Handle a change of the metadata."""
        self.guarantees = stream.guarantees
        self.partition = partition
        role = self.role
        if role is not None and role.epoch == partition.leader_epoch:
            if isinstance(role, LeaderStateMachine):
                role.apply_metadata(partition, active, self.broker.now)
                self._commit()
            else:
                role.apply_metadata(partition)
            return
        self.end_role()
        if not self._busy:
            self._begin(active)

    def end_role(self) -> None:
        """End the current role, and refuse all messages that still wait for an ack."""
        role = self.role
        self.role = None
        if role is None:
            return
        self._high_watermark = role.high_watermark
        if isinstance(role, LeaderStateMachine):
            role.retire()
            for waiting in (*self._by_leader, *self._by_all):
                self._refuse(waiting.client, waiting.publish, "the leader has stepped down")
            self._by_leader.clear()
            self._by_all.clear()
            self._cursor_reads.clear()
        self._links.clear()
        self._link = None

    @property
    def proven(self) -> bool:
        """Whether the replica is safe to elect.

        A follower in the ISR is safe only once it knows that it has every committed record.
        """
        partition = self.partition
        name = self.broker.name
        if partition is None or name not in partition.isr or partition.leader in ("", name):
            return True
        return isinstance(self.role, FollowerStateMachine) and self.role.complete

    def _begin(self, active: dict[str, int]) -> None:
        """Take the role that the metadata assigns."""
        partition = self.partition
        broker = self.broker
        assert partition is not None and self.role is None
        if not partition.leader or partition.leader_epoch < self.epoch:
            return
        self.epoch = partition.leader_epoch
        mark = min(self._high_watermark, self.log.next_offset - 1)
        if partition.leader != broker.name:
            self.role = FollowerStateMachine(
                broker.name, broker.epoch, partition, self.log, high_watermark=mark, sessions=broker.sessions
            )
            broker.log_event("follow", self.epoch, partition.leader)
            self._connect()
            return
        try:
            batch = SimulatedBatch(self.log.next_offset, partition.leader_epoch)
            self.log.append(batch)
        except DiskFullError:
            broker.withdraw(self.where)
            return
        leader = LeaderStateMachine(
            broker.name,
            self.where[0],
            partition,
            self.guarantees,
            self.log,
            high_watermark=mark,
            broker_epochs=active,
            max_lag=broker.settings.max_lag,
            now=broker.now,
        )
        self.role = leader
        self.fetches = {}
        self._cursors = {}
        self._cursors_to = self.log.start_offset
        broker.log_event("lead", self.epoch, self.log.next_offset, mark)
        broker.checks.leads(self, leader)
        broker.checks.appended(self, batch, led=True)
        broker.report("lead", self.where)
        self._commit()
        self.flush()

    def poll(self) -> None:
        """Run the periodic work: a leader proposes and sends, and a follower reports its position."""
        role = self.role
        if isinstance(role, LeaderStateMachine):
            if role.retired:
                return
            self._propose(role)
            self._commit()
            if self._cursor_reads:
                self.broker.refresh()  # ask for the commit index again, in case the request was lost
            for name, link in list(self._links.items()):
                # Close a silent link; the follower will open a new one.
                link.closed = link.closed or self._silent(link)
                if not link.closed:
                    self._send(role, name, beat=True)
        elif role is not None and not role.damaged:
            if self._link is not None and self._silent(self._link):
                self._connect()
            elif self._link is not None:
                self._send_position(role.position())

    def _silent(self, link: _ReplicationLink) -> bool:
        return self.broker.scheduler.now - link.last_received > self.broker.settings.silence

    # -- disk

    def flush(self) -> None:
        """Start a sync of the log, unless one is running or there is nothing to sync."""
        if self._flushing or self._busy or not self.log.unsynced:
            return
        self._flushing = True
        self.log.sync(self.broker.guarded(self._flushed))

    def _flushed(self) -> None:
        self._flushing = False
        role = self.role
        if isinstance(role, LeaderStateMachine):
            self._commit()
        elif role is not None:
            self._send_position(role.changed_position())
        if self.guarantees.synced:
            self.flush()

    def store_mark(self) -> None:
        """Write the high watermark to disk, so that it survives a restart."""
        mark = self.role.high_watermark if self.role is not None else self._high_watermark
        if mark != self._stored_mark and not self.broker.disk_of(self.where).full:
            self._stored_mark = mark
            self.broker.disk_of(self.where).replace("mark", [mark])

    def _cut(self, offset: int, *, drop: bool) -> None:
        """Truncate the log at `offset`, or with `drop` restart it there. Fetching resumes after a sync."""
        self.broker.checks.cuts(self, offset)
        self.broker.log_event("drop" if drop else "cut", offset, self.log.next_offset)
        try:
            if drop:
                self.log.restart(offset)
            else:
                self.log.truncate(offset)
        except DiskFullError:
            self._link = None
            self.broker.later(50 * MILLISECOND, self._reconnect, self.role)
            return
        self._busy = True
        self.log.sync(self.broker.guarded(self._is_cut))
        self.broker.report("cut", self.where)

    def _is_cut(self) -> None:
        self._busy = False
        role = self.role
        if isinstance(role, FollowerStateMachine):
            self._send_position(role.begin())
        else:
            self.broker.changed()

    def retain(self, offset: int) -> None:
        """Apply retention up to an offset."""
        if not self._busy and not self.broker.disk_of(self.where).full:
            self.log.retain(offset)

    # -- leader

    def stated(self, source: int, message: FollowerMessage) -> None:
        """Handle a follower's fetch position."""
        role = self.role
        fetch = message.fetch
        if not isinstance(role, LeaderStateMachine):
            known = self.partition.leader_epoch if self.partition is not None else 0
            early = fetch.leader_epoch > max(known, self.epoch) or (
                fetch.leader_epoch == known and role is None
            )
            reason = FenceReason.UNKNOWN_LEADER_EPOCH if early else FenceReason.NOT_LEADING
            fenced = FetchFencedResponse(known, fetch.session, reason)
            self.broker.send(source, LeaderMessage(self.where, message.link, 0, fenced, ()))
            return
        link = self._links.get(fetch.broker)
        if link is None or message.link > link.number:
            link = self._links[fetch.broker] = _ReplicationLink(message.link, self.broker.scheduler.now)
        if message.link < link.number or link.closed:
            return
        for each in self._arrived(link, message):
            assert isinstance(each, FollowerMessage)
            self._answer(role, each.fetch)

    def _arrived(
        self, link: _ReplicationLink, message: FollowerMessage | LeaderMessage
    ) -> list[FollowerMessage | LeaderMessage]:
        """Return the messages of a link that can be handled now, in order."""
        now = self.broker.scheduler.now
        if self.broker.settings.datagrams:
            if isinstance(message, FollowerMessage) or message.batches:
                # A leader's heartbeats must not reset the silence timeout, since they can arrive while its
                # batches are lost.
                link.last_received = now
            return [message]
        if message.number == link.received:
            link.last_received = now
            link.received += 1
            found = [message]
            while link.stash and link.received in link.stash:
                found.append(link.stash.pop(link.received))
                link.received += 1
            return found
        if message.number > link.received and len(link.stash) < _MAX_STASHED:
            link.stash[message.number] = message
        return []

    def _answer(self, leader: LeaderStateMachine, fetch: FetchPosition) -> None:
        if self.role is not leader:
            return
        before = follower_state(leader, fetch.broker)
        answer = leader.handle_fetch(fetch, self.broker.now)
        self.broker.checks.answered(self, leader, fetch, answer, before)
        self._reply(fetch.broker, answer, ())
        if not isinstance(answer, FetchFencedResponse):
            self._commit()
            self._send(leader, fetch.broker)

    def _reply(self, name: str, message: ToFollower, batches: list[SimulatedBatch] | tuple[()]) -> None:
        link = self._links.get(name)
        if link is not None and not link.closed:
            number = link.sent
            link.sent += 1
            target = self.broker.number_of(name)
            self.broker.send(target, LeaderMessage(self.where, link.number, number, message, batches))

    def _send(self, leader: LeaderStateMachine, name: str, *, beat: bool = False) -> None:
        """Send missing batches to a follower, within its window. With `beat`, send at least a heartbeat."""
        settings = self.broker.settings
        log = self.log
        while (place := leader.send_from(name)) is not None:
            batches: list[SimulatedBatch] = []
            ahead = place.next_offset - leader.followers[name].next_offset
            if ahead < settings.window and place.next_offset >= log.start_offset:
                batches = log.behind(place.next_offset, place.last_epoch, settings.batches)
            if not batches and not beat:
                return
            data = leader.data(name, place.session, [batch.span for batch in batches], self.broker.now)
            if data is None:
                return
            self._reply(name, data, batches)
            if beat or not batches:
                return

    def _commit(self) -> None:
        """Recompute the high watermark, and send the acks that have become due."""
        leader = self.role
        if not isinstance(leader, LeaderStateMachine):
            return
        before = leader.high_watermark
        moved = leader.commit() > before
        self.broker.checks.check_watermark(self)
        limits = leader.acks(self.broker.lease, self.broker.now)
        for waiting, limit in ((self._by_leader, limits.leader), (self._by_all, limits.all)):
            while waiting and waiting[0].offset <= limit:
                self._ack(waiting.popleft())
        if self._cursor_reads:
            self.answer_cursor_reads()
        if moved:
            self.broker.report("commit", self.where)

    def _ack(self, waiting: _PendingAck) -> None:
        publish = waiting.publish
        first = waiting.first
        for offset, record in enumerate(publish.records, first):
            expected = publish.expected if offset == first else -1
            self.broker.checks.acks(self, offset, record, publish.policy, expected)
        self.broker.log_event("ack", publish.policy, first, publish.records)
        self.broker.report("ack", self.where)
        self.broker.send(waiting.client, PublishAck(publish.number, first, ""))

    def _refuse(self, client: int, publish: PublishRequest, why: str) -> None:
        if publish.policy != "none":
            self.broker.send(client, PublishAck(publish.number, -1, why))

    def publish(self, client: int, publish: PublishRequest) -> None:
        """Handle a published message. NATS delivers these only to leaders."""
        leader = self.role
        log = self.log
        if not isinstance(leader, LeaderStateMachine) or leader.retired:
            self._refuse(client, publish, "not the leader")
            return
        if publish.policy == "all" and leader.under_min_isr:
            self._refuse(client, publish, "too few in-sync replicas")
            return
        if len(self._by_all) + len(self._by_leader) >= _MAX_PENDING_ACKS:
            self._refuse(client, publish, "too many messages wait")
            return
        if publish.expected not in (-1, log.next_offset):
            self._refuse(client, publish, "incorrect expected offset")
            return
        batch = SimulatedBatch(log.next_offset, leader.epoch, publish.records)
        try:
            log.append(batch)
        except DiskFullError:
            self._refuse(client, publish, "the disk is full")
            return
        self.broker.log_event("append", leader.epoch, batch.first, publish.records)
        self.broker.checks.appended(self, batch, led=True)
        if publish.policy != "none":
            waiting = self._by_all if publish.policy == "all" else self._by_leader
            waiting.append(_PendingAck(log.next_offset - 1, publish, client, batch.first))
        for name, link in list(self._links.items()):
            if not link.closed:
                self._send(leader, name)
        self._commit()
        if self.guarantees.synced:
            self.flush()

    # -- ISR

    def _propose(self, leader: LeaderStateMachine) -> None:
        change = leader.propose(self.broker.now)
        if change is None:
            return
        self.broker.log_event("propose", [name for name, _ in change.isr], change.epoch)
        self.broker.report("propose", self.where)

        def on_answer(outcome: object) -> None:
            if self.role is leader:
                result = (
                    outcome.results[0]
                    if isinstance(outcome, ClusterOperationResult)
                    else UnknownProposalOutcome.UNKNOWN
                )
                assert isinstance(result, PartitionChangeResult | UnknownProposalOutcome)
                leader.resolve(change, result, self.broker.now)
                self._commit()

        self.broker.request(AlterIsrOperation((change,)), on_answer)

    # -- follower

    def _connect(self) -> None:
        role = self.role
        assert isinstance(role, FollowerStateMachine)
        self._link = _ReplicationLink(self.broker.new_link(), self.broker.scheduler.now)
        if not self._busy:
            self._send_position(role.begin())

    def _reconnect(self, role: object) -> None:
        if self.role is role and isinstance(role, FollowerStateMachine) and not role.damaged:
            self._connect()

    def _send_position(self, fetch: FetchPosition | None) -> None:
        link = self._link
        if fetch is None or link is None or self._busy or self.partition is None:
            return
        number = link.sent
        link.sent += 1
        target = self.broker.number_of(self.partition.leader)
        self.broker.send(target, FollowerMessage(self.where, link.number, number, fetch))

    def received(self, source: int, message: LeaderMessage) -> None:
        """Handle a message of the leader."""
        link = self._link
        role = self.role
        if not isinstance(role, FollowerStateMachine) or link is None:
            return
        if message.link != link.number and not self.broker.settings.datagrams:
            return
        # Handle this without ordering, because a broker that does not lead keeps no link and does not number
        # its responses.
        if isinstance(message.message, FetchFencedResponse):
            self._act(role, message)
            return
        for each in self._arrived(link, message):
            assert isinstance(each, LeaderMessage)
            if self._link is link:
                self._act(role, each)

    def _act(self, follower: FollowerStateMachine, message: LeaderMessage) -> None:
        if self.role is not follower or self._busy:
            return
        action = follower.receive(message.message)
        if isinstance(action, AppendBatchesAction):
            self._append(follower, message, action.count)
        elif isinstance(action, TruncateLogAction):
            self._cut(action.offset, drop=False)
        elif isinstance(action, ResetLogAction):
            self._cut(action.offset, drop=True)
        elif isinstance(action, RestartSessionAction):
            if self.broker.settings.datagrams:
                # Reconnect after a delay. Otherwise reordered messages would cause a reconnect loop.
                self._link = None
                self.broker.later(5 * MILLISECOND, self._reconnect, follower)
            elif action.reason is not None:
                self.broker.checks.fail(
                    f"{self.broker.name} rejected a message of its leader: {action.reason}"
                )
            else:
                self._connect()
        elif isinstance(action, WaitForMetadataAction):
            self._link = None
            if action.retry:
                self.broker.later(30 * MILLISECOND, self._reconnect, follower)
        elif isinstance(action, FailReplicaAction):
            self.broker.checks.fail(f"J-14: {self.broker.name} wrongly reports its log as damaged: {action}")
        if self.role is follower:
            self.broker.checks.check_watermark(self)

    def _append(self, follower: FollowerStateMachine, message: LeaderMessage, count: int) -> None:
        assert isinstance(message.message, ReplicationDataMessage)
        try:
            for batch in message.batches[len(message.batches) - count :]:
                self.log.append(batch)
                self.broker.checks.appended(self, batch, led=False)
        except DiskFullError:
            self._link = None
            self.broker.later(50 * MILLISECOND, self._reconnect, follower)
            return
        follower.on_appended()
        self._send_position(follower.changed_position())
        if self.guarantees.synced:
            self.flush()

    # -- reads

    def fetch(self, client: int, fetch: ReadRequest) -> None:
        """Handle a request for committed records, which followers serve, too."""
        role = self.role
        log = self.log
        follower = isinstance(role, FollowerStateMachine)
        if role is None or (isinstance(role, FollowerStateMachine) and not role.readable):
            return
        start = max(fetch.offset, log.start_offset)
        end = min(role.high_watermark + 1, start + _MAX_READ_RECORDS)
        records = list(log.records(start, end)) if end > start else []
        self.broker.checks.read(self, start, records)
        answer = ReadResponse(fetch.number, start, log.start_offset, records, follower)
        self.broker.send(client, answer)

    def cursor(self, client: int, fetch: CursorRequest) -> None:
        """Queue a cursor read until the controller has confirmed that this broker still leads."""
        if isinstance(self.role, LeaderStateMachine):
            committed = self.broker.checks.committed(self.where)
            self._cursor_reads.append((self.broker.now, client, fetch, committed))
            self.broker.refresh()

    def answer_cursor_reads(self) -> None:
        """Answer the cursor reads that arrived before the broker last confirmed that its metadata is current.

        The real cursor service does the same, so that a deposed leader never returns a stale cursor.
        """
        leader = self.role
        questions = self._cursor_reads
        log = self.log
        if not isinstance(leader, LeaderStateMachine) or not (leader.established and self._leads(leader)):
            return
        while questions and questions[0][0] <= self.broker.refreshed_at:
            _, client, fetch, committed = questions.popleft()
            self.broker.checks.newest(self, committed)
            start = max(self._cursors_to, log.start_offset)
            self._cursors_to = max(start, leader.high_watermark + 1)
            for _, each in log.records(start, self._cursors_to):
                producer = each // RECORDS_PER_PRODUCER
                self._cursors[producer] = max(each, self._cursors.get(producer, 0))
            self.broker.send(client, CursorResponse(fetch.number, self._cursors.get(fetch.producer, 0)))

    def _leads(self, leader: LeaderStateMachine) -> bool:
        """Whether this replica still leads, judging by the latest applied metadata rather than its role."""
        stream = self.broker.machine.cluster.stream_by_id(self.where[0])
        epoch = None if stream is None else stream.partitions[self.where[1]].leader_epoch
        return epoch == leader.epoch and not leader.retired
