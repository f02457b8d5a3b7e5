"""A broker in a simulated cluster: a host with Raft and partition replicas, which may become the controller.

The real broker uses tasks, sockets and files. This one does the same with events, messages and simulated
disks. It can be killed, lose power, pause, shut down in an orderly way, and lose its disk.

At its start, it reads and syncs its logs and registers. Then it takes roles from metadata that contains its
registration. It sends heartbeats, and each confirmed one extends its lease.

Invariants:
- The disk shows how the last run ended, by a marker for an orderly shutdown and the id of the boot. Both
  describe the last registered run. A run that discovered a loss, and ended before the metadata recorded it,
  changes neither.
- A confirmed heartbeat counts only when as much metadata is applied here as there was at the confirmation.
- The broker reacts to metadata after it was applied, so that applying it cannot fail.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from liftbridge.core.metadata.broker_operations import Ended, RegisterBroker, WithdrawReplicas
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.comparison import Position
from liftbridge.core.metadata.controller_decisions import HeartbeatResult
from liftbridge.core.metadata.features import FEATURE_LEVEL
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.replicas import Changed
from liftbridge.core.metadata.state import Outcome
from liftbridge.core.raft import Options
from liftbridge.core.replication.follower import sessions_of
from liftbridge.core.replication.lease import Lease
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.sim.cluster.checks import ClusterChecks, durable_end
from liftbridge.sim.cluster.controller import Asked, Barrier, Controller
from liftbridge.sim.cluster.machine import MetadataMachine
from liftbridge.sim.cluster.messages import (
    Beat,
    BeatAnswer,
    Copy,
    Fetch,
    FetchCursor,
    FromLeader,
    Positions,
    Propose,
    Proposed,
    Publish,
    PublishAll,
    Question,
    Refresh,
    Refreshed,
    Request,
    ToLeader,
)
from liftbridge.sim.cluster.replica import Replica
from liftbridge.sim.cluster.replica_log import LOG, ReplicaLog
from liftbridge.sim.disk import DAMAGED, Disk, DiskFullError, FuseError, Speed
from liftbridge.sim.raft.host import Host
from liftbridge.sim.world import World

if TYPE_CHECKING:
    from liftbridge.sim.cluster.cluster import SimulatedCluster

_INBOX = 200  # messages that wait for a suspended process, as in socket buffers
_CLEAN, _BOOT = "clean", "boot"
_LINKED = (ToLeader, FromLeader)  # the messages of replication


@dataclass
class Settings:
    """Times in microseconds of a broker's clock, and limits. They are the same on all brokers of a run, and
    `cluster.py` chooses many of them for each run.

    Attributes:
        tick: of Raft.
        beat: between heartbeats.
        session, lease: as in `Control` and `Lease`.
        max_lag: as in `Leader`.
        silence: time without messages from a leader after which its follower reconnects.
        timeout: time to wait for the answer to a proposal.
        reaction: maximum delay until applied metadata is processed.
        window, batches: records in flight to a follower, and batches in a message.
        flush_every: time between two syncs of a stream that does not wait for them; 0 for none.
        datagrams: how replication messages travel; see `cluster_replica`.
        knows_boot: whether a broker can detect a reboot of its machine.
    """

    tick: int = 50_000
    beat: int = 100_000
    session: int = 600_000
    lease: int = 400_000
    max_lag: int = 400_000
    silence: int = 300_000
    timeout: int = 400_000
    reaction: int = 3_000
    window: int = 20
    batches: int = 4
    flush_every: int = 150_000
    datagrams: bool = False
    knows_boot: bool = True


class Broker:
    """One broker, over all runs of its process.

    Attributes:
        name: its id.
        host: its machine with the Raft node.
        settings, checks, scheduler: those of the run.
        running: whether its process has read its logs.
        incarnation: of its process.
        epoch: its broker epoch; 0 until its process has registered.
        lease: of its process.
        sessions: session numbers of its followers.
        refreshed_at: everything committed at this time of its clock has been applied; -1 for none.
        leaving: whether it is shutting down.
        logs: the logs of its current or last process, by partition.
        replicas: those of its process, by partition.
        controller: its state as controller.
    """

    def __init__(self, cluster: SimulatedCluster, name: str, options: Options, snapshot_every: int) -> None:
        world: World = cluster.world
        self.name = name
        self.settings: Settings = cluster.settings
        self.checks: ClusterChecks = cluster.checks
        self.scheduler = world.scheduler
        self.running = False
        self.incarnation = uuid.UUID(int=0)
        self.epoch = 0
        self.leaving = False
        self.logs: dict[PartitionKey, ReplicaLog] = {}
        self.replicas: dict[PartitionKey, Replica] = {}
        self.lease = Lease(self.settings.lease)
        self.sessions: Iterator[int] = iter(())
        self._world = world
        self._cluster = cluster
        self._home = Disk(world.scheduler, world.random, Speed())
        self._data: dict[PartitionKey, Disk] = {}
        self._boot = 1
        self._links = 0
        self._process = 0
        self._forget()
        self.host = Host(
            world,
            cluster.watch,
            options,
            snapshot_every,
            cluster.place_of,
            self._new_machine,
            self.settings.tick,
        )
        world.network.attach(self.host.number, self.receive)

    def _new_machine(self) -> MetadataMachine:
        return MetadataMachine(self._cluster.decoded, self._applied)

    def _applied(self, index: int, operation: Operation, outcome: Outcome | MetadataError) -> None:
        self.checks.entry(index, operation, outcome)

    def __repr__(self) -> str:
        return self.name

    # -- state

    @property
    def machine(self) -> MetadataMachine:
        """The metadata that it has applied."""
        machine = self.host.machine
        assert isinstance(machine, MetadataMachine)
        return machine

    @property
    def now(self) -> int:
        """The time of its clock."""
        return self.host.clock.monotonic()

    def note(self, what: str, *values: object) -> None:
        """Add an event to the trace."""
        self._world.note(what, self.name, *values)

    def report(self, what: str, replica: Replica) -> None:
        """Report an event that a fault may target."""
        self._cluster.happened(what, replica)

    def number_of(self, name: str) -> int:
        """Return the host of a broker."""
        return self._cluster.brokers[name].host.number

    def new_link(self) -> int:
        """Return a connection number that is higher than all earlier ones, including those of earlier
        processes."""
        self._links += 1
        return self._links

    def disk_of(self, where: PartitionKey) -> Disk:
        disk = self._data.get(where)
        if disk is None:
            disk = self._data[where] = Disk(self._world.scheduler, self._world.random, self.host.disk.speed)
        return disk

    @property
    def disks(self) -> list[Disk]:
        return list(self._data.values())

    def durable_end(self, where: PartitionKey) -> int:
        """Return the end of a log that survives a power failure."""
        disk = self._data.get(where)
        return 0 if disk is None else durable_end(disk.durable(LOG), torn=not self.running)

    def send(self, target: int, message: Any) -> None:
        """Send a message to a host, possibly to its own."""
        if target == self.host.number:
            self.later(0, self._take, target, message)
            return
        unlinked = self._cluster.unlinked
        if not unlinked or (self.host.number, target) not in unlinked or type(message) not in _LINKED:
            self._world.network.send(self.host.number, target, message)

    def later(self, delay: int, action: Callable[..., None], *arguments: Any) -> None:
        """Run a function after `delay` microseconds of its clock, if its process still runs then."""
        self.host.clock.after(delay, self._fire, self._process, action, arguments)

    def guarded(self, action: Callable[[], None]) -> Callable[[], None]:
        """Wrap a function, so that it does nothing after the end of the process."""
        process = self._process
        return lambda: self._fire(process, action, ())

    def _fire(self, process: int, action: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if process != self._process:
            return
        if self.host.stopped:
            self._deferred.append((action, arguments))
        else:
            self._run(action, *arguments)

    def _run(self, action: Callable[..., None], *arguments: Any) -> None:
        try:
            action(*arguments)
        except (FuseError, DiskFullError) as error:
            self.note("died", type(error).__name__)
            if (
                isinstance(error, FuseError)
                and self._cluster.watch.power
                and self._world.random.random() < 0.5
            ):
                self.host.lose_power()
            else:
                self.host.kill()

    # -- lifetime

    def begun(self) -> None:
        """The Raft node of its process has started. Read the logs."""
        self._process += 1
        self.incarnation = self._cluster.incarnation_of(self)
        self.later(0, self._open)

    def _forget(self) -> None:
        """Drop the memory of the process."""
        self.running = self.leaving = self._stopping = False
        self.epoch = 0
        self.replicas = {}
        self.lease = Lease(self.settings.lease)
        self.controller: Controller = Controller(self)
        self._ended = Ended.CLEAN
        self._withdrawing: dict[PartitionKey, bool] = {}
        self._withdrawal: int | None = None
        self._registration: int | None = None
        self._requests: dict[int, Callable[[object], None]] = {}
        self._request = self._process << 20
        self._confirmed: list[tuple[int, int, int]] = []
        self.refreshed_at = -1
        self._agreed: list[Refreshed] = []
        self._changed = False
        self._ticks = 0
        self._flushed_at = 0
        self._fenced_at = 0
        self._left_at = 0
        self._deferred: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._inbox: list[tuple[int, Any]] = []

    def _open(self) -> None:
        self._ended = self._how_it_ended()
        self._home.delete(_CLEAN)
        for where, disk in self._data.items():
            self.logs[where] = ReplicaLog(disk)
            if self.logs[where].lost:
                self._withdrawing[where] = True
        waiting = 1 + len(self._data)

        def synced() -> None:
            nonlocal waiting
            waiting -= 1
            if not waiting:
                self._opened()

        self._home.sync(self.guarded(synced))
        for log in self.logs.values():
            self._run(log.mend, self.guarded(synced))

    def found(self) -> None:
        """Start with a new, empty disk."""
        self._home.replace(_BOOT, [self._boot])
        self._home.sync(lambda: None)

    def _how_it_ended(self) -> Ended:
        boot = self._home.read(_BOOT)
        if self.incarnation == self._cluster.first_incarnations.get(self.name):
            return Ended.CLEAN
        if not boot or boot[0] is DAMAGED:
            return Ended.LOST
        if self._home.read(_CLEAN) or (self.settings.knows_boot and boot[0] == self._boot):
            return Ended.CLEAN
        return Ended.UNCLEAN

    def _opened(self) -> None:
        self.running = True
        self.note("open", self._ended.name, *(log.next_offset for log in self.logs.values()))
        self.changed()
        self._tick()

    def gone(self, *, power: bool) -> None:
        """Its process has ended."""
        self._process += 1
        self.checks.gone(self, power=power)
        for disk in (self._home, *self._data.values()):
            if power:
                disk.power_loss()
            else:
                disk.kill()
        self._boot += power
        self._forget()

    def leave(self) -> None:
        """Shut down: transfer leaderships first."""
        if self.running and not self.leaving:
            self.note("leave")
            self.leaving = True
            self._left_at = self.now

    def _stop(self) -> None:
        """Everything and the marker of a clean end are on disk, so the process ends."""
        self._stopping = True
        self.note("stop")
        for replica in self.replicas.values():
            replica.end_role()
            replica.store_mark()
        waiting = len(self.replicas)

        def marked() -> None:
            self.host.kill()

        def synced() -> None:
            nonlocal waiting
            waiting -= 1
            if waiting <= 0:
                self._home.replace(_CLEAN, [True])
                self._home.sync(self.guarded(marked))

        if not waiting:
            synced()
        for replica in list(self.replicas.values()):
            replica.log.sync(self.guarded(synced))

    def go_on(self) -> None:
        """A resumed process receives the waiting messages."""
        if not self.host.stopped:
            return
        self.host.go_on()
        process = self._process
        deferred, self._deferred = self._deferred, []
        inbox, self._inbox = self._inbox, []
        for action, arguments in deferred:
            self._fire(process, action, arguments)
        for source, message in inbox:
            self._fire(process, self._take, (source, message))

    def wipe(self) -> None:
        """Replace its disk by an empty one, except for the files of Raft."""
        if self.host.runs:
            self.host.kill()
        self.note("wipe")
        for where, disk in self._data.items():
            disk.wipe()
            self.checks.robbed(self, where)
        self._home.wipe()
        self.logs.clear()

    def damage(self, where: PartitionKey) -> bool:
        """Flip a bit in a batch that was synced long ago, and end the process. Returns False if there is
        none."""
        records = self._data[where].durable(LOG) if where in self._data else ()
        proven = max((record[1] for record in records if record is not DAMAGED), default=0)
        if proven < 2:
            return False
        if self.host.runs:
            self.host.kill()
        self.note("flip")
        self._data[where].flip(LOG, 1 + int(self._world.random.random() * (proven - 1)))
        self.checks.robbed(self, where)
        return True

    def shorten(self, where: PartitionKey) -> bool:
        """Silently truncate a log, and end the process. Returns False if there is nothing to lose."""
        disk = self._data.get(where)
        length = 0 if disk is None else len(disk.read(LOG))
        if disk is None or length < 2:
            return False
        if self.host.runs:
            self.host.kill()
        kept = 1 + int(self._world.random.random() * (length - 1))
        self.note("shorten", length, kept)
        disk.shorten(LOG, kept)
        self.checks.shortened(self, where)
        return True

    # -- messages

    def receive(self, source: int, message: Any) -> None:
        """Handle a message from the network."""
        if self.host.core is None:
            return
        if self.host.stopped:
            if len(self._inbox) < _INBOX:
                self._inbox.append((source, message))
            return
        self._run(self._take, source, message)

    def _take(self, source: int, message: Any) -> None:
        kind = type(message)
        if kind in _FOR_REPLICAS:
            replica = self.replicas.get(message.where)
            if replica is not None and not self._stopping:
                _FOR_REPLICAS[kind](replica, source, message)
        elif kind in _FOR_BROKERS:
            _FOR_BROKERS[kind](self, source, message)
        else:
            self.host.receive(source, message)

    # -- periodic tasks

    def _tick(self) -> None:
        self.later(self.settings.beat // 2, self._tick)
        self.controller.look()
        if self._stopping:
            return
        self._register()
        self._ticks += 1
        if self._ticks % 2:
            return
        if self.epoch and not any(self._withdrawing.values()) and self._proven:
            self._beat()
        flushing = self.settings.flush_every and self.now >= self._flushed_at + self.settings.flush_every
        for replica in list(self.replicas.values()):
            replica.look()
            replica.store_mark()
            if flushing:
                replica.flush()
        if flushing:
            self._flushed_at = self.now
        if self.leaving and self.now > self._left_at + 6 * self.settings.session:
            self._stop()

    @property
    def _proven(self) -> bool:
        """As in `Sessions`: a restarted broker waits until its leaders have confirmed its replicas."""
        return self.machine.cluster.registry.alive(self.name) or all(
            replica.proven for replica in self.replicas.values()
        )

    def _beat(self) -> None:
        self._tell_leader(Beat(self.name, self.epoch, self.now, self.leaving))

    def _tell_leader(self, message: Beat | Refresh) -> None:
        core = self.host.core
        leader = None if core is None or core.leader is None else self._cluster.place_of(core.leader)
        if leader is not None:
            self.send(leader, message)

    def _answered(self, source: int, answer: BeatAnswer) -> None:
        """Handle the answer to a heartbeat."""
        if answer.result is HeartbeatResult.CONFIRMED:
            self._confirmed.append((answer.applied, answer.broker_epoch, answer.sent))
            if not self._changed:  # otherwise a leader may have to step down first
                self._count_confirmed()
        elif answer.result is HeartbeatResult.FENCED and self.leaving and answer.broker_epoch == self.epoch:
            record = self.machine.cluster.brokers.get(self.name)
            if record is not None and record.state is BrokerState.FENCED and not self._stopping:
                self._stop()

    def _count_confirmed(self) -> None:
        for applied, epoch, sent in self._confirmed:
            if applied <= self.machine.index:
                self.lease.confirmed(epoch, sent)
                self.checks.leased(self)
        self._confirmed = [each for each in self._confirmed[-20:] if each[0] > self.machine.index]

    # -- metadata

    def refresh(self) -> None:
        """Request the current commit index of the metadata; `refreshed_at` follows from the answer."""
        self._tell_leader(Refresh(self.now))

    def _refreshed(self, source: int, refreshed: Refreshed) -> None:
        self._agreed.append(refreshed)
        self._note_refreshed()

    def _note_refreshed(self) -> None:
        applied = [each.sent for each in self._agreed if each.agreed <= self.machine.index]
        if applied:
            self._agreed = [each for each in self._agreed if each.agreed > self.machine.index]
            self.refreshed_at = max(self.refreshed_at, *applied)
            for replica in self.replicas.values():
                replica.answer_questions()

    def changed(self) -> None:
        """Metadata was applied. Process it after a short delay."""
        if self.running and not self._changed:
            self._changed = True
            self.later(int(self._world.random.random() * self.settings.reaction), self._look)

    def _look(self) -> None:
        self._changed = False
        if self._stopping:
            return
        state = self.machine.cluster
        record = state.brokers.get(self.name)
        if record is None or record.incarnation != self.incarnation:
            if self.epoch:  # a late effect of a request of an earlier process
                self.epoch = 0
                self.lease.registered(0)
            return
        if record.epoch != self.epoch:
            self.note("registered", record.epoch)
            self.epoch = record.epoch
            self.lease.registered(record.epoch)
            self.sessions = sessions_of(record.epoch)
            self._home.replace(_BOOT, [self._boot])
            for replica in self.replicas.values():
                replica.end_role()
        self._count_confirmed()
        self._note_refreshed()
        active = {
            name: broker.epoch for name, broker in state.brokers.items() if broker.state is BrokerState.ACTIVE
        }
        here = set()
        for stream in state.streams.values():
            for partition in stream.partitions:
                if self.name in partition.replicas:
                    where = (stream.stream_id, partition.id)
                    here.add(where)
                    self._replica(where).metadata(stream, partition, active)
        for where in [where for where in self.replicas if where not in here]:
            self.replicas.pop(where).end_role()
            if state.stream_by_id(where[0]) is None or where not in here:
                del self._data[where], self.logs[where]

    def _replica(self, where: PartitionKey) -> Replica:
        replica = self.replicas.get(where)
        if replica is None:
            disk = self.disk_of(where)
            if where not in self.logs:
                self.logs[where] = ReplicaLog(disk)
            mark = disk.read("mark")
            known = mark[0] if mark and mark[0] is not DAMAGED else -1
            replica = self.replicas[where] = Replica(self, where, self.logs[where], known)
        return replica

    def _register(self) -> None:
        """Propose what the metadata must contain: its registration, and the losses of its disk."""
        if not self.epoch:
            record = self.machine.cluster.brokers.get(self.name)
            if record is not None and record.incarnation == self.incarnation:
                self.changed()
            elif self._registration is None or self._registration not in self._requests:
                registration = RegisterBroker(
                    self.name,
                    self.incarnation,
                    feature_level=FEATURE_LEVEL,
                    ended=self._ended,
                    node_id=self.host.node or 0,
                )
                self._registration = self.request(registration, _nothing)
        elif self._withdrawing and (self._withdrawal is None or self._withdrawal not in self._requests):
            lost = next(iter(self._withdrawing.values()))
            wheres = tuple(where for where, each in self._withdrawing.items() if each is lost)

            def on_answer(outcome: object) -> None:
                if isinstance(outcome, Changed):
                    for where in wheres:
                        self._withdrawing.pop(where, None)
                        if lost and where in self.logs:
                            self.logs[where].forgive()

            withdrawal = WithdrawReplicas(self.name, self.epoch, wheres, lost)
            self._withdrawal = self.request(withdrawal, on_answer)

    def withdraw(self, where: PartitionKey) -> None:
        """A replica cannot take the role that the metadata assigns."""
        self._withdrawing.setdefault(where, False)

    def _state_positions(self, source: int, question: Question) -> None:
        found = {}
        for where in question.partitions:
            stream = self.machine.cluster.stream_by_id(where[0])
            log = self.logs.get(where)
            if log is not None and stream is not None and not stream.partitions[where[1]].leader:
                found[where] = Position(log.last_epoch, log.next_offset, log.synced_offset, log.lost)
        if found and self.epoch:
            self.send(source, Positions(self.name, self.epoch, found))

    # -- proposals

    def request(self, operation: Operation, tell: Callable[[object], None]) -> int:
        """Send an operation to the controller. `tell` gets the outcome, or None if it is unknown. Returns the
        number of the request, which is then removed."""
        self._request += 1
        number = self._request
        self._requests[number] = tell
        core = self.host.core
        leader = None if core is None or core.leader is None else self._cluster.place_of(core.leader)
        if leader is not None:
            self.send(leader, Propose(number, operation.encode()))
        timeout = self.settings.timeout if leader is not None else self.settings.tick
        self.later(timeout, self._resolve, number, None)
        return number

    def _proposed(self, source: int, propose: Propose) -> None:
        process = self._process

        def on_answer(index: int | None) -> None:
            if index is not None and process == self._process:
                self.send(source, Proposed(propose.number, self.machine.outcome))

        if not self.host.propose(propose.data, on_answer):
            self.send(source, Proposed(propose.number, None))

    def _on_proposed(self, source: int, proposed: Proposed) -> None:
        self._resolve(proposed.number, proposed.outcome)

    def _resolve(self, number: int, outcome: object) -> None:
        tell = self._requests.pop(number, None)
        if tell is not None:
            tell(outcome)

    # -- Raft

    def answered(self, read: object, index: int) -> None:
        """A majority has confirmed that this broker leads. `index` is the commit index at the time of the
        question."""
        if isinstance(read, Barrier):
            self.controller.confirmed(read)
        elif isinstance(read, Asked):
            self.send(read.source, Refreshed(read.refresh.sent, index))


def _nothing(outcome: object) -> None:
    """The outcome of a registration is visible in the metadata."""


_FOR_REPLICAS: dict[type, Callable[[Replica, int, Any], None]] = {
    ToLeader: Replica.stated,
    FromLeader: Replica.received,
    Publish: Replica.publish,
    PublishAll: Replica.publish_all,
    Request: lambda replica, _, request: request.take(replica, request.publish),
    Copy: Replica.copied,
    Fetch: Replica.fetch,
    FetchCursor: Replica.cursor,
}
_FOR_BROKERS: dict[type, Callable[[Broker, int, Any], None]] = {
    Beat: lambda broker, source, message: broker.controller.beat(source, message),
    BeatAnswer: Broker._answered,
    Refresh: lambda broker, source, message: broker.controller.refresh(source, message),
    Refreshed: Broker._refreshed,
    Propose: Broker._proposed,
    Proposed: Broker._on_proposed,
    Question: Broker._state_positions,
    Positions: lambda broker, source, message: broker.controller.positions(message),
}
"""The handlers of messages. All others are for Raft."""
