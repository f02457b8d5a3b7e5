"""The Raft node of this server, which connects the pure Raft core with the journal and the metadata.

Every change to the core is followed by `drain`, which writes to the journal, informs the core, sends the
messages that had to wait for the disk, applies committed entries, and takes snapshots. One task drains at a
time, and the next one stores everything that has accumulated in a single write. A single-server cluster
therefore wakes no other task: the task that proposes an operation also stores it. With other members,
`run` advances the clock and drains after received messages. Messages that need not wait for the disk are sent
at once.

Startup replays all entries after the last snapshot. A snapshot is therefore also due when that replay would
take long, regardless of the number of entries: one operation may reassign thousands of partitions, while
another costs almost nothing.

Invariants:
- Data is stored in the order that the core requires. `persisted` is called only when it is on disk.
- Reads and the transfer of leadership do not wait for the disk, so a slow disk costs no server its lease, and
  a leader with a stuck disk can step down.
- An entry is on this server's disk before it is applied. One task applies entries in log order.
- In a single-server cluster, an operation that reaches the journal is also applied, even if the caller is
  cancelled.
- After a failed write, waiting callers get the error, and the core restarts from the reopened journal, as
  after a crash. Until the disk allows that, the node is silent, but the applied metadata stays readable.
- Any other exception leaves the core or the metadata half changed. The node then does nothing more, and `run`
  raises it, whichever task has met it. Calls and links would contain it, and the server would go on.
- Every caller that waits for a proposal or a read gets a result or an error. The number of waiting callers
  is limited, which also limits the entries that a leader without a majority keeps.
"""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

import trio

from liftbridge.broker.metadata.journal import JournalError, MetadataJournal, RecoveredJournal
from liftbridge.broker.periodic import next_check
from liftbridge.core.raft import (
    EntryKind,
    MembershipRefusal,
    NodeId,
    RaftHardState,
    RaftLogEntry,
    RaftMessageBase,
    RaftNodeOptions,
    RaftReadyBatch,
    RaftStateMachine,
    RaftStateSnapshot,
    SnapshotMeta,
    StoredRaftState,
)
from liftbridge.log.manifest import NO_JOURNAL_END, JournalEnd
from liftbridge.net.poller import run_in_thread
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.sync_progress import SyncProgress

logger = logging.getLogger("liftbridge.metadata")

# A node without other members ticks this many times slower, and notices a new member that much later.
IDLE_TICK_FACTOR = 10
# How long a leadership transfer to one voter may take.
TRANSFER_TIMEOUT = 1.0
# A snapshot is due when replaying the entries since the last one would take longer than REPLAY_SECONDS, and
# also REPLAY_TO_SNAPSHOT times as long as taking a snapshot. Snapshots therefore add at most a fifth to the
# cost of metadata changes.
REPLAY_SECONDS = 0.5
REPLAY_TO_SNAPSHOT = 5
# The maximum number of uncommitted proposals, of unanswered reads, and of batches that wait for the disk.
MAX_WAITING = 4096
# The time between two attempts to reopen a failed journal.
FIRST_REOPEN_DELAY = 0.5
MAX_REOPEN_DELAY = 5.0
FAILURE_ADVICE = StatusCondition.METADATA_FAILED.remedy


class NotRaftLeaderError(Exception):
    """This node is not the leader, or lost leadership before the entry was committed. `ControllerClient`
    raises this too, when the leader on another node has not answered.

    `begun`: whether the entry was proposed. If so, it may still be committed.
    """

    def __init__(self, begun: bool = False) -> None:
        super().__init__("this node lost leadership" if begun else "this node is not the leader")
        self.begun = begun


class TooManyWaitersError(Exception):
    """Too many proposals or reads are already waiting for the controller."""


class MembershipChangeError(Exception):
    """Raft refuses a membership change at this time. `refusal` is the reason."""

    def __init__(self, refusal: MembershipRefusal) -> None:
        super().__init__(refusal.value)
        self.refusal = refusal


@dataclass(frozen=True)
class RaftRole:
    """The Raft status of this node. `leads` means that it is the leader and has applied all older entries."""

    term: int
    leader: NodeId | None
    leads: bool


class ReplicatedStateMachine(Protocol):
    """`MetadataStateMachine` in `state_machine.py`."""

    async def prepare(self, change: bytes | RaftStateSnapshot) -> None:
        """Store whatever must be on disk before a committed command or a leader's snapshot takes effect."""

    def apply(self, index: int, data: bytes) -> object:
        """Apply a committed command. The return value, a result or a rejection, goes to the proposer."""

    def snapshot(self) -> bytes:
        """Return the whole state. This runs in a worker thread, while nothing is applied."""

    def restore(self, snapshot: RaftStateSnapshot) -> None:
        """Replace the state with that of a snapshot."""


class RaftNode:
    """A Raft node. Call `start` first, then run `run`, and pass incoming messages to `deliver`.

    Arguments:
        send: sends a message to another node without blocking. It may lose the message.
        replay_seconds: returns the CPU time that replaying everything applied so far would take.
        record_end: is called in a worker thread after each write, before any other node learns of that write.

    Attributes:
        core: the Raft core. Read only.
        applied: the index of the last applied entry.
        failure: why the node is silent, usually because its journal cannot be reopened. Empty while it works.
    """

    def __init__(
        self,
        journal: MetadataJournal,
        recovered: RecoveredJournal,
        machine: ReplicatedStateMachine,
        send: Callable[[RaftMessageBase], None],
        options: RaftNodeOptions | None = None,
        replay_seconds: Callable[[], float] = lambda: 0.0,
        record_end: Callable[[JournalEnd], None] = lambda _: None,
    ) -> None:
        self.journal = journal
        self.applied = 0
        self.failure = ""
        self._machine = machine
        self._send = send
        self._options = options or RaftNodeOptions()
        self._replay_seconds = replay_seconds
        self._record_end = record_end
        self._replay_before = 0.0  # the value of `replay_seconds()` at the last snapshot
        self._snapshot_seconds = 0.0  # the duration of the last snapshot
        self._lock = trio.Lock()
        self._queue: list[RaftReadyBatch] = []  # work from the core that is not in the journal yet
        self._wakeup = trio.Event()
        self._waiting: dict[int, _RaftWaiter] = {}  # callers that wait for an entry, by its index
        self._pending_reads: dict[object, _RaftWaiter] = {}  # callers that wait for the answer to a read
        self._moved = trio.Event()  # an entry was applied, or the role has changed
        self._seen = RaftRole(0, None, leads=False)
        self._snapshot_refused = 0
        self._closed = False
        self._crash: Exception | None = None
        self._writing: SyncProgress | None = None
        if recovered.snapshot is not None:
            self._restore(recovered.snapshot)
        self.core = self._begin(recovered)

    @property
    def alone(self) -> bool:
        """Whether this node is the only voter."""
        return self.core.members.voters == {self.core.node_id}

    @property
    def leads(self) -> bool:
        """Whether this node is the leader and has applied all entries that were committed before its term."""
        leadership = self.core.leadership
        return leadership is not None and self.core.leads_durably and self.applied >= leadership.start

    @property
    def role(self) -> RaftRole:
        return RaftRole(self.core.term, self.core.leader, self.leads)

    def stalled_for(self) -> float:
        """Return for how many seconds the running write to the journal has completed no sync."""
        return 0.0 if self._writing is None else self._writing.seconds

    async def wait_until(self, condition: Callable[[], bool], seconds: float = math.inf) -> bool:
        """Wait up to `seconds` for a condition, and return whether it holds.

        It is checked whenever an entry is applied or the role changes, and its errors are passed on. Raises
        NotRaftLeaderError if the node is closed first.
        """
        with trio.move_on_at(trio.current_time() + seconds):
            while not condition():
                if self._closed:
                    raise NotRaftLeaderError
                await self._moved.wait()
        return condition()

    async def wait_role_change(self, known: RaftRole) -> None:
        """Call `wait_until` for a role other than `known`."""
        await self.wait_until(lambda: self.role != known)

    async def wait_applied(self, index: int) -> None:
        """Call `wait_until` for the entry at `index` to be applied."""
        await self.wait_until(lambda: self.applied >= index)

    async def read_index(self) -> int:
        """Return an index that covers everything committed before this call, for linearizable reads.

        Raises TooManyWaitersError. Raises NotRaftLeaderError when this node is not the leader, loses
        leadership, or cannot write to its journal.
        """
        if len(self._pending_reads) >= MAX_WAITING:
            raise TooManyWaitersError(f"{MAX_WAITING} requests to the controller are waiting already")
        question = object()
        if self.failure or not self.core.read_index(question):
            raise NotRaftLeaderError
        waiter = self._pending_reads[question] = _RaftWaiter(self.core.term)
        try:
            self._advance()
            index = await waiter.wait()
        except (JournalError, NotRaftLeaderError) as error:
            raise NotRaftLeaderError from error  # a fresh error, since a read is always safe to retry
        finally:
            self._pending_reads.pop(question, None)
        assert isinstance(index, int)
        return index

    async def transfer_leadership(self, candidates: Sequence[NodeId]) -> None:
        """Transfer leadership to the first of the `candidates` that takes it, if this node is the leader.
        Returns when another node leads, or when there is no candidate left."""
        for node in candidates:
            if node not in self.core.members.voters or node == self.core.node_id:
                continue
            with trio.move_on_after(TRANSFER_TIMEOUT):
                while self.core.is_leader and self.core.transfer(node):
                    role = self.role
                    if self.failure:
                        return  # the others will elect a leader
                    self._advance()
                    await self.wait_role_change(role)
                await self.wait_until(lambda: self.core.leader not in (None, self.core.node_id))
                return

    async def change_members(self, change: Callable[[RaftStateMachine], int | MembershipRefusal]) -> None:
        """Change the members. `change` proposes the change to the core.

        Raises MembershipChangeError when the change is not possible now. Raises NotRaftLeaderError and
        JournalError as `propose` does.
        """
        with trio.CancelScope(shield=True):
            index = change(self.core)
            if isinstance(index, MembershipRefusal):
                raise MembershipChangeError(index)
            waiter = self._waiting[index] = _RaftWaiter(self.core.term)
            await self.drain()
        await waiter.wait()

    async def start(self) -> None:
        """Apply the entries that are known to be committed. Become the leader if there is no other voter and
        the disk is writable."""
        with trio.CancelScope(shield=True):
            await self.drain()
            self._raise_if_crashed()
            try:
                await self._lead_alone()
            except JournalError as error:
                logger.warning("the metadata is read-only: %s", error)
        self._raise_if_crashed()

    async def propose(self, data: bytes) -> object:
        """Commit a command. Returns the result of applying it.

        Raises TooManyWaitersError, and JournalError when the command could not be stored here. Raises
        NotRaftLeaderError when this node is not the leader. If it lost leadership during the call, the
        command may still take effect.
        """
        if len(self._waiting) >= MAX_WAITING:
            raise TooManyWaitersError(f"{MAX_WAITING} metadata changes are waiting for a majority already")
        with trio.CancelScope(shield=True):
            await self._lead_alone()
            first = self.core.propose((data,))
            if first is None:
                raise NotRaftLeaderError
            waiter = self._waiting[first] = _RaftWaiter(self.core.term)
            await self.drain()
        return await waiter.wait()

    def deliver(self, message: RaftMessageBase) -> None:
        """Process a message from another node."""
        if not self.failure and len(self._queue) < MAX_WAITING:
            with self._crashing_on_error():
                self.core.step(message)
            self._advance()

    def _advance(self) -> None:
        """Do what the core has ready and needs no disk, and leave the rest to `run`."""
        with self._crashing_on_error():
            self._pump()
        self._announce_role()
        if self._queue or self._waiting:
            self._wakeup.set()

    @contextmanager
    def _crashing_on_error(self) -> Iterator[None]:
        """Silence the node if the block raises anything but JournalError, and leave the error to `run`."""
        try:
            yield
        except JournalError:
            raise
        except Exception as error:
            self._crash = error
            self.failure = f"this server stops after a {type(error).__name__} in its metadata"
            self._fail_waiting(NotRaftLeaderError(begun=True))
            self._wakeup.set()

    def _raise_if_crashed(self) -> None:
        if self._crash is not None:
            raise self._crash

    async def run(self, tick_seconds: float) -> None:
        """Advance the clock, process messages and reopen a failed journal, until cancelled or crashed."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._tick_forever, tick_seconds)
            while True:
                await self._wakeup.wait()
                self._wakeup = trio.Event()
                self._raise_if_crashed()
                await self._wait_for_disk()
                try:
                    with trio.CancelScope(shield=True):
                        await self.drain()
                except JournalError as error:
                    logger.error("%s", error)  # noqa: TRY400 (a traceback would add nothing)

    async def _wait_for_disk(self) -> None:
        """Try to reopen the journal for as long as it has failed."""
        backoff = ExponentialBackoff(FIRST_REOPEN_DELAY, MAX_REOPEN_DELAY)
        while self.failure:
            await trio.sleep(backoff.next_delay())
            async with self._lock:
                with trio.CancelScope(shield=True):
                    await self._restart_core()

    async def drain(self) -> None:
        """Process everything that the core has ready. Raises JournalError."""
        async with self._lock:
            if self.failure:
                raise JournalError(f"{self.failure}; {FAILURE_ADVICE}")
            with self._crashing_on_error():
                await self._process_queue()
            self._give_up_lost_proposals()
            self._announce_role()

    async def _process_queue(self) -> None:
        self._pump()
        while self._queue:
            taken = self._queue
            self._queue = []
            try:
                await self._store(taken)
            except JournalError as error:
                await self._after_failure(error)
                raise
            for ready in taken:
                await self._finish(ready)
            self._pump()
            if self._is_snapshot_due and not self._queue:
                await self._take_snapshot()
                self._pump()

    def _pump(self) -> None:
        """Take the pending work from the core, and do the part that need not wait for the disk."""
        while self.core.has_ready and not self.failure:
            ready = self.core.ready()
            for message in ready.messages:
                self._send(message)
            for question, index in ready.reads:
                if question in self._pending_reads:
                    self._pending_reads[question].finish(index, None)
            for question in ready.unanswered:
                if question in self._pending_reads:
                    self._pending_reads[question].finish(None, NotRaftLeaderError())
            if ready.stores or ready.committed or self._queue or self._lock.locked() or self._is_snapshot_due:
                self._queue.append(ready)
            else:
                self._on_persisted(ready)  # such as a heartbeat, after which nothing waits for the disk

    async def _finish(self, ready: RaftReadyBatch) -> None:
        """Finish a persisted `RaftReadyBatch`: send its deferred messages and apply its committed entries.

        One entry may change thousands of partitions and take long to apply. Other tasks may therefore run
        between two entries. The leader also sends the commit index before it applies entries, so that all
        nodes apply them in parallel.
        """
        if ready.snapshot is not None:
            await self._install(ready.snapshot)
        self._on_persisted(ready)
        for entry in ready.committed:
            await self._apply(entry)
            await trio.lowlevel.cancel_shielded_checkpoint()

    def _on_persisted(self, ready: RaftReadyBatch) -> None:
        self.core.persisted(ready.token)
        for message in ready.later:
            self._send(message)

    def _announce_role(self) -> None:
        """Wake the tasks waiting for a role change. Log an error if the leader's snapshot is too large."""
        role = self.role
        if role != self._seen:
            self._seen = role
            self._wake()
        refused = self.core.snapshot_too_large
        if refused != self._snapshot_refused:
            self._snapshot_refused = refused
            if refused:
                logger.error(
                    "the metadata snapshot of the leader has %d bytes, and the limit is %d: this server "
                    "cannot catch up",
                    refused,
                    self._options.max_snapshot_bytes,
                )

    def _wake(self) -> None:
        self._moved.set()
        self._moved = trio.Event()

    async def _tick_forever(self, tick_seconds: float) -> None:
        """Tick the Raft clock. Ticks that were missed while this process was suspended are not made up,
        because the suspension does not mean that other nodes have failed."""
        while True:
            if self.leads and self.core.members.all == {self.core.node_id}:
                # A leader without other members has no timeouts.
                await trio.sleep_until(next_check(tick_seconds * IDLE_TICK_FACTOR))
            else:
                await trio.sleep(tick_seconds)
            if not self.failure and len(self._queue) < MAX_WAITING:
                self.core.tick(secrets.randbits(31))
            if self.core.has_ready or self._waiting or self.role != self._seen:
                self._advance()

    async def close(self) -> None:
        """Wait for the running operation and close the journal."""
        with trio.CancelScope(shield=True):
            async with self._lock:
                self._closed = True
                await trio.to_thread.run_sync(self.journal.close)
                self._fail_waiting(NotRaftLeaderError(begun=True))
                self._wake()

    async def _lead_alone(self) -> None:
        """Elect this node if it is the only voter and not yet the leader."""
        if self.alone and not self.core.leads_durably:
            self.core.campaign()
            await self.drain()

    async def _store(self, readies: Sequence[RaftReadyBatch]) -> None:
        """Write the data of several `RaftReadyBatch` objects to the journal, in as few writes as possible."""
        journal = self.journal
        steps = list(_steps(readies))
        is_alone = self.alone
        if not steps:
            return

        def store() -> None:
            for snapshot, hard_state, entries in steps:
                if snapshot is not None:
                    journal.install(snapshot)
                if hard_state is not None or entries:
                    journal.save(hard_state, entries)
            # A single server has nobody to copy the metadata from, and must be able to start from a backup.
            self._record_end(NO_JOURNAL_END if is_alone else journal.end)

        with self._timing_writes():
            await run_in_thread(store)

    @contextmanager
    def _timing_writes(self) -> Iterator[None]:
        """Time the writes of the block for `stalled_for`."""
        self._writing = SyncProgress()
        try:
            with self._writing.counting():
                yield
        finally:
            self._writing = None

    async def _install(self, snapshot: RaftStateSnapshot) -> None:
        """Apply a snapshot from the leader, which the journal has stored."""
        with self._timing_writes():
            await self._machine.prepare(snapshot)
        self._restore(snapshot)

    def _restore(self, snapshot: RaftStateSnapshot) -> None:
        self._machine.restore(snapshot)
        self.applied = snapshot.meta.index
        self._wake()

    async def _apply(self, entry: RaftLogEntry) -> None:
        assert entry.index == self.applied + 1, (entry.index, self.applied)
        result = None
        if entry.kind is EntryKind.COMMAND:
            with self._timing_writes():
                await self._machine.prepare(entry.data)
            result = self._machine.apply(entry.index, entry.data)
        self.applied = entry.index
        self._wake()
        waiter = self._waiting.pop(entry.index, None)
        if waiter is not None:
            # Another leader may have replaced the entry at this index.
            waiter.finish(result, None if entry.term == waiter.term else NotRaftLeaderError(begun=True))

    @property
    def _is_snapshot_due(self) -> bool:
        return self.journal.snapshot_due or self._replay_is_long

    @property
    def _replay_is_long(self) -> bool:
        """Whether replaying the entries after the last snapshot would make a startup slow."""
        journal = self.journal
        if journal.keep_after is not None and journal.keep_after < journal.base:
            # The activity stream still needs entries of an older journal. Each snapshot starts a new journal
            # and only a few are kept, so an early snapshot could delete those entries.
            return False
        seconds = self._replay_seconds() - self._replay_before
        return seconds > max(REPLAY_SECONDS, REPLAY_TO_SNAPSHOT * self._snapshot_seconds)

    async def _take_snapshot(self) -> None:
        """Take a snapshot to limit the size of the journal. Applied entries stay durable if this fails."""
        index = self.applied
        if index <= self.journal.base:
            return  # nothing was committed since the last snapshot
        term = self.core.log.term_at(index)
        assert term is not None
        meta = SnapshotMeta(index, term, self.core.log.members_at(index))

        # Reset this even if the snapshot fails, so that a full disk is not retried after every change.
        self._replay_before = self._replay_seconds()

        def take() -> RaftStateSnapshot:
            begun = time.thread_time()
            snapshot = RaftStateSnapshot(meta, self._machine.snapshot())
            self._snapshot_seconds = time.thread_time() - begun
            self.journal.write_snapshot(snapshot)
            return snapshot

        try:
            with self._timing_writes():
                snapshot = await trio.to_thread.run_sync(take)
        except JournalError as error:
            logger.error("%s", error)  # noqa: TRY400 (a traceback would add nothing)
            if self.journal.failed is not None:
                await self._after_failure(error)
            return
        if self.core.log.term_at(index) == term:  # otherwise the leader's snapshot was installed meanwhile
            self.core.compact(snapshot)

    def _give_up_lost_proposals(self) -> None:
        if self._waiting and not self.core.is_leader:
            self._fail_waiting(NotRaftLeaderError(begun=True))

    def _fail_waiting(self, error: Exception) -> None:
        for waiter in (*self._waiting.values(), *self._pending_reads.values()):
            waiter.finish(None, error)
        self._waiting.clear()

    async def _after_failure(self, error: JournalError) -> None:
        """Restart the Raft core after a failed write, or leave that to `run` if the disk still fails."""
        self._fail_waiting(error)
        await self._restart_core()
        self._wakeup.set()

    async def _restart_core(self) -> None:
        """Reopen the journal and build a new Raft core from it, or set `failure`."""
        if self._closed:
            self._queue.clear()
            return
        try:
            with self._timing_writes():
                self.journal, recovered = await trio.to_thread.run_sync(self.journal.reopen)
        except (OSError, JournalError) as error:
            # The attempt may have failed in a sync, even if the write before it has not.
            self.journal.failed = f"the metadata journal in {self.journal.directory} has failed: {error}"
            if self.failure != self.journal.failed:
                self.failure = self.journal.failed
                logger.error("%s; %s", self.failure, FAILURE_ADVICE)  # noqa: TRY400 (no traceback needed)
        else:
            if recovered.snapshot is not None and recovered.snapshot.meta.index > self.applied:
                await self._install(recovered.snapshot)  # it was stored before the write failed
            self.core = self._begin(recovered)
            if self.failure:
                logger.info("the metadata journal works again")
            self.failure = ""
        # Discard what the old core has produced, and release the callers that it has accepted meanwhile.
        self._queue.clear()
        self._fail_waiting(NotRaftLeaderError(begun=True))
        self._announce_role()

    def _begin(self, recovered: RecoveredJournal) -> RaftStateMachine:
        # A journal begins at a committed index, even if the snapshot of that index is missing or damaged. The
        # core must know this, because the journal cannot go back to an older snapshot of the leader.
        stored = StoredRaftState(
            recovered.hard_state, recovered.snapshot, recovered.entries, self.journal.base
        )
        incarnation = secrets.randbits(63)
        jitter = secrets.randbits(31)
        return RaftStateMachine(
            self.journal.node_id, incarnation, stored, self._options, jitter, applied=self.applied
        )


def _steps(
    readies: Sequence[RaftReadyBatch],
) -> Iterator[tuple[RaftStateSnapshot | None, RaftHardState | None, Sequence[RaftLogEntry]]]:
    """Yield (snapshot, hard state, entries) for each journal write, merging consecutive appends."""
    snapshot: RaftStateSnapshot | None = None
    hard_state: RaftHardState | None = None
    entries: list[RaftLogEntry] = []
    for ready in readies:
        follows = not (entries and ready.entries) or ready.entries[0].index == entries[-1].index + 1
        if ready.snapshot is not None or not follows:
            if snapshot is not None or hard_state is not None or entries:
                yield snapshot, hard_state, entries
            snapshot = ready.snapshot
            hard_state = None
            entries = []
        hard_state = ready.hard_state or hard_state
        entries += ready.entries
    if snapshot is not None or hard_state is not None or entries:
        yield snapshot, hard_state, entries


class _RaftWaiter:
    """The pending result of a proposal or a read-index request that was made in `term`."""

    def __init__(self, term: int) -> None:
        self.term = term
        self.done = trio.Event()
        self.result: object = None
        self.error: Exception | None = None

    def finish(self, result: object, error: Exception | None) -> None:
        self.result = result
        self.error = error
        self.done.set()

    async def wait(self) -> object:
        """Return the result or raise the error."""
        await self.done.wait()
        if self.error is not None:
            raise self.error
        return self.result
