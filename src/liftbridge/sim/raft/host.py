"""A simulated machine with a process that runs a Raft core, as the Raft task of the broker does.

The process can be killed, lose power, pause, and lose its disk. After a lost disk it is a new node with an id
of its own. The cluster knows which node runs on which machine.

Invariant: the orders of the core are carried out in their order: messages, storage, the messages that depend
on storage, `persisted`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from liftbridge.core.raft import (
    Entry,
    HardState,
    Message,
    NodeId,
    Options,
    Raft,
    Ready,
    Snapshot,
    SnapshotMeta,
    Stored,
)
from liftbridge.sim.disk import DiskFullError
from liftbridge.sim.raft.machine import AnyMachine, Machine
from liftbridge.sim.raft.storage import IDENTITY, JOURNAL, SNAPSHOT, DamagedError, Storage
from liftbridge.sim.world import World

TICK = 20_000  # microseconds
_INBOX = 200  # messages that wait for a stopped process, as in socket buffers


class Read(NamedTuple):
    """A linearizable read that waits for its answer.

    Attributes:
        floor: the least index that its answer may have.
        sequence: the number of the last message sent before it.
    """

    floor: int
    sequence: int


class HostHooks:
    """The hooks that a host calls. They do nothing here: `raft_checks.Checks` compares each step with all
    earlier claims, and `cluster` follows the start and the end of processes.

    Attributes:
        power: whether a process that ends at a write may take the power with it.
    """

    def __init__(self, *, power: bool) -> None:
        self.power = power

    def started(self, host: Host) -> None:
        """A process has created its core from its disk."""

    def gone(self, host: Host, *, power: bool) -> None:
        """A process has ended; with `power`, the machine too."""

    def durable(self, node: NodeId, storage: Storage, records: Sequence[Any]) -> None:
        """A disk has stored more records."""

    def ticked(self, host: Host, core: Raft) -> None:
        """Called after a tick."""

    def before(self, host: Host, core: Raft, message: Message) -> Any:
        """Called before a message is stepped; `stepped` gets the result."""

    def stepped(self, host: Host, core: Raft, message: Message, before: Any) -> None:
        """Called after a message was stepped."""

    def sent(self, host: Host, message: Message) -> None:
        """A message is sent."""

    def handed_out(self, host: Host, core: Raft, ready: Ready) -> None:
        """A core has returned what it wants done."""

    def look(self, host: Host, core: Raft) -> None:
        """A core may have changed."""

    def idle(self, host: Host, core: Raft) -> None:
        """A core wants nothing more."""

    def applies(self, host: Host, core: Raft, entry: Entry) -> None:
        """An entry is about to be applied."""

    def applied(self, host: Host) -> None:
        """The state machine has changed."""

    def answered(self, host: Host, core: Raft, read: Any, index: int) -> None:
        """A read is answered."""


class Host:
    """A machine, with at most one process that runs a node.

    Attributes:
        number: the number of the machine in the world.
        node: the id of the node whose disk it has; None before the first.
        core, storage, machine: the parts of the process; None when none runs.
        stopped: whether the process exists but gets no CPU time.
        waiting: the callbacks of proposed commands by index, with the terms of their entries.
        taking: whether a snapshot of the state machine is being stored.
        last_tick: the number of ticks of this process.
        last_messages: the tick of the last message of each node.
        led: the tick of the last message of the leader.
        options, snapshot_every: the options of the core, and the number of entries between snapshots.

    Arguments:
        world: the world that it is part of.
        checks: the observer of the run.
        where: returns the host of a node.
        machine: makes the state machine of a process.
        tick: the time between ticks in microseconds.
    """

    def __init__(
        self,
        world: World,
        checks: HostHooks,
        options: Options,
        snapshot_every: int,
        where: Callable[[NodeId], int | None],
        machine: Callable[[], AnyMachine] = Machine,
        tick: int = TICK,
    ) -> None:
        self.number = world.add_host()
        self.node: NodeId | None = None
        self.core: Raft | None = None
        self.storage: Storage | None = None
        self.machine = machine()
        self.stopped = False
        self.waiting: dict[int, tuple[int, Callable[[int | None], None]]] = {}
        self.taking = False
        self.last_tick = 0
        self.last_messages: dict[NodeId, int] = {}
        self.led = 0
        self.options = options
        self.snapshot_every = snapshot_every
        self.disk = world.disks[self.number]
        self.clock = world.clocks[self.number]
        self.on_send: Callable[[Host, Message], None] | None = None
        self._world = world
        self._checks = checks
        self._where = where
        self._new_machine = machine
        self._tick_time = tick
        self._process = 0
        self._lives = 0
        self._inbox: list[Message] = []
        world.network.attach(self.number, self.receive)

    def __str__(self) -> str:
        return f"host {self.number} (node {self.node})"

    @property
    def runs(self) -> bool:
        """Whether a process exists, fully started or not."""
        return self.storage is not None

    # ---- start and end ----

    def found(self, snapshot: Snapshot | None) -> None:
        """Create a node with an empty disk. It starts with a snapshot, or empty if it will join later."""
        assert not self.runs
        self._lives += 1
        self.disk.wipe()
        self.node = (self.number + 1) * 100 + self._lives
        self.disk.replace(IDENTITY, [self.node])
        if snapshot is not None:
            self.disk.replace(SNAPSHOT, [snapshot])
            self.disk.append(JOURNAL, (HardState(snapshot.meta.term), 0))
            self.disk.append(JOURNAL, (snapshot.meta, 0))
        self._world.note("found", self.number, self.node)
        # No other node knows this one before its identity is on disk, so a crash here has no effect.
        self.disk.sync(_nothing)
        self.start()

    def start(self) -> bool:
        """Start a process. Return False if the disk is damaged, so that it must not run."""
        assert not self.runs
        self._process += 1
        self._world.note("start", self.number, self.node)
        if not self.disk.read(IDENTITY):
            return False
        try:
            self.storage = Storage(self.disk, self._died, self._synced)
        except DamagedError as error:
            self._world.note("damaged", self.number, str(error))
            return False
        self.stopped = False
        self.storage.start(self._begin)
        return True

    def _begin(self) -> None:
        """Create the core from what the disk has."""
        assert self.storage is not None and self.node is not None
        stored: Stored = self.storage.stored()
        self.machine = self._new_machine()
        if stored.snapshot is not None:
            self.machine.restore(stored.snapshot.state)
            self._checks.applied(self)
        random = self._world.random
        incarnation = random.getrandbits(32)
        self.core = Raft(self.node, incarnation, stored, self.options, random.getrandbits(16))
        self.last_tick, self.led, self.last_messages = 0, 0, {}
        self._checks.started(self)
        self.clock.after(int(random.random() * self._tick_time), self._tick, self._process)

    def kill(self) -> None:
        """End the process now."""
        if self.runs:
            self._world.note("kill", self.number)
            self.disk.kill()
            self._gone(power=False)

    def lose_power(self) -> None:
        """Cut the power of the machine now."""
        if self.runs:
            self._world.note("power", self.number)
            self.disk.power_loss()
            self._gone(power=True)

    def stop(self) -> None:
        """Give the process no CPU time until `go_on`."""
        if self.core is not None and not self.stopped:
            self._world.note("stop", self.number)
            self.stopped = True

    def go_on(self) -> None:
        """Continue a stopped process, with the messages that have waited for it."""
        if not self.stopped:
            return
        self._world.note("go on", self.number)
        self.stopped = False
        inbox, self._inbox = self._inbox, []
        for message in inbox:
            self._take(message)

    def _gone(self, *, power: bool) -> None:
        self._process += 1
        self.core = self.storage = None
        self.stopped, self.taking = False, False
        self._inbox.clear()
        waiting, self.waiting = self.waiting, {}
        for _, tell in waiting.values():
            tell(None)
        self._checks.gone(self, power=power)

    def _died(self, error: Exception) -> None:
        """End the process after a failed write: because of a fuse, possibly with a loss of power, or a full
        disk."""
        self._world.note("died", self.number, type(error).__name__)
        if isinstance(error, DiskFullError) or self._world.random.random() < 0.5 or not self._checks.power:
            self.kill()
        else:
            self.lose_power()

    # ---- input of the core ----

    def _tick(self, process: int) -> None:
        if process != self._process:
            return
        self.clock.after(self._tick_time, self._tick, process)
        core = self.core
        if core is None or self.stopped:
            return
        self.last_tick += 1
        core.tick(self._world.random.getrandbits(16))
        self._checks.ticked(self, core)
        self.work()

    def receive(self, source: int, message: Message) -> None:
        """Take a message from the network."""
        if self.core is None:
            return
        if self.stopped:
            if len(self._inbox) < _INBOX:
                self._inbox.append(message)
            return
        self._take(message)

    def _take(self, message: Message) -> None:
        core = self.core
        if core is None:
            return
        self._world.note("take", self.number, message)
        if message.target == self.node:
            self.last_messages[message.source] = self.last_tick
        before = self._checks.before(self, core, message)
        core.step(message)
        self._checks.stepped(self, core, message, before)
        self.work()

    def rush(self) -> None:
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

    def propose(self, data: bytes, tell: Callable[[int | None], None]) -> bool:
        """Propose a command, if this node leads. Return whether it was proposed. `tell` is called at most
        once, with the index at which the command was applied, or None if that is unknown.
        """
        core = self.core
        if core is None or self.stopped:
            return False
        index = core.propose([data])
        if index is None:
            return False
        self._world.note("propose", self.number, index, core.term, data)
        self.waiting[index] = (core.term, tell)
        self.work()
        return True

    def read(self, floor: int) -> None:
        """Request a linearizable read, if this node leads."""
        core = self.core
        if core is not None and not self.stopped and core.is_leader:
            self._world.note("read", self.number, floor)
            core.read_index(Read(floor, core.sequence))
            self.work()

    # ---- output of the core ----

    def work(self) -> None:
        """Do what the core wants done, until it wants nothing more."""
        core = self.core
        assert core is not None
        self._checks.look(self, core)
        while self.core is core and core.has_ready:
            self._do(core, core.ready())
            if self.core is core:
                self._checks.look(self, core)
        if self.core is core:
            self._checks.idle(self, core)

    def _do(self, core: Raft, ready: Ready) -> None:
        storage = self.storage
        assert storage is not None
        self._checks.handed_out(self, core, ready)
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
            self._checks.look(self, core)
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

    def _send(self, message: Message) -> None:
        if self.core is None:  # the process has ended meanwhile
            return
        self._checks.sent(self, message)
        target = self._where(message.target)
        if target is not None:
            self._world.network.send(self.number, target, message)
        if self.on_send is not None:
            self.on_send(self, message)

    def _restored(self, snapshot: Snapshot) -> None:
        self.machine.restore(snapshot.state)
        self._checks.applied(self)
        for index in [index for index in self.waiting if index <= snapshot.meta.index]:
            self.waiting.pop(index)[1](None)

    def _apply(self, core: Raft, entry: Entry) -> None:
        self._checks.applies(self, core, entry)
        machine = self.machine
        machine.apply(entry)
        self._checks.applied(self)
        waiting = self.waiting.pop(entry.index, None)
        if waiting is not None:
            waiting[1](entry.index if waiting[0] == entry.term else None)
        if not self.taking and entry.index - core.log.base_index >= self.snapshot_every:
            self._take_snapshot(core)

    def _take_snapshot(self, core: Raft) -> None:
        assert self.storage is not None
        machine = self.machine
        if core.snapshot is not None and machine.index - core.snapshot.meta.index < self.snapshot_every:
            return
        self.taking = True
        members = core.log.members_at(machine.index)
        meta = SnapshotMeta(machine.index, machine.term, members)
        snapshot = Snapshot(meta, machine.state())
        process = self._process

        def done() -> None:
            if process == self._process:
                self.taking = False
                # The leader may have sent a newer snapshot meanwhile.
                if meta.index > core.log.base_index:
                    core.compact(snapshot)
                    self._checks.look(self, core)

        self.storage.keep(snapshot, done)

    def _synced(self, storage: Storage, records: Sequence[Any]) -> None:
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
    """Callback of a sync that nobody waits for."""
