"""A broker in a simulated cluster: a host with Raft and partition replicas, which may become the controller.

The real broker uses tasks, sockets and files. This one does the same with events, messages and simulated
disks. It can be killed, lose power, pause, shut down in an orderly way, and lose its disk.

At startup, it recovers and syncs its logs and then registers. It takes roles only from metadata that contains
its registration. Each heartbeat that the controller confirms extends its lease.

Invariants:
- The disk records how the last run ended, with a clean-shutdown marker and the boot id. A new run does not
  overwrite this evidence before it has registered, so a data loss is detected again if the run dies before it
  has reported the loss.
- A confirmed heartbeat extends the lease only once this broker has applied all the metadata that the
  controller had applied when it responded.
- The broker reacts to new metadata in a later event, so a failing reaction cannot break the state machine.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from liftbridge.core.metadata.broker_operations import (
    RegisterBrokerOperation,
    ShutdownKind,
    WithdrawReplicasOperation,
)
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.controller_decisions import HeartbeatResult
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.replicas import ClusterOperationResult
from liftbridge.core.raft import NodeId, RaftNodeOptions
from liftbridge.core.replication.follower import sessions_of
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.sim.cluster.checks import ClusterInvariantChecker, durable_end
from liftbridge.sim.cluster.context import BrokerSettings
from liftbridge.sim.cluster.controller import CommitIndexBarrier, HeartbeatBarrier, SimulatedController
from liftbridge.sim.cluster.machine import DecodedOperationCache, SimulatedMetadataStore
from liftbridge.sim.cluster.messages import (
    BrokerHeartbeat,
    CommitIndexRequest,
    CommitIndexResponse,
    CursorRequest,
    FollowerMessage,
    HeartbeatResponse,
    LeaderMessage,
    LogEndRequest,
    LogEndResponse,
    ProposalRequest,
    ProposalResponse,
    PublishRequest,
    ReadRequest,
)
from liftbridge.sim.cluster.replica import SimulatedReplica
from liftbridge.sim.cluster.replica_log import LOG, SimulatedLog
from liftbridge.sim.disk import (
    DAMAGED,
    DiskFullError,
    FsyncLatencySettings,
    InjectedCrashError,
    SimulatedDisk,
)
from liftbridge.sim.raft.host import RaftHost, RaftHostCallbacks
from liftbridge.sim.world import SimulatedWorld

_MAX_BUFFERED_MESSAGES = 200  # messages buffered for a suspended process, like a socket buffer
_CLEAN = "clean"
_BOOT = "boot"
_LINKED = (FollowerMessage, LeaderMessage)  # the messages of replication


class SimulatedClusterView(Protocol):
    """The attributes of `SimulatedCluster` that its brokers use."""

    world: SimulatedWorld
    settings: BrokerSettings
    checks: ClusterInvariantChecker
    hooks: RaftHostCallbacks
    decoded: DecodedOperationCache
    brokers: dict[str, SimulatedBroker]
    first_incarnations: dict[str, uuid.UUID]
    unlinked: set[tuple[int, int]]
    happened: Callable[[str, SimulatedBroker, PartitionKey], None]

    def place_of(self, node: NodeId) -> int | None: ...


class SimulatedBroker:
    """A simulated broker, across all restarts of its process.

    Attributes:
        running: whether the process has recovered its logs.
        epoch: the broker epoch; 0 until the process has registered.
        sessions: the source of session numbers for its follower replicas.
        refreshed_at: the broker has applied all metadata committed before this local time; -1 if unknown.
        leaving: whether a graceful shutdown is in progress.
        logs: the logs of the current or last process, by partition.
    """

    def __init__(
        self, cluster: SimulatedClusterView, name: str, options: RaftNodeOptions, snapshot_every: int
    ) -> None:
        world = cluster.world
        self.name = name
        self.settings: BrokerSettings = cluster.settings
        self.checks: ClusterInvariantChecker = cluster.checks
        self.scheduler = world.scheduler
        self.running = False
        self.incarnation = uuid.UUID(int=0)
        self.epoch = 0
        self.leaving = False
        self.logs: dict[PartitionKey, SimulatedLog] = {}
        self.replicas: dict[PartitionKey, SimulatedReplica] = {}
        self.lease = PartitionLeaderLease(self.settings.lease)
        self.sessions: Iterator[int] = iter(())
        self._world = world
        self._cluster = cluster
        self._home = SimulatedDisk(world.scheduler, world.random, FsyncLatencySettings())
        self._data: dict[PartitionKey, SimulatedDisk] = {}
        self._boot = 1
        self._links = 0
        self._process = 0
        self._forget()
        self.host = RaftHost(
            world,
            cluster.hooks,
            options,
            snapshot_every,
            cluster.place_of,
            self._new_machine,
            self.settings.tick,
        )
        world.network.attach(self.host.number, self.receive)

    def _new_machine(self) -> SimulatedMetadataStore:
        return SimulatedMetadataStore(self._cluster.decoded, self.checks.entry)

    def __repr__(self) -> str:
        return self.name

    # -- state

    @property
    def machine(self) -> SimulatedMetadataStore:
        """The state machine with the metadata that this broker has applied."""
        machine = self.host.machine
        assert isinstance(machine, SimulatedMetadataStore)
        return machine

    @property
    def now(self) -> int:
        """The local monotonic time in microseconds."""
        return self.host.clock.monotonic()

    def log_event(self, what: str, *values: object) -> None:
        """Add an event to the trace."""
        self._world.log_event(what, self.name, *values)

    def report(self, what: str, where: PartitionKey) -> None:
        """Report an event of a replica that may trigger a fault."""
        self._cluster.happened(what, self, where)

    def number_of(self, name: str) -> int:
        """Return the host number of the broker `name`."""
        return self._cluster.brokers[name].host.number

    def new_link(self) -> int:
        """Return a connection number above all earlier ones, including those from before a restart."""
        self._links += 1
        return self._links

    def disk_of(self, where: PartitionKey) -> SimulatedDisk:
        disk = self._data.get(where)
        if disk is None:
            disk = self._data[where] = SimulatedDisk(
                self._world.scheduler, self._world.random, self.host.disk.speed
            )
        return disk

    @property
    def disks(self) -> list[SimulatedDisk]:
        return list(self._data.values())

    def durable_end(self, where: PartitionKey) -> int:
        """Return the end offset that a log would have after a power loss."""
        disk = self._data.get(where)
        return 0 if disk is None else durable_end(disk.durable(LOG), torn=not self.running)

    def send(self, target: int, message: Any) -> None:
        """Send a message to a host, which may be the broker's own."""
        if target == self.host.number:
            self.later(0, self._take, target, message)
            return
        unlinked = self._cluster.unlinked
        if not unlinked or (self.host.number, target) not in unlinked or type(message) not in _LINKED:
            self._world.network.send(self.host.number, target, message)

    def later(self, delay: int, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action` after `delay` microseconds of local time, unless the process has died by then."""
        self.host.clock.after(delay, self._fire, self._process, action, arguments)

    def guarded(self, action: Callable[[], None]) -> Callable[[], None]:
        """Wrap a callback so that it does nothing once the current process has died."""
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
        except (InjectedCrashError, DiskFullError) as error:
            self.log_event("died", type(error).__name__)
            may_lose_power = isinstance(error, InjectedCrashError) and self._cluster.hooks.power
            self.host.crash(power=may_lose_power and self._world.random.random() < 0.5)

    # -- lifetime

    def begun(self) -> None:
        """Recover the logs, now that the Raft node of a new process has started."""
        self._process += 1
        if self.incarnation.int == 0:  # the first process is already registered in the initial metadata
            self.incarnation = self._cluster.first_incarnations[self.name]
        else:
            self.incarnation = uuid.UUID(int=self._world.random.getrandbits(128))
        self.later(0, self._open)

    def _forget(self) -> None:
        """Reset all in-memory state, as a restart does."""
        self.running = self.leaving = self._stopping = False
        self.epoch = 0
        self.replicas = {}
        self.lease = PartitionLeaderLease(self.settings.lease)
        self.controller: SimulatedController = SimulatedController(self)
        self._ended = ShutdownKind.CLEAN
        self._withdrawing: dict[PartitionKey, bool] = {}
        self._withdrawal: int | None = None
        self._registration: int | None = None
        self._requests: dict[int, Callable[[object], None]] = {}
        self._request = self._process << 20
        self._confirmed: list[tuple[int, int, int]] = []
        self.refreshed_at = -1
        self._agreed: list[CommitIndexResponse] = []
        self._changed = False
        self._ticks = 0
        self._flushed_at = 0
        self._left_at = 0
        self._deferred: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._inbox: list[tuple[int, Any]] = []

    def _open(self) -> None:
        self._ended = self._how_it_ended()
        self._home.delete(_CLEAN)
        for where, disk in self._data.items():
            self.logs[where] = SimulatedLog(disk)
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
        """Initialize a new, empty data directory."""
        self._home.replace(_BOOT, [self._boot])
        self._home.sync(lambda: None)

    def _how_it_ended(self) -> ShutdownKind:
        boot = self._home.read(_BOOT)
        if self.incarnation == self._cluster.first_incarnations.get(self.name):
            return ShutdownKind.CLEAN
        if not boot or boot[0] is DAMAGED:
            return ShutdownKind.LOST
        if self._home.read(_CLEAN) or (self.settings.knows_boot and boot[0] == self._boot):
            return ShutdownKind.CLEAN
        return ShutdownKind.UNCLEAN

    def _opened(self) -> None:
        self.running = True
        self.log_event("open", self._ended.name, *(log.next_offset for log in self.logs.values()))
        self.changed()
        self._tick()

    def gone(self, *, power: bool) -> None:
        """Handle the death of the process. With `power`, the disks also lose unsynced writes."""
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
        """Start a graceful shutdown, which first transfers the leaderships."""
        if self.running and not self.leaving:
            self.log_event("leave")
            self.leaving = True
            self._left_at = self.now

    def _stop(self) -> None:
        """Sync all logs, write the clean-shutdown marker, and exit."""
        self._stopping = True
        self.log_event("stop")
        for replica in self.replicas.values():
            replica.end_role()
            replica.store_mark()
        waiting = len(self.replicas)

        def synced() -> None:
            nonlocal waiting
            waiting -= 1
            if waiting <= 0:
                self._home.replace(_CLEAN, [True])
                self._home.sync(self.guarded(self.host.kill))

        if not waiting:
            synced()
        for replica in list(self.replicas.values()):
            replica.log.sync(self.guarded(synced))

    def resume(self) -> None:
        """Resume a suspended process, and run the callbacks and messages that were buffered meanwhile."""
        if not self.host.stopped:
            return
        self.host.resume()
        process = self._process
        deferred = self._deferred
        self._deferred = []
        inbox = self._inbox
        self._inbox = []
        for action, arguments in deferred:
            self._fire(process, action, arguments)
        for source, message in inbox:
            self._fire(process, self._take, (source, message))

    def wipe(self) -> None:
        """Kill the process and erase its data directory, except for the Raft files."""
        self.host.kill()
        self.log_event("wipe")
        for where, disk in self._data.items():
            disk.wipe()
            self.checks.lost_synced(self, where)
        self._home.wipe()
        self.logs.clear()

    def damage(self, where: PartitionKey) -> bool:
        """Kill the process and corrupt a synced batch. Return False if the log has none."""
        records = self._data[where].durable(LOG) if where in self._data else ()
        proven = max((record[1] for record in records if record is not DAMAGED), default=0)
        if proven < 2:
            return False
        self.host.kill()
        self.log_event("flip")
        self._data[where].flip(LOG, 1 + int(self._world.random.random() * (proven - 1)))
        self.checks.lost_synced(self, where)
        return True

    def shorten(self, where: PartitionKey) -> bool:
        """Kill the process and silently truncate a log. Return False if the log is empty."""
        disk = self._data.get(where)
        length = 0 if disk is None else len(disk.read(LOG))
        if disk is None or length < 2:
            return False
        self.host.kill()
        kept = 1 + int(self._world.random.random() * (length - 1))
        self.log_event("shorten", length, kept)
        disk.shorten(LOG, kept)
        self.checks.shortened(self, where)
        return True

    # -- messages

    def receive(self, source: int, message: Any) -> None:
        if self.host.core is None:
            return
        if self.host.stopped:
            if len(self._inbox) < _MAX_BUFFERED_MESSAGES:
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
        self.controller.poll()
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
            replica.poll()
            replica.store_mark()
            if flushing:
                replica.flush()
        if flushing:
            self._flushed_at = self.now
        if self.leaving and self.now > self._left_at + 6 * self.settings.session:
            self._stop()

    @property
    def _proven(self) -> bool:
        """Whether the broker may send heartbeats, which make it eligible for leadership.

        A restarted broker first waits until each of its in-sync follower replicas has caught up.
        """
        return self.machine.cluster.registry.alive(self.name) or all(
            replica.proven for replica in self.replicas.values()
        )

    def _beat(self) -> None:
        self._send_to_controller(BrokerHeartbeat(self.name, self.epoch, self.now, self.leaving))

    def _send_to_controller(self, message: BrokerHeartbeat | CommitIndexRequest) -> None:
        core = self.host.core
        leader = None if core is None or core.leader is None else self._cluster.place_of(core.leader)
        if leader is not None:
            self.send(leader, message)

    def _answered(self, source: int, answer: HeartbeatResponse) -> None:
        if answer.result is HeartbeatResult.CONFIRMED:
            self._confirmed.append((answer.applied, answer.broker_epoch, answer.sent))
            # Extend the lease only after handling new metadata, which may end a leader role.
            if not self._changed:
                self._count_confirmed()
        elif answer.result is HeartbeatResult.FENCED and self.leaving and answer.broker_epoch == self.epoch:
            record = self.machine.cluster.brokers.get(self.name)
            if record is not None and record.state is BrokerState.FENCED and not self._stopping:
                self._stop()

    def _count_confirmed(self) -> None:
        for applied, epoch, sent in self._confirmed:
            if applied <= self.machine.index:
                self.lease.renew(epoch, sent)
                self.checks.leased(self)
        self._confirmed = [each for each in self._confirmed[-20:] if each[0] > self.machine.index]

    # -- metadata

    def refresh(self) -> None:
        """Ask the controller for the metadata commit index. The response advances `refreshed_at`."""
        self._send_to_controller(CommitIndexRequest(self.now))

    def _refreshed(self, source: int, refreshed: CommitIndexResponse) -> None:
        self._agreed.append(refreshed)
        self._advance_refreshed_at()

    def _advance_refreshed_at(self) -> None:
        applied = [each.sent for each in self._agreed if each.agreed <= self.machine.index]
        if applied:
            self._agreed = [each for each in self._agreed if each.agreed > self.machine.index]
            self.refreshed_at = max(self.refreshed_at, *applied)
            for replica in self.replicas.values():
                replica.answer_cursor_reads()

    def changed(self) -> None:
        """Schedule the reaction to newly applied metadata, after a short random delay."""
        if self.running and not self._changed:
            self._changed = True
            self.later(int(self._world.random.random() * self.settings.reaction), self._handle_metadata)

    def _handle_metadata(self) -> None:
        self._changed = False
        if self._stopping:
            return
        state = self.machine.cluster
        record = state.brokers.get(self.name)
        if record is None or record.incarnation != self.incarnation:
            if self.epoch:  # a delayed registration of an earlier process has been applied
                self.epoch = 0
                self.lease.set_broker_epoch(0)
            return
        if record.epoch != self.epoch:
            self.log_event("registered", record.epoch)
            self.epoch = record.epoch
            self.lease.set_broker_epoch(record.epoch)
            self.sessions = sessions_of(record.epoch)
            self._home.replace(_BOOT, [self._boot])
            for replica in self.replicas.values():
                replica.end_role()
        self._count_confirmed()
        self._advance_refreshed_at()
        active = {
            name: broker.epoch for name, broker in state.brokers.items() if broker.state is BrokerState.ACTIVE
        }
        here = set()
        for stream in state.streams.values():
            for partition in stream.partitions:
                if self.name in partition.replicas:
                    where = (stream.stream_id, partition.id)
                    here.add(where)
                    self._replica(where).apply_metadata(stream, partition, active)
        for where in [where for where in self.replicas if where not in here]:
            self.replicas.pop(where).end_role()
            if state.stream_by_id(where[0]) is None or where not in here:
                del self._data[where], self.logs[where]

    def _replica(self, where: PartitionKey) -> SimulatedReplica:
        replica = self.replicas.get(where)
        if replica is None:
            disk = self.disk_of(where)
            if where not in self.logs:
                self.logs[where] = SimulatedLog(disk)
            mark = disk.read("mark")
            known = mark[0] if mark and mark[0] is not DAMAGED else -1
            replica = self.replicas[where] = SimulatedReplica(self, where, self.logs[where], known)
        return replica

    def _register(self) -> None:
        """Propose this broker's registration, and the withdrawal of replicas that cannot take their roles.

        A proposal that is still in flight is not repeated.
        """
        if not self.epoch:
            record = self.machine.cluster.brokers.get(self.name)
            if record is not None and record.incarnation == self.incarnation:
                self.changed()
            elif self._registration is None or self._registration not in self._requests:
                registration = RegisterBrokerOperation(
                    self.name,
                    self.incarnation,
                    feature_level=FeatureLevel.CURRENT,
                    ended=self._ended,
                    node_id=self.host.node or 0,
                )
                self._registration = self.request(registration, _nothing)
        elif self._withdrawing and (self._withdrawal is None or self._withdrawal not in self._requests):
            lost = next(iter(self._withdrawing.values()))
            wheres = tuple(where for where, each in self._withdrawing.items() if each is lost)

            def on_answer(outcome: object) -> None:
                if isinstance(outcome, ClusterOperationResult):
                    for where in wheres:
                        self._withdrawing.pop(where, None)
                        if lost and where in self.logs:
                            self.logs[where].clear_loss()

            withdrawal = WithdrawReplicasOperation(self.name, self.epoch, wheres, lost)
            self._withdrawal = self.request(withdrawal, on_answer)

    def withdraw(self, where: PartitionKey) -> None:
        """Withdraw a replica that cannot take the role that the metadata assigns to it."""
        self._withdrawing.setdefault(where, False)

    def _state_positions(self, source: int, question: LogEndRequest) -> None:
        found = {}
        for where in question.partitions:
            stream = self.machine.cluster.stream_by_id(where[0])
            log = self.logs.get(where)
            if log is not None and stream is not None and not stream.partitions[where[1]].leader:
                found[where] = LogEndPosition(log.last_epoch, log.next_offset, log.synced_offset, log.lost)
        if found and self.epoch:
            self.send(source, LogEndResponse(self.name, self.epoch, found))

    # -- proposals

    def request(self, operation: Operation, on_result: Callable[[object], None]) -> int:
        """Send an operation to the controller, and return the number of the request.

        `on_result` receives the outcome, or None if it is unknown.
        """
        self._request += 1
        number = self._request
        self._requests[number] = on_result
        core = self.host.core
        leader = None if core is None or core.leader is None else self._cluster.place_of(core.leader)
        if leader is not None:
            self.send(leader, ProposalRequest(number, operation.encode()))
        timeout = self.settings.timeout if leader is not None else self.settings.tick
        self.later(timeout, self._resolve, number, None)
        return number

    def _proposed(self, source: int, propose: ProposalRequest) -> None:
        process = self._process

        def on_answer(index: int | None) -> None:
            if index is not None and process == self._process:
                self.send(source, ProposalResponse(propose.number, self.machine.outcome))

        if not self.host.propose(propose.data, on_answer):
            self.send(source, ProposalResponse(propose.number, None))

    def _on_proposed(self, source: int, proposed: ProposalResponse) -> None:
        self._resolve(proposed.number, proposed.outcome)

    def _resolve(self, number: int, outcome: object) -> None:
        on_result = self._requests.pop(number, None)
        if on_result is not None:
            on_result(outcome)

    # -- Raft

    def answered(self, read: object, index: int) -> None:
        """Continue after a majority has confirmed this Raft leader. `index` is the read index."""
        if isinstance(read, HeartbeatBarrier):
            self.controller.confirmed(read)
        elif isinstance(read, CommitIndexBarrier):
            self.send(read.source, CommitIndexResponse(read.refresh.sent, index))


def _nothing(outcome: object) -> None:
    """Ignore the outcome of a registration, which is visible in the metadata anyway."""


_FOR_REPLICAS: dict[type, Callable[[SimulatedReplica, int, Any], None]] = {
    FollowerMessage: SimulatedReplica.stated,
    LeaderMessage: SimulatedReplica.received,
    PublishRequest: SimulatedReplica.publish,
    ReadRequest: SimulatedReplica.fetch,
    CursorRequest: SimulatedReplica.cursor,
}
_FOR_BROKERS: dict[type, Callable[[SimulatedBroker, int, Any], None]] = {
    BrokerHeartbeat: lambda broker, source, message: broker.controller.beat(source, message),
    HeartbeatResponse: SimulatedBroker._answered,
    CommitIndexRequest: lambda broker, source, message: broker.controller.refresh(source, message),
    CommitIndexResponse: SimulatedBroker._refreshed,
    ProposalRequest: SimulatedBroker._proposed,
    ProposalResponse: SimulatedBroker._on_proposed,
    LogEndRequest: SimulatedBroker._state_positions,
    LogEndResponse: lambda broker, source, message: broker.controller.positions(message),
}
"""The message handlers of a broker. Messages of all other types go to Raft."""
