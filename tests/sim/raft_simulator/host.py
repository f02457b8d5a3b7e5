"""A simulated machine with a process that runs a Raft core, as the Raft task of the server does.

The process can be killed, lose power, pause, and lose its disk. After a lost disk it is a new node with an id
of its own. The cluster knows which node runs on which machine.

Invariant: the host executes each `RaftReadyBatch` in order: it sends the messages, stores the state, calls
`persisted`, and then sends the messages that depend on the stored state.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from liftbridge.core.raft import (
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
from raft_simulator.disk import DiskFullError
from raft_simulator.machine import ChecksumStateMachine
from raft_simulator.storage import IDENTITY, JOURNAL, SNAPSHOT, DamagedJournalError, RaftStorage
from raft_simulator.world import SimulatedWorld

if TYPE_CHECKING:
    from raft_simulator.checks import RaftInvariantChecker

TICK = 20_000  # microseconds
_MAX_BUFFERED_MESSAGES = 200  # messages buffered for a suspended process, like a socket buffer


class PendingRead(NamedTuple):
    """A linearizable read that waits for its answer.

    Attributes:
        floor: the lowest read index that would be correct.
        sequence: the sequence number of the last message that the leader sent before the read.
    """

    floor: int
    sequence: int


class RaftHost:
    """A simulated machine that runs at most one Raft process.

    Attributes:
        number: the number of the machine in the world.
        node: the id of the Raft node stored on its disk; None until a node is created.
        core, storage: the parts of the process; None while it is down.
        stopped: whether the process is suspended, as by SIGSTOP.
        waiting: the callbacks of proposed commands by index, with the terms of their entries.
        snapshotting: whether a snapshot of the state machine is being stored.
        last_tick: the number of ticks of this process.
        last_messages: the tick at which each other node's last message arrived.
        led: the tick at which the leader's last message arrived.
        options, snapshot_every: the options of the core, and the number of entries between snapshots.

    Arguments:
        where: returns the host number of a node.
    """

    def __init__(
        self,
        world: SimulatedWorld,
        checks: RaftInvariantChecker,
        options: RaftNodeOptions,
        snapshot_every: int,
        where: Callable[[NodeId], int | None],
    ) -> None:
        self.number = world.add_host()
        self.node: NodeId | None = None
        self.core: RaftStateMachine | None = None
        self.storage: RaftStorage | None = None
        self.machine = ChecksumStateMachine()
        self.stopped = False
        self.waiting: dict[int, tuple[int, Callable[[int | None], None]]] = {}
        self.snapshotting = False
        self.last_tick = 0
        self.last_messages: dict[NodeId, int] = {}
        self.led = 0
        self.options = options
        self.snapshot_every = snapshot_every
        self.disk = world.disks[self.number]
        self.clock = world.clocks[self.number]
        self.on_send: Callable[[RaftHost, RaftMessageBase], None] | None = None
        self._world = world
        self._checks = checks
        self._where = where
        self._process = 0
        self._lives = 0
        self._inbox: list[RaftMessageBase] = []
        world.network.attach(self.number, self.receive)

    def __str__(self) -> str:
        return f"host {self.number} (node {self.node})"

    @property
    def runs(self) -> bool:
        """Whether a process exists, even if it is still starting."""
        return self.storage is not None

    # ---- start and end ----

    def found(self, snapshot: RaftStateSnapshot | None) -> None:
        """Create a node on a wiped disk. Founding members get `snapshot`; nodes that join later get None."""
        assert not self.runs
        self._lives += 1
        self.disk.wipe()
        self.node = (self.number + 1) * 100 + self._lives
        self.disk.replace(IDENTITY, [self.node])
        if snapshot is not None:
            self.disk.replace(SNAPSHOT, [snapshot])
            self.disk.append(JOURNAL, (RaftHardState(snapshot.meta.term), 0))
            self.disk.append(JOURNAL, (snapshot.meta, 0))
        self._world.log_event("found", self.number, self.node)
        # There is no need to wait for this sync: until it completes, no other node knows the new node's id.
        self.disk.sync(_nothing)
        self.start()

    def start(self) -> bool:
        """Start a process. Return False if the disk is too damaged for that."""
        assert not self.runs
        self._process += 1
        self._world.log_event("start", self.number, self.node)
        if not self.disk.read(IDENTITY):
            return False
        try:
            self.storage = RaftStorage(self.disk, self._died, self._synced)
        except DamagedJournalError as error:
            self._world.log_event("damaged", self.number, str(error))
            return False
        self.stopped = False
        self.storage.start(self._begin)
        return True

    def _begin(self) -> None:
        """Create the core from the stored state."""
        assert self.storage is not None and self.node is not None
        stored: StoredRaftState = self.storage.stored()
        self.machine = ChecksumStateMachine()
        if stored.snapshot is not None:
            self.machine.restore(stored.snapshot.state)
            self._checks.applied(self)
        random = self._world.random
        incarnation = random.getrandbits(32)
        self.core = RaftStateMachine(self.node, incarnation, stored, self.options, random.getrandbits(16))
        self.last_tick = 0
        self.led = 0
        self.last_messages = {}
        self._checks.started(self)
        self.clock.after(int(random.random() * TICK), self._tick, self._process)

    def kill(self) -> None:
        self.crash(power=False)

    def crash(self, *, power: bool) -> None:
        """Kill the process, if one is running. With `power`, the disk also loses unsynced writes."""
        if not self.runs:
            return
        self._world.log_event("power" if power else "kill", self.number)
        if power:
            self.disk.power_loss()
        else:
            self.disk.kill()
        self._gone()

    def stop(self) -> None:
        """Suspend the process until `resume` is called."""
        if self.core is not None and not self.stopped:
            self._world.log_event("stop", self.number)
            self.stopped = True

    def resume(self) -> None:
        """Resume a suspended process, and deliver the messages that were buffered meanwhile."""
        if not self.stopped:
            return
        self._world.log_event("go on", self.number)
        self.stopped = False
        inbox = self._inbox
        self._inbox = []
        for message in inbox:
            self._take(message)

    def _gone(self) -> None:
        self._process += 1
        self.core = self.storage = None
        self.stopped = False
        self.snapshotting = False
        self._inbox.clear()
        waiting = self.waiting
        self.waiting = {}
        for _, on_result in waiting.values():
            on_result(None)

    def _died(self, error: Exception) -> None:
        """Crash after a failed write. An injected crash may also be a power loss; a full disk never is."""
        self._world.log_event("died", self.number, type(error).__name__)
        power = not isinstance(error, DiskFullError) and self._world.random.random() >= 0.5
        self.crash(power=power and self._checks.power)

    # ---- input of the core ----

    def _tick(self, process: int) -> None:
        if process != self._process:
            return
        self.clock.after(TICK, self._tick, process)
        core = self.core
        if core is None or self.stopped:
            return
        self.last_tick += 1
        core.tick(self._world.random.getrandbits(16))
        self._checks.ticked(self, core)
        self.work()

    def receive(self, source: int, message: RaftMessageBase) -> None:
        if self.core is None:
            return
        if self.stopped:
            if len(self._inbox) < _MAX_BUFFERED_MESSAGES:
                self._inbox.append(message)
            return
        self._take(message)

    def _take(self, message: RaftMessageBase) -> None:
        core = self.core
        if core is None:
            return
        self._world.log_event("take", self.number, message)
        if message.target == self.node:
            self.last_messages[message.source] = self.last_tick
        before = self._checks.before(self, core, message)
        core.step(message)
        self._checks.stepped(self, core, message, before)
        self.work()

    def expire_election_timeout(self) -> None:
        """Let the election timeout pass at once, so that the node campaigns unless it leads."""
        core = self.core
        if core is None or self.stopped or core.is_leader:
            return
        for _ in range(2 * core.options.election_ticks):
            self.last_tick += 1
            core.tick(self._world.random.getrandbits(16))
            if core.is_leader:
                break
        self.work()

    def propose(self, data: bytes, on_result: Callable[[int | None], None]) -> bool:
        """Propose a command if this node leads, and return whether it did.

        `on_result` is called at most once, with the index at which the command was applied, or with None if
        the outcome is unknown.
        """
        core = self.core
        if core is None or self.stopped:
            return False
        index = core.propose([data])
        if index is None:
            return False
        self._world.log_event("propose", self.number, index, core.term, data)
        self.waiting[index] = (core.term, on_result)
        self.work()
        return True

    def read(self, floor: int) -> None:
        """Request a linearizable read, if this node leads."""
        core = self.core
        if core is not None and not self.stopped and core.is_leader:
            self._world.log_event("read", self.number, floor)
            core.read_index(PendingRead(floor, core.sequence))
            self.work()

    # ---- output of the core ----

    def work(self) -> None:
        """Execute the core's `RaftReadyBatch` batches until none is left."""
        core = self.core
        assert core is not None
        self._checks.check_core(self, core)
        while self.core is core and core.has_ready:
            self._do(core, core.ready())
            if self.core is core:
                self._checks.check_core(self, core)
        if self.core is core:
            self._checks.idle(self, core)

    def _do(self, core: RaftStateMachine, ready: RaftReadyBatch) -> None:
        storage = self.storage
        assert storage is not None
        self._checks.on_ready(self, core, ready)
        for message in ready.messages:
            self._send(message)
        for context, index in ready.reads:
            self._checks.answered(self, core, context, index)
        for entry in ready.committed:
            self._apply(core, entry)
            if self.core is not core:
                return
        process = self._process

        def done() -> None:
            if process != self._process:
                return
            if ready.snapshot is not None:
                self._restored(ready.snapshot)
            core.persisted(ready.token)
            self._checks.check_core(self, core)
            for message in ready.later:
                self._send(message)
            if self.core is core:
                self.work()

        if not ready.stores and storage.idle:
            core.persisted(ready.token)
            for message in ready.later:
                self._send(message)
        else:
            storage.save(ready, done)

    def _send(self, message: RaftMessageBase) -> None:
        if self.core is None:  # the process has ended meanwhile
            return
        self._checks.sent(self, message)
        target = self._where(message.target)
        if target is not None:
            self._world.network.send(self.number, target, message)
        if self.on_send is not None:
            self.on_send(self, message)

    def _restored(self, snapshot: RaftStateSnapshot) -> None:
        self.machine.restore(snapshot.state)
        self._checks.applied(self)
        for index in [index for index in self.waiting if index <= snapshot.meta.index]:
            self.waiting.pop(index)[1](None)

    def _apply(self, core: RaftStateMachine, entry: RaftLogEntry) -> None:
        self._checks.applies(self, core, entry)
        machine = self.machine
        machine.apply(entry)
        self._checks.applied(self)
        waiting = self.waiting.pop(entry.index, None)
        if waiting is not None:
            waiting[1](entry.index if waiting[0] == entry.term else None)
        if not self.snapshotting and entry.index - core.log.base_index >= self.snapshot_every:
            self._take_snapshot(core)

    def _take_snapshot(self, core: RaftStateMachine) -> None:
        assert self.storage is not None
        machine = self.machine
        if core.snapshot is not None and machine.index - core.snapshot.meta.index < self.snapshot_every:
            return
        self.snapshotting = True
        members = core.log.members_at(machine.index)
        meta = SnapshotMeta(machine.index, machine.term, members)
        snapshot = RaftStateSnapshot(meta, machine.state())
        process = self._process

        def done() -> None:
            if process == self._process:
                self.snapshotting = False
                # The leader may have sent a newer snapshot meanwhile.
                if meta.index > core.log.base_index:
                    core.compact(snapshot)
                    self._checks.check_core(self, core)

        self.storage.keep(snapshot, done)

    def _synced(self, storage: RaftStorage, records: Sequence[Any]) -> None:
        if self.storage is storage and self.node is not None:
            self._checks.durable(self.node, storage, records)

    def damage(self) -> bool:
        """Flip a bit in a journal record that was synced long ago. Return False if there is none."""
        records = self.disk.durable(JOURNAL)
        proven = max((record[1] for record in records if isinstance(record, tuple)), default=0)
        if proven < 1:
            return False
        self.disk.flip(JOURNAL, int(self._world.random.random() * proven))
        return True


def _nothing() -> None:
    """Ignore the completion of a sync."""
